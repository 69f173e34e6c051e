//! The clocks of a host, as leases see them.

use std::{ops::Add, time::Duration};

/// What the clocks of a host show.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Decides when votes and leases expire.
    pub uptime: Uptime,
    /// The time since the Unix epoch. It may be wrong and may jump, so it only suggests fences.
    pub wall: Duration,
}

/// A point on the monotonic clock of one host, which also runs while the host is suspended. Points
/// of different hosts cannot be compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Uptime(u64);

impl Uptime {
    /// Returns the point at this number of microseconds after the boot.
    pub fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Returns the microseconds since the boot.
    pub fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the time from `earlier` to this point, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Uptime {
    type Output = Self;

    /// Saturates, because both values can come from a peer.
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(micros(duration)))
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
