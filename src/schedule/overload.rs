//! Notices that a service is overloaded, and tells which requests can then no longer make it.
//!
//! Under steady overload, a queue grows until each request starts just before its deadline. All handlers are busy, and
//! all replies are late. The cure is to refuse a request while it still has about twice the time that a handler needs.
//!
//! That time is an estimate, and it is wrong for a quick request among slow ones. So it applies only on evidence:
//! replies were late because their requests had waited, and either requests expire in the queue, or every reply is late.
//! A long queue alone is no evidence. Requests with different timeouts are usually different work, so each *class* of
//! timeouts has its own evidence and estimate. A caller whose requests are far quicker than the others is judged by its own.
//! All this is forgotten when the backlog ends.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::names::NodeId;

/// A caller is judged by its own handler times if they are this many times shorter than those of its class. A smaller
/// difference may be chance.
const QUICKER_BY: u32 = 8;

/// So many callers of a class get a first request through, to show how quick they are. With more, those first requests
/// alone could keep the handlers busy.
const MAX_TRIED_CALLERS: usize = 8;

/// The most callers whose handler times a class keeps. Further ones are judged by the class.
const MAX_CALLERS: usize = 1_024;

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
    pub(super) fn waited(&self, now: Instant) -> Duration {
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
    pub(super) fn class(&self) -> u32 {
        self.timeout.as_millis().max(1).ilog2()
    }
}

/// The classes whose requests have had to wait in the present backlog.
#[derive(Debug, Default)]
pub(super) struct Overload(BTreeMap<u32, Class>);

#[derive(Debug)]
struct Class {
    peak: Peak,
    callers: BTreeMap<NodeId, Peak>,
    has_expired: bool,
    has_been_late: bool,
    /// It stays at [`LATE_IN_A_ROW`] once it is there.
    late_in_a_row: u32,
    /// Only requests that run can correct an estimate. So one that refuses them all must expire.
    valid_until: Instant,
    /// Until this time, an empty queue does not end the backlog, because refusals may have emptied it.
    refuses_until: Instant,
}

/// The longest recent handler time. It fades with each request, to a half after 22.
#[derive(Debug, Default, Clone, Copy)]
struct Peak(Duration);

impl Peak {
    fn add(&mut self, took: Duration) {
        self.0 = took.max(self.0 - self.0 / 32);
    }
}

impl Class {
    fn new(now: Instant) -> Self {
        Self {
            peak: Peak::default(),
            callers: BTreeMap::new(),
            has_expired: false,
            has_been_late: false,
            late_in_a_row: 0,
            valid_until: now,
            refuses_until: now,
        }
    }

    fn is_overloaded(&self, now: Instant) -> bool {
        let is_proven =
            (self.has_been_late && self.has_expired) || self.late_in_a_row == LATE_IN_A_ROW;
        is_proven && now <= self.valid_until
    }

    fn estimate(&self, caller: &NodeId) -> Duration {
        match self.callers.get(caller) {
            Some(own) if own.0 < self.peak.0 / QUICKER_BY => own.0,
            Some(own) => own.0.max(self.peak.0),
            None if self.callers.len() < MAX_TRIED_CALLERS => Duration::ZERO,
            None => self.peak.0,
        }
    }
}

impl Overload {
    /// Notes that a request has finished during a backlog.
    pub(super) fn note_finished(
        &mut self,
        now: Instant,
        caller: &NodeId,
        timing: &Timing,
        took: Duration,
    ) {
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
        class.valid_until = now + 2 * timing.timeout;

        class.peak.add(took);
        if let Some(own) = class.callers.get_mut(caller) {
            own.add(took);
        } else if class.callers.len() < MAX_CALLERS {
            class.callers.insert(caller.clone(), Peak(took));
        }

        if now + timing.round_trip > timing.deadline {
            class.has_been_late = true;
            class.late_in_a_row = LATE_IN_A_ROW.min(class.late_in_a_row + 1);
        } else if class.late_in_a_row < LATE_IN_A_ROW {
            class.late_in_a_row = 0;
        }
    }

    /// Notes that a request did not run, because it has expired or was refused.
    pub(super) fn note_refused(&mut self, now: Instant, timing: &Timing) {
        let Some(class) = self.0.get_mut(&timing.class()) else {
            return;
        };

        class.refuses_until = now + timing.timeout;
        if now >= timing.deadline {
            class.has_expired = true;
        }
    }

    /// Notes that a request has started without waiting, and that no other one waits.
    pub(super) fn note_idle(&mut self, now: Instant) {
        if self.has_backlog() {
            self.0
                .retain(|_, class| class.is_overloaded(now) && now < class.refuses_until);
        }
    }

    pub(super) fn is_proven(&self, now: Instant) -> bool {
        self.0.values().any(|class| class.is_overloaded(now))
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns true if the service is overloaded, and the request would probably be late if it started now.
    pub(super) fn is_too_late(&self, now: Instant, caller: &NodeId, timing: &Timing) -> bool {
        let Some(class) = self.0.get(&timing.class()) else {
            return false;
        };
        if !class.is_overloaded(now) {
            return false;
        }

        let estimate = class.estimate(caller);
        let usable = timing.timeout.saturating_sub(timing.round_trip);
        let spare = usable.saturating_sub(estimate);
        // A handler that needs most of the timeout cannot get twice its time. Some queue must remain, or threads idle.
        let margin = estimate.max(timing.jitter()).min(spare / 2);
        timing.has_waited(now) && timing.waited(now) > spare - margin
    }
}
