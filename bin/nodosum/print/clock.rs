//! Reads the current time for all commands.

#![expect(
    clippy::disallowed_methods,
    reason = "commands wait in real time, and certificates end by the wall clock"
)]

use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use rustix::time::{ClockId, clock_gettime};

pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns the time since this host booted, including the time in which it was suspended.
pub(crate) fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// Returns the time from now until `then`. Returns zero if `then` is in the past.
pub(crate) fn until(then: SystemTime) -> Duration {
    then.duration_since(SystemTime::now()).unwrap_or_default()
}

/// Returns a function that formats an `Instant` as a date and time in UTC, such as `1970-01-01T00:02:00.000Z`. That
/// function always gives the same text for the same instant, even if the wall clock changes between two calls.
pub(crate) fn dates() -> impl Fn(Instant) -> String {
    let (now, today) = (Instant::now(), Timestamp::now());
    move |at| {
        let ago = now.saturating_duration_since(at);
        let ahead = at.saturating_duration_since(now);
        format!("{:.3}", today - ago + ahead)
    }
}

/// The time at which a wait ends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        // This sum never overflows, because all time-outs in the program have a maximum.
        Self(now() + timeout)
    }

    pub(crate) fn remaining(self) -> Duration {
        self.0.saturating_duration_since(now())
    }

    pub(crate) fn is_over(self) -> bool {
        self.remaining().is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_is_that_of_what_is_over_and_of_what_is_to_come() {
        let (now, date) = (now(), dates());
        let at = |at| date(at).parse::<Timestamp>().unwrap();
        let minute = Duration::from_secs(60);
        assert_eq!(at(now + minute), at(now) + minute);
        assert_eq!(at(now - minute), at(now) - minute);
    }
}
