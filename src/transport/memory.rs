//! Limits the memory that the whole process spends on filling paths with a long round trip.
//!
//! Such a path needs megabytes in flight. The sender keeps them until they are acknowledged, and the receiver keeps
//! them if its application stops reading. Each of the two has a [`Budget`], and so do the streams that wait for a reader.
//! Nobody waits for a budget: while it is used up, connections work with smaller windows.

use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::sys::group;

/// Enough to fill 10 Gbit/s at a round trip of 50 ms.
const MAX_BUDGET_BYTES: usize = 128 << 20;

static LIMIT: LazyLock<usize> = LazyLock::new(|| limit_for(group::memory()));

/// The bytes that quiche holds for sending; see [`send_buffer`](super::session::send_buffer).
pub(super) static SENDING: Budget = Budget::new();

/// The unread bytes that quiche holds beyond the first window of each stream; see
/// [`windows`](super::session::windows).
pub(super) static UNREAD: Budget = Budget::new();

/// The bytes on the streams that applications have not begun to read; see [`narrowing`](super::session::narrowing).
pub(super) static UNTOUCHED: Budget = Budget::new();

/// Returns the size of each budget in bytes.
pub(super) fn limit() -> usize {
    *LIMIT
}

fn limit_for(container_bytes: Option<usize>) -> usize {
    match container_bytes {
        Some(bytes) => MAX_BUDGET_BYTES.min(bytes / 16),
        None => MAX_BUDGET_BYTES,
    }
}

#[derive(Debug)]
pub(super) struct Budget {
    used: AtomicUsize,
}

impl Budget {
    const fn new() -> Self {
        Self {
            used: AtomicUsize::new(0),
        }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.used() > limit()
    }
}

/// The share of one connection in a budget. Dropping it gives the share back.
#[derive(Debug)]
pub(super) struct Charge {
    budget: &'static Budget,
    bytes: AtomicUsize,
}

impl Charge {
    pub(super) fn on(budget: &'static Budget) -> Self {
        Self {
            budget,
            bytes: AtomicUsize::new(0),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub(super) fn add(&self, bytes: usize) {
        self.budget.used.fetch_add(bytes, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Gives back `bytes`, but no more than the share has.
    pub(super) fn release(&self, bytes: usize) {
        let (Ok(before) | Err(before)) = self
            .bytes
            .fetch_update(Relaxed, Relaxed, |held| Some(held.saturating_sub(bytes)));
        self.budget.used.fetch_sub(before.min(bytes), Relaxed);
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
        assert_eq!(limit_for(Some(256 << 20)), 16 << 20);
        assert_eq!(limit_for(Some(usize::MAX)), MAX_BUDGET_BYTES);
        assert_eq!(limit_for(None), MAX_BUDGET_BYTES);
    }

    #[test]
    fn a_budget_is_used_up_until_charges_are_dropped() {
        static BUDGET: Budget = Budget::new();
        let all = Charge::on(&BUDGET);
        all.add(limit());
        assert!(!BUDGET.is_used_up());

        let more = Charge::on(&BUDGET);
        more.add(1);
        assert!(BUDGET.is_used_up());

        drop(more);
        assert!(!BUDGET.is_used_up());

        // quiche drops the last pieces of a connection after its end has released them.
        all.release_all();
        all.release(1);
        assert_eq!(BUDGET.used.load(Relaxed), 0);
    }
}
