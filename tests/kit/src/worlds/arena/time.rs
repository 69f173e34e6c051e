//! Lets time pass.

use std::time::Duration;

use super::{Arena, event::Event};

/// The smallest step of the clock.
pub(super) const TICK: Duration = Duration::from_nanos(1);

/// A [`Duration`] in half the space, for what a large run stores millions of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PackedTime(u64);

impl PackedTime {
    pub(super) fn new(time: Duration) -> Self {
        Self(time.as_nanos() as u64)
    }

    pub(super) fn get(self) -> Duration {
        Duration::from_nanos(self.0)
    }
}

impl Arena {
    pub(crate) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the number of events that are still to come.
    pub(crate) fn pending_events(&self) -> u64 {
        self.scheduled - self.clock.played()
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        self.run_until(self.now() + time);
    }

    pub(crate) fn run_until(&mut self, end: Duration) {
        while let Some(sample_at) = self.next_sample_at()
            && sample_at <= end
        {
            // What happens exactly at that time belongs to the next sample.
            self.play_events(sample_at - TICK);
            self.take_sample();
        }
        self.play_events(end);
    }

    /// Runs until `is_done`, which is asked after each `step`. Returns how long that took, or
    /// `None` after `timeout`.
    pub(crate) fn wait_for(
        &mut self,
        step: Duration,
        timeout: Duration,
        is_done: impl Fn(&Self) -> bool,
    ) -> Option<Duration> {
        let began = self.now();
        while self.now() < began + timeout {
            self.run_for(step);
            if is_done(self) {
                return Some(self.now() - began);
            }
        }
        None
    }

    fn play_events(&mut self, end: Duration) {
        while let Some(event) = self.clock.next_until(end) {
            self.handle_event(event);
        }
    }

    pub(super) fn schedule_at(&mut self, at: Duration, event: Event) {
        self.scheduled += 1;
        self.clock.schedule_at(at, event);
    }

    pub(super) fn schedule_after(&mut self, delay: Duration, event: Event) {
        self.schedule_at(self.now() + delay, event);
    }
}
