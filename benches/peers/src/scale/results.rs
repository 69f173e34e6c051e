//! The results of both candidates, as a table, JSON and a plot.

use kit::report::{
    Format, Runs, SCHEMA, Spread, Table,
    plot::{Plot, Scale, Series, stack},
};
use serde_json::{Value, json};

use crate::{
    figures::{MARK, METRICS, Metric, flaw},
    loopback::SMALL_BYTES,
};

const NODOSUM: &str = "nodosum";
const QUICHE: &str = "quiche";

const THROUGHPUT: &str = "throughput";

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

    fn ratio_to_quiche(&self, runs: &Runs, key: &str) -> Option<Spread> {
        if runs.candidate() == QUICHE {
            return None;
        }
        runs.ratio_to(&self.quiche, key)
    }

    fn flaw(&self, runs: &Runs) -> Option<String> {
        flaw(self.connections, |key| Some(runs.spread(key)?.min))
    }

    /// Adds the medians, and below them the ranges.
    fn add_to(&self, table: &mut Table, runs: &Runs) {
        let count = runs.values(THROUGHPUT).len();
        let mut medians = vec![self.connections.to_string(), runs.candidate().to_owned()];
        let mut ranges = vec![String::new(), format!("{count} runs")];

        let ratio = self.ratio_to_quiche(runs, THROUGHPUT);
        medians.push(ratio.map_or_else(String::new, |it| format!("{:.2}", it.median)));
        ranges.push(ratio.map_or_else(String::new, |it| format!("{:.2}..{:.2}", it.min, it.max)));
        for metric in &METRICS {
            let spread = runs.spread(metric.key);
            medians.push(spread.map_or_else(|| "failed".to_owned(), |it| metric.show(it.median)));
            ranges.push(spread.map_or_else(String::new, |it| metric.show_range(it.min, it.max)));
        }
        medians.push(self.flaw(runs).map_or("", |_| MARK).to_owned());
        ranges.push(String::new());

        table.add_row(medians);
        if count > 1 {
            table.add_row(ranges);
        }
    }

    /// Returns a line as `nodosum bench` prints it, so that `nodosum bench compare` can read it
    /// beside those. That is why only the lines of quiche name their candidate.
    fn json(&self, runs: &Runs, metric: &Metric) -> Option<Value> {
        let spread = runs.spread(metric.key)?;
        let mut line = json!({
            "schema": SCHEMA,
            "bench": "scale",
            "workload": format!("requests_{SMALL_BYTES}"),
            "peers": self.connections,
            "workers": 0,
            "shape": "mesh",
            "handler_threads": 0,
            "flaw": self.flaw(runs),
            "metric": metric.key,
            "unit": metric.unit,
            "lower_is_better": metric.lower_is_better,
            "median": spread.median,
            "min": spread.min,
            "max": spread.max,
            "runs": runs.values(metric.key).len(),
        });
        if runs.candidate() == QUICHE {
            line["candidate"] = QUICHE.into();
        }
        if let Some(ratio) = self.ratio_to_quiche(runs, metric.key) {
            line["ratio_to_quiche"] = ratio.json();
        }
        Some(line)
    }
}

pub(super) fn render(rows: &[Row], format: Format) -> String {
    let mut text = match format {
        Format::Table => table(rows).text(),
        Format::Markdown => table(rows).markdown(),
        Format::Json => return json_lines(rows),
    };
    for line in flaws(rows) {
        text += &format!("\n{line}\n");
    }
    text
}

fn table(rows: &[Row]) -> Table {
    let mut header = vec!["connections", "candidate", "rate / quiche"];
    header.extend(METRICS.iter().map(|metric| metric.heading));
    header.push("");

    let mut table = Table::new(header);
    for row in rows {
        for runs in row.candidates() {
            row.add_to(&mut table, runs);
        }
    }
    table
}

fn flaws(rows: &[Row]) -> Vec<String> {
    let mut lines = Vec::new();
    for row in rows {
        for runs in row.candidates() {
            if let Some(flaw) = row.flaw(runs) {
                lines.push(format!("{MARK} {}: {flaw}", runs.candidate()));
            }
        }
    }
    lines
}

fn json_lines(rows: &[Row]) -> String {
    let mut lines = String::new();
    for row in rows {
        for runs in row.candidates() {
            for metric in &METRICS {
                if let Some(line) = row.json(runs, metric) {
                    lines += &format!("{line}\n");
                }
            }
        }
    }
    lines
}

/// Draws the throughput above the latency, and `notes` below both.
pub(super) fn svg(rows: &[Row], notes: &[String]) -> String {
    let x = ("connections", Scale::Log2);
    let throughput = Plot {
        file: "scale",
        title: "Throughput with a thread for each connection".to_owned(),
        x,
        y: ("requests answered a second", Scale::Linear),
        series: series(rows, THROUGHPUT, 1.0, "").into(),
    };
    let latency = Plot {
        file: "scale",
        title: "Latency in the same runs".to_owned(),
        x,
        y: ("time to the answer, ms", Scale::Log),
        series: [
            series(rows, "p50", 1e3, ", p50"),
            series(rows, "p99", 1e3, ", p99"),
        ]
        .concat(),
    };
    stack(&[throughput, latency], &[notes, &flaws(rows)].concat())
}

/// Returns a line for each candidate. `suffix` follows their names in the legend.
fn series(rows: &[Row], key: &str, factor: f64, suffix: &str) -> [Series; 2] {
    let mut lines = [NODOSUM, "bare quiche"].map(|name| Series {
        name: format!("{name}{suffix}"),
        points: Vec::new(),
    });
    for row in rows {
        for (line, runs) in lines.iter_mut().zip(row.candidates()) {
            if let Some(spread) = runs.spread(key) {
                line.points
                    .push((row.connections as f64, spread.median * factor));
            }
        }
    }
    lines
}
