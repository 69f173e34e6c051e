//! Counts the bytes that all streams of a process buffer together.
//!
//! Bytes pass three buffers: they wait in a send queue, are in flight, and wait for their reader.
//! Each has a [`Budget`]. A paused reader can hold on to the first and the last for ever, so
//! [`buffers`] divides those two.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{schedule::buffers, sys::group};

/// Enough for 16 of the largest messages.
const MAX_WAITING_BYTES: usize = 256 << 20;

/// Enough to fill 10 Gbit/s at a round trip of 50 ms.
const MAX_IN_FLIGHT_BYTES: usize = 128 << 20;

/// How often a call that waits for room looks again, where room can come without waking it.
pub(crate) const BUDGET_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The budgets of a process. Clones share them, and the default is those of this process.
#[derive(Debug, Clone)]
pub struct Budgets {
    /// The bytes that wait in send queues.
    pub queued: Arc<Budget>,
    /// The bytes that quiche holds until the peer acknowledges them.
    pub sending: Arc<Budget>,
    /// The bytes that have arrived on streams, and that nobody has read yet. They include large
    /// messages outside of inboxes.
    pub unread: Arc<Budget>,
}

impl Default for Budgets {
    fn default() -> Self {
        static OF_PROCESS: LazyLock<Budgets> = LazyLock::new(|| Budgets::new(group::memory()));
        OF_PROCESS.clone()
    }
}

impl Budgets {
    /// Creates the budgets of a process whose container has this much memory.
    pub fn new(container_bytes: Option<usize>) -> Self {
        let bytes = container_bytes.unwrap_or(usize::MAX);
        let waiting_bytes = MAX_WAITING_BYTES.min(bytes / 4);
        Self {
            queued: Budget::new(waiting_bytes),
            sending: Budget::new(MAX_IN_FLIGHT_BYTES.min(bytes / 16)),
            unread: Budget::new(waiting_bytes),
        }
    }

    /// Returns the bytes that are charged to all budgets together.
    pub fn used(&self) -> usize {
        self.queued.used() + self.sending.used() + self.unread.used()
    }
}

/// A number of bytes that connections share.
#[derive(Debug)]
pub struct Budget {
    used: AtomicUsize,
    limit: usize,
}

impl Budget {
    fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            used: AtomicUsize::new(0),
            limit,
        })
    }

    /// Returns the bytes that are charged now. They can exceed the limit.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the size of the budget in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn free(&self) -> usize {
        self.limit.saturating_sub(self.used())
    }

    /// Returns how much one buffer may hold now; see [`buffers::share`].
    pub(crate) fn share(&self) -> Option<usize> {
        buffers::share(self.limit, self.used())
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.used() > self.limit
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.used.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn release(&self, bytes: usize) {
        let before = self.used.fetch_sub(bytes, Relaxed);
        debug_assert!(before >= bytes, "only what was added is released");
    }
}

/// What one connection or application has taken from a budget. Dropping it gives that back.
#[derive(Debug)]
pub(crate) struct Charge {
    pub(crate) budget: Arc<Budget>,
    bytes: AtomicUsize,
}

impl Charge {
    pub(crate) fn on(budget: &Arc<Budget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            bytes: AtomicUsize::new(0),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.budget.add(bytes);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Gives back `bytes`, but no more than was taken.
    pub(crate) fn release(&self, bytes: usize) {
        let (Ok(before) | Err(before)) = self
            .bytes
            .try_update(Relaxed, Relaxed, |held| Some(held.saturating_sub(bytes)));
        self.budget.release(before.min(bytes));
    }

    pub(crate) fn set(&self, bytes: usize) {
        let before = self.bytes.swap(bytes, Relaxed);
        if bytes > before {
            self.budget.add(bytes - before);
        } else {
            self.budget.release(before - bytes);
        }
    }

    pub(crate) fn release_all(&self) {
        self.set(0);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_follows_the_limit_of_the_container() {
        let small = Budgets::new(Some(256 << 20));
        assert_eq!(small.queued.limit(), 64 << 20);
        assert_eq!(small.unread.limit(), 64 << 20);

        let unlimited = Budgets::new(None);
        assert_eq!(unlimited.queued.limit(), MAX_WAITING_BYTES);
        assert_eq!(unlimited.sending.limit(), MAX_IN_FLIGHT_BYTES);
    }

    #[test]
    fn the_nodes_of_a_process_share_their_budgets() {
        assert!(Arc::ptr_eq(
            &Budgets::default().queued,
            &Budgets::default().queued
        ));
    }

    #[test]
    fn a_budget_is_used_up_until_charges_are_dropped() {
        let budget = Budget::new(100);
        let all = Charge::on(&budget);
        all.add(100);
        assert!(!budget.is_used_up());

        let more = Charge::on(&budget);
        more.add(1);
        assert!(budget.is_used_up());

        drop(more);
        assert!(!budget.is_used_up());

        // quiche drops the last pieces of a connection after its end has released them.
        all.release_all();
        all.release(1);
        assert_eq!(budget.used.load(Relaxed), 0);
    }
}
