//! Decides when this node offers the maps of *other* nodes to its peers.
//!
//! In a full mesh, each member gets a new version from its owner. Further offers matter only to a
//! member that cannot reach the owner, and sending them all at once would cost the square of the
//! cluster's size. So they trickle, to one random peer at a time.
//!
//! In a large cluster, relays are the only way. There, a node offers a new version at once to the
//! members that it keeps connected, which are at most eight.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::Link;
use crate::{names::ConnectionId, rng::Rng};

/// The time between two peers that get the trickle. All other members trickle too, so a member that
/// cannot reach the owner hears of a version after about this time.
const TRICKLE_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum time between two rounds of offers in a large cluster. If many nodes write, their
/// offers share frames.
const FLOOD_INTERVAL: Duration = Duration::from_millis(20);

/// A step that runs when it is wanted, but not more often than once in an interval.
#[derive(Debug)]
struct Paced {
    is_wanted: bool,
    next_at: Instant,
}

impl Paced {
    fn new(now: Instant) -> Self {
        Self {
            is_wanted: false,
            next_at: now,
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.is_wanted.then_some(self.next_at)
    }

    fn is_due(&self, now: Instant) -> bool {
        self.is_wanted && self.next_at <= now
    }
}

#[derive(Debug)]
pub(super) struct Relay {
    pub(super) is_large: bool,
    flood: Paced,
    trickle: Paced,
    rng: Rng,
}

impl Relay {
    pub(super) fn new(now: Instant, seed: u64) -> Self {
        Self {
            is_large: false,
            flood: Paced::new(now),
            trickle: Paced::new(now),
            rng: Rng::new(seed),
        }
    }

    pub(super) fn note_changed(&mut self) {
        self.flood.is_wanted = self.is_large;
        self.trickle.is_wanted = true;
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [self.flood.deadline(), self.trickle.deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the connections that get their waiting offers now.
    pub(super) fn choose(
        &mut self,
        now: Instant,
        links: &BTreeMap<ConnectionId, Link>,
    ) -> Vec<ConnectionId> {
        let waiting = links.iter().filter(|(_, link)| link.awaits_release());
        let mut chosen = Vec::new();

        if self.flood.is_due(now) {
            self.flood.is_wanted = false;
            self.flood.next_at = now + FLOOD_INTERVAL;
            let kept = waiting.clone().filter(|(_, link)| link.is_kept);
            chosen.extend(kept.map(|(id, _)| *id));
        }

        if self.trickle.is_due(now) {
            let others: Vec<ConnectionId> = waiting
                .map(|(id, _)| *id)
                .filter(|id| !chosen.contains(id))
                .collect();
            self.trickle.is_wanted = others.len() > 1;
            self.trickle.next_at = now + TRICKLE_INTERVAL;
            chosen.extend(others.get(self.rng.index(others.len())));
        }
        chosen
    }
}
