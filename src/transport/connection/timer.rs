//! One thread that handles the deadlines of all connections of the process. Such a deadline is, for
//! example, the time at which QUIC retransmits lost data.
//!
//! A *worker* is a thread that sends and receives for connections. QUIC changes its deadlines with
//! every packet, and most deadlines move before they are reached. So a worker that woke up for each
//! deadline would often wake up in vain. Instead, workers sleep without a deadline, and the timer's
//! thread checks the deadlines for all workers.
//!
//! After each check, the timer plans the next check for the time when the connection needs work
//! again. If another thread sets an earlier time, the timer checks the connection earlier. The
//! timer itself sends data that is due. If application code has to run, the timer wakes the
//! connection's worker to run it. The first node of the process starts the timer's thread, and the
//! last node ends this thread.

#![expect(
    clippy::disallowed_methods,
    reason = "it watches over deadlines of the real clock"
)]

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, Instant},
};

use super::Connection;
use crate::{
    sys::{fork::Claim, lock::polling::lock_without_queuing, threads},
    transport::common::due::Time,
};

/// Keeps the timer's thread running. Each node of the process holds a reference to this value.
pub(crate) struct Running {
    pub(crate) timer: Arc<Timer>,
    thread: Option<threads::Handle>,
    /// A child would inherit this value without its thread, even if the node has been told to stop.
    _claim: Claim,
}

impl Running {
    /// Returns the timer of the process. Starts the timer if it is not running.
    pub(crate) fn shared() -> io::Result<Arc<Self>> {
        static SHARED: Mutex<Weak<Running>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = shared.upgrade() {
            return Ok(running);
        }
        let timer = Arc::new(Timer {
            state: Mutex::default(),
            wake: Condvar::new(),
            began: Instant::now(),
        });
        let body = Arc::clone(&timer);
        let thread = Some(threads::spawn("nd-time", move || body.run())?);
        let running = Arc::new(Self {
            timer,
            thread,
            _claim: Claim::new(),
        });
        *shared = Arc::downgrade(&running);
        Ok(running)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.timer.lock();
        state.is_stopped = true;
        let checks = std::mem::take(&mut state.checks);
        drop(state);
        drop(checks);
        self.timer.wake.notify_one();
        // The thread runs no application code, so this wait is short.
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

pub(crate) struct Timer {
    /// Uses the `Mutex` of `std`, because the one of `parking_lot` sometimes hands the lock to a
    /// sleeping thread. On a busy host, that thread would hold the lock while it waits for a CPU.
    /// Meanwhile, no connection of the process could use the timer.
    state: Mutex<Timetable>,
    wake: Condvar,
    began: Instant,
}

/// How late the timer may check a connection. It checks only at multiples of a *tick*, so that one
/// wake-up serves several connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::transport) enum Precision {
    /// The connection waits to send paced packets. The path runs empty if the check is later than
    /// half a millisecond.
    Paced,
    Normal,
    /// No application is using the connection. It only sends health pings and retransmits control
    /// data.
    Idle,
}

impl Precision {
    fn tick(self) -> Time {
        match self {
            Self::Paced => 125,
            Self::Normal => 2_000,
            Self::Idle => 100_000,
        }
    }
}

/// How long the thread sleeps if no check is planned. A longer time could overflow the system's
/// clock.
const MAX_SLEEP: Duration = Duration::from_secs(365 * 86_400);

/// The connections whose deadlines the timer will check, sorted by the time of the check. Several
/// checks can have the same time, so the key also contains the connection's serial number.
type Checks = BTreeMap<(Time, u64), Arc<Connection>>;

#[derive(Default)]
struct Timetable {
    checks: Checks,
    /// The time until which the thread sleeps. `None` while it is awake.
    sleeps_until: Option<Time>,
    is_stopped: bool,
}

impl Timetable {
    /// Plans the next check of `connection`, and returns its time.
    fn plan(&mut self, connection: Arc<Connection>) -> Time {
        if self.is_stopped {
            return Time::MAX;
        }
        let at = connection.due.plan();
        self.checks.insert((at, connection.serial), connection);
        at
    }
}

impl Timer {
    fn time_of(&self, at: Instant) -> Time {
        at.saturating_duration_since(self.began).as_micros() as Time
    }

    fn lock(&self) -> MutexGuard<'_, Timetable> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the timer's thread watch the deadlines of `connection` from now on.
    pub(in crate::transport) fn add(&self, connection: &Arc<Connection>) {
        self.plan_and_wake(self.lock(), Arc::clone(connection));
    }

    /// Notes that the connection needs work at the time `at`.
    pub(in crate::transport) fn set(
        &self,
        connection: &Connection,
        at: Instant,
        precision: Precision,
    ) {
        let tick = precision.tick();
        if !connection.due.set((self.time_of(at) / tick + 1) * tick) {
            return;
        }
        let mut state = lock_without_queuing(&self.state);
        let key = (connection.due.check_at(), connection.serial);
        if let Some(connection) = state.checks.remove(&key) {
            self.plan_and_wake(state, connection);
        }
    }

    fn plan_and_wake(&self, mut state: MutexGuard<'_, Timetable>, connection: Arc<Connection>) {
        let at = state.plan(connection);
        if state.sleeps_until.is_some_and(|until| at < until) {
            state.sleeps_until = None;
            // The woken thread often takes this one's CPU, so the lock must be free by then.
            drop(state);
            self.wake.notify_one();
        }
    }

    fn run(&self) {
        let mut state = self.lock();
        while !state.is_stopped {
            let now = Instant::now();
            let time = self.time_of(now);
            let next = state.checks.keys().next().map_or(Time::MAX, |(at, _)| *at);
            if next > time {
                state.sleeps_until = Some(next);
                let pause = Duration::from_micros(next - time).min(MAX_SLEEP);
                let woken = self.wake.wait_timeout(state, pause);
                state = woken.unwrap_or_else(PoisonError::into_inner).0;
                state.sleeps_until = None;
            } else if let Some((_, connection)) = state.checks.pop_first() {
                if connection.due.at() > time {
                    // Another thread has postponed the connection's deadline since this check was
                    // planned. So the connection needs no check yet.
                    state.plan(connection);
                    continue;
                }
                connection.due.begin_check();
                drop(state);
                if connection.on_timer(now) {
                    state = self.lock();
                    state.plan(connection);
                } else {
                    connection.leave();
                    state = self.lock();
                }
            }
        }
    }
}
