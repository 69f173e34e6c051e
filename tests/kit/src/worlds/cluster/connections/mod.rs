//! Simulates QUIC connections between nodes, without their packets.
//!
//! A connection begins with a `handshake`. It carries `messages` in order, and exchanges of member
//! lists (`sync`), which delay nothing else. `pings` find out whether the peer is alive, and
//! `close` ends it. Lost packets are sent again, so loss only makes things late.

mod close;
mod handshake;
mod messages;
mod pings;
mod sync;

use std::{
    collections::VecDeque,
    net::SocketAddr,
    ops::{Index, IndexMut},
    time::Duration,
};

pub(super) use handshake::{HANDSHAKE_TIMEOUT, Packet};
use messages::InFlight;
pub(super) use messages::Payload;
use nodosum::{NodeId, unversioned::ConnectionId};
pub(super) use pings::Refusal;
pub(super) use sync::SyncMessage;

use super::simulation::Simulation;
use crate::sim::network::chance;

/// A connection ends after this much silence.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The probe timeout: how long QUIC waits for an acknowledgement before it sends again.
const PTO: Duration = Duration::from_millis(100);

/// QUIC doubles the probe timeout after each loss, up to this limit.
const MAX_PTO: Duration = Duration::from_secs(2);

/// The simulation loses a packet at most this many times in a row. More losses make no difference,
/// because a connection ends after such a long silence.
const MAX_LOSSES: u32 = 12;

/// The longest time by which lost packets can delay a message. Later messages on the connection
/// must wait for it, so they can be late long after the network has recovered.
pub(super) const MAX_DELAY_BY_LOSS: Duration = MAX_PTO.saturating_mul(MAX_LOSSES);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Dialer,
    Acceptor,
}

/// Names one end of a connection in [`Connections`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EndId {
    pub(crate) connection: usize,
    pub(crate) role: Role,
}

impl EndId {
    fn dialer(connection: usize) -> Self {
        Self {
            connection,
            role: Role::Dialer,
        }
    }

    fn acceptor(connection: usize) -> Self {
        Self {
            connection,
            role: Role::Acceptor,
        }
    }

