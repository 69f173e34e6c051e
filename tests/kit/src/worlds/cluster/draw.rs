//! Random choices. Each takes exactly one number from the generator.

use std::{ops::Range, time::Duration};

use nodosum::unversioned::Rng;

pub(super) trait Draw {
    /// Returns true in one of `n` calls.
    fn one_in(&mut self, n: u64) -> bool;

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T;

    fn within(&mut self, range: Range<u64>) -> u64;

    /// Returns a whole number of milliseconds, as the text of a script needs it.
    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }
}

impl Draw for Rng {
    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }
}
