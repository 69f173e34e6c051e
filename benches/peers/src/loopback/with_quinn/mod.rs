//! Runs the workloads on quinn, with these tuned settings:
//!
//! - Datagrams have their full size from the first packet on.
//! - The flow-control windows and the socket buffers are the same as for the other candidates.
//! - rustls encrypts with aws-lc.
//! - quinn does not divide the bandwidth fairly between streams, because that costs time.
//!
//! All connections go from one client socket to one server socket. Then the system can receive
//! datagrams of many connections with one call (GRO). A node in a cluster has no such advantage,
//! because each of its peers has its own socket.

mod client;
mod server;

use std::{net::SocketAddr, sync::Arc, thread};

use quinn::{Endpoint, EndpointConfig, ServerConfig, TokioRuntime, TransportConfig, VarInt};
use tokio::runtime::Runtime;

use super::{
    Job,
    measure::Control,
    workloads::{CONNECTION_WINDOW_BYTES, DATAGRAM_BYTES, KEEP_ALIVE, STREAM_WINDOW_BYTES},
};
use crate::{Result, outcome::Outcome, sockets::udp_socket, tls::Rustls};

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

    let endpoint = endpoint(&runtime, Some(config))?;
    let addr = endpoint.local_addr()?;
    let acceptor = runtime.spawn(server::accept(endpoint, job.work()));
    thread::spawn(move || runtime.block_on(acceptor));
    Ok(vec![addr])
}

pub(super) fn run_client(job: &Job, control: &mut Control) -> Result<Outcome> {
    let runtime = Runtime::new()?;
    let mut config = Rustls::with_aws_lc(&job.dir)?.quinn_client()?;
    config.transport_config(transport());
    let mut endpoint = endpoint(&runtime, None)?;
    endpoint.set_default_client_config(config);

    let dialer = client::Dialer {
        endpoint,
        server: control.addrs()?[0],
    };
    let outcome = runtime.block_on(client::run(job, control, dialer))?;
    Ok(outcome.note("TLS_AES_128_GCM_SHA256 by aws-lc, X25519"))
}
