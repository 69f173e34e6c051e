//! Chooses the range and the ticks of an axis, and maps values to pixels.

use std::ops::Range;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    Linear,
    Log,
    /// Logarithmic, with a tick at each power of two.
    Log2,
}

impl Scale {
    pub(super) fn can_show(self, value: f64) -> bool {
        value.is_finite() && (self == Self::Linear || value > 0.0)
    }
}

pub(super) struct Tick {
    pub(super) value: f64,
    pub(super) label: String,
}

impl Tick {
    fn number(value: f64) -> Self {
        let label = match value.abs() {
            size if size >= 1e6 => without_trailing_zeros(value / 1e6, 2) + "M",
            size if size >= 1e4 => without_trailing_zeros(value / 1e3, 1) + "k",
            size if size >= 10.0 => without_trailing_zeros(value, 1),
            _ => without_trailing_zeros(value, 3),
        };
        Self { value, label }
    }

    fn ratio(value: f64) -> Self {
        let label = if value >= 1.0 {
            format!("{value}x")
        } else {
            format!("1/{}", 1.0 / value)
        };
        Self { value, label }
    }

    fn percent(value: f64) -> Self {
        let label = format!("{value} %");
        Self { value, label }
    }
}

pub(super) struct Axis {
    scale: Scale,
    values: Range<f64>,
    /// Where the lowest and the highest value lie. A vertical axis runs backwards.
    pixels: Range<f64>,
    pub(super) ticks: Vec<Tick>,
}

impl Axis {
    /// Returns an axis with round ends that contains all `values`.
    pub(super) fn fit(scale: Scale, values: Vec<f64>, pixels: Range<f64>) -> Self {
        let min = values.iter().copied().reduce(f64::min);
        let max = values.into_iter().reduce(f64::max);
        let Some((min, max)) = min.zip(max) else {
            return Self::linear(0.0, 1.0, pixels);
        };

        match scale {
            Scale::Linear => Self::linear(min, max, pixels),
            Scale::Log => Self::decades(min, max, pixels),
            Scale::Log2 => Self::doublings(min, max, pixels),
        }
    }

    /// The axis begins at 0 unless there are negative values, and has about six steps.
    fn linear(min: f64, max: f64, pixels: Range<f64>) -> Self {
        let low = min.min(0.0);
        let span = if max > low { max - low } else { 1.0 };
        let step = round_up(span / 6.0);
        let high = (max / step).ceil().max(1.0) * step;

        let steps = ((high - low) / step).round() as u32;
        Self {
            scale: Scale::Linear,
            values: low..high,
            pixels,
            ticks: (0..=steps)
                .map(|index| Tick::number(low + f64::from(index) * step))
                .collect(),
        }
    }

    fn decades(min: f64, max: f64, pixels: Range<f64>) -> Self {
        let first = min.log10().floor() as i32;
        let last = (max.log10().ceil() as i32).max(first + 1);
        let multiples: &[f64] = if last - first <= 2 {
            &[1.0, 2.0, 5.0]
        } else {
            &[1.0]
        };

        let mut ticks = Vec::new();
        for exponent in first..last {
            for multiple in multiples {
                ticks.push(Tick::number(multiple * 10_f64.powi(exponent)));
            }
        }
        ticks.push(Tick::number(10_f64.powi(last)));

        Self {
            scale: Scale::Log,
            values: 10_f64.powi(first)..10_f64.powi(last),
            pixels,
            ticks,
        }
    }

    fn doublings(min: f64, max: f64, pixels: Range<f64>) -> Self {
        let first = min.log2().floor() as i32;
        let last = (max.log2().ceil() as i32).max(first + 1);
        Self {
            scale: Scale::Log2,
            values: 2_f64.powi(first)..2_f64.powi(last),
            pixels,
            ticks: (first..=last)
                .map(|exponent| Tick::number(2_f64.powi(exponent)))
                .collect(),
        }
    }

    /// Returns a logarithmic axis around 1, with about a dozen ticks at most, all at powers of two.
    pub(super) fn ratios(values: &[f64], pixels: Range<f64>) -> Self {
        let min = values.iter().copied().fold(0.5, f64::min);
        let max = values.iter().copied().fold(2.0, f64::max);
        // A bar to the left has its label at its left end, and that needs room.
        let first = (min.log2() - 0.5).floor() as i32;
        let last = max.log2().ceil() as i32;

        let step = (last - first) / 12 + 1;
        Self {
            scale: Scale::Log,
            values: 2_f64.powi(first)..2_f64.powi(last),
            pixels,
            ticks: (first..=last)
                .filter(|exponent| exponent % step == 0)
                .map(|exponent| Tick::ratio(2_f64.powi(exponent)))
                .collect(),
        }
    }

    pub(super) fn percent(pixels: Range<f64>) -> Self {
        Self {
            scale: Scale::Linear,
            values: 0.0..100.0,
            pixels,
            ticks: [0.0, 25.0, 50.0, 75.0, 100.0].map(Tick::percent).into(),
        }
    }

    pub(super) fn can_show(&self, value: f64) -> bool {
        self.scale.can_show(value)
    }

    pub(super) fn pixel(&self, value: f64) -> f64 {
        let Range { start, end } = self.values;
        let fraction = match self.scale {
            Scale::Linear => (value - start) / (end - start),
            Scale::Log | Scale::Log2 => (value / start).log10() / (end / start).log10(),
        };
        self.pixels.start + fraction * (self.pixels.end - self.pixels.start)
    }
}

/// Rounds up to 1, 2, 2.5 or 5 times a power of ten.
fn round_up(value: f64) -> f64 {
    let power = 10_f64.powf(value.log10().floor());
    [1.0, 2.0, 2.5, 5.0]
        .into_iter()
        .map(|multiple| multiple * power)
        .find(|round| *round >= value)
        .unwrap_or(10.0 * power)
}

fn without_trailing_zeros(value: f64, decimals: usize) -> String {
    format!("{value:.decimals$}")
        .trim_end_matches('0')
        .trim_end_matches('.')
        .to_owned()
}
