//! Finds free ports for nodes that must have the same address after a restart.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::{SocketAddr, UdpSocket},
    sync::atomic::{AtomicU16, Ordering::Relaxed},
};

/// Returns an address with a free port. The next port is also free, so that the node can use it for gossip. The system
/// never assigns these ports by itself. So a node can stop, and use the same ports again when it restarts. Each process
/// begins its search at a different port, to avoid conflicts.
pub fn free_addr() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let mut place = DefaultHasher::new();
    std::process::id().hash(&mut place);
    loop {
        let port = (place.finish() as u16).wrapping_add(NEXT.fetch_add(7, Relaxed));
        let port = 10_000 + port % 20_000;
        let is_free = |port: u16| UdpSocket::bind(("127.0.0.1", port)).is_ok();
        if is_free(port) && is_free(port + 1) {
            return SocketAddr::from(([127, 0, 0, 1], port));
        }
    }
}
