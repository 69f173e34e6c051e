//! The figures of a run: their names, how a table shows them, and when they cannot be trusted.
//!
//! `./run bench scale` compiles this file too, so it uses only the standard library.

/// A measured figure. The JSON output has the value in `unit`. The table shows the value multiplied
/// by `factor`, under `heading`.
pub(crate) struct Metric {
    pub(crate) key: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) heading: &'static str,
    factor: f64,
    /// Writes the value for the table.
    format: fn(f64) -> String,
    pub(crate) lower_is_better: bool,
}

impl Metric {
    pub(crate) fn show(&self, value: f64) -> String {
        (self.format)(value * self.factor)
    }

    /// Returns an empty text if all runs agree.
    pub(crate) fn show_range(&self, min: f64, max: f64) -> String {
        let min = self.show(min);
        let max = self.show(max);
        if min == max {
            return String::new();
        }
        format!("{min}..{max}")
    }
}

const fn metric(
    key: &'static str,
    unit: &'static str,
    heading: &'static str,
    factor: f64,
) -> Metric {
    Metric {
        key,
        unit,
        heading,
        factor,
        format: digits,
        lower_is_better: true,
    }
}

pub(crate) const METRICS: [Metric; 9] = [
    Metric {
        lower_is_better: false,
        ..metric("throughput", "requests/s", "requests/s", 1.0)
    },
    metric("p50", "s", "p50 µs", 1e6),
    metric("p99", "s", "p99 µs", 1e6),
    metric("p999", "s", "p99.9 µs", 1e6),
    metric("cpu_per_request", "s", "CPU µs/req", 1e6),
    metric(
        "context_switches_per_request",
        "switches",
        "switches/req",
        1.0,
    ),
    metric("rss", "bytes", "RSS MB", 1e-6),
    metric("rss_per_connection", "bytes", "KB/connection", 1e-3),
    Metric {
        format: whole,
        ..metric("threads", "threads", "threads", 1.0)
    },
];

fn whole(value: f64) -> String {
    format!("{value:.0}")
}

/// Formats a number with about three significant digits.
pub(crate) fn digits(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 || size == 0.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// The requests in flight by Little's law, in a run without a fixed rate.
pub(crate) const IN_FLIGHT: &str = "in_flight";
/// The callers with a reply in the window, in a run without a fixed rate.
pub(crate) const SERVED_CALLERS: &str = "served_callers";
/// The share of a fixed rate that was answered.
pub(crate) const RATE_SHARE: &str = "rate_share";

/// Each caller loses about one request to the ends of the window. So an even load reaches this
/// share if the window lasts for four requests.
const MIN_IN_FLIGHT_SHARE: f64 = 0.75;
/// A short stall at the end of the window leaves a few requests unanswered, even far below the
/// capacity.
const MIN_RATE_SHARE: f64 = 0.9;

/// Stands after a row that has a [`flaw`], and before the explanation.
pub(crate) const MARK: &str = "!";

/// Returns why a row does not describe a steady load on all its connections. `least` returns the
/// lowest value of a figure among the row's runs.
pub(crate) fn flaw(callers: usize, least: impl Fn(&str) -> Option<f64>) -> Option<String> {
    let callers = callers as f64;
    if let Some(in_flight) = least(IN_FLIGHT)
        && in_flight < MIN_IN_FLIGHT_SHARE * callers
    {
        return Some(format!(
            "by Little's law, a run accounts for only {in_flight:.1} of {callers} requests in flight; try a longer --for"
        ));
    }
    if let Some(served) = least(SERVED_CALLERS)
        && served < callers
    {
        return Some(format!(
            "in a run, only {served} of {callers} connections got a reply; try a longer --for"
        ));
    }
    if let Some(share) = least(RATE_SHARE)
        && share < MIN_RATE_SHARE
    {
        let percent = (share * 100.0).floor();
        return Some(format!(
            "a run reached only {percent} % of the rate, so its latency grows with its length; try a lower --rate"
        ));
    }
    None
}
