//! Runs the workloads on s2n-quic with s2n-tls. Datagrams, windows and socket buffers have the same sizes as for quinn.
//! One system call sends or receives many datagrams (GSO and GRO).

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    thread,
};

use bytes::Bytes;
use s2n_quic::{
    Client, Connection, Server,
    client::Connect,
    provider::{
        io::tokio::{Builder as IoBuilder, Provider as Io},
        limits::Limits,
        tls::s2n_tls,
    },
    stream::{ReceiveStream, SendStream},
};
use tokio::runtime::Runtime;

use super::{
    Job,
    async_quic::{self, Dialer, Incoming, Link, Outgoing},
    measure::Control,
    workloads::{CONNECTION_WINDOW_BYTES, DATAGRAM_BYTES, KEEP_ALIVE, STREAM_WINDOW_BYTES, Work},
};
use crate::{
    Result,
    certificates::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, NAME},
    outcome::Outcome,
    sockets::SOCKET_BUFFER_BYTES,
    tls::ALPN,
};

/// The bytes of the IPv4 and UDP headers. s2n-quic's limits include them.
const HEADER_BYTES: usize = 28;

fn limits() -> Result<Limits> {
    let stream_window = u64::from(STREAM_WINDOW_BYTES);
    Ok(Limits::new()
        .with_data_window(u64::from(CONNECTION_WINDOW_BYTES))?
        .with_bidirectional_local_data_window(stream_window)?
        .with_bidirectional_remote_data_window(stream_window)?
        .with_max_send_buffer_size(STREAM_WINDOW_BYTES)?
        .with_max_keep_alive_period(KEEP_ALIVE)?)
}

fn sockets() -> io::Result<Io> {
    let packet_bytes = (DATAGRAM_BYTES + HEADER_BYTES) as u16;
    IoBuilder::default()
        .with_receive_address(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?
        .with_send_buffer_size(SOCKET_BUFFER_BYTES)?
        .with_recv_buffer_size(SOCKET_BUFFER_BYTES)?
        .with_max_mtu(packet_bytes)?
        .with_initial_mtu(packet_bytes)?
        .build()
}

struct Pems {
    ca: String,
    certificate: String,
    key: String,
}

impl Pems {
    fn read(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            ca: fs::read_to_string(dir.join(CA_FILE))?,
            certificate: fs::read_to_string(dir.join(CERTIFICATE_FILE))?,
            key: fs::read_to_string(dir.join(KEY_FILE))?,
        })
    }
}

/// Accepts the client's certificate if it has the name of the shared certificate.
struct SharedName;

impl s2n_tls::callbacks::VerifyHostNameCallback for SharedName {
    fn verify_host_name(&self, name: &str) -> bool {
        name == NAME
    }
}

pub(super) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let runtime = Runtime::new()?;
    let server = listen(&runtime, &Pems::read(&job.dir)?)?;
    let addr = server.local_addr()?;

    let work = job.work();
    thread::spawn(move || runtime.block_on(accept(server, work)));
    Ok(vec![addr])
}

fn listen(runtime: &Runtime, pems: &Pems) -> Result<Server> {
    let tls = s2n_tls::Server::builder()
        .with_application_protocols([ALPN])?
        .with_empty_trust_store()?
        .with_certificate(pems.certificate.as_str(), pems.key.as_str())?
        .with_trusted_certificate(pems.ca.as_str())?
        .with_client_authentication()?
        .with_verify_host_name_callback(SharedName)?
        .build()?;

    let _context = runtime.enter();
    Ok(Server::builder()
        .with_tls(tls)?
        .with_io(sockets()?)?
        .with_limits(limits()?)?
        .start()?)
}

async fn accept(mut server: Server, work: Work) {
    while let Some(mut connection) = server.accept().await {
        tokio::spawn(async move {
            while let Ok(Some(stream)) = connection.accept_bidirectional_stream().await {
                let (input, output) = stream.split();
                tokio::spawn(async_quic::serve_stream(work, output, input));
            }
        });
    }
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let runtime = Runtime::new()?;
    let dialer = S2n {
        client: start_client(&runtime, &Pems::read(&job.dir)?)?,
        addr: control.addrs()?[0],
    };
    let outcome = runtime.block_on(async_quic::run_client(job, control, dialer))?;
    Ok(outcome.note("cipher and key exchange as s2n-tls' default policy for TLS 1.3 has them"))
}

fn start_client(runtime: &Runtime, pems: &Pems) -> Result<Client> {
    let tls = s2n_tls::Client::builder()
        .with_application_protocols([ALPN])?
        .with_empty_trust_store()?
        .with_certificate(pems.ca.as_str())?
        .with_client_identity(pems.certificate.as_str(), pems.key.as_str())?
        .build()?;

    let _context = runtime.enter();
    Ok(Client::builder()
        .with_tls(tls)?
        .with_io(sockets()?)?
        .with_limits(limits()?)?
        .start()?)
}

struct S2n {
    client: Client,
    addr: SocketAddr,
}

impl Dialer for S2n {
    type Link = Connection;

    async fn dial(&self) -> io::Result<Connection> {
        let connect = Connect::new(self.addr).with_server_name(NAME);
        let mut connection = self.client.connect(connect).await?;
        connection.keep_alive(true)?;
        Ok(connection)
    }
}

impl Link for Connection {
    type Out = SendStream;
    type In = ReceiveStream;

    async fn open(&mut self) -> io::Result<(SendStream, ReceiveStream)> {
        let (input, output) = self.open_bidirectional_stream().await?.split();
        Ok((output, input))
    }

    fn close(self) {
        Self::close(&self, 0_u32.into());
    }
}

impl Outgoing for SendStream {
    async fn send_chunk(&mut self, chunk: Bytes) -> io::Result<()> {
        Ok(self.send(chunk).await?)
    }

    fn end(&mut self) -> io::Result<()> {
        Ok(self.finish()?)
    }
}

impl Incoming for ReceiveStream {
    async fn skip_chunk(&mut self) -> io::Result<Option<usize>> {
        let chunk = self.receive().await?;
        Ok(chunk.map(|chunk| chunk.len()))
    }
}
