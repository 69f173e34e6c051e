//! The world of the [experiments](crate::experiments). It is made for thousands of nodes.
//!
//! The world [`cluster`](super::cluster) looks for bugs and simulates every detail. This one only
//! measures, so it leaves out what changes no figure. Both run the real membership code, and
//! simulate signatures.
//!
//! Nodes are numbered from 0. All nodes of a run are of one [`Kind`].

mod actions;
mod bare;
mod certificates;
mod connection;
mod event;
mod formed;
mod gossip;
mod handshake;
mod lifecycle;
mod log;
mod meter;
mod node;
mod ping;
mod streams;
mod time;

use std::{ops::Range, sync::Arc, time::Duration};

use nodosum::{
    MemberStatus,
    unversioned::{
        Rng,
        cluster::Cluster,
        membership::{self, Swim},
        mesh,
    },
};

use self::{connection::Ends, event::Event, log::Log, meter::Meter, node::Node};
pub(crate) use self::{log::ChangeKind, meter::Traffic};
use crate::sim::{
    Clock, Network,
    network::{Effect, Jitter, Links, chance},
    signatures::Registry,
};

/// The least time that a datagram takes.
const LATENCY: Duration = Duration::from_micros(200);
const MEAN_JITTER: Duration = Duration::from_micros(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Membership alone, for clusters whose connections would not fit into memory.
    Bare,
    /// Membership and mesh. The simulated connections need time to set up, can stall, and close
    /// after silence.
    Whole,
}

#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) kind: Kind,
    pub(crate) nodes: usize,
    pub(crate) seed: u64,
    pub(crate) swim: membership::Config,
    pub(crate) mesh: mesh::Config,
    pub(crate) loss_percent: u64,
}

impl Setup {
    /// Whole nodes with the profile `lan` and a connection between every pair, on a network that
    /// loses nothing.
    pub(crate) fn full_mesh(nodes: usize, seed: u64) -> Self {
        Self {
            kind: Kind::Whole,
            nodes,
            seed,
            swim: membership::Config::lan(),
            mesh: mesh::Config {
                max_connections: usize::MAX,
                ..mesh::Config::default()
            },
            loss_percent: 0,
        }
    }

    /// The same with the default `max_connections`.
    pub(crate) fn with_defaults(nodes: usize, seed: u64) -> Self {
        Self::limited(nodes, seed, mesh::Config::default().max_connections)
    }

    pub(crate) fn limited(nodes: usize, seed: u64, max_connections: usize) -> Self {
        let mut setup = Self::full_mesh(nodes, seed);
        setup.swim.max_connections = max_connections;
        setup.mesh.max_connections = max_connections;
        setup
    }

    pub(crate) fn bare(nodes: usize, seed: u64) -> Self {
        Self {
            kind: Kind::Bare,
            ..Self::full_mesh(nodes, seed)
        }
    }
}

pub(crate) struct Arena {
    pub(crate) rng: Rng,
    /// Of its faults, only those that block, lose or delay messages have an effect here.
    pub(crate) network: Network,
    pub(crate) log: Log,
    setup: Setup,
    clock: Clock<Event>,
    /// Counts all events that were ever put on the clock.
    scheduled: u64,
    nodes: Vec<Node>,
    ends: Ends,
    registry: Registry,
    meter: Option<Meter>,
}

impl Arena {
    /// No node runs yet.
    pub(crate) fn new(setup: Setup) -> Self {
        let mut rng = Rng::new(setup.seed);
        let clock = Clock::shuffled(rng.u64());

        let mut network = Network::new(LATENCY, Jitter::Exponential { mean: MEAN_JITTER });
        if setup.loss_percent > 0 {
            let percent = setup.loss_percent;
            network.begin(Links::All, Effect::Loss { percent });
        }

        Self {
            rng,
            network,
            log: Log::default(),
            clock,
            scheduled: 0,
            nodes: (0..setup.nodes).map(Node::new).collect(),
            ends: Ends::default(),
            registry: Registry::default(),
            meter: None,
            setup,
        }
    }

    /// Returns the membership of a node, if it runs.
    pub(crate) fn swim(&self, node: usize) -> Option<&Swim> {
        self.nodes[node].swim()
    }

    /// Returns a node that runs and is whole.
    pub(crate) fn cluster(&mut self, node: usize) -> &Cluster {
        self.running_cluster(node)
    }

    /// Returns how many of these nodes are in contact. They must run, and be whole.
    pub(crate) fn in_contact(&mut self, nodes: Range<usize>) -> usize {
        let now = self.clock.instant();
        nodes
            .filter(|node| self.running_cluster(*node).standing(now).contact.is_ok())
            .count()
    }

    /// Returns how many members are in the roster that a node would save now.
    pub(crate) fn roster_entries(&mut self, node: usize) -> usize {
        let now = self.clock.instant();
        let image = self.running_cluster(node).image(now, |_| Arc::default());
        image.entries.len()
    }

    /// Returns the membership of each running node.
    pub(crate) fn swims(&self) -> impl Iterator<Item = &Swim> {
        self.nodes.iter().filter_map(Node::swim)
    }

    pub(crate) fn is_running(&self, node: usize) -> bool {
        self.nodes[node].is_running()
    }

    pub(crate) fn running(&self) -> usize {
        self.swims().count()
    }

    /// Returns whether each running node counts as many members alive as there are running nodes.
    pub(crate) fn has_converged(&self) -> bool {
        let running = self.running();
        self.swims().all(|swim| swim.alive_count() == running)
    }

    /// Returns the status that `member` has in the view of `observer`.
    pub(crate) fn status(&self, observer: usize, member: usize) -> Option<MemberStatus> {
        let member = self.swim(observer)?.member(&self.nodes[member].name)?;
        Some(member.status)
    }

    /// Returns the number of connections of the node that has the most.
    pub(crate) fn most_connections(&self) -> usize {
        self.nodes
            .iter()
            .map(Node::connection_count)
            .max()
            .unwrap_or(0)
    }

    /// Draws the time that a packet takes.
    fn latency(&mut self, from: usize, to: usize) -> Duration {
        self.network.latency(&mut self.rng, from, to)
    }

    /// Draws whether a packet is lost.
    fn is_lost(&mut self, from: usize, to: usize) -> bool {
        self.network.is_blocked(from, to)
            || chance(&mut self.rng, self.network.loss_percent(from, to))
    }
}
