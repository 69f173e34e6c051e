//! What the watches of state and of members have in common.
//!
//! Such a watch has no queue. A signal tells it to look, and it then compares what it has last
//! reported with the present. The differences are a *batch*.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvError, RecvTimeoutError, TryRecvError};

use crate::sys::{clock::deadline_after, fork};

/// Takes the signal out of `ready`, and returns the batch that `look` finds.
pub(super) fn try_recv<T>(
    ready: &Receiver<()>,
    look: impl Fn() -> Option<T>,
) -> Result<T, TryRecvError> {
    if fork::refuses() {
        return Err(TryRecvError::Disconnected);
    }
    // The signal is taken first, so that a change during the comparison raises it again.
    let mut signal = ready.try_recv();
    if signal.is_ok() {
        signal = ready.try_recv();
    }

    look().ok_or(match signal {
        Err(TryRecvError::Disconnected) => TryRecvError::Disconnected,
        Ok(()) | Err(TryRecvError::Empty) => TryRecvError::Empty,
    })
}

pub(super) fn recv_timeout<T>(
    ready: &Receiver<()>,
    look: impl Fn() -> Option<T>,
    timeout: Duration,
) -> Result<T, RecvTimeoutError> {
    let deadline = deadline_after(Instant::now(), timeout);
    loop {
        match try_recv(ready, &look) {
            Ok(batch) => return Ok(batch),
            Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
            Err(TryRecvError::Empty) => {}
        }

        // Changes that undo each other can keep the channel ready for ever.
        let is_late = Instant::now() >= deadline;
        if is_late || ready.recv_deadline(deadline) == Err(RecvTimeoutError::Timeout) {
            return Err(RecvTimeoutError::Timeout);
        }
    }
}

pub(super) fn recv<T>(ready: &Receiver<()>, look: impl Fn() -> Option<T>) -> Result<T, RecvError> {
    loop {
        match recv_timeout(ready, &look, Duration::MAX) {
            Ok(batch) => return Ok(batch),
            Err(RecvTimeoutError::Disconnected) => return Err(RecvError),
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}
