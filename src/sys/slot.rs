//! A place for one result. One thread stores it, and wakes those that wait for it.
//! `tests/model` checks this code under every possible interleaving of the threads.

use std::time::Instant;

use super::lock::{Condvar, Mutex};

#[derive(Debug)]
pub(crate) struct Slot<T> {
    outcome: Mutex<Option<T>>,
    filled: Condvar,
}

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Self {
            outcome: Mutex::new(None),
            filled: Condvar::new(),
        }
    }
}

impl<T> Slot<T> {
    pub(crate) fn fill(&self, outcome: T) {
        *self.outcome.lock() = Some(outcome);
        self.filled.notify_all();
    }

    pub(crate) fn is_done(&self) -> bool {
        self.outcome.lock().is_some()
    }

    pub(crate) fn take(&self) -> Option<T> {
        self.outcome.lock().take()
    }

    /// Sleeps until another thread fills the slot, or until `deadline`.
    pub(crate) fn wait(&self, deadline: Instant) {
        let mut outcome = self.outcome.lock();
        while outcome.is_none() {
            if self.filled.wait_until(&mut outcome, deadline).timed_out() {
                return;
            }
        }
    }
}
