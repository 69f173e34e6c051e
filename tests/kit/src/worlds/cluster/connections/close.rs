//! The end of a connection.
//!
//! The message that closes a connection can be lost. The other end then learns of it from its next
//! ping.

use std::time::Duration;

use nodosum::{CloseCode, CloseReason};

use super::{End, EndId, Phase, Role};
use crate::{
    sim::network::below,
    worlds::cluster::{event::Event, node::name_of, simulation::Simulation, trace::Step},
};

/// The time until a node hears that its own close is done.
const CLOSE_TAKES: Duration = Duration::from_micros(50);

/// Each end of a broken connection notices it within this time.
const BREAK_NOTICED_WITHIN: Duration = Duration::from_millis(200);

impl Simulation {
    /// Closes a connection at one end, and tells the other end.
    pub(crate) fn close(&mut self, end: EndId, code: CloseCode) {
        if self.connections[end].phase == Phase::Closed {
            return;
        }
        self.send_close(end, code);
        self.clock
            .schedule_after(CLOSE_TAKES, Event::down(end, CloseReason::Local(code)));
    }

    /// Closes a connection whose peer has been silent for too long.
    pub(crate) fn close_as_silent(&mut self, end: EndId) {
        self.send_close(end, CloseCode::SILENT);
        self.on_down(end, &CloseReason::Idle);
    }

    fn send_close(&mut self, end: EndId, code: CloseCode) {
        let from = self.connections[end].node;
        let Some(&End { node: to, .. }) = self.connections.get(end.other()) else {
            return;
        };
        if !self.gets_through(from, to) {
            self.tally.count("closes_lost");
            return;
        }

        // The close does not overtake the messages before it.
        let earliest = self.connections[end].flushed_at() + Duration::from_nanos(1);
        let at = earliest.max(self.now() + self.latency(from, to));
        self.clock
            .schedule_at(at, Event::down(end.other(), CloseReason::Peer(code)));
    }

    /// Breaks all connections between two nodes. The two ends notice this at different times.
    pub(crate) fn sever(&mut self, a: usize, b: usize) {
        for own in self.open_ends(a) {
            if self
                .connections
                .get(own.other())
                .is_none_or(|other| other.node != b)
            {
                continue;
            }

            for end in [
                EndId::dialer(own.connection),
                EndId::acceptor(own.connection),
            ] {
                if self.is_up(end) {
                    self.tally.fault("sever");
                    let delay = below(&mut self.rng, BREAK_NOTICED_WITHIN);
                    let reason = CloseReason::Transport {
                        code: 1,
                        by_peer: false,
                    };
                    self.clock.schedule_after(delay, Event::down(end, reason));
                }
            }
        }
    }

    /// Ends a connection at one end, and tells its node the reason.
    pub(crate) fn on_down(&mut self, end: EndId, reason: &CloseReason) {
        let End {
            node, id, phase, ..
        } = self.connections[end];
        self.connections[end].phase = Phase::Closed;
        if phase == Phase::Closed || !self.is_current(end) {
            return;
        }
        self.trace.note(Step::Down, node, &[id.0]);
        self.log(|| format!("{} {id} down: {reason}", name_of(node)));

        let peer = match self.connections.get(end.other()) {
            Some(other) => Some(self.identity(other.node)),
            None => self.member_dialled(end.connection),
        };
        if phase == Phase::Handshaking && end.role == Role::Dialer {
            self.note_unreachable(node, self.owner_of(self.connections[end.connection].addr));
        } else if is_failure(reason) {
            // A connection can break, or be refused, before the node has reported it.
            self.note_unreachable(node, peer);
        }

        let now = self.local_now(node);
        if let Some(process) = &mut self.nodes[node].process {
            if matches!(reason, CloseReason::Refused | CloseReason::Reset)
                && let Some(peer) = peer
            {
                process.observer.members.on_refused(peer, self.clock.now());
            }
            process.open_ends.remove(&end);
            process.owed_sync.take_if(|owed| owed.connection == id);
            process.state.handle_down(now, &process.cluster, id);
            process.cluster.handle_down(now, id, reason);
        }
        self.settle(node);
    }

    /// Returns the member that a node wanted to dial. Returns `None` if the node dialled an address
    /// that is not in the member's record. Attackers advertise such wrong addresses, so the failed
    /// dial says nothing about the member.
    pub(crate) fn member_dialled(&self, connection: usize) -> Option<usize> {
        let connection = &self.connections[connection];
        let name = connection.expected.as_ref()?;
        let member = self.cluster(connection.dialer.node)?.swim.member(name)?;
        if member.record.record.quic_addr != connection.addr {
            return None;
        }
        self.node_named(name)
    }
}

fn is_failure(reason: &CloseReason) -> bool {
    match reason {
        CloseReason::Local(_) => false,
        CloseReason::Peer(code) => matches!(*code, CloseCode::Overloaded | CloseCode::Shutdown),
        _ => true,
    }
}
