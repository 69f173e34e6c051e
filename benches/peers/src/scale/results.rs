//! The results of both candidates, as a table, JSON and a plot.

use kit::report::{
    Format, Runs, SCHEMA, Spread, Table, digits,
    plot::{Plot, Scale, Series, stack},
};
use serde_json::{Value, json};

use crate::loopback::SMALL_BYTES;

const NODOSUM: &str = "nodosum";
const QUICHE: &str = "quiche";

/// The runs with one number of connections.
pub(super) struct Row {
    pub(super) connections: usize,
    pub(super) nodosum: Runs,
    pub(super) quiche: Runs,
}

impl Row {
    pub(super) fn new(connections: usize) -> Self {
        Self {
            connections,
            nodosum: Runs::new(NODOSUM),
            quiche: Runs::new(QUICHE),
        }
    }

    pub(super) fn failures(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for runs in self.candidates() {
            let name = runs.candidate();
            for why in runs.failures() {
                lines.push(format!("{name} on {} connections: {why}", self.connections));
            }
        }
        lines
    }

    fn candidates(&self) -> [&Runs; 2] {
        [&self.nodosum, &self.quiche]
    }

    fn ratio_to_quiche(&self, runs: &Runs, metric: &Metric) -> Option<Spread> {
        if runs.candidate() == QUICHE {
            return None;
        }
        runs.ratio_to(&self.quiche, metric.key)
    }

    fn cells(&self, runs: &Runs) -> Vec<String> {
        let mut cells = vec![self.connections.to_string(), runs.candidate().to_owned()];
        cells.push(match runs.spread(THROUGHPUT.key) {
            Some(spread) => spread.to_string(),
            None => "failed".to_owned(),
        });
        cells.push(match self.ratio_to_quiche(runs, &THROUGHPUT) {
            Some(spread) => spread.show_as_ratio(),
            None => String::new(),
        });
        for metric in COSTS {
            cells.push(metric.median(runs).map(digits).unwrap_or_default());
        }
        cells
    }

    /// Returns a line as `nodosum bench` prints it, so that `nodosum bench compare` can read it beside those. That is
    /// why only the lines of quiche name their candidate.
    fn json(&self, runs: &Runs, metric: &Metric) -> Option<Value> {
        let spread = runs.spread(metric.key)?;
        let mut line = json!({
            "schema": SCHEMA,
            "bench": "scale",
            "workload": format!("requests_{SMALL_BYTES}"),
            "peers": self.connections,
            "workers": 0,
            "metric": metric.key,
            "unit": metric.unit,
            "lower_is_better": metric.key != THROUGHPUT.key,
            "median": spread.median,
            "min": spread.min,
            "max": spread.max,
            "runs": runs.values(metric.key).len(),
        });
        if runs.candidate() == QUICHE {
            line["candidate"] = QUICHE.into();
        }
        if let Some(ratio) = self.ratio_to_quiche(runs, metric) {
            line["ratio_to_quiche"] = ratio.json();
        }
        Some(line)
    }
}

/// A figure of `nodosum bench`. JSON has it in `unit`. People see it multiplied by `factor`, under `heading`.
struct Metric {
    key: &'static str,
    unit: &'static str,
    heading: &'static str,
    factor: f64,
}

impl Metric {
    const fn new(
        key: &'static str,
        unit: &'static str,
        heading: &'static str,
        factor: f64,
    ) -> Self {
        Self {
            key,
            unit,
            heading,
            factor,
        }
    }

    fn median(&self, runs: &Runs) -> Option<f64> {
        Some(runs.spread(self.key)?.median * self.factor)
    }
}

const THROUGHPUT: Metric = Metric::new("throughput", "requests/s", "requests/s", 1.0);

/// The figures for which lower is better.
const COSTS: &[Metric] = &[
    Metric::new("p50", "s", "p50 µs", 1e6),
    Metric::new("p99", "s", "p99 µs", 1e6),
    Metric::new("p999", "s", "p99.9 µs", 1e6),
    Metric::new("cpu_per_request", "s", "CPU µs/req", 1e6),
    Metric::new(
        "context_switches_per_request",
        "switches",
        "switches/req",
        1.0,
    ),
    Metric::new("rss", "bytes", "RSS MB", 1e-6),
    Metric::new("rss_per_connection", "bytes", "KB/connection", 1e-3),
    Metric::new("threads", "threads", "threads", 1.0),
];

pub(super) fn render(rows: &[Row], format: Format) -> String {
    match format {
        Format::Table => table(rows).text(),
        Format::Markdown => table(rows).markdown(),
        Format::Json => json_lines(rows),
    }
}

fn table(rows: &[Row]) -> Table {
    let mut header = vec!["connections", "candidate", THROUGHPUT.heading, "/ quiche"];
    header.extend(COSTS.iter().map(|metric| metric.heading));

    let mut table = Table::new(header);
    for row in rows {
        for runs in row.candidates() {
            table.add_row(row.cells(runs));
        }
    }
    table
}

fn json_lines(rows: &[Row]) -> String {
    let mut lines = String::new();
    for row in rows {
        for runs in row.candidates() {
            for metric in [&THROUGHPUT].into_iter().chain(COSTS) {
                if let Some(line) = row.json(runs, metric) {
                    lines += &format!("{line}\n");
                }
            }
        }
    }
    lines
}

// The latencies of the plot span too many decades for microseconds.
const P50_MS: Metric = Metric::new("p50", "s", "p50 ms", 1e3);
const P99_MS: Metric = Metric::new("p99", "s", "p99 ms", 1e3);

/// Draws the throughput above the latency, and `notes` below both.
pub(super) fn svg(rows: &[Row], notes: &[String]) -> String {
    let x = ("connections", Scale::Log2);
    let throughput = Plot {
        file: "scale",
        title: "Throughput with a thread for each connection".to_owned(),
        x,
        y: ("requests answered a second", Scale::Linear),
        series: series(rows, &THROUGHPUT, "").into(),
    };
    let latency = Plot {
        file: "scale",
        title: "Latency in the same runs".to_owned(),
        x,
        y: ("time to the answer, ms", Scale::Log),
        series: [
            series(rows, &P50_MS, ", p50"),
            series(rows, &P99_MS, ", p99"),
        ]
        .concat(),
    };
    stack(&[throughput, latency], notes)
}

/// Returns a line for each candidate. `suffix` follows their names in the legend.
fn series(rows: &[Row], metric: &Metric, suffix: &str) -> [Series; 2] {
    let mut lines = [NODOSUM, "bare quiche"].map(|name| Series {
        name: format!("{name}{suffix}"),
        points: Vec::new(),
    });
    for row in rows {
        for (line, runs) in lines.iter_mut().zip(row.candidates()) {
            if let Some(median) = metric.median(runs) {
                line.points.push((row.connections as f64, median));
            }
        }
    }
    lines
}
