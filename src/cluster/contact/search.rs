//! Keeps dialling the members on which this node has given up without a majority.
//!
//! They may be the other side of a partition, which forgets this side too. If no seed leads across,
//! only these dials unite the two again. In every other respect, such a member is forgotten after
//! `remember_for`: it is not listed, not counted, and no problem.
//!
//! When so many of them have returned that this node has a majority even if it counts the rest, it
//! drops the rest as any majority would.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use super::is_majority;
use crate::{cluster::role::AsMember, names::NodeId};

/// How long a search lasts. This is the default of `remember_for`, so a shorter setting does not
/// hinder the healing.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// How long a search goes on once a majority is back. The rest may be about to return too, and get
/// two more dials.
pub(super) const LAST_DIALS: Duration = Duration::from_secs(60);

/// Beyond this many members, the oldest searches end. One member that answers is enough to heal a
/// partition.
const MAX_SOUGHT: usize = 256;

#[derive(Debug)]
struct Sought {
    node: NodeId,
    deadline: Instant,
}

/// The members that this node searches for, in the order of their deadlines.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Search(VecDeque<Sought>);

impl Search {
    pub(super) fn add(&mut self, now: Instant, nodes: &BTreeSet<NodeId>) {
        self.0.retain(|sought| !nodes.contains(&sought.node));
        self.0.extend(nodes.iter().map(|node| Sought {
            node: node.clone(),
            deadline: now + SEARCH_TIMEOUT,
        }));

        let surplus = self.0.len().saturating_sub(MAX_SOUGHT);
        for sought in self.0.range_mut(..surplus) {
            sought.deadline = sought.deadline.min(now);
        }
    }

    pub(in crate::cluster) fn contains(&self, node: &NodeId) -> bool {
        self.0.iter().any(|sought| sought.node == *node)
    }

    pub(in crate::cluster) fn remove(&mut self, node: &NodeId) {
        self.0.retain(|sought| sought.node != *node);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.0.front().map(|sought| sought.deadline)
    }
}

impl AsMember<'_> {
    /// Handles a member that is alive, and for which this node may have searched.
    pub(super) fn note_found(&mut self, now: Instant, node: &NodeId) {
        let living = self.living();
        let search = &mut self.contact.search;
        if !search.contains(node) {
            return;
        }
        search.remove(node);

        if is_majority(living, living + search.0.len()) {
            for sought in &mut search.0 {
                sought.deadline = sought.deadline.min(now + LAST_DIALS);
            }
        }
    }

    pub(super) fn end_overdue_searches(&mut self, now: Instant) {
        while self
            .contact
            .search
            .poll_timeout()
            .is_some_and(|at| at <= now)
            && let Some(sought) = self.contact.search.0.pop_front()
        {
            if self.swim.member(&sought.node).is_none() && !self.roster.is_dead(&sought.node) {
                self.mesh.member_forgotten(now, &sought.node);
            }
        }
    }
}
