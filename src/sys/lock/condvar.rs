//! A condition variable. Each notification raises a number, and a thread sleeps only while that
//! number is the one that it has seen under the mutex.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::Instant,
};

use super::{
    MutexGuard,
    futex::{Futex, Wake},
    wake_ups::wake_when_unlocked,
};

/// A wait can end spuriously, as with the condition variable of `std`.
#[derive(Debug, Default)]
pub(crate) struct Condvar {
    waiters: AtomicU32,
    /// It is shared, because a deferred wake-up can outlive this value. The first wait allocates
    /// it, so a caller that reads its own reply does not pay for it.
    futex: OnceLock<Arc<Futex>>,
}

pub(crate) struct Waited {
    is_woken: bool,
}

impl Waited {
    pub(crate) fn timed_out(&self) -> bool {
        !self.is_woken
    }
}

impl Condvar {
    pub(crate) const fn new() -> Self {
        Self {
            waiters: AtomicU32::new(0),
            futex: OnceLock::new(),
        }
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.sleep(guard, None);
    }

    pub(crate) fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Instant) -> Waited {
        self.sleep(guard, Some(deadline))
    }

    #[inline]
    pub(crate) fn notify_one(&self) {
        self.notify(Wake::One);
    }

    #[inline]
    pub(crate) fn notify_all(&self) {
        self.notify(Wake::All);
    }

    fn sleep<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Option<Instant>) -> Waited {
        let futex = self.futex.get_or_init(|| Arc::new(Futex::new(0)));
        let seen = futex.value.load(SeqCst);

        self.waiters.fetch_add(1, SeqCst);
        let is_woken = MutexGuard::unlocked(guard, || futex.wait(seen, deadline));
        self.waiters.fetch_sub(1, SeqCst);
        Waited { is_woken }
    }

    #[inline]
    fn notify(&self, whom: Wake) {
        if self.waiters.load(SeqCst) > 0
            && let Some(futex) = self.futex.get()
        {
            futex.value.fetch_add(1, SeqCst);
            wake_when_unlocked(futex, whom);
        }
    }
}
