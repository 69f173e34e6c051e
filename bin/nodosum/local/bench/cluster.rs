//! Forms the cluster of one run, in one of two shapes.
//!
//! A *mesh* of k nodes has k(k-1)/2 connections. It is the smallest one with enough of them: 1,024 connections need 46
//! nodes. All are in this process, so both ends of each connection are measured.
//!
//! A *star* is one node, the [hub](super::hub), with a connection to each of its peers. Only the hub is measured. The
//! peers are in this process, and have the same settings whatever those of the hub are.

use std::time::Duration;

use nodosum::{App, Node, NodeId, Profile, Ready, ca::CertificateAuthority};

use super::{
    host::{APP, VALID_FOR, text},
    hub::{self, Hub},
    limits::{ATTEMPT_TIMEOUT, retry},
    load::Load,
    usage::{Threads, Usage},
};
use crate::args::BenchShape as Shape;

/// How long one step of forming may take. A small machine needs time for a thousand handshakes.
const FORMING_TIMEOUT: Duration = Duration::from_secs(120);

/// Leaves a peer of a star two persistent connections, and room for the hub. A full mesh of 256 peers would have
/// 32,640 connections.
const PEER_MAX_CONNECTIONS: usize = 5;

#[derive(Default)]
pub(super) struct Cluster {
    nodes: Vec<Node>,
    apps: Vec<App>,
    hub: Option<Hub>,
}

/// The two ends of a connection that carries requests.
pub(super) struct Route {
    pub(super) from: App,
    pub(super) to: NodeId,
}

impl Cluster {
    /// Starts nodes that do not know each other yet.
    pub(super) fn start(&mut self, load: Load) -> Result<(), String> {
        let name = "bench".parse().map_err(text)?;
        let ca = CertificateAuthority::new(&name, VALID_FOR).map_err(text)?;
        let count = match load.shape {
            Shape::Mesh => nodes_for(load.peers),
            Shape::Star => {
                self.hub = Some(Hub::start(load, &ca)?);
                load.peers
            }
        };

        for number in 1..=count {
            let name = format!("n{number}").parse().map_err(text)?;
            let builder = Node::builder(ca.identity(&name, VALID_FOR).map_err(text)?);
            let app = builder.register(APP).map_err(text)?;
            let builder = match load.shape {
                Shape::Mesh => {
                    hub::echo(&app, load.handler_threads)?;
                    builder.profile(Profile::Local).workers(load.workers)
                }
                Shape::Star => builder.workers(1).max_connections(PEER_MAX_CONNECTIONS),
            };
            self.apps.push(app);
            self.nodes.push(builder.start().map_err(text)?);
        }
        self.wait_ready(Ready::Joined)
    }

    /// Makes the nodes one cluster, and waits until it has all its connections.
    pub(super) fn connect(&self) -> Result<(), String> {
        let (seed, joiners) = match &self.hub {
            Some(hub) => (hub.addr, &self.nodes[..]),
            None => (self.nodes[0].quic_addr(), &self.nodes[1..]),
        };
        let seeds = [seed.to_string()];
        for node in joiners {
            retry(FORMING_TIMEOUT, || {
                node.join_cluster(&seeds, ATTEMPT_TIMEOUT)
            })?;
        }

        self.wait_ready(Ready::Members(joiners.len() + 1))?;
        self.wait_ready(Ready::FullMesh)
    }

    fn wait_ready(&self, ready: Ready) -> Result<(), String> {
        for node in &self.nodes {
            retry(FORMING_TIMEOUT, || node.wait_ready(ready, ATTEMPT_TIMEOUT))?;
        }
        Ok(())
    }

    pub(super) fn routes(&self, count: usize) -> Vec<Route> {
        match &self.hub {
            Some(_) => self
                .apps
                .iter()
                .map(|app| Route {
                    from: app.clone(),
                    to: hub::id(),
                })
                .collect(),
            None => pairs(self.nodes.len(), count)
                .into_iter()
                .map(|(from, to)| Route {
                    from: self.apps[from].clone(),
                    to: self.nodes[to].id().clone(),
                })
                .collect(),
        }
    }

    /// Returns the number of connections in the measured process, used or not.
    pub(super) fn connections(&self) -> usize {
        let nodes = self.nodes.len();
        match self.hub {
            Some(_) => nodes,
            None => nodes * (nodes - 1) / 2,
        }
    }

    /// Returns the usage of the measured process.
    pub(super) fn usage(&mut self) -> Result<Usage, String> {
        self.hub.as_mut().map_or_else(Usage::now, Hub::usage)
    }

    /// Returns the threads of the measured process.
    pub(super) fn threads(&mut self) -> Result<Threads, String> {
        self.hub.as_mut().map_or_else(Threads::now, Hub::threads)
    }

    /// Kills the hub, and leaves the other nodes to the exit of this process. A graceful leave of so many would take
    /// longer than the run.
    pub(super) fn abandon(mut self) {
        self.hub = None;
        std::mem::forget(self);
    }
}

/// Returns the size of the smallest cluster that has at least this number of connections.
pub(crate) fn nodes_for(connections: usize) -> usize {
    (2..)
        .find(|nodes| nodes * (nodes - 1) / 2 >= connections)
        .unwrap_or(2)
}

/// Chooses which nodes send requests to each other. The nodes form a circle. First come the pairs
/// of direct neighbours, then the pairs with one node between them, and so on. So the requests are
/// spread evenly over the nodes.
pub(crate) fn pairs(nodes: usize, connections: usize) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    for distance in 1..=nodes / 2 {
        // If `distance` is half the circle, starting at every node would give each pair twice.
        let starts = if distance * 2 == nodes {
            distance
        } else {
            nodes
        };
        pairs.extend((0..starts).map(|from| (from, (from + distance) % nodes)));
    }
    pairs.truncate(connections);
    pairs
}
