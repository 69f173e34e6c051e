//! A sliding anti-replay window, which shows which event numbers of one process have arrived.

/// How many of the latest numbers a window covers.
pub(super) const WINDOW: u64 = 2_048;

const WORDS: usize = (WINDOW / 64) as usize;

/// What a window knows about a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sighting {
    New,
    Seen,
    /// The number is too old for the window.
    Unknown,
}

#[derive(Debug)]
pub(super) struct ReplayWindow {
    highest: u64,
    /// A ring of bits, one for each number in the window. A set bit is a number that has not
    /// arrived. `None` if all have arrived, which is the rule, and saves memory in a cluster of
    /// thousands.
    gaps: Option<Box<[u64; WORDS]>>,
}

impl ReplayWindow {
    /// Creates a window in which all numbers up to `highest` count as seen.
    pub(super) fn new(highest: u64) -> Self {
        Self {
            highest,
            gaps: None,
        }
    }

    pub(super) fn check(&self, number: u64) -> Sighting {
        if number > self.highest {
            return Sighting::New;
        }
        if self.highest - number >= WINDOW {
            return Sighting::Unknown;
        }

        let (word, bit) = place(number);
        match &self.gaps {
            Some(gaps) if gaps[word] & bit != 0 => Sighting::New,
            Some(_) | None => Sighting::Seen,
        }
    }

    /// Marks a number as seen.
    pub(super) fn mark(&mut self, number: u64) {
        if self.check(number) != Sighting::New {
            return;
        }

        if number > self.highest {
            let first_skipped = (self.highest + 1).max(number.saturating_sub(WINDOW - 1));
            for skipped in first_skipped..number {
                let (word, bit) = place(skipped);
                self.gaps.get_or_insert_default()[word] |= bit;
            }
            self.highest = number;
        }

        if let Some(gaps) = &mut self.gaps {
            let (word, bit) = place(number);
            gaps[word] &= !bit;
            if gaps.iter().all(|word| *word == 0) {
                self.gaps = None;
            }
        }
    }
}

/// Returns the index of a number's word in the ring, and the mask of its bit.
fn place(number: u64) -> (usize, u64) {
    ((number % WINDOW / 64) as usize, 1 << (number % 64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::rng::Rng;

    #[test]
    fn a_window_agrees_with_a_set_of_all_numbers() {
        let mut rng = Rng::new(1);
        for reach in [3, 200, 3 * WINDOW] {
            let mut window = ReplayWindow::new(0);
            let mut seen = BTreeSet::from([0]);
            for _ in 0..5_000 {
                let highest = *seen.last().unwrap();
                let number = (highest + rng.below(reach)).saturating_sub(rng.below(2 * reach));
                let expected = if number + WINDOW <= highest {
                    Sighting::Unknown
                } else if seen.insert(number) {
                    Sighting::New
                } else {
                    Sighting::Seen
                };
                assert_eq!(window.check(number), expected, "{number} after {highest}");
                if expected == Sighting::New {
                    window.mark(number);
                }
            }
        }
    }

    #[test]
    fn a_window_without_gaps_allocates_nothing() {
        let mut window = ReplayWindow::new(0);
        for number in [1, 4, 2, 3] {
            window.mark(number);
        }
        assert!(window.gaps.is_none());
    }
}
