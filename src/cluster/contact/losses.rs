//! Decides whether a member that has vanished without leaving is gone, or whether this node is cut off from it.
//!
//! When this node declares a member dead, it pings its peers. If more than half of the members answer, counting the dead
//! one, the fault is not this node's, and it *accepts* the loss. The member then no longer counts, so a cluster can lose
//! any number of members, a minority at a time. That takes one round trip.
//!
//! If too few answer, the losses stay. When the majority is back, the rest may be on its way too, so this node waits for
//! [`RECOVERY`] before it accepts what is still missing. The same holds after a restart, for the members that it
//! remembers as living, and for those whose entries a busy seed has omitted.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use super::is_majority;
use crate::{
    cluster::Cluster,
    membership::SyncEntry,
    names::NodeId,
    observe::{contact::SomeNodes, rows::MemberStatus},
};

/// How long this node waits for the next member to return. A member that hears of this node dials it within 4 s, and a
/// handshake may take 5 s.
pub(super) const RECOVERY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Recovery {
    /// This node has had its majority ever since the losses began.
    #[default]
    Unneeded,
    /// The wait begins as soon as this node has a majority.
    Due,
    Until(Instant),
}

#[derive(Debug, Default)]
pub(in crate::cluster) struct Losses {
    /// The members that have vanished, and whose loss this node has not accepted.
    missing: BTreeSet<NodeId>,
    /// Those of them that do not count towards the majority, because this node knows them only from hearsay or from an
    /// outdated roster.
    uncounted: BTreeSet<NodeId>,
    /// Those of them of which this node only remembers that they were alive before its restart.
    remembered: BTreeSet<NodeId>,
    /// Those of them that this node lists as left, while a peer lists another process of theirs as living.
    succeeded: BTreeSet<NodeId>,
    recovery: Recovery,
}

impl Losses {
    /// Adds a member that was not known to be gone when this node last saved its roster.
    ///
    /// If it was already suspect or missing, this node may have been cut off. Then its seeds may be on its own side, and
    /// it proves nothing that they do not know the member after a restart.
    pub(in crate::cluster) fn remember(&mut self, node: &NodeId, status: MemberStatus) {
        self.missing.insert(node.clone());
        if status == MemberStatus::Alive {
            self.remembered.insert(node.clone());
        }
        self.recovery = Recovery::Due;
    }

    /// Returns true if `node` counts towards the majority although it has vanished.
    pub(in crate::cluster) fn counts(&self, node: &NodeId) -> bool {
        self.missing.contains(node) && !self.uncounted.contains(node)
    }

    pub(super) fn counted(&self) -> usize {
        self.missing.len() - self.uncounted.len()
    }

    pub(super) fn unaccounted(&self) -> Option<SomeNodes> {
        SomeNodes::of(self.missing.iter())
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self.recovery {
            Recovery::Until(deadline) => Some(deadline),
            Recovery::Unneeded | Recovery::Due => None,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|at| at <= now) {
            self.recovery = Recovery::Unneeded;
        }
    }

    /// Adds a member that a peer takes for living, and of which this node knows no such thing.
    fn expect(&mut self, node: &NodeId) {
        if self.missing.insert(node.clone()) {
            self.uncounted.insert(node.clone());
        }
        self.remembered.remove(node);
        self.recovery = Recovery::Due;
    }

    /// Returns false if the member was not missing.
    fn remove(&mut self, node: &NodeId) -> bool {
        self.uncounted.remove(node);
        self.remembered.remove(node);
        self.succeeded.remove(node);
        self.missing.remove(node)
    }
}

impl Cluster {
    /// Handles a member that this node has declared dead.
    pub(in crate::cluster) fn on_loss(&mut self, now: Instant, node: &NodeId) {
        self.contact.losses.remove(node);
        self.contact.losses.missing.insert(node.clone());
        self.check_all_paths(now);
    }

    /// Notes the members that a sync lists as living, although this joining node has been told that they are dead, or
    /// that another process of theirs has left. A probe decides who is right.
    pub(in crate::cluster) fn note_disputed(&mut self, entries: &[SyncEntry]) {
        if self.contact.joining.is_over() {
            return;
        }

        let losses = &mut self.contact.losses;
        for entry in entries.iter().filter(|entry| entry.status.is_here()) {
            let listed = &entry.record.record;
            let Some(known) = self.swim.member(&listed.node) else {
                continue;
            };
            match known.status {
                MemberStatus::Dead => losses.expect(&listed.node),
                // If two processes overlap, the farewell of the old one can outrank the record of the new one.
                MemberStatus::Left if known.record.record.boot != listed.boot => {
                    losses.expect(&listed.node);
                    losses.succeeded.insert(listed.node.clone());
                }
                _ => {}
            }
        }
    }

    /// Handles the names of living members whose entries a peer has left out of its response to a sync.
    pub fn handle_omitted(&mut self, nodes: &[NodeId]) {
        // Only a node that knows nobody gets such a response. So a peer cannot keep a view incomplete with names.
        if self.contact.joining.is_over() {
            return;
        }

        let max_members = self.swim.config().max_members;
        for node in nodes {
            if self.swim.member(node).is_none() && self.contact.losses.missing.len() < max_members {
                self.contact.losses.expect(node);
            }
        }
    }

    /// Stops missing a member that is back, has left, or is forgotten.
    pub(super) fn settle_loss(&mut self, node: &NodeId) {
        let status = self.status(node);
        let losses = &mut self.contact.losses;
        let is_missed = match status {
            Some(MemberStatus::Left) => losses.succeeded.contains(node),
            Some(status) => status == MemberStatus::Dead,
            None => self.roster.is_dead(node),
        };
        if is_missed || !losses.remove(node) {
            return;
        }

        let is_back = status.is_some_and(MemberStatus::is_here);
        if losses.missing.is_empty() {
            losses.recovery = Recovery::Unneeded;
        } else if is_back && losses.recovery != Recovery::Unneeded {
            losses.recovery = Recovery::Due;
        }
    }

    /// Stops counting the remembered members that no peer knows, once all seeds have answered. The cluster has moved
    /// on while this node was stopped, and may have shrunk to less than half.
    pub(super) fn discount_outdated_memory(&mut self) {
        let losses = &mut self.contact.losses;
        if losses.remembered.is_empty() || !self.mesh.has_reached_all_seeds() {
            return;
        }
        for node in &losses.remembered {
            if self.swim.member(node).is_none() {
                losses.uncounted.insert(node.clone());
            }
        }
    }

    /// Accepts the losses if this node has made sure that it is not the one that is cut off.
    pub(super) fn review_losses(&mut self, now: Instant) {
        if self.contact.losses.missing.is_empty() {
            return;
        }
        let members = self.counted_members();
        if !is_majority(self.reached(), members) || !self.contact.joining.is_over() {
            self.contact.losses.recovery = Recovery::Due;
            return;
        }

        let losses = &mut self.contact.losses;
        if losses.recovery == Recovery::Due {
            losses.recovery = Recovery::Until(now + RECOVERY);
        }
        let has_waited = losses.recovery == Recovery::Unneeded || self.are_all_ruled_out();
        if has_waited && is_majority(self.confirmed(), members) {
            self.contact.losses = Losses::default();
            self.roster.handle_changed();
        }
    }

    /// Returns true if all missing members are from before the restart, and a peer has said that they are dead.
    fn are_all_ruled_out(&self) -> bool {
        let losses = &self.contact.losses;
        let is_known = |node| self.swim.member(node).is_some();
        losses.remembered.len() == losses.missing.len() && losses.missing.iter().all(is_known)
    }
}
