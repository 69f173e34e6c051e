//! gRPC with tonic, over mutual TLS. All calls share one channel, and so one connection.
//!
//! The service is written out as `tonic-build` would generate it, so that the build needs no
//! `protoc`. Callers are tasks and not threads, as in an async program.

use std::{
    convert::Infallible,
    fs,
    future::ready,
    iter,
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rustls::{CipherSuite, crypto::aws_lc_rs};
use tokio::runtime::{Builder, Runtime};
use tonic::{
    Request, Response, Status,
    body::Body,
    client,
    codegen::http::{self, uri::PathAndQuery},
    server,
    transport::{
        Certificate, Channel, ClientTlsConfig, Identity, Server, ServerTlsConfig,
        server::TcpIncoming,
    },
};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::{
    plan::{LARGE_REQUEST_BYTES, MESSAGE_BYTES, SERVER_IP, SMALL_REQUEST_BYTES},
    workloads::{Call, Client, Flow},
};
use crate::{
    Result,
    certificates::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, NAME},
    loopback::CHUNK_BYTES,
};

const PORT: u16 = 7_004;

const ANSWER: &str = "/peers.Bench/Answer";
/// Returns the payload of its request without end.
const REPEAT: &str = "/peers.Bench/Repeat";

/// The windows of HTTP/2. Smaller or adaptive ones slow a stream or a large request down.
const WINDOW_BYTES: u32 = 8 << 20;

/// With the default of 16 KiB, a chunk of a stream would take several frames.
const FRAME_BYTES: u32 = 256 << 10;

#[derive(Clone, PartialEq, prost::Message)]
struct Payload {
    #[prost(bytes = "bytes", tag = "1")]
    bytes: Bytes,
}

type Codec = ProstCodec<Payload, Payload>;

/// One connection is served fastest by one worker. With two, tonic loses about a third of its
/// rates.
fn start_runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?)
}

/// Gives tonic the cipher of the other candidates. It takes the default provider of the process.
fn choose_cipher() -> Result<()> {
    let mut provider = aws_lc_rs::default_provider();
    provider
        .cipher_suites
        .retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
        .install_default()
        .map_err(|_| "the process has a provider of ciphers already".into())
}

fn read_certificates(dir: &Path) -> Result<(Certificate, Identity)> {
    let ca = Certificate::from_pem(fs::read(dir.join(CA_FILE))?);
    let certificate = fs::read(dir.join(CERTIFICATE_FILE))?;
    let key = fs::read(dir.join(KEY_FILE))?;
    Ok((ca, Identity::from_pem(certificate, key)))
}

pub(super) fn serve(dir: &Path) -> Result<()> {
    choose_cipher()?;
    let (ca, identity) = read_certificates(dir)?;
    let server = Server::builder()
        .tls_config(ServerTlsConfig::new().identity(identity).client_ca_root(ca))?
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES);

    let runtime = start_runtime()?;
    let incoming = runtime
        .block_on(async { TcpIncoming::bind((SERVER_IP, PORT).into()) })?
        .with_nodelay(Some(true));

    // Nobody reads the thread's result, because the client reports errors.
    thread::spawn(move || {
        runtime.block_on(server.serve_with_incoming(service_fn(route), incoming))
    });
    Ok(())
}

async fn route(request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
    let mut grpc =
        server::Grpc::new(Codec::default()).max_decoding_message_size(2 * LARGE_REQUEST_BYTES);

    let response = match request.uri().path() {
        ANSWER => {
            let answer = |_: Request<Payload>| {
                let bytes = Bytes::from_static(&[1]);
                ready(Ok::<_, Status>(Response::new(Payload { bytes })))
            };
            grpc.unary(service_fn(answer), request).await
        }
        REPEAT => {
            let repeat = |request: Request<Payload>| {
                let payloads = iter::repeat(Ok(request.into_inner()));
                ready(Ok::<_, Status>(Response::new(tokio_stream::iter(payloads))))
            };
            grpc.server_streaming(service_fn(repeat), request).await
        }
        _ => Status::unimplemented("no such method").into_http(),
    };
    Ok(response)
}

