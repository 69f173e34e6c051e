//! Kills processes, and lets dials and connections fail.

use std::time::Duration;

use nodosum::{CloseReason, Side};

use super::{
    Event, Simulation,
    connections::{Connection, End, Handle},
};
use crate::{sim::network::chance, worlds::random::Draw as _};

const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A doomed connection is cut within this time after its dial.
const MAX_TIME_TO_CUT: Duration = Duration::from_secs(20);

/// The TLS alert "internal error".
const INTERNAL_ERROR: u8 = 80;

impl Simulation {
    /// From now on, new connections can fail. Some nodes are killed within 30 s, and restart within another 3 s.
    pub fn begin_faults(&mut self) {
        self.is_faulty = true;
        for node in 0..self.nodes.len() {
            if chance(&mut self.rng, 40) {
                let uptime = self.rng.up_to(Duration::from_secs(30));
                let downtime = self.rng.up_to(Duration::from_secs(3));
                self.clock.schedule_after(uptime, Event::Kill(node));
                self.clock
                    .schedule_after(uptime + downtime, Event::Restart(node));
            }
        }
    }

    /// Spares new connections. Those that are doomed already will still be cut.
    pub fn end_faults(&mut self) {
        self.is_faulty = false;
    }

    pub fn kill(&mut self, node: usize) {
        self.nodes[node].mesh = None;
        self.nodes[node].connected.clear();

        let process = self.process(node);
        for connection in 0..self.connections.len() {
            let Connection {
                dialer, acceptor, ..
            } = &self.connections[connection];
            if dialer.handle.process == process || acceptor.handle.process == process {
                self.cut(connection);
            }
        }
    }

    /// Starts a killed node. It and the others hear of each other within a second.
    pub fn restart(&mut self, node: usize) {
        self.outcome.tally.act("restarts");
        self.start(node);
        self.introduce(node, Duration::from_secs(1));
    }

    /// Returns true if this dial gets no answer.
    pub(super) fn maybe_lose_dial(&mut self, dialer: Handle) -> bool {
        let is_lost = self.is_faulty && chance(&mut self.rng, 10);
        if is_lost {
            let reason = CloseReason::HandshakeTimeout(HANDSHAKE_TIMEOUT);
            self.clock
                .schedule_after(HANDSHAKE_TIMEOUT, Event::DialFailed(dialer, reason));
        }
        is_lost
    }

    /// May schedule the failure of a new connection, which is up at the dialer after `up_after`.
    pub(super) fn maybe_doom(&mut self, dialer: End, up_after: Duration) {
        if !self.is_faulty {
            return;
        }

        let connection = dialer.connection;
        if chance(&mut self.rng, 10) {
            // In TLS 1.3, the dialer finishes its handshake before the acceptor has checked its certificate.
            self.outcome.tally.fault("refused_late");
            self.connections[connection].is_cut = true;
            let alert = CloseReason::Tls {
                alert: INTERNAL_ERROR,
                by_peer: true,
            };
            let delay = up_after + self.latency_to(dialer);
            self.schedule_in_order(dialer, delay, Event::Down(dialer, alert));
        } else if chance(&mut self.rng, 40) {
            let delay = self.rng.up_to(MAX_TIME_TO_CUT);
            self.clock.schedule_after(delay, Event::Cut { connection });
        }
    }

    /// Cuts a connection silently. Both ends notice this later, at different times.
    pub(super) fn cut(&mut self, connection: usize) {
        if self.connections[connection].is_cut {
            return;
        }
        self.connections[connection].is_cut = true;
        self.outcome.tally.fault("cut");

        for side in [Side::Dialed, Side::Accepted] {
            let end = End { connection, side };
            let (delay, reason) = if !self.endpoint(end).has_connected {
                (
                    HANDSHAKE_TIMEOUT,
                    CloseReason::HandshakeTimeout(HANDSHAKE_TIMEOUT),
                )
            } else if chance(&mut self.rng, 30) {
                (self.latency_to(end), CloseReason::Reset)
            } else {
                (self.rng.up_to(IDLE_TIMEOUT), CloseReason::Idle)
            };
            self.schedule_in_order(end, delay, Event::Down(end, reason));
        }
    }
}
