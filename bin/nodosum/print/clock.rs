//! Reads the current time for all commands.

#![expect(
    clippy::disallowed_methods,
    reason = "commands wait in real time, and certificates end by the wall clock"
)]

use std::{
    io,
    ops::{Add, Sub},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant, SystemTime},
};

use jiff::Timestamp;
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use serde::{Deserialize, Serialize};

pub(crate) fn now() -> Instant {
    Instant::now()
}

pub(crate) fn uptime() -> Uptime {
    Uptime(Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default())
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

/// A moment, as the time since this host booted. Unlike an `Instant`, it includes the time in which the host was
/// suspended. Processes in different time namespaces cannot compare their uptimes.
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

/// A file descriptor that becomes readable at an [`Uptime`]. The timeout of `poll` would not do, because it stands
/// still while the host is suspended.
pub(crate) struct Alarm(OwnedFd);

impl Alarm {
    pub(crate) fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
        Ok(Self(timer))
    }

    /// Sets the alarm. This replaces an earlier one, even if that has gone off.
    pub(crate) fn set(&self, at: Uptime) -> io::Result<()> {
        // Zero would switch the timer off.
        let at = at.0.max(Duration::from_nanos(1));
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec::try_from(at).map_err(io::Error::other)?,
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(())
    }
}

impl AsFd for Alarm {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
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
