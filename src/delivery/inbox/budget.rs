//! Counts the room that the items of an inbox take, and decides who gets room next.
//!
//! Connections that need room wait in a queue. While the item of the first connection does not fit,
//! no other connection gets room. Otherwise, many small items could block a large item forever.
//!
//! Each time the application drops an item, the inbox checks whether the item of the first
//! connection fits now. If it fits, the inbox wakes all connections in the queue, not only the
//! first one. The reason is that the first connection may no longer need the room. For example, its
//! peer may have reset the stream.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use crate::{
    delivery::{
        wait_list::{Reservation, WaitList},
        work::Scope,
    },
    schedule::MAX_WAITING_BYTES,
    sys::{
        AsFd as _,
        clock::now,
        fork, lock,
        waker::{self, Interest, Waker},
    },
};

/// The maximum size in bytes of all messages in an inbox. An empty inbox also accepts a single
/// message that is larger. The stats report one capacity for messages and requests.
pub(crate) const MAX_INBOX_BYTES: usize = MAX_WAITING_BYTES;

/// The bytes that each message or request counts against the inbox's capacity, in addition to its
/// payload. Without them, an inbox could hold any number of empty messages.
const ITEM_OVERHEAD_BYTES: usize = 256;

/// Connections wait in a queue for room in an inbox. After the inbox has woken the first one this
/// many times, it removes that connection from the queue. Otherwise, a connection that no longer
/// needs room would stay first and block the others.
const MAX_WAKE_UPS: u32 = 8;

/// A thread that waits for room in an inbox checks at this interval whether the inbox is closed.
const CLOSED_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Counts the bytes that messages or requests use in an inbox, and lists the connections that wait
/// for room.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    state: lock::Mutex<BudgetState>,
}

#[derive(Debug, Default)]
struct BudgetState {
    held: usize,
    items: usize,
    /// Those of the items that were there at the last [`Budget::mark_accepted`], which has begun
    /// this `epoch`.
    accepted_items: usize,
    epoch: u32,
    /// The queue of the waiting connections, by their tickets. Each has at most one entry.
    waiting: VecDeque<Waiter>,
    /// The threads of this node that wait for room. Only the first of them is in `waiting`, with
    /// the ticket that it drew when it came.
    own_senders: WaitList<()>,
    last_ticket: u64,
}

/// A connection that waits for room in an inbox.
#[derive(Debug)]
struct Waiter {
    ticket: u64,
    waker: Weak<Waker>,
    /// The size in bytes of the largest message or request that the connection waits to deliver.
    bytes: usize,
    /// How often the inbox has woken this connection while it was first in the `waiting` queue.
    wake_ups: u32,
}

impl Waiter {
    fn is(&self, waker: &Arc<Waker>) -> bool {
        self.waker.as_ptr() == Arc::as_ptr(waker)
    }
}

impl BudgetState {
    fn fits(&self, bytes: usize) -> bool {
        self.held == 0 || self.held + bytes <= MAX_INBOX_BYTES
    }

    fn draw_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn enqueue(&mut self, ticket: u64, waker: &Arc<Waker>, bytes: usize) {
        let place = self.waiting.partition_point(|it| it.ticket < ticket);
        let waiter = Waiter {
            ticket,
            waker: Arc::downgrade(waker),
            bytes,
            wake_ups: 0,
        };
        self.waiting.insert(place, waiter);
    }

    /// Removes the closed connections from `waiting`. Returns the bytes that the first remaining
    /// one needs.
    fn first_needs(&mut self) -> Option<usize> {
        self.waiting
            .retain(|waiter| waiter.waker.strong_count() > 0);
        self.waiting.front().map(|waiter| waiter.bytes)
    }
}

