//! Stores two times for a connection: when the connection next needs work, and when the timer next
//! checks the connection. The *timer* is a thread that looks after the deadlines of all
//! connections.
//!
//! Sometimes another thread finds out that the connection needs work earlier than planned. At the
//! same moment, the timer may be planning its next check. The earlier time is not lost, because
//! both threads first write and then read:
//!
//! - The other thread stores the earlier time. Then it reads the time of the next check. If the
//!   check is too late, this thread wakes the timer.
//! - The timer stores the time of the next check. Then it reads when the connection needs work. If
//!   the check is too late, the timer plans the check again.
//!
//! So at least one of the two threads notices a check that is too late. `tests/model` checks this
//! code in every possible order of the threads' steps.

use std::sync::atomic::Ordering::SeqCst;

use super::sync::AtomicU64;

/// A time in microseconds after the start of the timer.
pub(crate) type Time = u64;

/// The value of `Due::check_at` while the timer is checking the connection. With this value,
/// [`Due::set`] never asks to wake the timer. That is safe, because the timer reads `Due::at` again
/// after the check.
const CHECKING: Time = 0;

#[derive(Debug)]
pub(crate) struct Due {
    at: AtomicU64,
    check_at: AtomicU64,
}

impl Due {
    /// Returns a `Due` without a deadline, for a new connection. The timer has nothing to do yet,
    /// because the worker runs the connection's first cycle.
    pub(crate) fn never() -> Self {
        Self {
            at: AtomicU64::new(Time::MAX),
            check_at: AtomicU64::new(CHECKING),
        }
    }

    /// Sets the time at which the connection next needs work. Returns `true` if that is before the
    /// timer's next check, so that the caller must wake the timer.
    ///
    /// A caller that does not know the exact time sets a time in the near future. The timer then
    /// checks the connection again.
    pub(crate) fn set(&self, at: Time) -> bool {
        self.at.store(at, SeqCst);
        at < self.check_at.load(SeqCst)
    }

    /// Returns the time at which the connection next needs work.
    pub(crate) fn at(&self) -> Time {
        self.at.load(SeqCst)
    }

    /// Returns the time of the timer's next check. The caller must hold the timer's lock.
    pub(crate) fn check_at(&self) -> Time {
        self.check_at.load(SeqCst)
    }

    /// Notes that the timer starts to check the connection. The caller must hold the timer's lock.
    pub(crate) fn begin_check(&self) {
        self.check_at.store(CHECKING, SeqCst);
    }

    /// Plans the timer's next check for the moment when the connection needs work, and returns that
    /// moment. The caller must hold the timer's lock.
    pub(crate) fn plan(&self) -> Time {
        loop {
            let at = self.at.load(SeqCst);
            self.check_at.store(at, SeqCst);
            // Plans again if another thread has just set an earlier time. That thread might have
            // read the old `check_at`, and concluded that it need not wake the timer.
            if self.at.load(SeqCst) >= at {
                return at;
            }
        }
    }
}
