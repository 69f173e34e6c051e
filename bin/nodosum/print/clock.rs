//! Reads the current time for all commands.

#![expect(
    clippy::disallowed_methods,
    reason = "commands wait in real time, and certificates expire by the wall clock"
)]

use std::{
    ops::{Add, Sub},
    time::{Duration, Instant, SystemTime},
};

use jiff::Timestamp;
pub(crate) use nodosum::unversioned::now;
use serde::{Deserialize, Serialize};

pub(crate) fn wall_clock() -> SystemTime {
    SystemTime::now()
}

pub(crate) fn uptime() -> Uptime {
    Uptime(nodosum::unversioned::uptime())
}

/// Returns the time from now until `then`. Returns zero if `then` is in the past.
pub(crate) fn until(then: SystemTime) -> Duration {
    then.duration_since(SystemTime::now()).unwrap_or_default()
}

pub(crate) fn date(time: SystemTime) -> String {
    let time = Timestamp::try_from(time).unwrap_or(Timestamp::MAX);
    time.to_string()
}

/// Returns a function that formats an `Instant` as a date and time in UTC, such as
/// `1970-01-01T00:02:00.000Z`. That function always gives the same text for the same instant, even
/// if the wall clock changes between two calls.
pub(crate) fn dates() -> impl Fn(Instant) -> String {
    let now = Instant::now();
    let today = Timestamp::now();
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
        // This sum never overflows, because all timeouts in the program have a maximum.
        Self(now() + timeout)
    }

    pub(crate) fn remaining(self) -> Duration {
        self.0.saturating_duration_since(now())
    }

    pub(crate) fn is_over(self) -> bool {
        self.remaining().is_zero()
    }
}

/// A moment, as the time since this host booted. Unlike an `Instant`, it includes the time in which
/// the host was suspended. Processes in different time namespaces cannot compare their uptimes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Uptime(Duration);

impl Uptime {
    /// Returns the time from `earlier` to this moment, or zero if `earlier` is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Uptime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

impl Sub<Duration> for Uptime {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

impl From<Duration> for Uptime {
    fn from(since_boot: Duration) -> Self {
        Self(since_boot)
    }
}

impl From<Uptime> for Duration {
    fn from(uptime: Uptime) -> Self {
        uptime.0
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
