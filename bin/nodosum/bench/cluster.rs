//! Forms the cluster of one run, in one of two shapes.
//!
//! A *mesh* of k nodes has k(k-1)/2 connections. It is the smallest one with enough of them: 1,024
//! connections need 46 nodes. All are in this process, so both ends of each connection are
//! measured.
//!
//! A *star* is one node, the [hub](super::hub), with a connection to each of its peers. Only the
//! hub is measured. The peers are in this process, and have the same settings whatever those of the
//! hub are.

use std::time::Duration;

use nodosum::{App, Builder, Node, NodeId, Profile, Ready, ca::CertificateAuthority};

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

/// Leaves a peer of a star two persistent connections, and room for the hub. A full mesh of 256
/// peers would have 32,640 connections.
const PEER_MAX_CONNECTIONS: usize = 5;

/// How many of the members the peers of a star must know. The last few cost little, and may come
/// only with the next sync.
const MIN_KNOWN_PERCENT: usize = 98;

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
    /// Starts and connects the nodes. Returns what the measured process had used before it had
    /// connections.
    pub(super) fn form(&mut self, load: Load) -> Result<Usage, String> {
        let name = "bench".parse().map_err(text)?;
        let ca = CertificateAuthority::new(&name, VALID_FOR).map_err(text)?;
        match load.shape {
            Shape::Mesh => self.form_mesh(load, &ca),
            Shape::Star => self.form_star(load, &ca),
        }
    }

    fn form_mesh(&mut self, load: Load, ca: &CertificateAuthority) -> Result<Usage, String> {
        for _ in 0..nodes_for(load.peers) {
            self.start(
                self.builder(ca)?
                    .profile(Profile::Local)
                    .workers(load.workers),
            )?;
        }
        for app in &self.apps {
            hub::echo(app, load.handler_threads)?;
        }
        self.wait_ready(Ready::Joined)?;
        let unconnected = self.usage()?;

        let seeds = [self.nodes[0].quic_addr().to_string()];
        for node in &self.nodes[1..] {
            retry(FORMING_TIMEOUT, || {
                node.join_cluster(&seeds, ATTEMPT_TIMEOUT)
            })?;
        }
        self.wait_ready(Ready::Peers(self.nodes.len() - 1))?;
        Ok(unconnected)
    }

    fn form_star(&mut self, load: Load, ca: &CertificateAuthority) -> Result<Usage, String> {
        let seed = self.hub.insert(Hub::start(load, ca)?).addr.to_string();
        let unconnected = self.usage()?;

        // A node that started without a seed would make a gossip key of its own, and merging so
        // many is slow.
        for _ in 0..load.peers {
            self.start(
                self.builder(ca)?
                    .seed(&seed)
                    .workers(1)
                    .max_connections(PEER_MAX_CONNECTIONS),
            )?;
        }
        self.wait_ready(Ready::Joined)?;
        retry(FORMING_TIMEOUT, || self.check_acquaintance())?;
        self.wait_ready(Ready::FullMesh)?;
        Ok(unconnected)
    }

    /// Fails while the peers of a star are still busy learning of each other, which would disturb
    /// the run.
    fn check_acquaintance(&self) -> Result<(), String> {
        let peers = self.nodes.len();
        let known: usize = self
            .nodes
            .iter()
            .map(|node| node.status().members.alive)
            .sum();
        let percent = 100 * known / (peers * (peers + 1));
        if percent < MIN_KNOWN_PERCENT {
            return Err(format!("the peers know only {percent} % of the members"));
        }
        Ok(())
    }

    fn builder(&self, ca: &CertificateAuthority) -> Result<Builder, String> {
        let name = format!("n{}", self.nodes.len() + 1).parse().map_err(text)?;
        Ok(Node::builder(ca.identity(&name, VALID_FOR).map_err(text)?))
    }

    fn start(&mut self, builder: Builder) -> Result<(), String> {
        self.apps.push(builder.register(APP).map_err(text)?);
        self.nodes.push(builder.start().map_err(text)?);
        Ok(())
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

    /// Kills the hub, and leaves the other nodes to the exit of this process. A graceful leave of
    /// so many would take longer than the run.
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
