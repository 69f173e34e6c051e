//! Gives room to the callers that wait for it in the order in which they came.
//!
//! A caller may take room only if enough is left for all that came before it. So a large message is
//! not overtaken for ever by small ones. And while there is room for all, nobody has to wait until
//! an earlier thread has woken up.

use std::{
    cell::OnceCell,
    collections::VecDeque,
    sync::{Arc, Weak},
};

/// The place of one call in a [`WaitList`]. It costs nothing until the call has to wait. Dropping
/// it gives the place up.
#[derive(Debug, Default)]
pub(crate) struct Reservation(OnceCell<Arc<()>>);

/// The calls that wait for room. Only those with the same key compete with each other. `W` is what
/// wakes a call.
#[derive(Debug)]
pub(crate) struct WaitList<K, W = ()> {
    waiters: VecDeque<Waiter<K, W>>,
}

#[derive(Debug)]
struct Waiter<K, W> {
    key: K,
    amount: usize,
    reservation: Weak<()>,
    waker: W,
}

impl<K, W> Waiter<K, W> {
    fn has(&self, reservation: &Reservation) -> bool {
        let token = reservation.0.get();
        token.is_some_and(|it| Arc::as_ptr(it) == self.reservation.as_ptr())
    }
}

impl<K, W> Default for WaitList<K, W> {
    fn default() -> Self {
        Self {
            waiters: VecDeque::new(),
        }
    }
}

impl<K: PartialEq + Clone, W> WaitList<K, W> {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Returns how much room the calls need that came before this one.
    pub(crate) fn ahead(&mut self, key: &K, reservation: &Reservation) -> usize {
        self.waiters.retain(|it| it.reservation.strong_count() > 0);
        self.waiters
            .iter()
            .take_while(|it| !it.has(reservation))
            .filter(|it| it.key == *key)
            .map(|it| it.amount)
            .sum()
    }

    /// Notes that a call waits for `amount`. A call that waits already keeps its place.
    pub(crate) fn join(&mut self, key: &K, reservation: &Reservation, amount: usize, waker: W) {
        if let Some(waiter) = self.waiters.iter_mut().find(|it| it.has(reservation)) {
            waiter.waker = waker;
            return;
        }
        self.waiters.push_back(Waiter {
            key: key.clone(),
            amount,
            reservation: Arc::downgrade(reservation.0.get_or_init(Arc::default)),
            waker,
        });
    }

    /// Returns the key and the waker of each call that still waits, the earliest first.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = (&K, &W)> {
        self.waiters
            .iter()
            .filter(|it| it.reservation.strong_count() > 0)
            .map(|it| (&it.key, &it.waker))
    }

    /// Notes that a call has got its room.
    pub(crate) fn leave(&mut self, reservation: &Reservation) {
        self.waiters.retain(|it| !it.has(reservation));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_yields_to_earlier_ones_with_its_key_until_they_are_served_or_give_up() {
        let mut list = WaitList::default();
        let [first, second, other, newcomer] = [(); 4].map(|()| Reservation::default());
        list.join(&"a", &first, 500, ());
        list.join(&"b", &other, 7, ());
        list.join(&"a", &second, 1, ());
        list.join(&"a", &first, 500, ());

        assert_eq!(list.ahead(&"a", &first), 0);
        assert_eq!(list.ahead(&"a", &second), 500);
        assert_eq!(list.ahead(&"a", &newcomer), 501);
        assert_eq!(list.ahead(&"b", &other), 0);

        list.leave(&first);
        assert_eq!(list.ahead(&"a", &newcomer), 1);
        drop((second, other));
        assert_eq!(list.ahead(&"a", &newcomer), 0);
        assert!(list.is_empty());
    }
}
