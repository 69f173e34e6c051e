//! Keeps a thread from spinning on a socket that it cannot read.

use std::{cell::Cell, io, time::Duration};

/// How long a thread pauses after its second failed socket read in a row. Each further failure
/// lengthens the pause by this amount.
const BACKOFF_STEP: Duration = Duration::from_millis(1);

/// The maximum pause of a thread that repeatedly cannot read a socket. The pause must be short,
/// because the thread also has other work.
const MAX_BACKOFF: Duration = Duration::from_millis(10);

thread_local! {
    /// True if a read from a socket has failed on this thread since the thread last slept.
    static HAS_FAILED: Cell<bool> = const { Cell::new(false) };
    /// How long this thread pauses if it fails to read a socket again. It grows with each failure
    /// in a row.
    static NEXT_BACKOFF: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Notes that this thread could not read a socket. If the read fails again after the next wake-up,
/// the thread backs off with a short pause. Ignores the error `WouldBlock`, which only means that
/// there is no data.
///
/// Some errors are permanent, for example because of a security policy. The socket then always
/// seems to be ready. Without a pause, the thread would try again and again and use a whole CPU. A
/// single error, for example from an ICMP message, causes no pause.
pub(crate) fn back_off_after(error: &io::Error) {
    if error.kind() != io::ErrorKind::WouldBlock {
        HAS_FAILED.set(true);
    }
}

/// Pauses this thread if it has failed to read a socket several times in a row. A thread calls this
/// function each time before it waits for its sockets.
pub(super) fn back_off() {
    if HAS_FAILED.take() {
        let pause = NEXT_BACKOFF.get();
        NEXT_BACKOFF.set((pause + BACKOFF_STEP).min(MAX_BACKOFF));
        if !pause.is_zero() {
            std::thread::sleep(pause);
        }
    } else {
        NEXT_BACKOFF.set(Duration::ZERO);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::{
        AsFd as _,
        clock::now,
        waker::{Interest, Waker, sleep},
    };

    #[test]
    fn a_sleep_after_two_failures_lasts_although_something_is_ready() {
        let waker = Waker::new().unwrap();
        waker.wake();
        let fds = [(waker.as_fd(), Interest::IN)];
        let sleeps = |error: io::ErrorKind| {
            back_off_after(&error.into());
            let began = now();
            sleep(&fds, began, None).unwrap();
            began.elapsed()
        };
        let refused = io::ErrorKind::PermissionDenied;
        sleeps(refused);
        assert!(sleeps(refused) >= BACKOFF_STEP);
        assert!(sleeps(refused) >= 2 * BACKOFF_STEP);
        for _ in 0..10 {
            sleeps(refused);
        }
        assert_eq!(NEXT_BACKOFF.get(), MAX_BACKOFF);
        sleeps(io::ErrorKind::WouldBlock);
        assert!(NEXT_BACKOFF.get().is_zero(), "nothing there is no failure");
    }
}
