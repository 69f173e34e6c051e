//! Measures whether the memory of the hosts that are never killed keeps growing.

use std::time::{Duration, Instant};

use super::LASTING_HOSTS;
use crate::chaos::{Outcome, checks::MIB, cluster::Cluster};

/// The time in which caches and queues fill up to their limits. The test ignores how memory grows
/// in this time.
const WARM_UP: Duration = Duration::from_secs(5 * 60);

/// If the memory grows too fast, only a run of at least this length fails. In a shorter run, the
/// memory varies too much to show slow growth.
const LONG_ENOUGH: Duration = Duration::from_secs(60 * 60);

const MAX_MIB_PER_HOUR: f64 = 1.0;

struct Sample {
    /// The time since the end of the warm-up.
    hours: f64,
    /// The mean of the processes.
    mib: f64,
}

pub(super) struct MemoryTrend {
    began: Instant,
    samples: Vec<Sample>,
}

impl MemoryTrend {
    pub(super) fn new(began: Instant) -> Self {
        Self {
            began,
            samples: Vec::new(),
        }
    }

    /// Measures the processes, and returns the bytes that they use together.
    pub(super) fn sample(&mut self, cluster: &Cluster) -> u64 {
        let bytes = (0..LASTING_HOSTS)
            .map(|host| cluster.usage(host).resident_bytes)
            .sum();

        if let Some(warm) = self.began.elapsed().checked_sub(WARM_UP) {
            self.samples.push(Sample {
                hours: warm.as_secs_f64() / 3_600.0,
                mib: bytes as f64 / MIB / LASTING_HOSTS as f64,
            });
        }
        bytes
    }

    pub(super) fn judge(&self) -> Outcome {
        let Some(slope) = self.mib_per_hour() else {
            return Ok("too short to tell how memory grows".to_owned());
        };

        let seen = format!("memory {slope:+.2} MiB an hour and process");
        if self.began.elapsed() >= LONG_ENOUGH && slope >= MAX_MIB_PER_HOUR {
            return Err(seen);
        }
        Ok(seen)
    }

    /// Returns the slope of the line that fits the samples best (least squares).
    fn mib_per_hour(&self) -> Option<f64> {
        if self.samples.len() <= 2 {
            return None;
        }

        let count = self.samples.len() as f64;
        let mean_hours = self.samples.iter().map(|it| it.hours).sum::<f64>() / count;
        let mean_mib = self.samples.iter().map(|it| it.mib).sum::<f64>() / count;

        let mut covariance = 0.0;
        let mut variance = 0.0;
        for sample in &self.samples {
            covariance += (sample.hours - mean_hours) * (sample.mib - mean_mib);
            variance += (sample.hours - mean_hours).powi(2);
        }

        if variance == 0.0 {
            return None;
        }
        Some(covariance / variance)
    }
}
