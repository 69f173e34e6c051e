//! Decides when a run has warmed up, and which of its requests count.
//!
//! A *caller* is a thread that sends one request after the other. When hundreds start together,
//! some get no reply for seconds, and the others look fast meanwhile. So the *window*, the part of
//! a run that counts, opens only after every caller has been served.
//!
//! The rate is that of the replies inside the window. The latencies also include the requests that
//! are in flight when it closes, because the slowest ones are among them.
//!
//! `./run bench scale` compiles this file too, for bare quiche. So it uses only the standard
//! library.

#![allow(
    clippy::disallowed_methods,
    reason = "a load is made by threads against the real clock"
)]

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

/// The replies that each caller needs before the window opens. One is not enough, because the
/// buffers of a connection still grow during its first requests.
pub(crate) const WARM_REPLIES: u64 = 64;

/// After this time, the window opens anyway. Its figures then show whether callers are left out. It
/// is below the idle timeout of 15 s, at which a connection that starves would close and fail the
/// run.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the shortest warm-up before a window of this length.
pub(crate) fn min_warm_up(length: Duration) -> Duration {
    (length / 5).clamp(Duration::from_millis(100), Duration::from_secs(2))
}

#[derive(Debug)]
pub(crate) struct Window {
    callers: usize,
    warm_replies: u64,
    warm_callers: AtomicUsize,
    opened_at: OnceLock<Instant>,
    closed_at: OnceLock<Instant>,
}

impl Window {
    pub(crate) fn new(callers: usize, warm_replies: u64) -> Self {
        Self {
            callers,
            warm_replies,
            warm_callers: AtomicUsize::new(0),
            opened_at: OnceLock::new(),
            closed_at: OnceLock::new(),
        }
    }

    /// Waits until a window of this length may open, or until a caller that has failed closes it.
    pub(crate) fn warm_up(&self, length: Duration) {
        let deadline = Instant::now() + WARM_UP_TIMEOUT;
        thread::sleep(min_warm_up(length));
        while !self.is_warm() && !self.is_closed() && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn is_warm(&self) -> bool {
        self.warm_replies == 0 || self.warm_callers.load(Relaxed) == self.callers
    }

    /// Keeps the window open for `length`, and returns for how long it really was.
    pub(crate) fn open_for(&self, length: Duration) -> Duration {
        let opened_at = self.open(Instant::now());
        if !self.is_closed() {
            thread::sleep(length);
        }
        self.close(Instant::now())
            .saturating_duration_since(opened_at)
    }

    pub(crate) fn open(&self, now: Instant) -> Instant {
        *self.opened_at.get_or_init(|| now)
    }

    pub(crate) fn close(&self, now: Instant) -> Instant {
        *self.closed_at.get_or_init(|| now)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed_at.get().is_some()
    }
}

/// The replies that one caller has got, or several together.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    /// Includes those outside the window.
    pub(crate) total: u64,
    pub(crate) in_window: u64,
    /// The callers with a reply in the window.
    pub(crate) served_callers: usize,
    /// The sum of the latencies of the requests that both began and ended in the window.
    time_in_flight: Duration,
}

impl Replies {
    /// Notes one caller's reply, and returns true if its latency counts.
    pub(crate) fn add(&mut self, window: &Window, sent_at: Instant, replied_at: Instant) -> bool {
        self.total += 1;
        if self.total == window.warm_replies {
            window.warm_callers.fetch_add(1, Relaxed);
        }

        let Some(&opened_at) = window.opened_at.get() else {
            return false;
        };
        if replied_at < opened_at {
            return false;
        }
        if let Some(&closed_at) = window.closed_at.get()
            && replied_at > closed_at
        {
            return sent_at < closed_at;
        }

        self.in_window += 1;
        self.served_callers = 1;
        if sent_at >= opened_at {
            self.time_in_flight += replied_at - sent_at;
        }
        true
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.total += other.total;
        self.in_window += other.in_window;
        self.served_callers += other.served_callers;
        self.time_in_flight += other.time_in_flight;
    }

    /// Returns the rate times the mean latency, which by Little's law is the number of requests in
    /// flight. It leaves out the requests that cross an end of the window. With those, even a
    /// caller that starves would count in full.
    pub(crate) fn in_flight(&self, length: Duration) -> f64 {
        self.time_in_flight.div_duration_f64(length)
    }
}
