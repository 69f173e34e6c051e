//! The simulated QUIC connections of whole nodes: their state, and how they close.

use std::{
    ops::{Index, IndexMut},
    time::Duration,
};

use nodosum::{CloseCode, CloseReason, Side, unversioned::ConnectionId};

use super::{Arena, event::Event, node::Life, streams::Payload, time::PackedTime};

/// The probe timeout: how long QUIC waits for an acknowledgement before it sends again.
pub(super) const PTO: Duration = Duration::from_millis(100);
/// The same, while QUIC has not measured a round trip yet.
pub(super) const FIRST_PTO: Duration = Duration::from_millis(300);
const MAX_PTO: Duration = Duration::from_secs(2);

const CLOSE_TIME: Duration = Duration::from_micros(50);
/// Both ends soon close a replaced connection, because nobody has work on it.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// Returns how long QUIC waits before it repeats a packet once more.
pub(super) fn backoff(first: Duration, retries: u8) -> Duration {
    let factor = 2_u32.saturating_pow(retries.into());
    (first * factor).min(MAX_PTO)
}

/// Names one end of a connection. The dialing end has an even number, and the accepting end the
/// next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndId(u32);

impl EndId {
    pub(super) fn peer(self) -> Self {
        Self(self.0 ^ 1)
    }

    pub(super) fn side(self) -> Side {
        if self.0.is_multiple_of(2) {
            Side::Dialed
        } else {
            Side::Accepted
        }
    }

    /// Each connection is dialed from a port of its own.
    pub(super) fn dialing_port(self) -> u16 {
        30_000 + (self.0 / 2 % 30_000) as u16
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The node knows nothing of the connection yet.
    Unopened,
    Handshaking,
    Up,
    Closed,
}

pub(super) struct End {
    pub(super) node: usize,
    /// Of the process that has opened this end.
    life: Life,
    /// What the node's mesh calls the connection.
    pub(super) id: ConnectionId,
    pub(super) phase: Phase,
    /// Whether the connection was dialed to join through a seed.
    pub(super) is_seed: bool,
    pub(super) heard_at: PackedTime,
    /// When the last control packet from this end arrives. The next one must not overtake it.
    pub(super) last_arrival: PackedTime,
    pub(super) missed_pings: u8,
    pub(super) is_refused: bool,
    pub(super) is_stalled: bool,
}

// A full mesh of 2,000 nodes has four million ends.
const _: () = assert!(size_of::<End>() <= 40);

impl End {
    fn unopened(node: usize) -> Self {
        Self {
            node,
            life: 0,
            id: ConnectionId(0),
            phase: Phase::Unopened,
            is_seed: false,
            heard_at: PackedTime::default(),
            last_arrival: PackedTime::default(),
            missed_pings: 0,
            is_refused: false,
            is_stalled: false,
        }
    }
}

/// The ends of all connections that there have ever been.
#[derive(Default)]
pub(super) struct Ends(Vec<End>);

impl Ends {
    /// Returns the dialing end.
    pub(super) fn add_pair(&mut self, dialer: usize, acceptor: usize) -> EndId {
        let id = EndId(self.0.len() as u32);
        self.0.push(End::unopened(dialer));
        self.0.push(End::unopened(acceptor));
        id
    }
}

impl Index<EndId> for Ends {
    type Output = End;

    fn index(&self, id: EndId) -> &End {
        &self.0[id.0 as usize]
    }
}

impl IndexMut<EndId> for Ends {
    fn index_mut(&mut self, id: EndId) -> &mut End {
        &mut self.0[id.0 as usize]
    }
}

impl Arena {
    /// Gives an end to the present process of its node.
    pub(super) fn open(&mut self, end: EndId, id: ConnectionId, phase: Phase) {
        let state = &mut self.ends[end];
        let node = &mut self.nodes[state.node];
        state.life = node.life;
        state.id = id;
        state.phase = phase;
        state.heard_at = PackedTime::new(self.clock.now());

        let slot = slot_of(id);
        if node.ends_by_id.len() <= slot {
            node.ends_by_id.resize(slot + 1, None);
        }
        node.ends_by_id[slot] = Some(end);
        node.open_ends.insert(end);
    }

    fn find(&self, node: usize, id: ConnectionId) -> Option<EndId> {
        *self.nodes[node].ends_by_id.get(slot_of(id))?
    }

    pub(super) fn find_established(&self, node: usize, id: ConnectionId) -> Option<EndId> {
        self.find(node, id).filter(|end| self.is_up(*end))
    }

    // A crash closes all ends of its node. So an end that is up or handshaking belongs to a running
    // process.
    pub(super) fn is_up(&self, end: EndId) -> bool {
        self.ends[end].phase == Phase::Up
    }

    pub(super) fn is_handshaking(&self, end: EndId) -> bool {
        self.ends[end].phase == Phase::Handshaking
    }

    /// Returns whether the process that has opened this end still runs.
    pub(super) fn has_process(&self, end: EndId) -> bool {
        let end = &self.ends[end];
        let node = &self.nodes[end.node];
        node.is_running() && node.life == end.life
    }

    pub(super) fn close(&mut self, node: usize, id: ConnectionId, code: CloseCode) {
        if let Some(end) = self.find(node, id) {
            self.send_control(node, id, Payload::Close(code));
            self.schedule_down(CLOSE_TIME, end, CloseReason::Local(code));
        }
    }

    pub(super) fn drain(&mut self, node: usize, id: ConnectionId) {
        if let Some(end) = self.find(node, id) {
            for end in [end, end.peer()] {
                self.schedule_down(DRAIN_TIME, end, CloseReason::Peer(CloseCode::Duplicate));
            }
        }
    }

    pub(super) fn schedule_down(&mut self, delay: Duration, end: EndId, reason: CloseReason) {
        let reason = Box::new(reason);
        self.schedule_after(delay, Event::Down { end, reason });
    }

    pub(super) fn handle_down(&mut self, end: EndId, reason: &CloseReason) {
        let End {
            node, id, phase, ..
        } = self.ends[end];
        if matches!(phase, Phase::Unopened | Phase::Closed) {
            return;
        }

        self.ends[end].phase = Phase::Closed;
        self.nodes[node].open_ends.remove(&end);

        let now = self.clock.instant();
        self.running_cluster(node).handle_down(now, id, reason);
        self.settle(node);
    }
}

/// The mesh counts connections from 1.
fn slot_of(id: ConnectionId) -> usize {
    id.0 as usize - 1
}
