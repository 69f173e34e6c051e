//! Lines up the calls that wait for room, so that they get it in their order, and cost nothing
//! while they wait.
//!
//! A caller may take room only if enough is left for all that came before it. So a large message is
//! not overtaken for ever by small ones. And while there is room for all, a newcomer does not have
//! to wait until an earlier thread has woken up.
//!
//! New room wakes only the first call of its line. Whenever that call leaves, served or not, it
//! wakes the next one. `tests/model` checks this under many interleavings of the threads.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc, time::Instant};

use crate::sys::{lock::Mutex, slot::Slot};

/// The calls that wait for room. Only those with the same key compete with each other.
///
/// The lock that guards the room must guard this list too. Then no room can come unnoticed between
/// a call's attempt and its sleep.
#[derive(Debug)]
pub(crate) struct WaitList<K> {
    /// There is about one key for each application. Each reservation holds a clone of its line.
    lines: Vec<(K, Arc<Mutex<Line>>)>,
}

/// The calls of one key. They have a lock of their own, because a call can give up anywhere.
#[derive(Debug, Default)]
struct Line {
    /// By their tickets, which rise. Each has a thread or a deferred request, and those bound them.
    waiters: BTreeMap<u64, Waiter>,
    next_ticket: u64,
    /// The sum of the waiters' amounts.
    total: usize,
}

#[derive(Debug)]
struct Waiter {
    amount: usize,
    woken: Arc<Slot<()>>,
}

/// The place of one call in a [`WaitList`]. It costs nothing until the call has to wait. Dropping
/// it gives the place up.
#[derive(Debug, Default)]
pub(crate) struct Reservation(RefCell<Option<Place>>);

#[derive(Debug)]
struct Place {
    line: Arc<Mutex<Line>>,
    ticket: u64,
}

/// Where a call stands at one attempt, and how it waits for the next.
#[derive(Debug)]
pub(crate) struct Turn {
    /// How much room the calls need that came before this one.
    pub(crate) ahead: usize,
    pub(crate) is_first: bool,
    woken: Arc<Slot<()>>,
}

impl<K> Default for WaitList<K> {
    fn default() -> Self {
        Self { lines: Vec::new() }
    }
}

impl<K: PartialEq + Clone> WaitList<K> {
    /// Returns true if certainly no call waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(crate) fn is_awaited(&mut self, key: &K) -> bool {
        self.forget_empty_lines();
        self.line(key).is_some()
    }

    /// Notes that a call waits for `amount`. A call that waits here already keeps its place.
    ///
    /// An earlier call can leave at any moment. So the caller must decide by the result whether it
    /// may go, and not by what it has seen before.
    pub(crate) fn join(&mut self, key: &K, reservation: &Reservation, amount: usize) -> Turn {
        if !self.is_awaited(key) {
            self.lines.push((key.clone(), Arc::default()));
        }
        let shared = self.line(key).expect("it was added just now");

        let mut place = reservation.0.borrow_mut();
        place.take_if(|it| !Arc::ptr_eq(&it.line, shared));

        let woken = Arc::<Slot<()>>::default();
        let mut line = shared.lock();
        let (ticket, ahead) = match &*place {
            Some(place) => (place.ticket, line.rejoin(place.ticket, &woken)),
            None => line.push(amount, &woken),
        };
        place.get_or_insert_with(|| Place {
            line: Arc::clone(shared),
            ticket,
        });

        Turn {
            ahead,
            is_first: line.is_first(ticket),
            woken,
        }
    }

    /// Wakes the call that has waited longest for `key`.
    pub(crate) fn wake_first(&self, key: &K) {
        if let Some(line) = self.line(key) {
            line.lock().wake_first();
        }
    }

    pub(crate) fn wake_first_of_each(&self) {
        for (_, line) in &self.lines {
            line.lock().wake_first();
        }
    }

    /// Wakes all calls with a key that `is_concerned`. This is for rare news, such as the end of a
    /// connection.
    #[cold]
    pub(crate) fn wake_all(&self, is_concerned: impl Fn(&K) -> bool) {
        for (_, line) in self.lines.iter().filter(|(key, _)| is_concerned(key)) {
            for waiter in line.lock().waiters.values() {
                waiter.woken.fill(());
            }
        }
    }

    fn line(&self, key: &K) -> Option<&Arc<Mutex<Line>>> {
        let (_, line) = self.lines.iter().find(|(it, _)| it == key)?;
        Some(line)
    }

    fn forget_empty_lines(&mut self) {
        self.lines.retain(|(_, line)| Arc::strong_count(line) > 1);
    }
}

