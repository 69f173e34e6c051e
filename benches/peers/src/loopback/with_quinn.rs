//! Runs the workloads on quinn, with these tuned settings:
//!
//! - Datagrams have their full size from the first packet on.
//! - The flow-control windows and the socket buffers are the same as for the other QUIC libraries.
//! - rustls encrypts with aws-lc.
//! - quinn does not divide the bandwidth fairly between streams, because that costs time.
//!
//! All connections normally go from one client socket to one server socket. Then the system can receive datagrams of
//! many connections with one call (GRO). A node in a cluster has no such advantage, because each of its peers has its
//! own socket. Therefore the candidate `quinn_peers` has a separate server socket for each connection.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use bytes::Bytes;
use quinn::{
    Connection, Endpoint, EndpointConfig, RecvStream, SendStream, ServerConfig, TokioRuntime,
    TransportConfig, VarInt,
};
use tokio::{runtime::Runtime, task::JoinSet};

use super::{
    Candidate, Job,
    async_quic::{self, Dialer, Incoming, Link, Outgoing},
    measure::Control,
    workloads::{CONNECTION_WINDOW_BYTES, DATAGRAM_BYTES, KEEP_ALIVE, STREAM_WINDOW_BYTES, Work},
};
use crate::{Result, certificates::NAME, outcome::Outcome, sockets::udp_socket, tls::Rustls};

/// The largest datagram that an endpoint accepts: what Ethernet carries over IPv4.
const MAX_UDP_PAYLOAD_BYTES: u16 = 1_472;

fn transport() -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .keep_alive_interval(Some(KEEP_ALIVE))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(u64::from(CONNECTION_WINDOW_BYTES))
        .initial_mtu(DATAGRAM_BYTES as u16)
        .min_mtu(DATAGRAM_BYTES as u16)
        .mtu_discovery_config(None)
        .send_fairness(false);
    Arc::new(config)
}

fn endpoint(runtime: &Runtime, server: Option<ServerConfig>) -> Result<Endpoint> {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(MAX_UDP_PAYLOAD_BYTES)?;

    let _context = runtime.enter();
    Ok(Endpoint::new(
        config,
        server,
        udp_socket()?,
        Arc::new(TokioRuntime),
    )?)
}

pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let runtime = Runtime::new()?;
    let mut config = Rustls::with_aws_lc(&job.dir)?.quinn_server()?;
    config.transport_config(transport());

    let count = match job.candidate {
        Candidate::QuinnPeers => job.work().connections(),
        _ => 1,
    };
    let mut addrs = Vec::new();
    let mut acceptors = JoinSet::new();
    for _ in 0..count {
        let endpoint = endpoint(&runtime, Some(config.clone()))?;
        addrs.push(endpoint.local_addr()?);
        acceptors.spawn_on(accept(endpoint, job.work()), runtime.handle());
    }

    thread::spawn(move || runtime.block_on(acceptors.join_all()));
    Ok(addrs)
}

async fn accept(endpoint: Endpoint, work: Work) {
    while let Some(incoming) = endpoint.accept().await {
        tokio::spawn(async move {
            // Ignores failed connections, because the client reports them.
            let Ok(connection) = incoming.await else {
                return;
            };
            while let Ok((output, input)) = connection.accept_bi().await {
                tokio::spawn(async_quic::serve_stream(work, output, input));
            }
        });
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let runtime = Runtime::new()?;
    let mut config = Rustls::with_aws_lc(&job.dir)?.quinn_client()?;
    config.transport_config(transport());
    let mut endpoint = endpoint(&runtime, None)?;
    endpoint.set_default_client_config(config);

    let dialer = Quinn {
        endpoint,
        addrs: control.addrs()?,
        dials: AtomicUsize::new(0),
    };
    let outcome = runtime.block_on(async_quic::run_client(job, control, dialer))?;
    Ok(outcome.note("TLS_AES_128_GCM_SHA256 by aws-lc, X25519"))
}

struct Quinn {
    endpoint: Endpoint,
    /// The server's addresses. Each new connection goes to the next one.
    addrs: Vec<SocketAddr>,
    dials: AtomicUsize,
}

impl Dialer for Quinn {
    type Link = Connection;

    async fn dial(&self) -> io::Result<Connection> {
        let addr = self.addrs[self.dials.fetch_add(1, Relaxed) % self.addrs.len()];
        let connecting = self
            .endpoint
            .connect(addr, NAME)
            .map_err(io::Error::other)?;
        Ok(connecting.await?)
    }
}

impl Link for Connection {
    type Out = SendStream;
    type In = RecvStream;

    async fn open(&mut self) -> io::Result<(SendStream, RecvStream)> {
        Ok(self.open_bi().await?)
    }

    fn close(self) {
        Self::close(&self, VarInt::from_u32(0), b"");
    }
}

impl Outgoing for SendStream {
    async fn send_chunk(&mut self, chunk: Bytes) -> io::Result<()> {
        Ok(self.write_chunk(chunk).await?)
    }

    fn end(&mut self) -> io::Result<()> {
        self.finish().map_err(io::Error::other)
    }
}

impl Incoming for RecvStream {
    async fn skip_chunk(&mut self) -> io::Result<Option<usize>> {
        let chunk = self.read_chunk(usize::MAX, true).await?;
        Ok(chunk.map(|chunk| chunk.bytes.len()))
    }
}
