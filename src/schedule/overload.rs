//! Notices that a service is overloaded, and tells which requests should make way for newer ones.
//!
//! Under steady overload, a queue grows until each request starts just before its deadline. All
//! handlers are busy, and nobody gets an answer. The cure is one number: the *share* of its timeout
//! for which a request may wait.
//!
//! - Only requests that have come to nothing lower the share. A long queue is no evidence, and
//!   neither is a refusal.
//! - Time raises it, whatever else happens. It is forgotten as soon as the service is idle.
//! - A request beyond it is refused only in favour of a newer one, so refusals leave no handler
//!   without work.
//!
//! Requests with different timeouts are usually different work, so each *class* of timeouts has its
//! own share. It spares the callers that have contributed no evidence, because their requests may
//! be far quicker.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::timing::{RECOVERY_TIMEOUTS, Timing};
use crate::names::NodeId;

/// After a miss, requests may wait this part of what was too long.
const DECREASE: f64 = 0.75;

/// Fewer misses in a row may be chance, such as a few slow or invalid requests.
const MISSES_IN_A_ROW: u32 = 8;

/// A request that has waited for less than this share of its timeout says nothing about the queue.
const NO_WAIT: f64 = 0.02;

/// One very slow request must not take all the slack from the others, which need some to get here.
const MIN_SLACK: f64 = 0.125;

/// Once so many callers have had misses, the share holds for all. If each of a crowd had to miss
/// first, those misses alone would keep the handlers busy.
const MAX_CALLERS: usize = 8;

/// What has come of a request that a handler has run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunEnd {
    /// The handler has returned a reply.
    Reply,
    /// The handler has returned an error.
    Error,
    /// The caller has stopped waiting meanwhile.
    Withdrawn,
}

/// The classes that have had misses.
#[derive(Debug, Default)]
pub(super) struct Overload(BTreeMap<u32, Class>);

#[derive(Debug)]
struct Class {
    share: Share,
    misses: Option<Misses>,
    /// The callers that have had misses.
    callers: BTreeSet<NodeId>,
    /// When the newest request that the share applies to was made.
    newest_call: Option<Instant>,
}

/// A series of requests that have come to nothing. Only a success after as long a wait ends it,
/// because callers take turns, and the requests of one can wait far longer than those of another.
#[derive(Debug)]
struct Misses {
    count: u32,
    shortest_wait: f64,
}

/// The share of its timeout for which a request may wait. It rises steadily, and means nothing from
/// 1 on.
#[derive(Debug)]
struct Share {
    lowered_to: f64,
    lowered_at: Instant,
    /// The time in which it rises by 1.
    recovery: Duration,
}

impl Share {
    fn at(&self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.lowered_at);
        self.lowered_to + elapsed.div_duration_f64(self.recovery)
    }

    fn is_lowered(&self, now: Instant) -> bool {
        self.at(now) < 1.0
    }

    fn lower(&mut self, now: Instant, too_long: f64) {
        self.lowered_to = self.at(now).min(DECREASE * too_long);
        self.lowered_at = now;
    }
}

impl Class {
    fn new(now: Instant, timing: &Timing) -> Self {
        Self {
            share: Share {
                lowered_to: 1.0,
                lowered_at: now,
                recovery: timing.nonzero_timeout().saturating_mul(RECOVERY_TIMEOUTS),
            },
            misses: None,
            callers: BTreeSet::new(),
            newest_call: None,
        }
    }

    fn applies_to(&self, caller: &NodeId) -> bool {
        self.callers.len() == MAX_CALLERS || self.callers.contains(caller)
    }
}

impl Overload {
    /// Notes that a request has entered the queue. `is_idle` is true if no other one waits or runs.
    pub(super) fn note_arrival(
        &mut self,
        now: Instant,
        caller: &NodeId,
        timing: &Timing,
        is_idle: bool,
    ) {
        // An empty queue alone proves nothing, because large requests do most of their waiting at
        // the caller.
        if is_idle && timing.waited_share(now) < NO_WAIT {
            self.0.clear();
        }

        if let Some(class) = self.0.get_mut(&timing.class())
            && class.applies_to(caller)
        {
            let called_at = now.checked_sub(timing.waited(now));
            class.newest_call = class.newest_call.max(called_at);
        }
    }

