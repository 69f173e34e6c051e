//! Measures whether the host of this node is short of CPU time. If so, this node does less.
//!
//! On a busy host, answers from members are handled late, so the members look dead. Checking them
//! is more work, which makes the host even busier. To break this cycle, a busy node starts fewer
//! dials and handshakes at once, pings less often, and waits longer for answers.
//!
//! The measure is the *scheduling lag*: the longest delay with which a timer has fired recently.
//! Every node has timers, so the measurement costs nothing.

use std::time::{Duration, Instant};

/// Timer delays are measured in periods of this length. The lag is the longest delay of a timer in
/// the current period and the previous one.
///
/// `PERIOD` is also the maximum lag. If a timer is even later, the process was probably paused. A
/// pause tells little about the next seconds, so its exact length does not matter.
const PERIOD: Duration = Duration::from_secs(1);

/// The timer delay at which a node slows down by a factor of two. It then dials half as many peers
/// at the same time, for example. On a host that is not busy, the delay is below 5 ms.
const HIGH_LAG: Duration = Duration::from_millis(50);

/// The maximum slowdown. Even on a very busy host, a node does at least one eighth of its usual
/// work.
const MAX_SLOWDOWN: u32 = 8;

/// Measures how overloaded this node's host is, by how late this node's timers fire.
#[derive(Debug, Clone, Copy)]
pub struct SchedulingLag {
    /// The longest delay of a timer in the current period.
    current: Duration,
    /// The longest delay of a timer in the previous period.
    previous: Duration,
    period_began: Instant,
}

impl SchedulingLag {
    /// Starts a measurement in which no timer has been late yet.
    pub fn new(now: Instant) -> Self {
        Self {
            current: Duration::ZERO,
            previous: Duration::ZERO,
            period_began: now,
        }
    }

    /// Notes that a timer has fired at the time `now`. `late` is the delay of this timer.
    pub fn note(&mut self, now: Instant, late: Duration) {
        let age = now.saturating_duration_since(self.period_began);
        if age >= PERIOD {
            self.previous = if age < 2 * PERIOD {
                self.current
            } else {
                Duration::ZERO
            };
            self.current = Duration::ZERO;
            self.period_began = now;
        }

        self.current = self.current.max(late.min(PERIOD));
    }

    /// Returns the longest delay of a timer in the last one to two seconds.
    pub fn delay(&self) -> Duration {
        self.current.max(self.previous)
    }

    /// Returns true if the host is so busy that this node slows itself down by a factor of two or
    /// more.
    pub fn is_high(&self) -> bool {
        self.delay() >= HIGH_LAG
    }

    /// Scales the concurrency `limit` down while the host is busy. The result is at least 1.
    pub fn fewer(&self, limit: usize) -> usize {
        limit.saturating_mul(1_000).div_ceil(self.slowdown()).max(1)
    }

    /// Lengthens `pause` by a factor from 1 to 8. The busier the host is, the higher is the factor.
    pub fn longer(&self, pause: Duration) -> Duration {
        pause.saturating_mul(self.slowdown() as u32) / 1_000
    }

    /// Returns the factor of the slowdown in thousandths: 1,000 means no slowdown.
    fn slowdown(&self) -> usize {
        let extra = self.delay().as_micros() * 1_000 / HIGH_LAG.as_micros();
        1_000 + (extra as usize).min(1_000 * (MAX_SLOWDOWN as usize - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn a_late_timer_slows_the_node_down_for_one_to_two_seconds() {
        let now = Instant::now();
        let at = |millis| now + Duration::from_millis(millis);
        let mut lag = SchedulingLag::new(now);
        let both = |lag: &SchedulingLag| (lag.fewer(8), lag.longer(PERIOD).as_millis());
        assert_eq!(both(&lag), (8, 1_000));
        lag.note(at(500), HIGH_LAG);
        lag.note(at(600), Duration::ZERO);
        assert_eq!(both(&lag), (4, 2_000));
        lag.note(at(1_100), Duration::ZERO);
        assert_eq!(both(&lag), (4, 2_000), "the previous period counts");
        lag.note(at(2_200), Duration::ZERO);
        assert_eq!(both(&lag), (8, 1_000));
        lag.note(at(2_300), Duration::from_secs(600));
        assert_eq!((both(&lag), lag.delay()), ((1, 8_000), PERIOD));
        lag.note(at(9_000), Duration::ZERO);
        assert_eq!(both(&lag), (8, 1_000), "a long silence forgets both");
    }
}
