//! Pings on connections, which check whether a peer is alive.
//!
//! The simulation decides at once whether a ping gets an answer. This saves so much time that a run
//! can have a thousand connections. Unlike a real node, a simulated one pings on all its
//! connections at the same moment.

use std::time::Duration;

use nodosum::{CloseReason, unversioned::membership::FailureSign};

use super::{End, EndId, IDLE_TIMEOUT, Phase, Role};
use crate::worlds::cluster::{event::Event, script::Profile, simulation::Simulation};

/// After so many unanswered pings, a node suspects that the peer is dead.
const MAX_PINGS_MISSED: u32 = 3;

/// An idle connection of a guest is pinged this many times less often, and ends after as many
/// unanswered pings.
const GUEST_PING_FACTOR: u32 = 5;

const WAN_GUEST_KEEPALIVE: Duration = Duration::from_secs(23);

/// If nothing arrives for this long after a ping, the connection counts as stalled.
const STALLED_AFTER: Duration = Duration::from_millis(500);

/// How long a node keeps a connection after the peer's host has reported a closed port.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);

/// How a node learns that the other end of a connection no longer exists.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Refusal {
    /// The peer's host reports it.
    PortClosed,
    /// The peer's process does not know the connection.
    StatelessReset,
}

/// What comes back for a ping.
enum Reply {
    Nothing,
    Refused(Refusal),
    /// QUIC acknowledges the packet, but the peer's reactor is frozen.
    Acknowledged,
    Answered,
}

impl Simulation {
    pub(crate) fn on_ping_tick(&mut self, node: usize, life: u32) {
        if self.life(node) != Some(life) {
            return;
        }
        let open_ends = self.open_ends(node);
        self.check_no_sync_is_owed(node);
        self.write_now_and_then(node);

        let longest = IDLE_TIMEOUT / 3;
        for end in open_ends {
            let state = &self.connections[end];
            let is_due = !state.pings_rarely
                || state.pings_missed > 0
                || self.now() >= state.pinged_at + self.guest_keepalive();
            if self.is_up(end) && is_due {
                self.connections[end].pinged_at = self.now();
                self.ping(end);
            }
        }

        if let Some(cluster) = self.cluster(node) {
            let interval = cluster
                .mesh
                .ping_interval(self.config.swim.probe_interval, longest);
            self.check_ping_interval(node, interval, longest);
            self.clock
                .schedule_after(interval, Event::PingTick { node, life });
        }
    }

    /// Returns the time between two pings on an idle connection of a guest.
    fn guest_keepalive(&self) -> Duration {
        match self.script.profile {
            Profile::Wan => WAN_GUEST_KEEPALIVE,
            _ => self.config.swim.probe_interval * GUEST_PING_FACTOR,
        }
    }

    /// Returns true if one end is a guest, and nothing has arrived during several pings.
    fn has_lost_guest_link(&self, end: EndId) -> bool {
        let state = &self.connections[end];
        let interval = self.config.swim.probe_interval;
        let limit = (interval * GUEST_PING_FACTOR).min(IDLE_TIMEOUT);
        state.pings_rarely
            && interval * state.pings_missed >= limit
            && self.now() - state.heard_at >= limit
    }

    pub(crate) fn ping(&mut self, end: EndId) {
        if self.has_lost_guest_link(end) {
            self.tally.count("silent_guests_given_up");
            self.close_as_silent(end);
            return;
        }

        let mut idle_timeout = IDLE_TIMEOUT;
        if self.connections[end].pings_rarely && self.script.profile == Profile::Wan {
            idle_timeout += WAN_GUEST_KEEPALIVE;
        }
        if self.now() - self.connections[end].heard_at >= idle_timeout {
            self.tally.count("idle_timeouts");
            self.on_down(end, &CloseReason::Idle);
            return;
        }

        match self.draw_reply(end) {
            Reply::Nothing => {
                self.watch_for_stall(end);
                self.on_ping_missed(end);
            }
            Reply::Refused(refusal) => {
                self.schedule_refusal(end, refusal);
                self.watch_for_stall(end);
                self.on_ping_missed(end);
            }
            Reply::Acknowledged => {
                self.on_ping_acknowledged(end);
                self.on_ping_missed(end);
            }
            Reply::Answered => {
                self.on_ping_acknowledged(end);
                self.on_ping_answered(end);
            }
        }
    }

