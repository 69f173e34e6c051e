//! Summarises several runs as medians and ranges, prints them as a table or JSON, and compares two
//! such JSON files.

use std::{collections::BTreeMap, fmt::Write as _};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::print::plural;

/// A measured figure. The JSON output has the value in `unit`. The table shows the value multiplied
/// by `factor`, under `heading`.
struct Metric {
    key: &'static str,
    unit: &'static str,
    heading: &'static str,
    factor: f64,
    /// Writes the value for the table.
    format: fn(f64) -> String,
    lower_is_better: bool,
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

const METRICS: [Metric; 9] = [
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

/// All runs with the same number of connections and threads.
#[derive(Debug, Clone)]
pub(crate) struct Point {
    pub(crate) workload: String,
    pub(crate) peers: usize,
    /// The number of threads with which each node serves all its connections. 0 means that each
    /// connection has its own thread.
    pub(crate) workers: usize,
    pub(crate) runs: Vec<BTreeMap<String, f64>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Returns `None` if there are no values.
    pub(crate) fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let max = *values.last()?;
        let middle = values.len() / 2;
        let median = if values.len() % 2 == 1 {
            values[middle]
        } else {
            f64::midpoint(values[middle - 1], values[middle])
        };
        Some(Self { median, min, max })
    }
}

impl Point {
    pub(crate) fn name(&self) -> String {
        let connections = plural(self.peers, "connection");
        match self.workers {
            0 => connections,
            shared => format!("{connections}, {} a node", plural(shared, "shared thread")),
        }
    }

    pub(crate) fn spread(&self, key: &str) -> Option<Spread> {
        let values = self.runs.iter().filter_map(|run| run.get(key).copied());
        Spread::of(values.collect())
    }

    /// Returns the number of threads as text for the table and the plot.
    pub(crate) fn workers_text(&self) -> String {
        match self.workers {
            0 => "one each".to_owned(),
            shared => shared.to_string(),
        }
    }

    /// Returns one JSON object for each figure.
    pub(crate) fn json(&self) -> Vec<Value> {
        let line = |metric: &Metric| {
            let spread = self.spread(metric.key)?;
            Some(json!({
                "schema": 1,
                "bench": "scale",
                "workload": self.workload,
                "peers": self.peers,
                "workers": self.workers,
                "metric": metric.key,
                "unit": metric.unit,
                "lower_is_better": metric.lower_is_better,
                "median": spread.median,
                "min": spread.min,
                "max": spread.max,
                "runs": self.runs.len(),
            }))
        };
        METRICS.iter().filter_map(line).collect()
    }
}

pub(crate) fn table(points: &[Point]) -> String {
    let mut head = vec!["connections".to_owned(), "workers".to_owned()];
    head.extend(METRICS.iter().map(|metric| metric.heading.to_owned()));
    let mut rows = vec![head];
    for point in points {
        let mut row = vec![point.peers.to_string(), point.workers_text()];
        row.extend(METRICS.iter().map(|metric| {
            point.spread(metric.key).map_or_else(String::new, |spread| {
                (metric.format)(spread.median * metric.factor)
            })
        }));
        rows.push(row);
    }
    aligned(&rows)
}

fn whole(value: f64) -> String {
    format!("{value:.0}")
}

/// Formats a number with about three significant digits.
fn digits(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 || size == 0.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

fn aligned(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in rows {
        let line: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:>width$}"))
            .collect();
        let _ = writeln!(out, "{}", line.join("  ").trim_end());
    }
    out
}

// ---- two files side by side ------------------------------------------------------------------

/// A figure from a JSON file. Other benchmark programs of this project write such files too.
#[derive(Debug, Clone)]
struct Figure {
    unit: String,
    lower_is_better: bool,
    spread: Spread,
}

/// One line of such a file. The line that describes the machine has none of these keys but `bench`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Line {
    bench: String,
    workload: String,
    candidate: String,
    peers: Option<u64>,
    metric: String,
    unit: String,
    lower_is_better: bool,
    median: Option<f64>,
    min: Option<f64>,
    max: Option<f64>,
}

/// Reads the figures from lines of JSON. It skips lines without a median, such as the description
/// of the machine.
fn figures(text: &str) -> Result<BTreeMap<Vec<String>, Figure>, String> {
    let mut out = BTreeMap::new();
    for (number, line) in text.lines().enumerate() {
        let line: Line = serde_json::from_str(line)
            .map_err(|error| format!("line {} is no JSON object: {error}", number + 1))?;
        let (Some(median), Some(min), Some(max)) = (line.median, line.min, line.max) else {
            continue;
        };

        // The padding makes the names sort by number.
        let peers = line
            .peers
            .map(|peers| format!("{peers:>5}"))
            .unwrap_or_default();
        let name = vec![
            line.bench,
            line.workload,
            line.candidate,
            peers,
            line.metric,
        ];
        let figure = Figure {
            unit: line.unit,
            lower_is_better: line.lower_is_better,
            spread: Spread { median, min, max },
        };
        out.insert(name, figure);
    }
    Ok(out)
}

/// Compares two files of JSON lines and returns a table of ratios. It marks a change only if the
/// ranges of the runs do not overlap, because a smaller change can be chance.
pub(crate) fn compare(before: &str, after: &str) -> Result<String, String> {
    let before = figures(before)?;
    let after = figures(after)?;

    let head = ["figure", "before", "after", "unit", "ratio", ""];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let mut alone = 0;
    for (name, old) in &before {
        let Some(new) = after.get(name) else {
            alone += 1;
            continue;
        };
        let ratio = new.spread.median / old.spread.median;
        let words: Vec<&str> = name.iter().skip(1).map(|word| word.trim()).collect();
        rows.push(vec![
            words
                .join(" ")
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" "),
            figure_digits(old.spread.median),
            figure_digits(new.spread.median),
            old.unit.clone(),
            if ratio.is_finite() {
                format!("{ratio:.2}")
            } else {
                "-".to_owned()
            },
            verdict(old, new).to_owned(),
        ]);
    }

    alone += after
        .keys()
        .filter(|name| !before.contains_key(*name))
        .count();
    if rows.len() == 1 {
        return Err("the two files have no figure in common".to_owned());
    }

    let mut out = aligned(&rows);
    let _ = writeln!(
        out,
        "\nbetter, WORSE: the ranges of the runs do not touch. {alone} figures are in one file only."
    );
    Ok(out)
}

fn figure_digits(value: f64) -> String {
    if value != 0.0 && value.abs() < 0.01 {
        format!("{value:.2e}")
    } else {
        digits(value)
    }
}

fn verdict(old: &Figure, new: &Figure) -> &'static str {
    let rose = new.spread.min > old.spread.max;
    let fell = new.spread.max < old.spread.min;
    if !rose && !fell {
        return "";
    }

    let is_better = if old.lower_is_better { fell } else { rose };
    if is_better { "better" } else { "WORSE" }
}
