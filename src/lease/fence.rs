//! Fencing tokens, called *fences* here.

use std::{collections::BTreeMap, ops::Add, time::Duration};

use super::time::micros;

/// The number of a claim. It is the claim's place in the queue, and the fencing token once the
/// claim holds the lease.
///
/// Fences are close to the Unix time in microseconds, so a distance between two fences is a
/// [`Duration`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fence(pub u64);

impl Fence {
    /// Returns the fence that corresponds to a time since the Unix epoch.
    pub(super) fn at(wall: Duration) -> Self {
        Self(micros(wall))
    }
}

impl Add<Duration> for Fence {
    type Output = Self;

    /// Saturates, because a fence can come from a peer.
    fn add(self, distance: Duration) -> Self {
        Self(self.0.saturating_add(micros(distance)))
    }
}

/// With more ranges than this, [`UsedFences`] joins the two closest. A clock would have to jump
/// this often before the gap of a jump is closed.
const MAX_RANGES: usize = 32;

/// The fences that this process has used. It must never use one twice, because answers and releases
/// name a claim by its fence, and can arrive late.
///
/// A counter would do that too, but it could never come back down after the wall clock was ahead
/// once.
#[derive(Debug, Default)]
pub(super) struct UsedFences {
    /// The first and the last fence of each range. The ranges do not overlap, and also cover some
    /// unused fences.
    ranges: BTreeMap<u64, u64>,
}

impl UsedFences {
    /// Returns the lowest fence from `wanted` on that is certainly unused, and marks it as used.
    pub(super) fn take(&mut self, wanted: Fence) -> Fence {
        let mut fence = wanted.0;
        for (first, last) in &self.ranges {
            if (*first..=*last).contains(&fence) {
                fence = last.saturating_add(1);
            }
        }

        self.ranges.insert(fence, fence);
        if self.ranges.len() > MAX_RANGES {
            self.join_closest();
        }
        Fence(fence)
    }

    fn join_closest(&mut self) {
        let ((&lower, _), (&upper, &last)) = self
            .ranges
            .iter()
            .zip(self.ranges.iter().skip(1))
            .min_by_key(|((_, last), (next, _))| **next - **last)
            .expect("there are many ranges");
        self.ranges.remove(&upper);
        self.ranges.insert(lower, last);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::rng::Rng;

    #[test]
    fn no_fence_is_taken_twice() {
        let mut rng = Rng::new(1);
        let mut used = UsedFences::default();
        let mut taken = BTreeSet::new();
        for _ in 0..5_000 {
            let wanted = Fence(rng.below(3_000));
            let fence = used.take(wanted);
            assert!(fence >= wanted && taken.insert(fence), "{fence:?}");
        }
        assert!(used.ranges.len() <= MAX_RANGES);
    }

    #[test]
    fn fences_come_back_down_after_many_high_ones() {
        let mut used = UsedFences::default();
        for number in 0..1_000 {
            used.take(Fence(number * 10));
            used.take(Fence(1_000_000 + number * 10));
        }
        assert_eq!(used.take(Fence(20_000)), Fence(20_000));
    }
}
