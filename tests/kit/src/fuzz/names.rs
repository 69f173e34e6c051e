//! The names and addresses that the targets share.

use std::net::SocketAddr;

use nodosum::{ClusterName, NodeId};

pub(super) const NODES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];

pub(super) fn node(index: usize) -> NodeId {
    NodeId::new(NODES[index]).unwrap()
}

pub(super) fn cluster() -> ClusterName {
    ClusterName::new("fuzz").unwrap()
}

pub(super) fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port.max(1)))
}
