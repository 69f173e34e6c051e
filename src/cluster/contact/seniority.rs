//! Of two rolls, the senior one wins.
//!
//! The *seniority* of a roll is the time for which it has had a majority of at least two nodes.
//! Each sync compares it, and the junior node takes the other's roll and seniority. So a joiner, a
//! node that returns, and a seed that has lost its memory all learn in the same way who counts.
//!
//! After a cut, only the majority's seniority grows, so its roll outranks that of the other side.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use super::{calls::RETRY_AFTER, roll::Voice};
use crate::{
    cluster::role::AsMember,
    names::NodeId,
    roster::SavedRoll,
    wire::control::{Count, Known},
};

/// Rolls whose seniorities differ by less are equals, because no two nodes count exactly alike.
const MARGIN_MILLIS: u64 = 1_000;

/// A roll that has never had a majority yields to any that has.
fn outranks(seniority: u64, other: u64) -> bool {
    seniority > other.saturating_add(MARGIN_MILLIS) || (other == 0 && seniority > 0)
}

impl AsMember<'_> {
    /// Returns the seniority of this node's roll, in milliseconds.
    pub(in crate::cluster) fn seniority(&mut self, now: Instant) -> u64 {
        self.advance_clocks(now);
        u64::try_from(self.contact.seniority.as_millis()).unwrap_or(u64::MAX)
    }

    /// Lets the roll outrank those that still have a seat which it has just lost, also if its
    /// majority ends a moment later. Of members that stop in quick succession, the last one would
    /// otherwise count the others again when the first returns.
    pub(super) fn note_lost_seats(&mut self, count: usize) {
        if self.contact.roll.has_majority && self.contact.joining.is_over() {
            let lead = Duration::from_millis(2 * MARGIN_MILLIS * count as u64);
            self.contact.seniority = self.contact.seniority.saturating_add(lead);
        }
    }

    /// Returns true if the peer that has sent this request has a roll that this node needs.
    pub(in crate::cluster) fn needs_roll_of(&mut self, now: Instant, request: &Known) -> bool {
        let Some(theirs) = request.seniority else {
            return false;
        };
        !self.contact.joining.is_over() || outranks(theirs, self.seniority(now))
    }

    /// Returns what the peer that has sent this request must count.
    pub(in crate::cluster) fn count(&mut self, now: Instant, request: &Known) -> Count {
        let own = self.seniority(now);
        let roll = &self.contact.roll;
        let mut count = Count {
            has_majority: roll.has_majority && self.contact.has_joined(),
            ..Count::default()
        };

        match request.seniority {
            Some(theirs) if request.is_joining || outranks(own, theirs) => {
                count.seniority = Some(own);
                count.members = roll.seats().cloned().collect();
            }
            None if !roll.recovery.is_zero() => {
                count.members = roll.missing().iter().cloned().collect();
            }
            Some(_) | None => {}
        }
        count
    }

    /// Handles the count in a member's response to a sync.
    pub(in crate::cluster) fn compare_rolls(&mut self, now: Instant, count: &Count) {
        let own = self.seniority(now);
        match count.seniority {
            Some(theirs) if outranks(theirs, own) => self.adopt(now, theirs, count),
            Some(theirs) if outranks(own, theirs) => {}
            _ if self.contact.joining.is_over() => {}
            Some(_) | None => self.merge(count),
        }

        if self.contact.joining.is_over() {
            return;
        }

        // A node of 0.3.0 has no roll, and names only those that it does not list as living. And an
        // empty roll would keep this node in contact if it were cut off next.
        if count.seniority.is_none() || self.contact.roll.seat_count() == 0 {
            let living = self.swim.members_without_guests();
            let living = living.filter(|member| member.status.is_here());
            let living: Vec<NodeId> = living.map(|it| it.record.record.node.clone()).collect();
            self.expect(&living);
        }

        // Until most members of a large cluster know a joiner, they would not answer its pings.
        if self.swim.is_large() {
            self.contact.calls.pauses_until = Some(now + RETRY_AFTER);
        }
    }

    fn adopt(&mut self, now: Instant, seniority: u64, count: &Count) {
        self.contact.seniority = Duration::from_millis(seniority);
        let is_joining = !self.contact.joining.is_over();
        let names: BTreeSet<&NodeId> = count.members.iter().collect();
        if !is_joining && self.contact.roll.seats().eq(names.iter().copied()) {
            return;
        }

        log::debug!(target: "nodosum::swim", seniority, seats = names.len(); "senior roll taken");
        let seats = self.contact.roll.seats();
        let surplus: Vec<NodeId> = seats.filter(|it| !names.contains(it)).cloned().collect();
        self.unseat(now, surplus);
        self.seat_counted(count);
        self.contact.calls.running = None;

        let roll = &mut self.contact.roll;
        roll.has_majority = count.has_majority && (is_joining || roll.has_majority);
    }

    /// Adds those who count for an equal to the roll of a joiner, which cannot tell who is right.
    fn merge(&mut self, count: &Count) {
        self.seat_counted(count);
        self.contact.roll.has_majority = count.has_majority;

        // New nodes that meet only each other may be cut off from a cluster that they have never
        // seen. Its voters are the only members that they can know of.
        let is_new = self.contact.seniority.is_zero() && !self.contact.has_joined();
        if is_new && !count.has_majority {
            self.expect(&self.contact.voters.clone());
        }
    }

    fn seat_counted(&mut self, count: &Count) {
        // If two processes overlap, the farewell of the old one can outrank the record of the new
        // one. A joiner waits for that to be settled.
        let doubts_farewells = count.has_majority && !self.contact.joining.is_over();
        self.seat_all(&count.members, doubts_farewells);
    }

    /// Gives seats to members that a joining node must wait for.
    pub(in crate::cluster) fn expect(&mut self, nodes: &[NodeId]) {
        if !self.contact.joining.is_over() {
            self.seat_all(nodes, false);
        }
    }

    fn seat_all(&mut self, nodes: &[NodeId], doubts_farewells: bool) {
        for node in nodes {
            let has_room = self.contact.roll.seat_count() < self.swim.config().max_members;
            let is_member = doubts_farewells || self.voice_of(node) != Voice::Left;
            if has_room && is_member && !self.swim.lists_guest(node) {
                self.seat(node);
            }
        }
    }

    /// Returns the roll for the roster file. A node that leaves has lost its seat on the rolls of
    /// the others, so it must not count on it after a restart.
    pub(in crate::cluster) fn roll_to_save(&mut self, now: Instant, is_leaving: bool) -> SavedRoll {
        let seniority = Duration::from_millis(self.seniority(now));
        let me = &self.swim.me().record.node;
        let mut seats: Vec<NodeId> = self.contact.roll.seats().cloned().collect();
        if is_leaving {
            seats.retain(|node| node != me);
        }
        SavedRoll { seats, seniority }
    }

    pub(in crate::cluster) fn restore_roll(&mut self, saved: &SavedRoll) {
        self.contact.seniority = saved.seniority;
        self.expect(&saved.seats);
    }
}
