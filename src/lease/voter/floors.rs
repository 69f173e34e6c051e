//! The floors of leases that nobody claims at the moment.
//!
//! A voter cannot remember a floor for every name that was ever used. So old names share one floor,
//! the highest of theirs. A name keeps its own floor for a while after each use, also after a
//! refusal. Otherwise, busy leases would raise the floor of all others faster than a distant node
//! can follow.

use std::{collections::BTreeMap, mem, time::Duration};

use crate::lease::{Fence, Uptime, message::FloorReport};

/// The maximum number of names in one generation. Both generations together take about 2 MiB at
/// most. At this limit, names lose their own floors earlier, which can cost a proposer one more
/// round trip.
const MAX_NAMES: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Floors {
    shared: Fence,
    /// The names that were used since `rotated_at`.
    recent: BTreeMap<String, Fence>,
    /// The names of the generation before.
    older: BTreeMap<String, Fence>,
    rotated_at: Uptime,
}

impl Floors {
    /// Returns the floor of a name, which the caller keeps from now on.
    pub(super) fn take(&mut self, name: &str) -> Fence {
        let own = self.recent.remove(name).or_else(|| self.older.remove(name));
        own.unwrap_or(self.shared)
    }

    /// Keeps a floor that [`take`](Self::take) has returned, or a higher one.
    pub(super) fn put(&mut self, name: String, floor: Fence) {
        if self.recent.len() >= MAX_NAMES {
            self.rotate();
        }
        self.recent.insert(name, floor);
    }

    pub(super) fn highest(&self) -> Fence {
        self.recent
            .values()
            .chain(self.older.values())
            .copied()
            .fold(self.shared, Fence::max)
    }

    /// Raises each floor to the one that another voter reports for it.
    pub(super) fn learn(&mut self, report: &FloorReport) {
        for (name, floor) in self.recent.iter_mut().chain(&mut self.older) {
            *floor = report.floor(name).max(*floor);
        }
        self.shared = self.shared.max(report.shared);
    }

    /// Moves names to the shared floor between one and two `lifetime`s after their last use.
    pub(super) fn expire(&mut self, now: Uptime, lifetime: Duration) {
        if now.since(self.rotated_at) >= lifetime {
            self.rotated_at = now;
            self.rotate();
        }
    }

    fn rotate(&mut self) {
        let oldest = mem::replace(&mut self.older, mem::take(&mut self.recent));
        self.shared = oldest.into_values().fold(self.shared, Fence::max);
    }
}

impl FloorReport {
    pub(super) fn floor(&self, name: &str) -> Fence {
        self.named.get(name).copied().unwrap_or(self.shared)
    }
}
