//! Notices that a service is overloaded, and tells which requests can then no longer make it.
//!
//! Under steady overload, a queue grows until each request starts just before its deadline. All handlers are busy, and
//! all replies are late. The cure is to refuse a request while it still has about twice the time that a handler needs.
//!
//! That time is an estimate, and it is wrong for a quick request among slow ones. So it applies only on evidence:
//! replies were late because their requests had waited, and either requests expire in the queue, or every reply is late.
//! A long queue alone is no evidence. Requests with different timeouts are usually different work, so each *class* of
//! timeouts has its own evidence and estimate. Both are forgotten when the backlog ends.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

/// The number of recent handler times from which a class takes its 95th percentile.
const SAMPLES: usize = 64;

/// This many late replies in a row prove an overload, even if the queue is just too short for requests to expire.
const LATE_IN_A_ROW: u32 = 8;

/// The time that a request has.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// How long the caller waits in all.
    pub timeout: Duration,
    /// How long before `deadline` a reply must leave to arrive in time.
    pub round_trip: Duration,
}

impl Timing {
    /// Returns how much of the timeout has passed, wherever the request has spent that time.
    fn waited(&self, now: Instant) -> Duration {
        let remaining = self.deadline.saturating_duration_since(now);
        self.timeout.saturating_sub(remaining)
    }

    /// Returns the delay that a healthy system may cause.
    fn jitter(&self) -> Duration {
        self.timeout / 10
    }

    pub(super) fn has_waited(&self, now: Instant) -> bool {
        self.waited(now) > self.jitter()
    }

    /// Returns the same number for timeouts between two powers of two.
    fn class(&self) -> u32 {
        self.timeout.as_millis().max(1).ilog2()
    }
}

/// The classes whose requests have had to wait in the present backlog.
#[derive(Debug, Default)]
pub(super) struct Overload(BTreeMap<u32, Class>);

#[derive(Debug)]
struct Class {
    handler_times: VecDeque<Duration>,
    has_expired: bool,
    has_been_late: bool,
    late_in_a_row: u32,
    /// The 95th percentile of `handler_times`. `None` until the overload is proven.
    estimate: Option<Duration>,
    /// Only requests that run can correct an estimate. So one that refuses them all must expire.
    valid_until: Instant,
}

impl Class {
    fn new(now: Instant) -> Self {
        Self {
            handler_times: VecDeque::new(),
            has_expired: false,
            has_been_late: false,
            late_in_a_row: 0,
            estimate: None,
            valid_until: now,
        }
    }

    fn update_estimate(&mut self) {
        let is_proven =
            (self.has_been_late && self.has_expired) || self.late_in_a_row >= LATE_IN_A_ROW;
        if !is_proven && self.estimate.is_none() {
            return;
        }

        let mut times: Vec<Duration> = self.handler_times.iter().copied().collect();
        let rank = times.len() * 95 / 100;
        self.estimate = Some(*times.select_nth_unstable(rank).1);
    }
}

impl Overload {
    /// Notes that a request has finished which [had waited](Timing::has_waited) when it started.
    pub(super) fn note_finished(&mut self, now: Instant, timing: &Timing, took: Duration) {
        // It would have been late without any queue.
        if took + timing.round_trip >= timing.timeout {
            return;
        }

        let class = self
            .0
            .entry(timing.class())
            .or_insert_with(|| Class::new(now));
        if now > class.valid_until {
            *class = Class::new(now);
        }
        class.valid_until = now + timing.timeout;

        if class.handler_times.len() == SAMPLES {
            class.handler_times.pop_front();
        }
        class.handler_times.push_back(took);

        if now + timing.round_trip > timing.deadline {
            class.has_been_late = true;
            class.late_in_a_row = class.late_in_a_row.saturating_add(1);
        } else {
            class.late_in_a_row = 0;
        }
        class.update_estimate();
    }

    /// Notes that a request has expired before it could start.
    pub(super) fn note_expired(&mut self, timing: &Timing) {
        if let Some(class) = self.0.get_mut(&timing.class())
            && !class.has_expired
        {
            class.has_expired = true;
            class.update_estimate();
        }
    }

    pub(super) fn end_backlog(&mut self) {
        if self.has_backlog() {
            self.0.clear();
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns true if the service is overloaded, and the request would probably be late if it started now.
    pub(super) fn is_too_late(&self, now: Instant, timing: &Timing) -> bool {
        let Some(class) = self.0.get(&timing.class()) else {
            return false;
        };
        let Some(estimate) = class.estimate else {
            return false;
        };
        if now > class.valid_until {
            return false;
        }

        let usable = timing.timeout.saturating_sub(timing.round_trip);
        let spare = usable.saturating_sub(estimate);
        // A handler that needs most of the timeout cannot get twice its time. Some queue must remain, or threads idle.
        let margin = estimate.max(timing.jitter()).min(spare / 2);
        timing.has_waited(now) && timing.waited(now) > spare - margin
    }
}