#[derive(Clone)]
struct Stub(client::Grpc<Channel>);

impl Stub {
    async fn answer(&mut self, payload: &[u8]) -> Result<()> {
        let bytes = Bytes::copy_from_slice(payload);
        let method = PathAndQuery::from_static(ANSWER);
        self.0.ready().await?;
        self.0
            .unary(Request::new(Payload { bytes }), method, Codec::default())
            .await?;
        Ok(())
    }

    /// Repeats a small request, and returns the time of each.
    async fn time_requests(mut self, duration: Duration) -> Result<Vec<Duration>> {
        let deadline = Instant::now() + duration;
        let mut times = Vec::new();
        while Instant::now() < deadline {
            let started_at = Instant::now();
            self.answer(&[1; SMALL_REQUEST_BYTES]).await?;
            times.push(started_at.elapsed());
        }
        Ok(times)
    }
}

#[derive(Clone)]
struct Connected {
    runtime: Arc<Runtime>,
    stub: Stub,
}

pub(super) fn connect(dir: &Path) -> Result<Box<dyn Client>> {
    choose_cipher()?;
    let (ca, identity) = read_certificates(dir)?;
    let tls = ClientTlsConfig::new()
        .domain_name(NAME)
        .ca_certificate(ca)
        .identity(identity);
    let endpoint = Channel::from_shared(format!("https://{SERVER_IP}:{PORT}"))?
        .tls_config(tls)?
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES);

    let runtime = start_runtime()?;
    let channel = runtime.block_on(endpoint.connect())?;
    Ok(Box::new(Connected {
        runtime: runtime.into(),
        stub: Stub(client::Grpc::new(channel)),
    }))
}

impl Connected {
    /// Makes the server send pieces of this size without end.
    fn start_flow(&mut self, piece_bytes: usize) -> Result<Flow> {
        let bytes = vec![1; piece_bytes].into();
        let method = PathAndQuery::from_static(REPEAT);
        let grpc = &mut self.stub.0;
        let response = self.runtime.block_on(async {
            grpc.ready().await?;
            let request = Request::new(Payload { bytes });
            Result::<_>::Ok(
                grpc.server_streaming(request, method, Codec::default())
                    .await?,
            )
        })?;

        let mut pieces = response.into_inner();
        let runtime = Arc::clone(&self.runtime);
        Ok(Box::new(move || {
            let piece = runtime.block_on(pieces.message())?;
            Ok(piece.ok_or("the stream has ended")?.bytes.len())
        }))
    }
}

impl Client for Connected {
    fn request(&mut self, payload: &[u8]) -> Result<()> {
        self.runtime.block_on(self.stub.answer(payload))
    }

    fn caller(&mut self) -> Result<Call> {
        let mut client = self.clone();
        Ok(Box::new(move || client.request(&[1; SMALL_REQUEST_BYTES])))
    }

    fn time_callers(&mut self, count: u8, duration: Duration) -> Result<Vec<Duration>> {
        let tasks: Vec<_> = (0..count)
            .map(|_| {
                self.runtime
                    .spawn(self.stub.clone().time_requests(duration))
            })
            .collect();

        let mut times = Vec::new();
        for task in tasks {
            times.extend(self.runtime.block_on(task)??);
        }
        Ok(times)
    }

    /// In gRPC, only a reply can confirm a message.
    fn flusher(&mut self) -> Result<Call> {
        self.caller()
    }

    fn start_stream(&mut self) -> Result<Flow> {
        self.start_flow(CHUNK_BYTES)
    }

    fn start_messages(&mut self) -> Result<Flow> {
        self.start_flow(MESSAGE_BYTES)
    }
}
