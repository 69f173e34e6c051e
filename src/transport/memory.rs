//! Limits the memory that all connections of a process spend together.
//!
//! Senders wait while the [`Budget`] of the send queues is used up.
//!
//! A path with a long round trip also needs megabytes in flight. The sender keeps them until they are acknowledged, and the
//! receiver keeps them if its application stops reading. Each of the two has a budget, and so do the streams that wait for a
//! reader. Nobody waits for these three: while one is used up, connections work with smaller windows.

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::sys::group;

/// Enough for 16 of the largest messages.
const MAX_QUEUED_BYTES: usize = 256 << 20;

/// Enough to fill 10 Gbit/s at a round trip of 50 ms.
const MAX_WINDOW_BYTES: usize = 128 << 20;

/// The budgets of a process. Clones share them, and the default is those of this process.
#[derive(Debug, Clone)]
pub struct Budgets {
    /// The bytes that wait in send queues.
    pub queued: Arc<Budget>,
    /// The bytes that quiche holds for sending; see [`send_buffer`](super::session::send_buffer).
    pub(super) sending: Arc<Budget>,
    /// The unread bytes that quiche holds beyond the first window of each stream; see
    /// [`windows`](super::session::windows).
    pub(super) unread: Arc<Budget>,
    /// The bytes on the streams that applications have not begun to read; see [`narrowing`](super::session::narrowing).
    pub(super) untouched: Arc<Budget>,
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
        let window_bytes = MAX_WINDOW_BYTES.min(bytes / 16);
        Self {
            queued: Budget::new(MAX_QUEUED_BYTES.min(bytes / 4)),
            sending: Budget::new(window_bytes),
            unread: Budget::new(window_bytes),
            untouched: Budget::new(window_bytes / 2),
        }
    }

    /// Returns the bytes that are charged to all budgets together.
    pub fn used(&self) -> usize {
        self.queued.used() + self.sending.used() + self.unread.used() + self.untouched.used()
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

    pub(super) fn is_used_up(&self) -> bool {
        self.used() > self.limit
    }

    pub(super) fn add(&self, bytes: usize) {
        self.used.fetch_add(bytes, Relaxed);
    }

    pub(super) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Relaxed);
    }
}

/// The share of one connection in a budget. Dropping it gives the share back.
#[derive(Debug)]
pub(super) struct Charge {
    pub(super) budget: Arc<Budget>,
    bytes: AtomicUsize,
}

impl Charge {
    pub(super) fn on(budget: &Arc<Budget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            bytes: AtomicUsize::new(0),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub(super) fn add(&self, bytes: usize) {
        self.budget.add(bytes);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Gives back `bytes`, but no more than the share has.
    pub(super) fn release(&self, bytes: usize) {
        let (Ok(before) | Err(before)) = self
            .bytes
            .fetch_update(Relaxed, Relaxed, |held| Some(held.saturating_sub(bytes)));
        self.budget.release(before.min(bytes));
    }

    pub(super) fn release_all(&self) {
        self.release(usize::MAX);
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
        assert_eq!(small.unread.limit(), 16 << 20);

        let unlimited = Budgets::new(None);
        assert_eq!(unlimited.queued.limit(), MAX_QUEUED_BYTES);
        assert_eq!(unlimited.unread.limit(), MAX_WINDOW_BYTES);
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
