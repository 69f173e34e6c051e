//! The health pings of simulated connections, and what a node learns when they fail.
//!
//! A ping is no event: its fate is drawn when it is sent. A full mesh sends too many of them for
//! anything else.

use std::time::Duration;

use nodosum::{CloseReason, Side, unversioned::membership::FailureSign};

use super::{
    Arena, LATENCY,
    connection::{End, EndId, Phase},
    event::Event,
    meter::QUIC_PACKET_BYTES,
    node::Life,
    time::PackedTime,
};
use crate::sim::network::below;

/// A connection closes after this much silence.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// A connection has stalled if nothing arrives for this long after a ping.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node keeps a connection after the peer's host has refused the port.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);

const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// A third of the idle timeout.
const MAX_INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_PER_PEER: Duration = Duration::from_millis(100);

/// What a node is told that each answered ping has taken.
const ROUND_TRIP: Duration = LATENCY.saturating_mul(2);

/// After this many unanswered pings in a row, the connection reports that the peer may be dead.
const MAX_MISSED: u8 = 3;
/// About how often QUIC sends a lost ping before the next one is due.
const ATTEMPTS: usize = 3;

/// A ping or its answer, and half an acknowledgement: only every second one needs a packet of its
/// own.
const PING_BYTES: usize = QUIC_PACKET_BYTES + 24 + (QUIC_PACKET_BYTES + 8) / 2;

impl Arena {
    /// The time is random, because the nodes of a cluster that has run for long do not ping in
    /// step.
    pub(super) fn schedule_first_ping_round(&mut self, node: usize) {
        let interval = INTERVAL_PER_PEER * self.setup.nodes as u32;
        let delay = below(&mut self.rng, interval.clamp(MIN_INTERVAL, MAX_INTERVAL));
        let life = self.nodes[node].life;
        self.schedule_after(delay, Event::PingRound { node, life });
    }

    pub(super) fn handle_ping_round(&mut self, node: usize, life: Life) {
        if !self.is_running(node) || self.nodes[node].life != life {
            return;
        }

        let ends: Vec<EndId> = self.nodes[node].open_ends.iter().copied().collect();
        for end in ends {
            if self.is_up(end) {
                self.ping(end);
            }
        }
        self.settle(node);

        let mesh = &self.running_cluster(node).mesh;
        let interval = mesh.ping_interval(MIN_INTERVAL, MAX_INTERVAL);
        self.schedule_after(interval, Event::PingRound { node, life });
    }

    pub(super) fn ping(&mut self, end: EndId) {
        let silent_since = self.ends[end].heard_at;
        if self.now() - silent_since.get() >= IDLE_TIMEOUT {
            self.handle_down(end, &CloseReason::Idle);
            return;
        }

        let is_answered = self.exchange_ping(end);

        let state = &mut self.ends[end];
        if state.heard_at != silent_since {
            state.is_stalled = false;
        } else if !state.is_stalled {
            self.schedule_after(STALL_TIMEOUT, Event::StallCheck { end, silent_since });
        }

        if is_answered {
            self.count_answer(end);
        } else {
            self.count_miss(end);
        }
    }

    /// Plays a ping and its way back. Returns whether the peer has answered.
    fn exchange_ping(&mut self, end: EndId) -> bool {
        let node = self.ends[end].node;
        let peer = self.ends[end.peer()].node;
        self.nodes[node].usage.quic_bytes += PING_BYTES;
        if !self.gets_through(node, peer) {
            return false;
        }

        let comes_back = self.gets_through(peer, node);
        if !self.is_up(end.peer()) {
            if comes_back {
                self.refuse_ping(end);
            }
            return false;
        }

        let now = PackedTime::new(self.now());
        self.ends[end.peer()].heard_at = now;
        self.nodes[peer].usage.quic_bytes += PING_BYTES;
        if !comes_back {
            return false;
        }

        // QUIC acknowledges the packet even if the peer is too stressed to answer it.
        self.ends[end].heard_at = now;
        !self.nodes[peer].is_deaf()
    }

    fn gets_through(&mut self, from: usize, to: usize) -> bool {
        (0..ATTEMPTS).any(|_| !self.is_lost(from, to))
    }

    /// Answers the first ping that finds the peer's end gone.
    fn refuse_ping(&mut self, end: EndId) {
        let node = self.ends[end].node;
        let peer = self.ends[end.peer()].node;
        let peer_runs = self.is_running(peer);
        let is_gone = !peer_runs || self.ends[end.peer()].phase == Phase::Closed;
        if !is_gone || self.ends[end].is_refused {
            return;
        }
        self.ends[end].is_refused = true;

        // Only the port on which a running peer accepts is still open. One from which it dialed has
        // closed with the connection.
        let answer = if peer_runs && end.side() == Side::Dialed {
            Event::Reset(end)
        } else {
            Event::Refused(end)
        };
        let round_trip = self.latency(node, peer) + self.latency(peer, node);
        self.schedule_after(round_trip, answer);
    }

    fn count_answer(&mut self, end: EndId) {
        self.ends[end].missed_pings = 0;

        let End { node, id, .. } = self.ends[end];
        let now = self.clock.instant();
        self.running_cluster(node)
            .handle_answered(now, id, now - ROUND_TRIP);
    }

    fn count_miss(&mut self, end: EndId) {
        let state = &mut self.ends[end];
        state.missed_pings = state.missed_pings.saturating_add(1);
        if state.missed_pings == MAX_MISSED {
            self.report_doubt(end, FailureSign::Unanswered);
        }
    }

    pub(super) fn handle_stall_check(&mut self, end: EndId, silent_since: PackedTime) {
        let state = &mut self.ends[end];
        if state.phase == Phase::Up && state.heard_at == silent_since && !state.is_stalled {
            state.is_stalled = true;
            self.report_doubt(end, FailureSign::Stalled);
        }
    }

    pub(super) fn handle_reset(&mut self, end: EndId) {
        if self.is_up(end) {
            self.report_doubt(end, FailureSign::Refused);
            self.handle_down(end, &CloseReason::Reset);
        }
    }

    pub(super) fn handle_refused(&mut self, end: EndId) {
        if self.is_up(end) {
            self.report_doubt(end, FailureSign::Refused);
            self.schedule_down(REFUSED_TIMEOUT, end, CloseReason::Refused);
        }
    }

    fn report_doubt(&mut self, end: EndId, doubt: FailureSign) {
        let End { node, id, .. } = self.ends[end];
        let now = self.clock.instant();
        self.running_cluster(node).handle_doubted(now, id, doubt);
        self.settle(node);
    }
}