    /// Notes that a request has reached its deadline in the queue.
    pub(super) fn note_expired(&mut self, now: Instant, caller: &NodeId, timing: &Timing) {
        self.blame(now, caller, timing).share.lower(now, 1.0);
    }

    /// Notes that a handler is done with a request that it has begun at `started_at`.
    pub(super) fn note_finished(
        &mut self,
        now: Instant,
        caller: &NodeId,
        timing: &Timing,
        started_at: Instant,
        end: RunEnd,
    ) {
        let waited = timing.waited_share(started_at);
        if waited < NO_WAIT && self.0.is_empty() {
            return;
        }

        let took = timing.share_of(now.saturating_duration_since(started_at));
        // The longest wait after which its reply would have been in time.
        let slack = 1.0 - took - timing.share_of(timing.round_trip);
        if slack <= 0.0 {
            return;
        }

        // A narrow escape counts too, so that a lasting overload does not need late replies to keep
        // the share down.
        if waited + took / 4.0 > slack && self.is_lowered_for(now, timing) {
            let class = self.blame(now, caller, timing);
            class.share.lower(now, slack.max(MIN_SLACK));
            return;
        }
        if waited < NO_WAIT {
            return;
        }

        let is_miss = match end {
            RunEnd::Reply => waited > slack,
            // A handler that passes on its deadline less a margin fails instead of being late.
            // Early errors have other causes.
            RunEnd::Error => waited > slack || waited + took > 0.5,
            RunEnd::Withdrawn => true,
        };
        if is_miss {
            self.note_miss(now, caller, timing, waited.min(slack.max(MIN_SLACK)));
        } else {
            self.note_success(now, timing, waited);
        }
    }

    fn note_miss(&mut self, now: Instant, caller: &NodeId, timing: &Timing, too_long: f64) {
        let class = self.blame(now, caller, timing);
        let misses = class.misses.get_or_insert(Misses {
            count: 0,
            shortest_wait: too_long,
        });
        misses.count += 1;
        misses.shortest_wait = misses.shortest_wait.min(too_long);

        if misses.count == MISSES_IN_A_ROW {
            class.share.lower(now, misses.shortest_wait);
            class.misses = None;
        }
    }

    fn note_success(&mut self, now: Instant, timing: &Timing, waited: f64) {
        let Some(class) = self.0.get_mut(&timing.class()) else {
            return;
        };

        class.misses.take_if(|it| waited >= it.shortest_wait);
        if class.misses.is_none() && !class.share.is_lowered(now) {
            self.0.remove(&timing.class());
        }
    }

    /// Returns the class of a request, whose share applies to its caller from now on.
    fn blame(&mut self, now: Instant, caller: &NodeId, timing: &Timing) -> &mut Class {
        let class = self
            .0
            .entry(timing.class())
            .or_insert_with(|| Class::new(now, timing));
        if !class.applies_to(caller) {
            class.callers.insert(caller.clone());
        }
        class
    }

    fn is_lowered_for(&self, now: Instant, timing: &Timing) -> bool {
        self.0
            .get(&timing.class())
            .is_some_and(|class| class.share.is_lowered(now))
    }

    /// Returns true if the requests of any class may not wait for their whole timeout.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.0.values().any(|class| class.share.is_lowered(now))
    }

    /// Returns true if a request has waited for more than its share, and a newer one within the
    /// share has come. `has_followers` is true if further requests probably wait at the caller,
    /// where their age is unknown.
    pub(super) fn must_make_way(
        &self,
        now: Instant,
        caller: &NodeId,
        timing: &Timing,
        has_followers: bool,
    ) -> bool {
        let Some(class) = self.0.get(&timing.class()) else {
            return false;
        };
        let share = class.share.at(now);
        if timing.waited_share(now) <= share || !class.applies_to(caller) {
            return false;
        }

        let has_newer = class
            .newest_call
            .is_some_and(|at| timing.share_of(now.saturating_duration_since(at)) <= share);
        has_newer || has_followers
    }
}

/// Returns true if it matters whether the caller of a request that has started at `started_at`
/// still waits.
pub(super) fn has_waited(timing: &Timing, started_at: Instant) -> bool {
    timing.waited_share(started_at) >= NO_WAIT
}
