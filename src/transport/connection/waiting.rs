//! How a call waits until the session can serve it.

use std::time::{Duration, Instant};

use super::{Connection, Guard};
use crate::{
    delivery::wait_list::Turn,
    sys::clock,
    transport::{
        common::role::{holds_lock, must_not_wait},
        session::Session,
    },
};

/// The first call of each line, and each call that waits in none, looks again at this interval. All
/// connections of the process share one memory limit, and nobody wakes the call if another
/// connection frees memory, or if this node begins to stop.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a call keeps waiting for a connection's lock after the call's deadline has passed. A
/// thread holds the lock that long only if application code blocks, such as a logger that quiche
/// calls.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// What a call has found in the session.
pub(in crate::transport) enum Attempt<T> {
    Done(T),
    /// It waits in a line, which can be long.
    InLine(Turn),
    /// It waits for any change of the outbox. That suits only a few threads, or a short time.
    NotYet,
}

impl<T> From<Result<T, Turn>> for Attempt<T> {
    fn from(result: Result<T, Turn>) -> Self {
        result.map_or_else(Self::InLine, Self::Done)
    }
}

impl Connection {
    /// Wakes the threads that the latest changes of the session concern.
    pub(in crate::transport) fn wake_waiters(&self, session: &mut Session) {
        if session.take_change() {
            self.changed.notify_all();
        }
    }

    /// Waits in no line until `holds` returns true. Returns false at `deadline`.
    pub(in crate::transport) fn await_condition(
        &self,
        deadline: Instant,
        mut holds: impl FnMut(&mut Session) -> bool,
    ) -> bool {
        let attempt = |session: &mut Session| {
            if holds(session) {
                return Attempt::Done(());
            }
            Attempt::NotYet
        };
        self.await_session(deadline, attempt).is_some()
    }

    /// Calls `attempt` until it is done, and returns its value and the lock's guard.
    ///
    /// Returns `None` at `deadline`. A thread that [`must_not_wait`] tries at most once.
    pub(in crate::transport) fn await_session<T>(
        &self,
        deadline: Instant,
        mut attempt: impl FnMut(&mut Session) -> Attempt<T>,
    ) -> Option<(T, Guard<'_>)> {
        let mut state = self.lock_for_call(deadline)?;
        loop {
            let turn = match attempt(&mut state.session) {
                Attempt::Done(value) => return Some((value, state)),
                Attempt::InLine(turn) => Some(turn),
                Attempt::NotYet => None,
            };

            let now = clock::now();
            if now >= deadline || must_not_wait() {
                return None;
            }

            // This thread is about to wait for the peer without reading the socket. If no other
            // thread reads the socket, `reading.reclaim` hands it to the worker at once.
            state.reading.reclaim(now, true);
            self.watch(&mut state);

            let recheck_at = now + RECHECK_INTERVAL;
            if let Some(turn) = turn {
                Guard::unlocked(&mut state, || turn.wait(deadline, recheck_at));
            } else {
                self.changed
                    .wait_until(&mut state, deadline.min(recheck_at));
            }
        }
    }

    /// Returns `None` if this thread holds the lock of a connection, or another one keeps this lock
    /// until long after `deadline`.
    pub(in crate::transport) fn lock_for_call(&self, deadline: Instant) -> Option<Guard<'_>> {
        if holds_lock() {
            return None;
        }
        self.state
            .try_lock()
            .or_else(|| self.state.try_lock_until(deadline + LOCK_TIMEOUT))
    }
}
