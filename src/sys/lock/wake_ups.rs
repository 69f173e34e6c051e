//! Holds back the wake-ups that a thread causes, until it has released its last
//! [`Mutex`](super::Mutex).

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
};

use super::futex::{Futex, Wake};

thread_local! {
    static HELD_MUTEXES: Cell<u32> = const { Cell::new(0) };
    /// True if `DEFERRED` is not empty. Each unlock asks, and a variable without a destructor is
    /// cheaper to read.
    static HAS_DEFERRED: Cell<bool> = const { Cell::new(false) };
    /// The work that a thread does under one lock bounds this list, such as the replies of one
    /// cycle.
    static DEFERRED: RefCell<Vec<WakeUp>> = const { RefCell::new(Vec::new()) };
}

/// Wakes its threads when it is dropped, so it cannot get lost.
struct WakeUp {
    futex: Arc<Futex>,
    whom: Wake,
}

impl Drop for WakeUp {
    fn drop(&mut self) {
        self.futex.wake(self.whom);
    }
}

pub(super) fn wake_when_unlocked(futex: &Arc<Futex>, whom: Wake) {
    if HELD_MUTEXES.get() == 0 {
        return futex.wake(whom);
    }

    let futex = Arc::clone(futex);
    let wake_up = WakeUp { futex, whom };
    // A thread that is exiting may have no list any more. The wake-up then happens at once.
    let kept = DEFERRED.try_with(|deferred| deferred.borrow_mut().push(wake_up));
    HAS_DEFERRED.set(kept.is_ok());
}

#[inline]
pub(super) fn note_locked() {
    HELD_MUTEXES.with(|held| held.set(held.get() + 1));
}

#[inline]
pub(super) fn note_unlocked() {
    HELD_MUTEXES.with(|held| held.set(held.get() - 1));
    if HAS_DEFERRED.get() {
        wake_if_unlocked();
    }
}

#[cold]
fn wake_if_unlocked() {
    if HELD_MUTEXES.get() == 0 {
        HAS_DEFERRED.set(false);
        DEFERRED.with_borrow_mut(Vec::clear);
    }
}

#[cfg(test)]
pub(super) fn deferred() -> usize {
    DEFERRED.with_borrow(Vec::len)
}
