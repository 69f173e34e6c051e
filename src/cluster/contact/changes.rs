//! Tells the peers of each change of the roll, so that all have the same one.
//!
//! A peer that still counts a member which has lost its seat could make a second majority with it.
//! So could a peer that does not count a new member, because it cannot reach that member itself.

use std::time::{Duration, Instant};

use super::roll::Voice;
use crate::{
    cluster::{Action, role::AsMember},
    names::NodeId,
    wire::control::Control,
};

/// A new member must still answer after this time, or the names of a crash loop would get seats
/// everywhere. Its record has reached the peers by then.
pub(super) const ANNOUNCE_SEAT_AFTER: Duration = Duration::from_secs(2);

impl AsMember<'_> {
    pub(in crate::cluster) fn announce_unseated(&mut self, nodes: &[NodeId]) {
        self.tell_members(&Control::unseated(nodes));
    }

    /// Announces the seats of those of these members that answer.
    pub(super) fn announce_seated(&mut self, mut nodes: Vec<NodeId>) {
        for node in &nodes {
            self.contact.calls.unannounced.remove(node);
        }

        let roll = &self.contact.roll;
        nodes.retain(|node| roll.has_seat(node) && roll.voice(node) == Some(Voice::Heard));
        self.tell_members(&Control::seated(&nodes));
    }

    /// Announces all new seats at once, because this node leaves.
    pub(in crate::cluster) fn announce_all_seated(&mut self) {
        let nodes = self.contact.calls.unannounced.keys().cloned().collect();
        self.announce_seated(nodes);
    }

    fn tell_members(&mut self, frames: &[Control]) {
        if frames.is_empty() {
            return;
        }
        for (_, connection) in self.mesh.connected_members() {
            let frames = frames.to_vec();
            self.actions.push_back(Action::Tell { connection, frames });
        }
    }

    /// Handles the names of members that have lost their seats at a peer. One that answers this
    /// node gets its seat back in the next call.
    pub(in crate::cluster) fn on_unseated(&mut self, now: Instant, nodes: Vec<NodeId>) {
        let mut unseated = self.unseat(now, nodes);
        self.note_lost_seats(unseated.len());
        if self.swim.is_large() {
            // The name of a member that gets its seat back would go round for ever.
            unseated.retain(|node| !self.voice_of(node).may_answer());
            self.announce_unseated(&unseated);
        }
    }

    /// Handles the names of members that have got seats at a peer. A node without a majority gets
    /// them with the senior roll.
    pub(in crate::cluster) fn on_seated(&mut self, nodes: &[NodeId]) {
        if !self.contact.roll.has_majority {
            return;
        }

        for node in nodes {
            // A member that this node denies, or takes for dead, would be missing at once.
            let is_unheard = matches!(
                self.voice_of(node),
                Voice::Unasked | Voice::Silent | Voice::Suspect
            );
            if is_unheard && !self.contact.roll.has_seat(node) {
                self.contact.calls.probations.remove(node);
                self.seat(node);
            }
        }
    }
}
