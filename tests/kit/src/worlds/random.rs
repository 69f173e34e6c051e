//! The random choices that several worlds make.

use std::{ops::Range, time::Duration};

use nodosum::unversioned::Rng;

use crate::sim::Seeded;

pub(super) trait Draw {
    /// Returns true once in `times` calls, on average.
    fn one_in(&mut self, times: u64) -> bool;

    /// Returns one of `choices`. A choice that occurs twice is twice as likely.
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T;

    /// Returns a uniformly distributed time.
    fn up_to(&mut self, max: Duration) -> Duration;

    fn within(&mut self, range: Range<u64>) -> u64;

    /// Returns an exponentially distributed time, such as that between two independent events.
    fn exponential(&mut self, mean: Duration) -> Duration {
        let uniform = self.within(1..1_000_001) as f64 / 1e6;
        mean.mul_f64(uniform.recip().ln())
    }

    /// Returns a whole number of milliseconds, as the text of a script needs it.
    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }
}

impl Draw for Rng {
    fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    fn up_to(&mut self, max: Duration) -> Duration {
        self.between(Duration::ZERO, max)
    }

    fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }
}

impl Seeded {
    /// Returns the generator for all choices of one fault, or `None` if the script lacks that
    /// fault.
    ///
    /// Each fault has its own generator, so that it stays the same when the shrinker removes
    /// others.
    pub(super) fn fault_rng(&self, number: usize) -> Option<Rng> {
        if !self.has_fault(number) {
            return None;
        }
        let mut mixer = Rng::new(Rng::new(self.seed).u64() ^ number as u64);
        Some(Rng::new(mixer.u64()))
    }
}
