//! Finds free ports for nodes that must have the same address after a restart.

use std::{
    fs::File,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::{Seek as _, Write as _},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
};

use crate::tools::build_dir;

/// These ports lie below the ephemeral range, so the system never gives one away while its node
/// restarts.
const FIRST_PORT: u16 = 10_000;
const PORT_COUNT: u64 = 20_000;

/// The distance between two candidates. It is coprime to [`PORT_COUNT`], so that the search can
/// reach every port.
const STRIDE: u64 = 7;

/// Returns an address with a free port. The next port is also free, so that the node can use it for
/// gossip.
pub fn free_addr() -> SocketAddr {
    loop {
        let port = next_candidate();
        if is_free(port) && is_free(port + 1) {
            return SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        }
    }
}

/// A port still looks free until its node has bound it. So the suites of a build, which run at
/// once, share one counter: the length of a file, to which each call appends a byte.
fn next_candidate() -> u16 {
    let path = build_dir().join("ports-taken");
    let mut counter = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .unwrap();
    counter.write_all(b".").unwrap();
    let taken = counter.stream_position().unwrap();

    // Each checkout begins elsewhere, so that two of them rarely choose the same port.
    let mut hasher = DefaultHasher::new();
    path.hash(&mut hasher);
    let start = hasher.finish() % PORT_COUNT;

    FIRST_PORT + ((start + taken * STRIDE) % PORT_COUNT) as u16
}

fn is_free(port: u16) -> bool {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}
