//! Estimates how long an inbox needs for its messages, from its pace since the node began to stop.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::delivery::inbox::Inbox;

pub(super) struct Pace {
    inbox: Arc<Inbox>,
    /// The measurement begins when a message has been handled, because the program may have been
    /// busy with something else.
    measured_since: Option<Instant>,
    handled_before: u64,
}

impl Pace {
    pub(super) fn of(inbox: Arc<Inbox>) -> Self {
        Self {
            measured_since: None,
            handled_before: inbox.handled_messages(),
            inbox,
        }
    }

    /// Returns `None` until the inbox has moved for `min_sample`.
    pub(super) fn time_needed(&mut self, min_sample: Duration) -> Option<Duration> {
        let handled = self
            .inbox
            .handled_messages()
            .saturating_sub(self.handled_before);
        if handled == 0 {
            return None;
        }
        let Some(since) = self.measured_since else {
            self.measured_since = Some(Instant::now());
            self.handled_before += handled;
            return None;
        };

        let sample = since.elapsed();
        if sample < min_sample {
            return None;
        }
        Some(sample.mul_f64(self.inbox.unhandled_messages() as f64 / handled as f64))
    }
}
