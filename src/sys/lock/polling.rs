//! Takes a lock for which hundreds of threads can come to wait, when its holder loses its CPU.
//!
//! In the queue of any mutex, also [ours](super::Mutex), each of them would wake the next only
//! after it has got a CPU itself. With 1,024 busy connections on two cores, that adds up to
//! seconds. Threads that poll wake by themselves.

use std::{
    hint,
    sync::{Mutex, MutexGuard, TryLockError},
    thread,
    time::Duration,
};

/// A holder of the lock that has a CPU is done within so many attempts.
const LOCK_SPINS: usize = 100;

/// The pauses of a thread that waits for the lock double between these two. The longest is a few
/// time slices of the system.
const MIN_LOCK_PAUSE: Duration = Duration::from_micros(20);
const MAX_LOCK_PAUSE: Duration = Duration::from_millis(10);

pub(crate) fn lock_without_queuing<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    let mut pause = MIN_LOCK_PAUSE;
    loop {
        for _ in 0..LOCK_SPINS {
            match mutex.try_lock() {
                Ok(guard) => return guard,
                Err(TryLockError::Poisoned(error)) => return error.into_inner(),
                Err(TryLockError::WouldBlock) => hint::spin_loop(),
            }
        }
        thread::sleep(pause);
        pause = MAX_LOCK_PAUSE.min(2 * pause);
    }
}
