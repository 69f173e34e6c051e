//! The calendar of a run, which advances in steps of days or weeks.

use std::time::{Duration, Instant, SystemTime};

use nodosum::unversioned::Rng;

use super::pki::DAY;
use crate::sim::Clock;

/// The time from the Unix epoch to the beginning of a run.
const BEGINNING: Duration = Duration::from_secs(22_000 * 86_400);

/// A run covers this time, which is several lifetimes of a certificate.
const LENGTH: Duration = Duration::from_secs(730 * 86_400);

/// The longest step. Nodes look at their clock only that often, and still renew well before a
/// warning is due.
pub(super) const MAX_STEP: Duration = Duration::from_secs(45 * 86_400);

pub(super) struct Step {
    pub(super) number: usize,
    pub(super) length: Duration,
    /// Makes the choices of the nodes in this step, so that they do not depend on the faults before
    /// it.
    pub(super) rng: Rng,
}

/// Returns the steps of a run.
pub(super) fn steps(seed: u64) -> Vec<Step> {
    // The cluster is drawn from `seed` itself.
    let mut rng = Rng::new(!seed);
    let mut steps = Vec::new();
    let mut total = Duration::ZERO;

    while total < LENGTH {
        // Certificates have whole seconds.
        let length = Duration::from_secs(rng.between(DAY, MAX_STEP).as_secs());
        total += length;
        steps.push(Step {
            number: steps.len(),
            length,
            rng: Rng::new(rng.u64()),
        });
    }
    steps
}

pub(super) struct Time {
    clock: Clock<Step>,
    /// How far the monotonic time is ahead of the calendar.
    skipped: Duration,
}

impl Time {
    pub(super) fn new(seed: u64) -> Self {
        let mut clock = Clock::new();
        let mut at = Duration::ZERO;
        for step in steps(seed) {
            at += step.length;
            clock.schedule_at(at, step);
        }

        Self {
            clock,
            skipped: Duration::ZERO,
        }
    }

    /// Advances to the end of the next step, and returns that step.
    pub(super) fn advance(&mut self) -> Option<Step> {
        self.clock.next_until(self.clock.next_at()?)
    }

    /// Lets the short timers and the quotas of the nodes pass, but leaves the calendar as it is.
    pub(super) fn skip_timers(&mut self) {
        self.skipped += Duration::from_secs(60);
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.clock.now()
    }

    pub(super) fn day(&self) -> u64 {
        self.elapsed().as_secs() / DAY.as_secs()
    }

    /// Returns what a correct wall clock shows.
    pub(super) fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + BEGINNING + self.elapsed()
    }

    pub(super) fn instant(&self) -> Instant {
        self.clock.instant() + self.skipped
    }
}
