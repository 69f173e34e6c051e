//! A mutex and a condition variable for the locks that threads contend for on the path of each
//! call.
//!
//! They have the interface of `parking_lot`, and sleep by its means. Two things differ:
//!
//! - **A thread that waits for the mutex yields only [while that is quick](super::yielding).** The
//!   mutex of `parking_lot` also yields on a busy CPU, and that of `std` has no timeout.
//! - **A notified thread wakes only when the notifier has released all of these mutexes.**
//!   Otherwise, it would preempt the notifier, find the mutex locked, and sleep again.
//!
//! The mutex is not fair, because a thread that was handed the lock would hold it while it waits
//! for a CPU.

mod condvar;
mod futex;
pub(crate) mod polling;
#[cfg(test)]
mod tests;
mod wake_ups;

use std::{
    hint,
    time::{Duration, Instant},
};

use parking_lot::lock_api::{self, GuardNoSend, RawMutex as _};

pub(crate) use self::condvar::Condvar;
use self::futex::FutexLock;
use super::yielding::try_yield_for_lock;

pub(crate) type Mutex<T> = lock_api::Mutex<RawMutex, T>;
pub(crate) type MutexGuard<'a, T> = lock_api::MutexGuard<'a, RawMutex, T>;

/// A thread looks at the lock after each of these numbers of spins, and then yields this often
/// before it sleeps, as in `parking_lot`. Without the yields, or with longer spins, a flood of
/// messages is up to a quarter slower.
const SPINS: [u32; 3] = [2, 4, 8];
const MAX_YIELDS: usize = 7;

pub(crate) struct RawMutex(FutexLock);

impl RawMutex {
    #[cold]
    fn lock_contended(&self, deadline: Option<Instant>) -> bool {
        for attempt in 0..SPINS.len() + MAX_YIELDS {
            if let Some(&spins) = SPINS.get(attempt) {
                for _ in 0..spins {
                    hint::spin_loop();
                }
            } else if !try_yield_for_lock() {
                break;
            }
            if self.0.is_free() && self.try_lock() {
                return true;
            }
        }

        let is_locked = self.0.lock(deadline);
        if is_locked {
            wake_ups::note_locked();
        }
        is_locked
    }
}

#[expect(
    unsafe_code,
    reason = "the guards of `lock_api` rely on mutual exclusion"
)]
// SAFETY: A `FutexLock` has one holder at a time, and without a deadline, its `lock` cannot fail.
unsafe impl lock_api::RawMutex for RawMutex {
    const INIT: Self = Self(FutexLock::new());

    // Each thread counts the mutexes that it holds.
    type GuardMarker = GuardNoSend;

    #[inline]
    fn lock(&self) {
        if !self.try_lock() {
            self.lock_contended(None);
        }
    }

    #[inline]
    fn try_lock(&self) -> bool {
        let is_locked = self.0.try_lock();
        if is_locked {
            wake_ups::note_locked();
        }
        is_locked
    }

    #[inline]
    unsafe fn unlock(&self) {
        self.0.unlock();
        wake_ups::note_unlocked();
    }
}

#[expect(
    unsafe_code,
    reason = "the guards of `lock_api` rely on mutual exclusion"
)]
// SAFETY: Both functions return true only if they have taken the `FutexLock`.
unsafe impl lock_api::RawMutexTimed for RawMutex {
    type Duration = Duration;
    type Instant = Instant;

    #[expect(clippy::disallowed_methods, reason = "threads wait by the real clock")]
    fn try_lock_for(&self, timeout: Duration) -> bool {
        self.try_lock() || self.lock_contended(Instant::now().checked_add(timeout))
    }

    fn try_lock_until(&self, deadline: Instant) -> bool {
        self.try_lock() || self.lock_contended(Some(deadline))
    }
}
