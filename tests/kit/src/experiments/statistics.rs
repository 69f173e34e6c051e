//! Turns measurements into figures.

use std::time::Duration;

/// About how many points a curve has.
const CURVE_POINTS: usize = 100;

/// Unlike `as_secs_f64`, this rounds only once, so the result prints with at most nine decimals.
pub(super) fn seconds(time: Duration) -> f64 {
    time.as_nanos() as f64 / 1e9
}

/// What never happened has taken infinitely long, so it is the worst in a percentile, and misses
/// every limit.
pub(super) fn seconds_or_infinity(time: Option<Duration>) -> f64 {
    time.map_or(f64::INFINITY, seconds)
}

/// Returns the last of the ascending `times`, or `None` if there are fewer than `expected`.
pub(super) fn completed_after(times: &[Duration], expected: usize) -> Option<Duration> {
    if times.len() < expected {
        return None;
    }
    times.last().copied()
}

/// Uses the nearest rank. Returns NaN if there are no values.
pub(super) fn percentile(values: &[f64], percent: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (sorted.len() as f64 * percent / 100.0).ceil() as usize;
    sorted
        .get(rank.saturating_sub(1))
        .copied()
        .unwrap_or(f64::NAN)
}

pub(super) fn median(values: &[f64]) -> f64 {
    percentile(values, 50.0)
}

pub(super) fn max(values: &[f64]) -> f64 {
    percentile(values, 100.0)
}

pub(super) fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

pub(super) fn percentage(part: usize, whole: usize) -> f64 {
    part as f64 / whole as f64 * 100.0
}

/// Returns a curve over seconds: the percentage of the `expected` events that had happened by then.
pub(super) fn cumulative(times: &[Duration], expected: usize) -> Vec<(f64, f64)> {
    let mut sorted = times.to_vec();
    sorted.sort();

    let step = sorted.len().div_ceil(CURVE_POINTS).max(1);
    let last = sorted.len().checked_sub(1);
    (0..sorted.len())
        .step_by(step)
        .chain(last)
        .map(|index| (seconds(sorted[index]), percentage(index + 1, expected)))
        .collect()
}
