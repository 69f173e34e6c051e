//! Ends a connection that is replaced or evicted, after its work is done.
//!
//! A draining connection gets no new work. Each end says `Drained` when it has finished its own. An end closes the
//! connection when the peer says `Drained` after that.
//!
//! No deadline ends work while the peer answers. The only deadline is for a connection without any work, whose peer
//! does not say `Drained`, for example because it has not learned that the connection is replaced.
//!
//! Messages must stay in order, so an application cannot use the next connection while some of its messages wait here. If the
//! peer answers a ping and they still wait, its inbox is full, and that can last. Further messages then join this *backlog*.

use std::time::{Duration, Instant};

use super::{Phase, Session, Turn};
use crate::wire::{
    close::{CloseCode, CloseReason},
    control::Control,
};

/// The longest wait for the peer's `Drained` frame, if this node knows that no application has used
/// the connection. Otherwise, `drain_timeout` applies.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(1);

/// When the peer's frame `Drained` has arrived.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum PeerDrained {
    #[default]
    NotYet,
    /// Before this node had sent its own. The peer may not have seen this node's newest streams, so it must be the one
    /// that closes.
    First,
    Last,
}

#[derive(Debug, Default)]
pub(super) struct Drain {
    /// How long the connection stays without work and without the peer's `Drained`.
    timeout: Duration,
    /// True if this node has queued the frame `Drained`.
    is_drained: bool,
    peer: PeerDrained,
    /// The number of messages, requests and replies that had arrived at the last check.
    units_seen: usize,
    /// True once the peer has answered a ping during the drain.
    is_answered: bool,
}

impl Drain {
    pub(super) fn on_peer_drained(&mut self) {
        self.peer = if self.is_drained {
            PeerDrained::Last
        } else {
            PeerDrained::First
        };
    }

    /// Returns true if the peer has said that all its work on this connection is finished.
    pub(super) fn has_peer_finished(&self) -> bool {
        self.peer != PeerDrained::NotYet
    }
}

impl Session {
    #[cold]
    pub(super) fn begin_drain(&mut self, turn: &Turn<'_>) {
        // Only the node with the lower name can be sure that the connection is unused, because it sends USE.
        let is_lower = Some(&turn.host.hello().node) < self.peer.as_ref();
        self.drain.timeout = if self.phase == Phase::Up && is_lower {
            self.config.drain_timeout.min(UNUSED_TIMEOUT)
        } else {
            self.config.drain_timeout
        };
        self.enter(Phase::Draining);

        // Restarts the health pings, which are more frequent while draining. New messages to the peer are
        // held back until this connection is drained or closed, so a dead peer must be detected quickly.
        self.health.begin_anew(turn.now);
        if self.outbox.unacknowledged() > 0 {
            self.ping_now(turn.now);
        }
    }

    pub(super) fn note_answer_in_drain(&mut self) {
        if self.phase == Phase::Draining {
            self.drain.is_answered = true;
            self.outbox.has_changed = true;
        }
    }

    /// Returns true if messages may join their backlog. They must not follow it onto a connection that seems broken.
    pub(crate) fn extends_backlogs(&self) -> bool {
        self.drain.is_answered && !self.health.has_missed() && !self.is_over()
    }

    /// Returns true if applications would lose something if the connection ended now, as far as this node can see.
    pub(super) fn has_work_in_flight(&self) -> bool {
        !self.has_finished_own_work()
            || self.incoming().any(|(_, stream)| stream.is_unfinished())
            || self.health.is_awaited()
    }

    fn has_finished_own_work(&self) -> bool {
        self.outbox.is_written_out() && self.outbox.has_answered() && !self.has_raws()
    }

    #[cold]
    pub(super) fn continue_drain(&mut self, now: Instant) {
        // The reactor no longer answers the syncs of a parked connection.
        let is_finished = self.has_finished_own_work() && (self.is_parked || self.syncs() == 0);
        if is_finished && !self.drain.is_drained {
            self.drain.is_drained = true;
            self.outbox.push_control(Control::Drained(true));
            self.outbox.has_changed = true;
        }

        let units = self.incoming().map(|(_, it)| it.units_of_apps()).sum();
        if units != self.drain.units_seen {
            self.drain.units_seen = units;
            self.deadline = None;
        }

        // This node cannot see whether the peer's application still reads a raw stream, or has opened one during an outage.
        if self.has_work_in_flight() || self.outbox.had_raws || self.is_parked {
            self.deadline = None;
        } else {
            self.deadline.get_or_insert(now + self.drain.timeout);
        }

        let is_done = is_finished && self.drain.peer == PeerDrained::Last;
        if is_done || self.is_late(now) {
            self.close_drained();
        }
    }

    pub(super) fn close_drained(&mut self) {
        if !self.eviction.is_agreed {
            self.close(CloseCode::Duplicate);
        } else if self.eviction.is_negotiated {
            self.close(CloseCode::EVICTED);
        } else {
            // An older peer would count a code that it does not know as a fault.
            self.close_for(CloseCode::Duplicate, CloseReason::Local(CloseCode::EVICTED));
        }
    }
}
