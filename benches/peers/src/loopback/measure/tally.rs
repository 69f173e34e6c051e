//! Counts requests or handshakes, and their latency.

use std::time::Duration;

use hdrhistogram::Histogram;
use kit::report::Unit;

use super::{Meter, usage::Window};
use crate::{Result, loopback::Job, outcome::Outcome, window::Replies};

/// A request or handshake that takes longer counts as stalled. A lost datagram can be the reason.
const STALL: Duration = Duration::from_millis(500);

/// A histogram records all longer times as this one.
const MAX_LATENCY: Duration = Duration::from_secs(60);

/// The results of one thread or task.
pub(crate) struct Tally {
    /// All completed requests, including those outside the measurement.
    done: u64,
    counted: u64,
    /// Only `scale` fills this.
    pub(super) replies: Replies,
    stalls: u64,
    nanoseconds: Histogram<u32>,
}

impl Tally {
    /// Creates one of `lanes` tallies. If there are many, each histogram keeps only two significant
    /// digits instead of three. Otherwise a thousand histograms would fill the memory.
    pub(crate) fn new(lanes: usize) -> Self {
        let digits = if lanes <= 16 { 3 } else { 2 };
        Self {
            done: 0,
            counted: 0,
            replies: Replies::default(),
            stalls: 0,
            nanoseconds: Histogram::new_with_max(MAX_LATENCY.as_nanos() as u64, digits)
                .expect("the bounds are those of a histogram"),
        }
    }

    /// Notes a completed request, which counts if the measurement is on.
    pub(crate) fn add_reply(&mut self, meter: &Meter, latency: Duration) {
        self.done += 1;
        if meter.counts(&mut self.replies, latency) {
            self.record(latency);
        }
    }

    pub(crate) fn record(&mut self, latency: Duration) {
        self.counted += 1;
        if latency > STALL {
            self.stalls += 1;
        }
        let nanoseconds = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.nanoseconds.saturating_record(nanoseconds);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.done += other.done;
        self.counted += other.counted;
        self.replies.merge(&other.replies);
        self.stalls += other.stalls;
        self.nanoseconds
            .add(&other.nanoseconds)
            .expect("both histograms have the same bounds");
    }

    pub(crate) fn quantile(&self, quantile: f64) -> Result<Duration> {
        if self.counted == 0 {
            return Err("nothing was answered while it counted".into());
        }
        Ok(Duration::from_nanos(
            self.nanoseconds.value_at_quantile(quantile),
        ))
    }

    pub(crate) fn outcome(&self, job: &Job, window: &Window) -> Result<Outcome> {
        let p50 = self.quantile(0.5)?.as_secs_f64();
        let p99 = self.quantile(0.99)?.as_secs_f64();
        let rate = window.per_second(self.counted as f64);
        let value = match job.work().unit() {
            Unit::Seconds => p50,
            _ => rate,
        };

        Ok(window
            .outcome(value, self.counted as f64)
            .with("rate", rate)
            .with("done", self.done as f64)
            .with("p50_seconds", p50)
            .with("p99_seconds", p99)
            .with("stalls", self.stalls as f64))
    }
}
