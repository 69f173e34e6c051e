//! The time that a request has.

use std::time::{Duration, Instant};

/// A queue forgets an overload at the latest this many timeouts after the last evidence of it. If
/// the overload lasts, new evidence then costs a few requests, so a shorter time would cost more of
/// them.
pub(super) const RECOVERY_TIMEOUTS: u32 = 16;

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

    pub(super) fn waited_share(&self, now: Instant) -> f64 {
        self.share_of(self.waited(now))
    }

    /// Returns `time` as a share of the timeout.
    pub(super) fn share_of(&self, time: Duration) -> f64 {
        time.div_duration_f64(self.nonzero_timeout())
    }

    pub(super) fn nonzero_timeout(&self) -> Duration {
        self.timeout.max(Duration::from_millis(1))
    }

    /// Returns the same number for timeouts between two powers of two.
    pub(super) fn class(&self) -> u32 {
        self.nonzero_timeout().as_millis().ilog2()
    }
}
