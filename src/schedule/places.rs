//! Counts the open streams of each application, and gives a free place to the call that has waited
//! longest.

use std::collections::BTreeMap;

use super::{Reservation, WaitList};

/// Each key has places of its own. `W` is what wakes a call.
#[derive(Debug, Default)]
pub(crate) struct Places<K, W = ()> {
    taken: BTreeMap<K, usize>,
    waiting: WaitList<K, W>,
}

impl<K: Ord + Clone, W: Default + Clone> Places<K, W> {
    /// Takes one of `max` places. If there is none for this call, `reservation` keeps its turn, and
    /// the error will wake it.
    pub(crate) fn take(&mut self, key: &K, max: usize, reservation: &Reservation) -> Result<(), W> {
        if self.waiting.ahead(key, reservation) >= self.free(key, max) {
            let waker = W::default();
            self.waiting.join(key, reservation, 1, waker.clone());
            return Err(waker);
        }

        self.waiting.leave(reservation);
        *self.taken.entry(key.clone()).or_default() += 1;
        Ok(())
    }

    pub(crate) fn give_back(&mut self, key: &K) {
        let taken = self.taken.get_mut(key).expect("`take` has counted it");
        *taken -= 1;
        if *taken == 0 {
            self.taken.remove(key);
        }
    }

    pub(crate) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Calls `wake` for each waiting call that would now get one of `max` places.
    pub(crate) fn wake_next(&self, max: usize, mut wake: impl FnMut(&W)) {
        let mut free: BTreeMap<&K, usize> = BTreeMap::new();
        for (key, waker) in self.waiting.waiters() {
            let places = free.entry(key).or_insert_with(|| self.free(key, max));
            if *places > 0 {
                *places -= 1;
                wake(waker);
            }
        }
    }

    fn free(&self, key: &K, max: usize) -> usize {
        max.saturating_sub(self.taken.get(key).copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_free_place_goes_to_the_earliest_call_with_its_key() {
        let mut places: Places<&str> = Places::default();
        let [holder, first, second, other] = [(); 4].map(|()| Reservation::default());
        assert!(places.take(&"a", 1, &holder).is_ok());
        assert!(places.take(&"a", 1, &first).is_err());
        assert!(places.take(&"a", 1, &second).is_err());
        assert!(places.take(&"b", 1, &other).is_ok());

        places.give_back(&"a");
        let mut woken = 0;
        places.wake_next(1, |()| woken += 1);
        assert_eq!(woken, 1);
        assert!(places.take(&"a", 1, &second).is_err());
        assert!(places.take(&"a", 1, &first).is_ok());
    }
}
