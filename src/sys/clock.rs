//! The clocks: [`now`] for timeouts, and [`uptime`] for leases.
//!
//! `Instant` does not suit leases, because it stops while a Linux or macOS host is suspended. A
//! holder would wake up and still trust a lease that the others have long given away.

use std::time::{Duration, Instant};

#[cfg(unix)]
use rustix::time::{ClockId, clock_gettime};

/// Returns the real current time, from which blocking calls compute their deadlines.
#[expect(
    clippy::disallowed_methods,
    reason = "callers wait against the real clock"
)]
#[inline]
pub fn now() -> Instant {
    Instant::now()
}

/// Returns `now + timeout`, but at most ten years after `now`. Callers use very long timeouts to
/// wait forever. Without the limit, the addition could overflow.
pub(crate) fn deadline_after(now: Instant, timeout: Duration) -> Instant {
    const YEARS: Duration = Duration::from_secs(10 * 365 * 86_400);
    now.checked_add(timeout.min(YEARS)).unwrap_or(now)
}

/// Returns the time since this host booted, including the time in which it was suspended.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub fn uptime() -> Duration {
    read(ClockId::Boottime)
}

/// Returns the time since this host booted, including the time in which it was suspended.
#[cfg(target_vendor = "apple")]
pub fn uptime() -> Duration {
    // Unlike the clock of this name on Linux, this one keeps running during sleep.
    read(ClockId::Monotonic)
}

/// Returns the time since this host booted, including the time in which it was suspended. It
/// advances in steps of up to 16 ms.
#[cfg(windows)]
#[expect(unsafe_code, reason = "GetTickCount64 has no safe wrapper")]
pub fn uptime() -> Duration {
    // SAFETY: This is the function's declaration in sysinfoapi.h. It has no preconditions.
    #[link(name = "kernel32")]
    unsafe extern "system" {
        safe fn GetTickCount64() -> u64;
    }
    Duration::from_millis(GetTickCount64())
}

#[cfg(not(any(
    target_os = "linux",
    target_os = "android",
    target_vendor = "apple",
    windows
)))]
compile_error!("leases need a clock that counts sleep, and nodosum knows none on this system");

/// Returns the time since the Unix epoch, or zero if the wall clock shows an earlier time.
#[cfg(unix)]
pub(crate) fn wall() -> Duration {
    read(ClockId::Realtime)
}

/// Returns the time since the Unix epoch, or zero if the wall clock shows an earlier time.
#[cfg(windows)]
pub(crate) fn wall() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

#[cfg(all(unix, feature = "testing"))]
static SIMULATED: std::sync::OnceLock<fn() -> Duration> = std::sync::OnceLock::new();

/// Replaces both clocks for the rest of the process. The simulator replaces all others in the C
/// library, which rustix bypasses.
#[cfg(all(unix, feature = "testing"))]
pub fn simulate_lease_clocks(clock: fn() -> Duration) {
    SIMULATED.get_or_init(|| clock);
}

#[cfg(unix)]
fn read(clock: ClockId) -> Duration {
    #[cfg(feature = "testing")]
    if let Some(simulated) = SIMULATED.get() {
        return simulated();
    }
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}
