//! Remembers which entries a map has lost lately, so that a delta need not list all the others.
//!
//! A delta names the entries that remain, as runs of their numbers. After much churn, nearly every
//! number is a run by itself. But a run may also span numbers that the receiver cannot have,
//! because they were gone before its version.

use std::{collections::VecDeque, sync::Arc};

/// A map remembers one step or one number for so many of its keys. A receiver that is further
/// behind gets the exact runs, which then cost at most 16 bytes for each change that it has missed.
const KEYS_PER_ITEM: usize = 8;

/// One change from a version of the map to the next that this node has had.
#[derive(Debug, Clone)]
struct Step {
    from: u64,
    /// The numbers of the entries that were removed or overwritten.
    lost: Arc<[u64]>,
}

/// The latest steps of a map, without a gap, the oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct Removals {
    steps: VecDeque<Step>,
    /// The count of the steps and of their numbers.
    items: usize,
}

impl Removals {
    /// Notes a step that began at the version `from`, and has left the map with `keys` keys.
    pub(super) fn push(&mut self, from: u64, lost: Vec<u64>, keys: usize) {
        self.items += 1 + lost.len();
        self.steps.push_back(Step {
            from,
            lost: lost.into(),
        });

        while self.items > keys / KEYS_PER_ITEM {
            let oldest = self.steps.pop_front().expect("items belong to steps");
            self.items -= 1 + oldest.lost.len();
        }
    }

    /// Returns what is known about the numbers that a receiver with the version `base` has.
    pub(super) fn since(&self, base: u64) -> LostSince {
        let Some(first) = self.steps.iter().rposition(|step| step.from <= base) else {
            return LostSince::default();
        };

        let mut numbers = Vec::new();
        for step in self.steps.range(first..) {
            numbers.extend_from_slice(&step.lost);
        }
        numbers.sort_unstable();
        LostSince {
            version: self.steps[first].from,
            numbers,
        }
    }
}

/// All entries that a map has lost since it had `version`. The receiver of a delta has that version
/// or a later one.
#[derive(Debug, Default)]
pub(super) struct LostSince {
    version: u64,
    numbers: Vec<u64>,
}

impl LostSince {
    /// Returns true if the receiver has no entry between two neighbouring entries of the map.
    pub(super) fn is_empty_between(&self, low: u64, high: u64) -> bool {
        if low + 1 == high {
            return true;
        }
        if high - 1 > self.version {
            return false;
        }
        let next = self.numbers.partition_point(|number| *number <= low);
        self.numbers.get(next).is_none_or(|number| high <= *number)
    }
}
