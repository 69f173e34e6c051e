//! Counts the open streams of each application, and gives a free place to the call that has waited
//! longest.

use std::collections::BTreeMap;

use super::wait_list::{Reservation, Turn, WaitList};

/// Each key has places of its own.
#[derive(Debug, Default)]
pub(crate) struct Places<K> {
    taken: BTreeMap<K, usize>,
    waiting: WaitList<K>,
}

impl<K: Ord + Clone> Places<K> {
    /// Takes one of `max` places. If there is none for this call, `reservation` keeps its turn.
    pub(crate) fn take(
        &mut self,
        key: &K,
        max: usize,
        reservation: &Reservation,
    ) -> Result<(), Turn> {
        let free = self.free(key, max);
        if free == 0 || self.waiting.is_awaited(key) {
            let turn = self.waiting.join(key, reservation, 1);
            if turn.ahead >= free {
                return Err(turn);
            }
        }

        reservation.leave();
        *self.taken.entry(key.clone()).or_default() += 1;
        Ok(())
    }

    pub(crate) fn give_back(&mut self, key: &K) {
        let taken = self.taken.get_mut(key).expect("`take` has counted it");
        *taken -= 1;
        if *taken == 0 {
            self.taken.remove(key);
        }
        self.waiting.wake_first(key);
    }

    /// Wakes all waiting calls, because they may have to give up.
    pub(crate) fn wake_all(&self) {
        self.waiting.wake_all(|_| true);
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
        let turns = [&first, &second].map(|it| places.take(&"a", 1, it).unwrap_err());
        assert!(places.take(&"b", 1, &other).is_ok());

        places.give_back(&"a");
        assert_eq!(turns.each_ref().map(Turn::is_woken), [true, false]);
        assert!(places.take(&"a", 1, &second).is_err());
        assert!(places.take(&"a", 1, &first).is_ok());
    }
}
