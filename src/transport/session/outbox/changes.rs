//! Tells when the threads that wait for the outbox must look again.

use super::Outbox;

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
    /// Returns true if the threads that wait for the outbox must be woken, and forgets that.
    pub(crate) fn take_change(&mut self, conditions: Conditions) -> bool {
        if conditions != self.conditions {
            self.conditions = conditions;
            self.has_changed = true;
            self.dismiss_openers();
        }
        std::mem::take(&mut self.has_changed)
    }

    /// Notes that the peer is stopping. One that `refuses_messages` does so for good.
    pub(crate) fn note_peer_stopping(&mut self, refuses_messages: bool) {
        if refuses_messages {
            self.peer_refuses_messages = true;
        }
        self.has_changed = true;
        self.dismiss_openers();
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
