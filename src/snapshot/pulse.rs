//! Tells other threads that the reactor hangs, for example in a logger whose pipe nobody reads.
//!
//! The time since the reactor's last cycle would not do: after a pause of the whole process,
//! another thread can run first. So only the time counts in which other threads keep looking, and
//! find the reactor in the same cycle. The HTTP server and the timer of the leases look whenever
//! they wake.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// By then, the peers of a small cluster have declared the node dead. A thread that is only short
/// of CPU time runs much sooner.
const HANGS_AFTER: Duration = Duration::from_secs(20);

/// No more of the time between two looks counts, because the process may not have run.
const MAX_STEP: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Pulse(Mutex<Activity>);

#[derive(Debug, Clone, Copy, Default)]
enum Activity {
    Waiting,
    #[default]
    Working,
    /// Another thread has found the reactor in its present cycle.
    Watched {
        looked_at: Instant,
        lasted: Duration,
    },
}

impl Pulse {
    pub(crate) fn begin_cycle(&self) {
        *self.0.lock() = Activity::Working;
    }

    pub(crate) fn end_cycle(&self) {
        *self.0.lock() = Activity::Waiting;
    }

    /// Looks at the reactor, and returns true if it hangs.
    pub(crate) fn look(&self, now: Instant) -> bool {
        let mut activity = self.0.lock();
        let lasted = match *activity {
            Activity::Waiting => return false,
            Activity::Working => Duration::ZERO,
            Activity::Watched { looked_at, lasted } => {
                lasted + now.saturating_duration_since(looked_at).min(MAX_STEP)
            }
        };
        *activity = Activity::Watched {
            looked_at: now,
            lasted,
        };
        lasted >= HANGS_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock::now;

    /// Looks at each of these seconds, and returns the first at which the reactor hangs.
    fn hangs_at(pulse: &Pulse, seconds: impl IntoIterator<Item = u64>) -> Option<u64> {
        let start = now();
        seconds
            .into_iter()
            .find(|second| pulse.look(start + Duration::from_secs(*second)))
    }

    #[test]
    fn a_reactor_hangs_in_one_long_cycle_but_not_in_many_slow_ones_or_while_it_waits() {
        let pulse = Pulse::default();
        assert_eq!(hangs_at(&pulse, 0..100), Some(20));

        for _ in 0..3 {
            pulse.begin_cycle();
            assert_eq!(hangs_at(&pulse, 0..15), None);
        }

        pulse.end_cycle();
        assert_eq!(hangs_at(&pulse, 0..100), None);
    }

    #[test]
    fn a_pause_of_the_whole_process_in_the_middle_of_a_cycle_is_no_hang() {
        assert_eq!(hangs_at(&Pulse::default(), [0, 3_600, 3_601, 7_200]), None);
    }
}