impl Budget {
    /// Reserves room in the inbox for an item with `payload` bytes. `waker` belongs to the
    /// connection that has read the item. Returns `None` if there is no room. The connection is
    /// then added to `waiting`, and must try again when it is woken.
    ///
    /// An empty inbox accepts even an item that is larger than `MAX_INBOX_BYTES`.
    pub(crate) fn take(self: &Arc<Self>, payload: usize, waker: &Arc<Waker>) -> Option<Permit> {
        let bytes = payload + ITEM_OVERHEAD_BYTES;
        let mut state = self.state.lock();
        let first_is_blocked = state.first_needs().is_some_and(|first| !state.fits(first));
        let place = state.waiting.iter().position(|other| other.is(waker));

        let must_queue = first_is_blocked && place != Some(0);
        if must_queue || !state.fits(bytes) {
            match place {
                Some(place) => {
                    let waiter = &mut state.waiting[place];
                    waiter.bytes = waiter.bytes.max(bytes);
                }
                None => {
                    let ticket = state.draw_ticket();
                    state.enqueue(ticket, waker, bytes);
                }
            }
            return None;
        }

        if let Some(place) = place {
            state.waiting.remove(place);
            // The connection is no longer in `waiting`, but some of its other streams may still
            // need room in the inbox. The wake-up makes the connection try those streams again.
            waker.wake();
        }
        Some(self.reserve(&mut state, bytes))
    }

    fn reserve(self: &Arc<Self>, state: &mut BudgetState, bytes: usize) -> Permit {
        state.held += bytes;
        state.items += 1;
        Permit {
            budget: Arc::clone(self),
            bytes,
            epoch: state.epoch,
        }
    }

    /// Counts bytes that are there already, whether they fit or not.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Permit {
        self.reserve(&mut self.state.lock(), bytes)
    }

    /// Reserves room for an item that this node sends to itself. If there is not enough room, waits
    /// for it. Gives up and returns `None` at `deadline`, or when `is_gone` says that the inbox is
    /// closed.
    pub(crate) fn await_room(
        self: &Arc<Self>,
        payload: usize,
        deadline: Instant,
        is_gone: impl Fn() -> bool,
    ) -> Option<Permit> {
        let bytes = payload + ITEM_OVERHEAD_BYTES;
        let mut state = self.state.lock();
        if state.first_needs().is_none_or(|first| state.fits(first)) && state.fits(bytes) {
            // Usually, there is room at once. This path avoids the cost of creating a waker.
            return Some(self.reserve(&mut state, bytes));
        }
        let ticket = state.draw_ticket();
        drop(state);

        let reservation = Reservation::default();
        loop {
            let turn = self.state.lock().own_senders.join(&(), &reservation, 0);
            if turn.is_first {
                break;
            }
            if now() >= deadline {
                return None;
            }
            turn.wait(deadline, deadline);
        }

        let waker = Arc::new(Waker::new().ok()?);
        self.state.lock().enqueue(ticket, &waker, bytes);
        loop {
            if let Some(permit) = self.take(payload, &waker) {
                return Some(permit);
            }

            let now = now();
            if now >= deadline || is_gone() {
                return None;
            }

            // Nobody wakes this thread when the inbox closes, so the thread checks `is_gone`
            // regularly.
            let until = deadline.min(now + CLOSED_CHECK_INTERVAL);
            waker::sleep(&[(waker.as_fd(), Interest::IN)], now, Some(until)).ok()?;
            waker.clear();
        }
    }

    fn release(&self, permit: &Permit) {
        let mut state = self.state.lock();
        state.held -= permit.bytes;
        state.items -= 1;
        if permit.epoch != state.epoch {
            state.accepted_items -= 1;
        }

        // The waiting connections are woken only once the first one's item fits. This check runs
        // each time the application drops an item from the inbox.
        let Some(first) = state.first_needs() else {
            return;
        };
        if !state.fits(first) {
            return;
        }

        let wakers: Vec<_> = state
            .waiting
            .iter()
            .filter_map(|waiter| waiter.waker.upgrade())
            .collect();
        if let Some(waiter) = state.waiting.front_mut() {
            waiter.wake_ups += 1;
            if waiter.wake_ups >= MAX_WAKE_UPS {
                state.waiting.pop_front();
            }
        }
        drop(state);

        for waker in wakers {
            waker.wake();
        }
    }

    pub(super) fn mark_accepted(&self) {
        let mut state = self.state.lock();
        state.epoch += 1;
        state.accepted_items = state.items;
    }

    pub(super) fn items(&self, scope: Scope) -> usize {
        let state = self.state.lock();
        match scope {
            Scope::Accepted => state.accepted_items,
            Scope::All => state.items,
        }
    }

    pub(super) fn is_blocked(&self) -> bool {
        let mut state = self.state.lock();
        state.first_needs().is_some_and(|first| !state.fits(first))
    }

    /// Returns the number of bytes that are in use now.
    pub(crate) fn held(&self) -> usize {
        self.state.lock().held
    }
}

