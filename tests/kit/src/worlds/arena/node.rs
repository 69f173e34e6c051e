//! The state of one node, and how its number, name and addresses follow from each other.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use nodosum::{
    BootId, NodeId,
    unversioned::{
        cluster::Cluster,
        membership::{Swim, Transmit},
    },
};

use super::{certificates::Certificates, connection::EndId, event::Event, meter::Usage};

const FIRST_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
pub(super) const GOSSIP_PORT: u16 = 7_000;
pub(super) const QUIC_PORT: u16 = 7_001;

/// What a socket's buffer holds while nobody reads. Linux gives it 208 KiB, and a datagram takes
/// about 600 bytes.
const SOCKET_DATAGRAMS: usize = 350;

/// Counts how often a node has been started.
pub(super) type Life = u16;

/// The code under test.
pub(super) enum Core {
    Bare(Box<Swim>),
    Whole(Box<Cluster>),
}

impl Core {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self {
            Self::Bare(swim) => swim.poll_timeout(),
            Self::Whole(cluster) => cluster.poll_timeout(),
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        match self {
            Self::Bare(swim) => swim.handle_timeout(now, &BTreeSet::new()),
            Self::Whole(cluster) => cluster.handle_timeout(now),
        }
    }
}

pub(super) struct Node {
    pub(super) name: NodeId,
    pub(super) life: Life,
    /// The highest that the node has signed. It survives a crash.
    pub(super) incarnation: u64,
    /// `None` while the node does not run.
    pub(super) core: Option<Core>,
    /// The time of the one timer event that counts. Others have been overtaken by it.
    pub(super) timer_at: Option<Duration>,
    /// `Some` while the node is deaf.
    pub(super) backlog: Option<Backlog>,
    pub(super) certificates: Certificates,
    /// Indexed by the number that the mesh has given to the connection.
    pub(super) ends_by_id: Vec<Option<EndId>>,
    pub(super) open_ends: BTreeSet<EndId>,
    pub(super) last_stream: u64,
    pub(super) usage: Usage,
}

impl Node {
    pub(super) fn new(number: usize) -> Self {
        Self {
            name: format!("n{}", number + 1).parse().expect("a label"),
            life: 0,
            incarnation: 0,
            core: None,
            timer_at: None,
            backlog: None,
            certificates: Certificates::default(),
            ends_by_id: Vec::new(),
            open_ends: BTreeSet::new(),
            last_stream: 0,
            usage: Usage::default(),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.core.is_some()
    }

    pub(super) fn is_deaf(&self) -> bool {
        self.backlog.is_some()
    }

    pub(super) fn boot(&self) -> Option<BootId> {
        Some(self.swim()?.me().record.boot)
    }

    pub(super) fn swim(&self) -> Option<&Swim> {
        match self.core.as_ref()? {
            Core::Bare(swim) => Some(swim),
            Core::Whole(cluster) => Some(&cluster.swim),
        }
    }

    pub(super) fn swim_mut(&mut self) -> Option<&mut Swim> {
        match self.core.as_mut()? {
            Core::Bare(swim) => Some(swim),
            Core::Whole(cluster) => Some(&mut cluster.swim),
        }
    }

    pub(super) fn cluster_mut(&mut self) -> Option<&mut Cluster> {
        match self.core.as_mut()? {
            Core::Bare(_) => None,
            Core::Whole(cluster) => Some(cluster),
        }
    }

    pub(super) fn connection_count(&self) -> usize {
        match &self.core {
            Some(Core::Whole(cluster)) => cluster.mesh.connected().count(),
            Some(Core::Bare(_)) | None => 0,
        }
    }
}

/// What waits while a node is deaf. Full socket buffers drop further datagrams.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) outgoing: Vec<Transmit>,
    pub(super) datagrams: Vec<Event>,
    pub(super) other_events: Vec<Event>,
}

impl Backlog {
    pub(super) fn push_incoming(&mut self, event: Event) {
        if !matches!(event, Event::Datagram(_)) {
            self.other_events.push(event);
        } else if self.datagrams.len() < SOCKET_DATAGRAMS {
            self.datagrams.push(event);
        }
    }

    pub(super) fn push_outgoing(&mut self, transmit: Transmit) {
        if self.outgoing.len() < SOCKET_DATAGRAMS {
            self.outgoing.push(transmit);
        }
    }
}

/// Names count from 1, so `n5` is node 4.
pub(super) fn node_named(name: &str) -> usize {
    let digits = name.strip_prefix('n').expect("the name of a node");
    digits.parse::<usize>().expect("the name of a node") - 1
}

pub(super) fn addr_of(node: usize, port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::from(FIRST_IP.to_bits() + node as u32), port))
}

pub(super) fn node_at(addr: SocketAddr) -> usize {
    let IpAddr::V4(ip) = addr.ip() else {
        panic!("no node has the address {addr}");
    };
    (ip.to_bits() - FIRST_IP.to_bits()) as usize
}
