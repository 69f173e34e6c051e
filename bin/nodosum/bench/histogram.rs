//! Stores many measured times in little memory. The histogram divides the times into small ranges,
//! and stores only one counter for each range. There are 64 ranges between two powers of two. A
//! quantile is the middle of a range, so it differs from the exact value by at most 0.8 %.

use std::time::Duration;

/// The times between two powers of two share `2^PART_BITS` counters.
const PART_BITS: u32 = 6;
const PARTS: u64 = 1 << PART_BITS;

/// The histogram has counters for times below 2^44 ns, which is almost five hours. The last counter
/// also counts all longer times.
const OCTAVES: u32 = 44 - PART_BITS;
const SLOTS: usize = (OCTAVES as usize + 1) << PART_BITS;

pub(crate) struct Histogram {
    slots: Vec<u32>,
    count: u64,
}

impl Histogram {
    pub(crate) fn new() -> Self {
        Self {
            slots: vec![0; SLOTS],
            count: 0,
        }
    }

    pub(crate) fn record(&mut self, took: Duration) {
        let nanoseconds = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.slots[slot(nanoseconds)] += 1;
        self.count += 1;
    }

    pub(crate) fn add(&mut self, other: &Self) {
        for (mine, theirs) in self.slots.iter_mut().zip(&other.slots) {
            *mine += theirs;
        }
        self.count += other.count;
    }

    /// Returns the `part` quantile in seconds. For example, 0.5 gives the median. Returns `None` if
    /// there are no values.
    pub(crate) fn quantile(&self, part: f64) -> Option<f64> {
        let rank = (self.count as f64 * part).ceil().max(1.0) as u64;
        let mut seen = 0;
        for (place, count) in self.slots.iter().enumerate() {
            seen += u64::from(*count);
            if seen >= rank {
                return Some(middle(place) / 1e9);
            }
        }
        None
    }
}

/// Returns the index of the counter for a value. Each value below 128 has its own counter. Above
/// that, the values between two powers of two share 64 counters.
fn slot(value: u64) -> usize {
    let octave = (u64::BITS - value.leading_zeros()).saturating_sub(PART_BITS + 1);
    let place = (u64::from(octave) << PART_BITS) + (value >> octave);
    usize::try_from(place).map_or(SLOTS - 1, |place| place.min(SLOTS - 1))
}

/// Returns the middle of the values that this counter stands for.
fn middle(place: usize) -> f64 {
    let place = place as u64;
    if place < 2 * PARTS {
        return place as f64;
    }
    let octave = (place >> PART_BITS) - 1;
    let part = place - (octave << PART_BITS);
    (part << octave) as f64 + ((1_u64 << octave) as f64 - 1.0) / 2.0
}
