//! The network of the example, on nodes with default settings.

use std::{net::SocketAddr, path::Path};

use nodosum::{Builder, Node, NodeId, Ready};
use nodosum_raft::{
    ReplicaId,
    on_nodosum::{APP, NodosumNetwork, Replicas, replica_names},
};

use super::plan::{CLIENT_IP, PORT, REPLICAS, TIMEOUT, replica_addr};
use crate::{
    Result,
    certificates::{VALID_FOR, read_nodosum_ca},
};

pub(super) fn listen(dir: &Path, id: ReplicaId) -> Result<(Node, NodosumNetwork)> {
    let name = &replica_names(REPLICAS)?[id as usize - 1];
    let builder = builder(dir, name, replica_addr(id))?.seeds((1..id).map(seed));
    let network = NodosumNetwork::new(Replicas::new(builder.register(APP)?, REPLICAS)?)?;
    Ok((builder.start()?, network))
}

pub(super) fn connect(dir: &Path) -> Result<Replicas> {
    let node = builder(dir, &"client".parse()?, (CLIENT_IP, PORT).into())?
        .seeds((1..=REPLICAS).map(seed))
        .start()?;
    let app = node.register(APP)?;
    node.wait_ready(Ready::Peers(REPLICAS as usize), TIMEOUT)?;

    // The parent kills all processes. A graceful shutdown would only make it wait.
    Box::leak(Box::new(node));
    Replicas::new(app, REPLICAS)
}

fn builder(dir: &Path, name: &NodeId, addr: SocketAddr) -> Result<Builder> {
    let identity = read_nodosum_ca(dir)?.identity(name, VALID_FOR)?;
    Ok(Node::builder(identity).bind(addr))
}

fn seed(id: ReplicaId) -> String {
    replica_addr(id).to_string()
}