impl Line {
    /// Returns the ticket of the new waiter, and the amount ahead of it.
    fn push(&mut self, amount: usize, woken: &Arc<Slot<()>>) -> (u64, usize) {
        let ticket = self.next_ticket;
        let ahead = self.total;
        self.next_ticket += 1;
        self.total += amount;

        let woken = Arc::clone(woken);
        self.waiters.insert(ticket, Waiter { amount, woken });
        (ticket, ahead)
    }

    /// Returns the amount ahead of a waiter. That is quick for the first, and the others seldom
    /// ask.
    fn rejoin(&mut self, ticket: u64, woken: &Arc<Slot<()>>) -> usize {
        let waiter = self.waiters.get_mut(&ticket).expect("its place is kept");
        waiter.woken = Arc::clone(woken);
        self.waiters.range(..ticket).map(|(_, it)| it.amount).sum()
    }

    fn is_first(&self, ticket: u64) -> bool {
        self.waiters.keys().next() == Some(&ticket)
    }

    fn wake_first(&self) {
        if let Some(first) = self.waiters.values().next() {
            first.woken.fill(());
        }
    }
}

impl Reservation {
    /// Returns true if the call has a place in some line.
    pub(crate) fn is_in_line(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Gives the place up, because the call has got its room, or needs none any more.
    pub(crate) fn leave(&self) {
        self.0.take();
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut line = self.line.lock();
        let was_first = line.is_first(self.ticket);
        let waiter = line.waiters.remove(&self.ticket).expect("it leaves once");
        line.total -= waiter.amount;
        if was_first {
            line.wake_first();
        }
    }
}

impl Turn {
    /// Sleeps until another attempt is worth it, or until `deadline`. The caller must have released
    /// the lock of the list.
    ///
    /// The first call of a line wakes at `recheck_at` too. So it looks, on behalf of all, for what
    /// wakes nobody, such as memory that another connection has freed.
    pub(crate) fn wait(self, deadline: Instant, recheck_at: Instant) {
        if self.is_first {
            self.woken.wait(deadline.min(recheck_at));
        } else {
            self.woken.wait(deadline);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_woken(&self) -> bool {
        self.woken.is_done()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_yields_to_earlier_ones_with_its_key_until_they_are_served_or_give_up() {
        let mut list = WaitList::default();
        let [first, second, other] = [(); 3].map(|()| Reservation::default());
        assert_eq!(list.join(&"a", &first, 500).ahead, 0);
        assert_eq!(list.join(&"b", &other, 7).ahead, 0);
        assert_eq!(list.join(&"a", &second, 1).ahead, 500);
        assert_eq!(list.join(&"a", &first, 500).ahead, 0);
        assert_eq!(list.join(&"a", &Reservation::default(), 9).ahead, 501);

        first.leave();
        assert_eq!(list.join(&"a", &Reservation::default(), 9).ahead, 1);
        drop((second, other));
        assert!(!list.is_awaited(&"a") && list.is_empty());
    }

    #[test]
    fn room_wakes_only_the_first_call_of_its_key_and_that_one_the_next() {
        let mut list = WaitList::default();
        let calls = [(); 4].map(|()| Reservation::default());
        let turns = calls.each_ref().map(|call| list.join(&"a", call, 1));
        let woken = || turns.each_ref().map(Turn::is_woken);

        list.wake_first(&"b");
        calls[2].leave();
        assert_eq!(woken(), [false; 4]);

        list.wake_first(&"a");
        assert_eq!(woken(), [true, false, false, false]);
        calls[0].leave();
        assert_eq!(woken(), [true, true, false, false]);
        list.wake_all(|key| *key == "a");
        assert_eq!(woken(), [true, true, false, true]);
    }

    #[test]
    fn a_call_that_moves_to_another_list_holds_up_nobody_in_the_old_one() {
        let [mut old, mut new] = [(); 2].map(|()| WaitList::default());
        let [moving, staying] = [(); 2].map(|()| Reservation::default());
        old.join(&"a", &moving, 1);
        let turn = old.join(&"a", &staying, 1);

        assert!(new.join(&"a", &moving, 1).is_first);
        assert!(turn.is_woken() && old.join(&"a", &staying, 1).is_first);
    }
}
