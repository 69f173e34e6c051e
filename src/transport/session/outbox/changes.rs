//! Tells when the threads that wait for the outbox must look again.
//!
//! Any number of threads can wait for an application, so they stand in its
//! [line](crate::delivery::wait_list), and the traffic of other applications wakes none of them.
//! Only news of the whole connection wakes all. The few threads that wait for something else, such
//! as the end of a handshake, stand in no line, and look after each change.

use std::{mem, sync::Arc};

use super::Outbox;
use crate::{
    delivery::wait_list::{Reservation, Turn},
    wire::framing::StreamKind,
};

/// What waiting calls ask of the rest of the session. The outbox compares it after each step, so no
/// other part has to remember to wake them.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Conditions {
    pub(crate) is_in_use: bool,
    pub(crate) is_paused: bool,
    pub(crate) is_draining: bool,
    pub(crate) extends_backlogs: bool,
    pub(crate) is_drained: bool,
    pub(crate) is_parked: bool,
    pub(crate) has_ended: bool,
}

impl Outbox {
    /// Returns true if the threads that wait in no line must be woken, and forgets that.
    pub(crate) fn take_change(&mut self, conditions: Conditions) -> bool {
        if conditions != self.conditions {
            self.conditions = conditions;
            self.has_changed = true;
            self.wake_all_lines();
        }
        if !mem::take(&mut self.has_changed) {
            return false;
        }

        self.followers.wake_first_of_each();
        if mem::take(&mut self.is_memory_awaited) {
            self.wait_list.wake_first_of_each();
        }
        true
    }

    /// Lines up a call of a later connection, until nothing of this `kind` waits here for `app`.
    #[cold]
    pub(crate) fn follow_backlog(
        &mut self,
        kind: StreamKind,
        app: &Arc<str>,
        reservation: &Reservation,
    ) -> Turn {
        self.followers
            .join(&(kind, Arc::clone(app)), reservation, 0)
    }

    /// Lines up a thread whose reply has found no room.
    #[cold]
    pub(crate) fn await_room_for_reply(
        &mut self,
        app: &Arc<str>,
        reservation: &Reservation,
    ) -> Turn {
        self.wait_list
            .join(&(StreamKind::Replies, Arc::clone(app)), reservation, 0)
    }

    /// Wakes whoever may use the new room on the stream `id`.
    pub(super) fn offer_room(&self, id: u64) {
        if self.wait_list.is_empty() {
            return;
        }
        let Some(stream) = self.get(id) else {
            return;
        };

        let key = (stream.kind, Arc::clone(&stream.app));
        if stream.kind == StreamKind::Replies {
            // Replies keep no order, so a small one need not wait until a large one fits.
            self.wait_list.wake_all(|it| *it == key);
        } else {
            self.wait_list.wake_first(&key);
        }
    }

    #[cold]
    pub(super) fn wake_all_lines(&self) {
        self.wait_list.wake_all(|_| true);
        self.followers.wake_all(|_| true);
        self.byte_streams.places.wake_all();
    }

    /// Notes that the peer is stopping. One that `refuses_messages` does so for good.
    pub(crate) fn note_peer_stopping(&mut self, refuses_messages: bool) {
        if refuses_messages {
            self.peer_refuses_messages = true;
        }
        self.has_changed = true;
        self.wake_all_lines();
    }

    /// Notes the applications that the peer has now, which ends their refusals.
    pub(crate) fn note_peer_apps(&mut self, names: &[String]) {
        for name in names {
            self.forget_refusal(&name.as_str().into());
        }
        self.has_changed = true;
    }

    /// Notes how many replies the peer still expects from this node, which is leaving.
    pub(crate) fn note_peer_awaits(&mut self, replies: u64) {
        self.peer_awaits = Some(replies);
        self.has_changed = true;
    }
}
