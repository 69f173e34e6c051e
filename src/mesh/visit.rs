//! Lets a new guest dial only what its calls need, because a caller may be gone within
//! milliseconds.
//!
//! That phase is its *visit*. It dials members on demand, as in a large cluster, and only two seeds
//! at a time until one has answered. When the visit ends, it dials all members and seeds. The
//! caller ends it early if the program needs all members, for example to get their events.

use std::time::{Duration, Instant};

use super::{Mesh, MeshRole, dialling::Redial};
use crate::names::NodeId;

/// Enough for a few calls on a LAN. It is also the longest time for which dials of dead nodes keep
/// a guest from trying the others.
pub(crate) const VISIT: Duration = Duration::from_millis(250);

/// With two, one dead seed delays nothing.
const SEEDS_AT_ONCE: usize = 2;

impl Mesh {
    /// Makes a guest connect to all members. Does nothing unless it is on its visit.
    pub fn end_visit(&mut self, now: Instant) {
        if !self.is_visiting() {
            return;
        }
        self.role = MeshRole::Guest { visit_until: None };

        let peers: Vec<NodeId> = self.peers.keys().cloned().collect();
        for node in peers {
            if self.peers[&node].due.is_none() {
                self.schedule(now, &node, Redial::Backoff);
            }
            self.changed.insert(node);
        }
    }

    pub(super) fn is_visiting(&self) -> bool {
        self.visit_until().is_some()
    }

    pub(super) fn visit_until(&self) -> Option<Instant> {
        match self.role {
            MeshRole::Member { .. } => None,
            MeshRole::Guest { visit_until } => visit_until,
        }
    }

    /// Returns true if no further attempt to reach a seed may begin now.
    pub(super) fn holds_seeds(&self) -> bool {
        self.is_visiting() && (self.member_links() > 0 || self.seeds.attempts() >= SEEDS_AT_ONCE)
    }
}