    fn draw_reply(&mut self, end: EndId) -> Reply {
        let other = end.other();
        let node = self.connections[end].node;
        let peer = self.connections[other].node;
        let arrives = self.gets_through(node, peer);
        let returns = self.gets_through(peer, node);

        let is_open = self.can_receive(other);
        if arrives && is_open {
            self.connections[other].heard_at = self.now();
        }
        if !arrives || !returns {
            return Reply::Nothing;
        }

        match self.process(peer) {
            None if self.reports_closed_ports(peer) => Reply::Refused(Refusal::PortClosed),
            None => Reply::Nothing,
            Some(process) if process.freezer.is_whole_process_frozen() => Reply::Nothing,
            Some(process) if is_open && process.is_frozen() => Reply::Acknowledged,
            Some(_) if is_open => Reply::Answered,
            // An acceptor still listens on its port, but a dialer had a port only for this
            // connection.
            Some(_) if self.connections[other].phase == Phase::Closed => {
                Reply::Refused(match other.role {
                    Role::Acceptor => Refusal::StatelessReset,
                    Role::Dialer => Refusal::PortClosed,
                })
            }
            Some(_) => Reply::Nothing,
        }
    }

    fn on_ping_acknowledged(&mut self, end: EndId) {
        self.connections[end].heard_at = self.now();
        self.connections[end].is_stalled = false;
    }

    /// The answer proves that the peer was alive when it received the ping.
    fn on_ping_answered(&mut self, end: EndId) {
        self.connections[end].pings_missed = 0;

        let End { node, id, .. } = self.connections[end];
        let now = self.local_now(node);
        let sent_at = now.checked_sub(2 * self.script.latency).unwrap_or(now);
        if let Some(cluster) = self.cluster_mut(node) {
            cluster.handle_answered(now, id, sent_at);
        }
        self.settle(node);
    }

    fn on_ping_missed(&mut self, end: EndId) {
        self.connections[end].pings_missed += 1;
        if self.connections[end].pings_missed == MAX_PINGS_MISSED {
            self.tally.count("pings_missed");
            self.report_doubt(end, FailureSign::Unanswered);
        }
    }

    fn watch_for_stall(&mut self, end: EndId) {
        if !self.connections[end].is_stalled {
            let silent_since = self.connections[end].heard_at;
            self.clock
                .schedule_after(STALLED_AFTER, Event::Stalled { end, silent_since });
        }
    }

    pub(crate) fn on_stalled(&mut self, end: EndId, silent_since: Duration) {
        let state = &mut self.connections[end];
        if state.phase != Phase::Up || state.heard_at != silent_since || state.is_stalled {
            return;
        }

        state.is_stalled = true;
        if self.is_current(end) {
            self.report_doubt(end, FailureSign::Stalled);
        }
    }

    fn schedule_refusal(&mut self, end: EndId, refusal: Refusal) {
        if self.connections[end].was_refused {
            return;
        }
        self.connections[end].was_refused = true;

        let node = self.connections[end].node;
        let peer = self.connections[end.other()].node;
        let round_trip = self.latency(node, peer) + self.latency(peer, node);
        self.clock
            .schedule_after(round_trip, Event::Refused(end, refusal));
    }

    pub(crate) fn on_refused(&mut self, end: EndId, refusal: Refusal) {
        if !self.can_receive(end) {
            return;
        }
        self.tally.count(match refusal {
            Refusal::PortClosed => "refusals",
            Refusal::StatelessReset => "resets",
        });
        self.report_doubt(end, FailureSign::Refused);
        if !self.is_up(end) {
            return;
        }

        match refusal {
            Refusal::PortClosed => self
                .clock
                .schedule_after(REFUSED_TIMEOUT, Event::down(end, CloseReason::Refused)),
            Refusal::StatelessReset => self.on_down(end, &CloseReason::Reset),
        }
    }

    fn report_doubt(&mut self, end: EndId, doubt: FailureSign) {
        self.tally.count(match doubt {
            FailureSign::Refused => "doubts_refused",
            FailureSign::Lost => "doubts_lost",
            FailureSign::Stalled => "doubts_stalled",
            FailureSign::Unanswered => "doubts_unanswered",
        });

        let End { node, id, .. } = self.connections[end];
        let peer = self.identity(self.connections[end.other()].node);
        let now = self.local_now(node);
        if let Some(process) = &mut self.nodes[node].process {
            if doubt == FailureSign::Refused {
                process.observer.members.on_refused(peer, self.clock.now());
            }
            process.cluster.handle_doubted(now, id, doubt);
        }
        self.settle(node);
    }
}
