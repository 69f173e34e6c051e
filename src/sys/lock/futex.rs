//! A portable futex, and the usual lock of three states on it. `tests/model` checks them under many
//! interleavings of the threads.

use std::{
    sync::atomic::{AtomicU32, Ordering::SeqCst},
    time::Instant,
};

use parking_lot::{Condvar, Mutex};

/// A number for whose change threads can wait.
#[derive(Debug)]
pub(super) struct Futex {
    pub(super) value: AtomicU32,
    /// Keeps a wake-up from falling between a thread's look at the value and its sleep. It is held
    /// so briefly that threads hardly ever wait for it.
    gate: Mutex<()>,
    sleepers: Condvar,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wake {
    One,
    All,
}

impl Futex {
    pub(super) const fn new(value: u32) -> Self {
        Self {
            value: AtomicU32::new(value),
            gate: Mutex::new(()),
            sleepers: Condvar::new(),
        }
    }

    /// Sleeps until a wake-up, unless the value differs from `expected`. Returns false at
    /// `deadline`.
    pub(super) fn wait(&self, expected: u32, deadline: Option<Instant>) -> bool {
        let mut gate = self.gate.lock();
        if self.value.load(SeqCst) != expected {
            return true;
        }

        if let Some(deadline) = deadline {
            return !self.sleepers.wait_until(&mut gate, deadline).timed_out();
        }
        self.sleepers.wait(&mut gate);
        true
    }

    /// Wakes sleepers. The caller must have changed the value before.
    #[cold]
    pub(super) fn wake(&self, whom: Wake) {
        drop(self.gate.lock());
        match whom {
            Wake::One => {
                self.sleepers.notify_one();
            }
            Wake::All => {
                self.sleepers.notify_all();
            }
        }
    }
}

const FREE: u32 = 0;
const LOCKED: u32 = 1;
/// The lock is taken, and threads may sleep for it.
const CONTENDED: u32 = 2;

pub(super) struct FutexLock(Futex);

impl FutexLock {
    pub(super) const fn new() -> Self {
        Self(Futex::new(FREE))
    }

    #[inline]
    pub(super) fn try_lock(&self) -> bool {
        self.0
            .value
            .compare_exchange(FREE, LOCKED, SeqCst, SeqCst)
            .is_ok()
    }

    pub(super) fn is_free(&self) -> bool {
        self.0.value.load(SeqCst) == FREE
    }

    /// Sleeps until it has the lock. Returns false if another thread still has it at `deadline`.
    pub(super) fn lock(&self, deadline: Option<Instant>) -> bool {
        // This thread cannot know whether others sleep too, so it takes the lock as contended.
        while self.0.value.swap(CONTENDED, SeqCst) != FREE {
            if !self.0.wait(CONTENDED, deadline) {
                return false;
            }
        }
        true
    }

    #[inline]
    pub(super) fn unlock(&self) {
        if self.0.value.swap(FREE, SeqCst) == CONTENDED {
            self.0.wake(Wake::One);
        }
    }
}
