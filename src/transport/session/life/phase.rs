//! The phases of a connection, each with what only it needs to know.
//!
//! Closing is no phase. This node can decide to close in each of them, and until the end it goes on
//! as before: it delivers what has arrived, and later judges by the phase what may be lost.

use std::time::Instant;

use super::drain::Drain;
use crate::{
    transport::session::{Refusal, Session, outbox::Conditions},
    wire::{close::CloseReason, control::Hello},
};

/// `deadline` is the time by which the whole handshake must finish.
#[derive(Debug)]
pub(crate) enum Phase {
    /// The TLS handshake is in progress.
    Handshaking {
        deadline: Instant,
        /// Why this node refuses the peer's certificate. It closes only after it has sent its last
        /// handshake packets, which the peer needs to decrypt CONNECTION_CLOSE.
        refusal: Option<Refusal>,
    },
    /// The other end is no peer, and only [asks for a certificate](super::enrollment).
    Enrolling { deadline: Instant, has_asked: bool },
    /// The TLS handshake is complete. This node waits for HELLO, the frame in which the peer sends
    /// its name.
    Hello { deadline: Instant },
    /// This node has dialled, and has the peer's HELLO. It sends the frame READY once its reactor
    /// has approved the peer.
    Approving { deadline: Instant },
    /// The peer has dialled, and has got the answer to its `hello`. This node waits for READY.
    Ready {
        deadline: Instant,
        hello: Box<Hello>,
    },
    /// The whole handshake (TLS, HELLO and READY) is complete. Applications must still wait until
    /// the node with the lower id chooses this connection and sends the frame USE.
    Up,
    /// Applications use the connection.
    InUse,
    /// The connection is replaced, evicted or parked. Both nodes only finish the work that they
    /// have already started here.
    Draining(Drain),
    /// The connection has ended. Applications can still read what has arrived on their streams.
    Ended(CloseReason),
}

impl Phase {
    /// Returns true between the end of the handshake and the end of the connection.
    pub(crate) fn is_established(&self) -> bool {
        matches!(self, Self::Up | Self::InUse | Self::Draining(_))
    }

    pub(crate) fn is_in_use(&self) -> bool {
        matches!(self, Self::InUse)
    }

    pub(crate) fn is_draining(&self) -> bool {
        matches!(self, Self::Draining(_))
    }

    /// Returns true if only the byte streams of the connection are left; see
    /// [`silence`](super::silence).
    pub(crate) fn is_parked(&self) -> bool {
        matches!(self, Self::Draining(drain) if drain.parked_for.is_some())
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self, Self::Ended(_))
    }

    /// Returns why the connection has ended or is parked.
    pub(crate) fn reason(&self) -> Option<&CloseReason> {
        match self {
            Self::Draining(drain) => drain.parked_for.as_ref(),
            Self::Ended(reason) => Some(reason),
            _ => None,
        }
    }

    /// Returns when the connection closes if it is still in this phase.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Handshaking { deadline, .. }
            | Self::Enrolling { deadline, .. }
            | Self::Hello { deadline }
            | Self::Approving { deadline }
            | Self::Ready { deadline, .. } => Some(*deadline),
            Self::Draining(drain) => drain.deadline,
            Self::Up | Self::InUse | Self::Ended(_) => None,
        }
    }

    /// Returns false if a connection would go backwards, or skip its handshake.
    fn may_follow(&self, earlier: &Self) -> bool {
        match self {
            Self::InUse => matches!(earlier, Self::Up),
            Self::Draining(_) => earlier.is_established(),
            Self::Ended(_) => true,
            _ => !earlier.is_established() && !earlier.has_ended(),
        }
    }

    pub(crate) fn is_late(&self, now: Instant) -> bool {
        self.deadline().is_some_and(|at| now >= at)
    }
}

impl Session {
    /// Returns true if the threads that wait for this session must be woken, and forgets that.
    pub(crate) fn take_change(&mut self) -> bool {
        self.outbox.take_change(Conditions {
            is_in_use: self.phase.is_in_use(),
            is_paused: self.is_paused(),
            is_draining: self.phase.is_draining(),
            extends_backlogs: self.extends_backlogs(),
            is_drained: matches!(&self.phase, Phase::Draining(drain) if drain.is_drained),
            is_parked: self.phase.is_parked(),
            has_ended: self.phase.has_ended(),
        })
    }

    pub(crate) fn enter(&mut self, phase: Phase) {
        debug_assert!(
            phase.may_follow(&self.phase),
            "{phase:?} after {:?}",
            self.phase
        );
        if phase.is_in_use() {
            self.life.was_in_use = true;
        }
        self.phase = phase;
    }
}
