//! Starts real nodes on simulated hosts.

use std::{
    io::{self, Write as _},
    net::SocketAddr,
    thread,
    time::Duration,
};

use nodosum::{
    App, Builder, Identity, Node, NodeId, Ready, ca::CertificateAuthority,
    unversioned::transport::Config,
};

use super::kernel::{
    network::{Host, address_of},
    now, threads,
};

/// The timeout of calls that must not time out. It is longer than all faults of a run together.
pub const LONG: Duration = Duration::from_secs(600);

const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 86_400);
const PORT: u16 = 7946;

pub fn new_ca() -> CertificateAuthority {
    CertificateAuthority::new(&"simulated".parse().unwrap(), 2 * CERTIFICATE_LIFETIME).unwrap()
}

pub(super) fn name_of(host: Host) -> NodeId {
    format!("n{host}").parse().unwrap()
}

/// Prepares a node that joins the one on `seed`. The current thread moves to `host`, and must start
/// the node.
pub fn builder(ca: &CertificateAuthority, host: Host, seed: Host, config: Config) -> Builder {
    let identity = ca.identity(&name_of(host), CERTIFICATE_LIFETIME).unwrap();
    builder_of(identity, host, seed, config)
}

/// Does the same as [`builder`] for a node that has its identity.
pub fn builder_of(identity: Identity, host: Host, seed: Host, config: Config) -> Builder {
    threads::move_to(host);
    let builder = Node::builder(identity)
        .bind(SocketAddr::from((address_of(host), PORT)))
        .transport(config);
    if host == seed {
        return builder;
    }
    builder.seed(format!("{}:{PORT}", address_of(seed)))
}

/// Starts a cluster of two, and waits for its connection.
pub fn pair(hosts: [Host; 2], config: impl Fn() -> Config) -> [Node; 2] {
    let ca = new_ca();
    let nodes = hosts.map(|host| builder(&ca, host, hosts[0], config()).start().unwrap());
    for node in &nodes {
        node.wait_ready(Ready::Peers(1), LONG).unwrap();
    }
    nodes
}

/// Moves `bytes` over a new stream, and returns how long that took.
pub fn transfer(sender: &App, to: &NodeId, receiver: &App, bytes: usize) -> Duration {
    let mut stream = sender.open_stream(to, LONG).unwrap();
    let began_at = now();
    thread::scope(|scope| {
        scope.spawn(move || stream.write_all(&vec![0; bytes]).unwrap());

        let stream = receiver.streams().recv_timeout(LONG).unwrap();
        stream.set_read_timeout(Some(LONG));
        let mut stream = io::BufReader::with_capacity(64 << 10, stream);
        assert_eq!(
            io::copy(&mut stream, &mut io::sink()).unwrap(),
            bytes as u64
        );
    });
    now() - began_at
}
