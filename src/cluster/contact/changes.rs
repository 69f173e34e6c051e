//! Tells the peers of each change of the roll, so that all have the same one.
//!
//! A peer that still counts a member which has lost its seat could make a second majority with it.
//! So could a peer that does not count a new member, because it cannot reach that member itself.

use std::time::{Duration, Instant};

use super::roll::Voice;
use crate::{
    cluster::{Action, role::AsMember, sync_schedule::SyncCause},
    names::{ConnectionId, NodeId},
    wire::control::Control,
};

/// A new member must still answer after this time, or the names of a crash loop would get seats
/// everywhere.
pub(super) const ANNOUNCE_SEAT_AFTER: Duration = Duration::from_secs(2);

/// How long an announced seat waits for the record of its member. That covers several syncs.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// Handles the names of members that have got seats at a peer.
    pub(in crate::cluster) fn on_seated(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        nodes: Vec<NodeId>,
    ) {
        let awaited = &mut self.contact.calls.awaited;
        awaited.retain(|_, until| now < *until);

        for node in nodes {
            if self.voice_of(&node).is_living() {
                self.seat_unheard(&node);
                continue;
            }

            // A large cluster relays joins. In a full mesh, only a sync brings the certificate of a
            // member that this node cannot reach. One that it denies never arrives.
            let awaited = &mut self.contact.calls.awaited;
            if !self.swim.is_large() && awaited.len() < self.swim.config().max_members {
                awaited.insert(node, now + RECORD_TIMEOUT);
                self.syncs.plan(now, connection, SyncCause::Own);
            }
        }
    }

    /// Notes that a member is listed as living, whose seat a peer may have announced.
    pub(super) fn seat_if_awaited(&mut self, now: Instant, node: &NodeId) {
        let until = self.contact.calls.awaited.remove(node);
        if until.is_some_and(|until| now < until) {
            self.seat_unheard(node);
        }
    }

    /// A member that answers gets its seat in a call, and a node without a majority gets all seats
    /// with the senior roll.
    fn seat_unheard(&mut self, node: &NodeId) {
        let is_unheard = matches!(
            self.voice_of(node),
            Voice::Unasked | Voice::Silent | Voice::Suspect
        );
        let roll = &self.contact.roll;
        if is_unheard && roll.has_majority && !roll.has_seat(node) {
            self.contact.calls.probations.remove(node);
            self.seat(node);
        }
    }
}
