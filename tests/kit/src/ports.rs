//! Finds free ports for nodes that must have the same address after a restart.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    process,
    sync::atomic::{AtomicU16, Ordering::Relaxed},
};

/// These ports lie below the ephemeral range, so the system never gives one away while its node restarts.
const FIRST_PORT: u16 = 10_000;
const PORT_COUNT: u16 = 20_000;

/// The distance between two candidates. It is coprime to [`PORT_COUNT`], so that the search can reach every port.
const STRIDE: u16 = 7;

/// Returns an address with a free port. The next port is also free, so that the node can use it for gossip.
pub fn free_addr() -> SocketAddr {
    static SEARCHED: AtomicU16 = AtomicU16::new(0);

    let start = start_of_search();
    loop {
        let offset = start.wrapping_add(SEARCHED.fetch_add(STRIDE, Relaxed));
        let port = FIRST_PORT + offset % PORT_COUNT;
        if is_free(port) && is_free(port + 1) {
            return SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        }
    }
}

/// Each process begins elsewhere, so that two of them rarely choose the same port.
fn start_of_search() -> u16 {
    let mut hasher = DefaultHasher::new();
    process::id().hash(&mut hasher);
    hasher.finish() as u16
}

fn is_free(port: u16) -> bool {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}