/// Room for one item in an inbox. Dropping this value frees the room.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Arc<Budget>,
    bytes: usize,
    epoch: u32,
}

impl Permit {
    pub(super) fn without_room(&self) -> Self {
        let mut state = self.budget.state.lock();
        let mut permit = self.budget.reserve(&mut state, 0);
        if self.epoch != state.epoch {
            permit.epoch = self.epoch;
            state.accepted_items += 1;
        }
        permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if fork::is_child() {
            return;
        }
        self.budget.release(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_inbox_wakes_those_who_wait_when_bytes_come_back() {
        let budget = Arc::new(Budget::default());
        let waker = Arc::new(Waker::new().unwrap());
        let whole = budget
            .take(MAX_INBOX_BYTES * 4, &waker)
            .expect("an empty inbox takes anything");
        assert!(budget.take(0, &waker).is_none());
        assert!(budget.take(0, &waker).is_none());
        assert_eq!(budget.state.lock().waiting.len(), 1);
        drop(whole);
        assert_eq!(budget.held(), 0);
        let mut permits = Vec::new();
        while let Some(permit) = budget.take(0, &waker) {
            permits.push(permit);
        }
        assert_eq!(permits.len(), MAX_INBOX_BYTES / ITEM_OVERHEAD_BYTES);
    }

    #[test]
    fn small_items_wait_behind_a_large_one_that_came_before_them() {
        let budget = Arc::new(Budget::default());
        let [large, small, late] = [(); 3].map(|()| Arc::new(Waker::new().unwrap()));
        let first = budget.take(10, &small).expect("there is room");
        let second = budget.take(10, &small).expect("there is room");
        assert!(budget.take(2 * MAX_INBOX_BYTES, &large).is_none());
        assert!(budget.take(10, &small).is_none());
        drop(first);
        assert!(budget.take(10, &late).is_none());
        drop(second);
        let whole = budget.take(2 * MAX_INBOX_BYTES, &large);
        assert!(whole.is_some(), "the small ones have drained");
        drop(whole);
        assert!(budget.take(10, &small).is_some());
        assert!(budget.take(10, &late).is_some());
        assert_eq!(budget.state.lock().waiting.len(), 0);
    }

    #[test]
    fn own_senders_get_room_before_a_connection_that_came_later_and_not_before_an_earlier_one() {
        const SENDERS: u64 = 8;
        let budget = Arc::new(Budget::default());
        let [earlier, later] = [(); 2].map(|()| Arc::new(Waker::new().unwrap()));
        let held = budget.take(10, &earlier).expect("there is room");
        assert!(budget.take(MAX_INBOX_BYTES, &earlier).is_none());

        let deadline = now() + Duration::from_secs(20);
        std::thread::scope(|scope| {
            let senders: Vec<_> = (0..SENDERS)
                .map(|_| scope.spawn(|| budget.await_room(10, deadline, || false)))
                .collect();
            while budget.state.lock().last_ticket < 1 + SENDERS {
                assert!(now() < deadline, "the senders did not wait");
                std::thread::yield_now();
            }
            assert!(budget.take(MAX_INBOX_BYTES, &later).is_none());
            assert_eq!(budget.state.lock().items, 1);

            // As if the earlier connection had got its room, and the application had read its item.
            drop(earlier);
            drop(budget.charge(0));
            for sender in senders {
                assert!(sender.join().unwrap().is_some());
            }
        });
        drop(held);
    }

    #[test]
    fn one_who_ended_or_never_asks_again_keeps_nobody_out_for_ever() {
        let budget = Arc::new(Budget::default());
        let [ended, silent, small] = [(); 3].map(|()| Arc::new(Waker::new().unwrap()));
        let held = budget.take(10, &small).expect("there is room");
        assert!(budget.take(2 * MAX_INBOX_BYTES, &ended).is_none());
        assert!(budget.take(10, &small).is_none());
        drop(ended);
        drop(budget.take(10, &small).expect("the other ended"));
        assert!(budget.take(2 * MAX_INBOX_BYTES, &silent).is_none());
        drop(held);
        for _ in 1..MAX_WAKE_UPS {
            drop(budget.take(10, &small).expect("the other may never ask"));
        }
        let kept = budget.take(10, &small);
        assert!(kept.is_some() && budget.take(10, &small).is_some());
    }
}
