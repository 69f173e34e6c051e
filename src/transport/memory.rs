//! Limits the memory that the whole process spends on filling paths with a long round trip.
//!
//! Such a path needs megabytes in flight. The sender keeps them until they are acknowledged, and the receiver keeps
//! them if its application stops reading. Each of the two has a [`Budget`]. Nobody waits for a budget: while it is used
//! up, connections work with the small windows with which they began.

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

    /// Counts `bytes` until the result is dropped.
    pub(super) fn charge(&'static self, bytes: usize) -> Charge {
        self.used.fetch_add(bytes, Relaxed);
        Charge {
            budget: self,
            bytes,
        }
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.used.load(Relaxed) > limit()
    }
}

#[derive(Debug)]
pub(super) struct Charge {
    budget: &'static Budget,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Relaxed);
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
        let _all = BUDGET.charge(limit());
        assert!(!BUDGET.is_used_up());

        let more = BUDGET.charge(1);
        assert!(BUDGET.is_used_up());

        drop(more);
        assert!(!BUDGET.is_used_up());
    }
}