    pub(crate) fn other(self) -> Self {
        match self.role {
            Role::Dialer => Self::acceptor(self.connection),
            Role::Acceptor => Self::dialer(self.connection),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Handshaking,
    Up,
    Closed,
}

pub(crate) struct End {
    pub(crate) node: usize,
    /// The process of `node` that has opened this end.
    pub(crate) life: u32,
    /// The name that this process has for the connection.
    pub(crate) id: ConnectionId,
    pub(crate) phase: Phase,
    pub(crate) heard_at: Duration,
    /// True if the node has asked for the longest interval of pings.
    pub(crate) pings_rarely: bool,
    pinged_at: Duration,
    pings_missed: u32,
    was_refused: bool,
    /// True if the node has been told that the connection is stalled.
    is_stalled: bool,
    outbox: VecDeque<InFlight>,
    /// True if the delivery of the first message in `outbox` is scheduled.
    is_sending: bool,
}

/// A connection, or an attempt to connect.
pub(crate) struct Connection {
    pub(crate) dialer: End,
    /// `None` until the first packet reaches a process.
    acceptor: Option<End>,
    /// The node that the dialer wants to reach. `None` for a seed.
    pub(crate) expected: Option<NodeId>,
    pub(crate) addr: SocketAddr,
    pub(crate) started_at: Duration,
}

/// All connections that a run has had, by their number.
#[derive(Default)]
pub(crate) struct Connections(Vec<Connection>);

impl Connections {
    pub(crate) fn get(&self, end: EndId) -> Option<&End> {
        let connection = &self.0[end.connection];
        match end.role {
            Role::Dialer => Some(&connection.dialer),
            Role::Acceptor => connection.acceptor.as_ref(),
        }
    }

    /// Returns the connections whose dialer still waits for the handshake.
    pub(crate) fn dials(&self) -> impl Iterator<Item = &Connection> {
        self.0
            .iter()
            .filter(|connection| connection.dialer.phase == Phase::Handshaking)
    }

    /// Gives all ends of the process in `slot` to another node.
    pub(crate) fn reassign(&mut self, slot: usize, node: usize, life: u32) {
        for connection in &mut self.0 {
            for end in connection
                .acceptor
                .iter_mut()
                .chain([&mut connection.dialer])
            {
                if end.node == slot {
                    end.node = node;
                    end.life = life;
                }
            }
        }
    }
}

impl Index<usize> for Connections {
    type Output = Connection;

    fn index(&self, connection: usize) -> &Connection {
        &self.0[connection]
    }
}

impl Index<EndId> for Connections {
    type Output = End;

    fn index(&self, end: EndId) -> &End {
        self.get(end).expect("the connection was accepted")
    }
}

impl IndexMut<EndId> for Connections {
    fn index_mut(&mut self, end: EndId) -> &mut End {
        let connection = &mut self.0[end.connection];
        match end.role {
            Role::Dialer => &mut connection.dialer,
            Role::Acceptor => connection
                .acceptor
                .as_mut()
                .expect("the connection was accepted"),
        }
    }
}

/// How a packet arrives that is sent again after each loss.
struct Arrival {
    after: Duration,
    losses: u32,
}

impl Simulation {
    /// Returns the end that the process of `node` calls `id`.
    pub(super) fn end_of(&self, node: usize, id: ConnectionId) -> Option<EndId> {
        *self.process(node)?.ends.get(id.0 as usize)?
    }

    /// Like [`end_of`](Self::end_of), but only if the end is up.
    pub(super) fn established_end(&self, node: usize, id: ConnectionId) -> Option<EndId> {
        self.end_of(node, id).filter(|end| self.is_up(*end))
    }

    pub(super) fn open_ends(&self, node: usize) -> Vec<EndId> {
        match self.process(node) {
            Some(process) => process.open_ends.iter().copied().collect(),
            None => Vec::new(),
        }
    }

    pub(super) fn is_up(&self, end: EndId) -> bool {
        self.connections[end].phase == Phase::Up
    }

    /// Returns whether the process that opened this end still runs.
    pub(super) fn is_current(&self, end: EndId) -> bool {
        let end = &self.connections[end];
        self.life(end.node) == Some(end.life)
    }

    fn can_receive(&self, end: EndId) -> bool {
        self.is_up(end) && self.is_current(end)
    }

    /// Returns whether the network blocks what is sent from this end.
    fn is_blocked(&self, from: EndId) -> bool {
        self.network.is_blocked(
            self.connections[from].node,
            self.connections[from.other()].node,
        )
    }

    /// Draws the time that a packet needs from one node to another.
    fn latency(&mut self, from: usize, to: usize) -> Duration {
        if self.network.is_delayed(from, to) {
            self.tally.fault("delay");
        }
        self.network.latency(&mut self.rng, from, to)
    }

    /// Draws how long QUIC needs until a packet arrives. Each loss adds a probe timeout.
    fn draw_arrival(&mut self, from: usize, to: usize, first_pto: Duration) -> Arrival {
        let mut after = self.latency(from, to);
        let mut losses = 0;

        let loss = self.network.loss_percent(from, to);
        while losses < MAX_LOSSES && chance(&mut self.rng, loss) {
            self.tally.fault("loss");
            after += backoff(first_pto, losses);
            losses += 1;
        }
        Arrival { after, losses }
    }

    /// Draws whether a ping, its answer or a close arrives. QUIC sends each of them about three
    /// times.
    fn gets_through(&mut self, from: usize, to: usize) -> bool {
        if self.network.is_blocked(from, to) {
            return false;
        }
        let loss = self.network.loss_percent(from, to);
        (0..3).any(|_| !chance(&mut self.rng, loss))
    }

    /// Returns whether the host of a node reports that nobody listens on a port.
    fn reports_closed_ports(&self, node: usize) -> bool {
        self.script.icmp && self.nodes[node].is_host_up
    }
}

/// Returns the probe timeout after a packet was lost `tries` times.
fn backoff(first_pto: Duration, tries: u32) -> Duration {
    (first_pto * 2_u32.saturating_pow(tries)).min(MAX_PTO)
}
