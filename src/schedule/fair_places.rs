//! Shares a number of places among senders that may keep them for any time.
//!
//! Nothing can take a place back, so the last ones are a *reserve*. A sender gets one of those only
//! while it has fewer places than are free. So a sender with many places leaves the whole reserve
//! to the others, and only one without any place gets the very last.

use std::collections::BTreeMap;

/// The places that each sender has.
#[derive(Debug)]
pub struct FairPlaces<K> {
    limit: usize,
    reserve: usize,
    taken: usize,
    by_sender: BTreeMap<K, usize>,
}

impl<K: Ord + Clone> FairPlaces<K> {
    /// Creates `limit` places, of which an eighth is the reserve. It is rounded up, but a lone
    /// sender keeps three quarters. So fewer than four places have none.
    pub fn new(limit: usize) -> Self {
        Self::with_reserve(limit, limit.div_ceil(8).min(limit / 4))
    }

    /// Creates `limit` places. Without a reserve, any sender can take all.
    pub fn with_reserve(limit: usize, reserve: usize) -> Self {
        Self {
            limit,
            reserve,
            taken: 0,
            by_sender: BTreeMap::new(),
        }
    }

    /// Returns the number of places.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns true if no place is taken.
    pub fn is_unused(&self) -> bool {
        self.taken == 0
    }

    /// Returns true if `sender` would get a place now.
    pub fn admits(&self, sender: &K) -> bool {
        let free = self.limit - self.taken;
        free > self.reserve || self.held_by(sender) < free
    }

    /// Returns the number of places that `sender` has.
    pub fn held_by(&self, sender: &K) -> usize {
        self.by_sender.get(sender).copied().unwrap_or(0)
    }

    /// Takes a place, or returns false if there is none for `sender`.
    #[must_use]
    pub fn take(&mut self, sender: &K) -> bool {
        if !self.admits(sender) {
            return false;
        }
        self.taken += 1;
        *self.by_sender.entry(sender.clone()).or_default() += 1;
        true
    }

    /// Frees a place.
    ///
    /// # Panics
    ///
    /// If `sender` has none.
    pub fn give_back(&mut self, sender: &K) {
        let held = self.by_sender.get_mut(sender).expect("it has a place");
        *held -= 1;
        if *held == 0 {
            self.by_sender.remove(sender);
        }
        self.taken -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(places: &mut FairPlaces<char>, sender: char) -> usize {
        std::iter::repeat(())
            .take_while(|()| places.take(&sender))
            .count()
    }

    #[test]
    fn each_greedy_sender_leaves_places_for_the_next() {
        let mut places = FairPlaces::new(32);
        let got = ['a', 'b', 'c', 'd', 'e'].map(|sender| take_all(&mut places, sender));
        assert_eq!(got, [28, 2, 1, 1, 0]);

        places.give_back(&'a');
        assert!(!places.admits(&'a') && places.admits(&'e'));
    }

    #[test]
    fn a_lone_sender_gets_at_least_three_quarters_and_all_places_without_a_reserve() {
        let got = [1, 2, 3, 4, 8, 9].map(|limit| take_all(&mut FairPlaces::new(limit), 'a'));
        assert_eq!(got, [1, 2, 3, 3, 7, 7]);
        assert_eq!(take_all(&mut FairPlaces::with_reserve(5, 0), 'a'), 5);
    }
}
