//! The threads that make the load. Each sends a request on its connection, waits for the reply, and
//! begins again.

#![expect(
    clippy::disallowed_methods,
    reason = "a load is made by threads against the real clock"
)]

use std::{
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;

use super::{
    cluster::Route,
    host::text,
    load::Load,
    window::{Replies, WARM_REPLIES, Window, min_warm_up},
};

/// If a request takes longer, the run has failed.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The stack size of a thread that only sends requests and waits.
const STACK_BYTES: usize = 256 << 10;

pub(super) struct Callers {
    shared: Arc<Measurement>,
    threads: Vec<JoinHandle<Result<Tally, String>>>,
}

struct Measurement {
    window: Window,
    /// Set when all threads exist, and each waits for that. Otherwise the first ones would take the
    /// CPU from the thread that starts the others.
    begun_at: OnceLock<Instant>,
    /// Each thread waits for this before it exits, because the system then deletes its counters.
    may_exit: OnceLock<()>,
}

impl Callers {
    /// Starts a thread for each route. They wait for [`release`](Self::release).
    pub(super) fn spawn(routes: Vec<Route>, load: Load) -> Result<Self, String> {
        let shared = Arc::new(Measurement {
            window: Window::new(routes.len(), warm_replies(load)),
            begun_at: OnceLock::new(),
            may_exit: OnceLock::new(),
        });

        let mut threads = Vec::new();
        for (number, route) in routes.into_iter().enumerate() {
            let caller = Caller {
                route,
                payload: vec![0x5a; load.payload_bytes],
                shared: Arc::clone(&shared),
                schedule: load.rate.map(|rate| Schedule {
                    due_after: Duration::from_secs_f64(number as f64 / rate),
                    interval: Duration::from_secs_f64(load.peers as f64 / rate),
                }),
            };
            let thread = thread::Builder::new()
                .name("bench".to_owned())
                .stack_size(STACK_BYTES)
                .spawn(move || caller.run())
                .map_err(|error| format!("cannot start a caller: {error}"))?;
            threads.push(thread);
        }
        Ok(Self { shared, threads })
    }

    /// Starts the load, which lasts until the returned window closes.
    pub(super) fn release(&self) -> &Window {
        self.shared.begun_at.get_or_init(Instant::now);
        &self.shared.window
    }

    /// Waits for the requests that are still in flight.
    pub(super) fn join(self) -> Result<Tally, String> {
        self.shared.may_exit.get_or_init(|| ());

        let mut total = Tally::new();
        for thread in self.threads {
            let tally = thread.join().map_err(|_| "a thread panicked")??;
            total.nanoseconds += &tally.nanoseconds;
            total.replies.merge(&tally.replies);
        }
        Ok(total)
    }
}

/// Returns how many replies make a caller warm. At a low rate, the usual number would take minutes,
/// so only those count that are due in the shortest warm-up.
pub(super) fn warm_replies(load: Load) -> u64 {
    let Some(rate) = load.rate else {
        return WARM_REPLIES;
    };
    let due = rate * min_warm_up(load.measured).as_secs_f64() / load.peers as f64;
    WARM_REPLIES.min(due as u64)
}

/// What one caller has seen, or all together.
pub(super) struct Tally {
    /// The latencies.
    nanoseconds: Histogram<u32>,
    pub(super) replies: Replies,
}

/// With two significant digits, a quantile is off by at most 0.4 %. A third would take eight times
/// the memory for each caller, and that counts in the result.
const LATENCY_DIGITS: u8 = 2;

impl Tally {
    pub(super) fn new() -> Self {
        Self {
            nanoseconds: Histogram::new(LATENCY_DIGITS).expect("a histogram has up to five digits"),
            replies: Replies::default(),
        }
    }

    pub(super) fn record(&mut self, latency: Duration) {
        let recorded = self.nanoseconds.record(latency.as_nanos() as u64);
        recorded.expect("the histogram grows with its values");
    }

    /// Returns a quantile of the latencies, in seconds. For example, 0.5 gives the median.
    pub(super) fn latency(&self, quantile: f64) -> f64 {
        assert!(
            !self.nanoseconds.is_empty(),
            "a run has a reply in its window"
        );
        let highest = self.nanoseconds.value_at_quantile(quantile);
        self.nanoseconds.median_equivalent(highest) as f64 / 1e9
    }
}

/// The times at which one thread should send its requests. A late reply delays the next request.
/// The duration of that request still counts from the time at which it was due.
struct Schedule {
    /// When the next request is due, counted from the beginning of the warm-up.
    due_after: Duration,
    interval: Duration,
}

struct Caller {
    route: Route,
    payload: Vec<u8>,
    shared: Arc<Measurement>,
    schedule: Option<Schedule>,
}

impl Caller {
    fn run(mut self) -> Result<Tally, String> {
        let mut tally = Tally::new();
        let begun_at = *self.shared.begun_at.wait();
        while !self.shared.window.is_closed() {
            let sent_at = self.next_due(begun_at);
            let outcome = self.request();
            let now = Instant::now();
            if let Err(error) = outcome {
                // The warm-up must not wait for this caller.
                self.shared.window.close(now);
                return Err(error);
            }

            if tally.replies.add(&self.shared.window, sent_at, now) {
                tally.record(now - sent_at);
            }
        }

        self.shared.may_exit.wait();
        Ok(tally)
    }

    fn request(&self) -> Result<(), String> {
        let Route { from, to } = &self.route;
        let reply = from
            .request(to, &self.payload, REQUEST_TIMEOUT)
            .map_err(text)?;
        if reply != self.payload {
            return Err(format!("{to} sent a reply that differs from the request"));
        }
        Ok(())
    }

    fn next_due(&mut self, begun_at: Instant) -> Instant {
        let Some(schedule) = &mut self.schedule else {
            return Instant::now();
        };
        let due_at = begun_at + schedule.due_after;
        schedule.due_after += schedule.interval;
        thread::sleep(due_at.saturating_duration_since(Instant::now()));
        due_at
    }
}
