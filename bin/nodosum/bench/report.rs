//! Summarises several runs as medians and ranges, and prints them as a table or JSON.

use std::{collections::BTreeMap, fmt::Write as _};

use serde_json::{Value, json};

use super::{
    figures::{MARK, METRICS, Metric, flaw},
    load::Load,
};
use crate::{args::BenchShape as Shape, print::plural};

/// All runs with the same number of connections and threads.
#[derive(Debug, Clone)]
pub(crate) struct Point {
    pub(crate) load: Load,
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
        let connections = plural(self.load.peers, "connection");
        match self.load.workers {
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
        match self.load.workers {
            0 => "one each".to_owned(),
            shared => shared.to_string(),
        }
    }

    pub(crate) fn flaw(&self) -> Option<String> {
        flaw(self.load.peers, |key| Some(self.spread(key)?.min))
    }

    /// Returns the name by which `compare` pairs rows. Defaults add nothing to it, so that older
    /// files match.
    fn workload(&self) -> String {
        let load = &self.load;
        let mut name = format!("requests_{}", load.payload_bytes);
        if let Some(rate) = load.rate {
            name += &format!("_at_{rate}");
        }
        if load.workers > 0 {
            name += &format!("_shared_{}", load.workers);
        }
        if load.handler_threads > 0 {
            name += &format!("_handlers_{}", load.handler_threads);
        }
        if load.shape == Shape::Star {
            name += "_star";
        }
        name
    }

    /// Returns one JSON object for each figure.
    pub(crate) fn json(&self) -> Vec<Value> {
        let line = |metric: &Metric| {
            let spread = self.spread(metric.key)?;
            Some(json!({
                "schema": 1,
                "bench": "scale",
                "workload": self.workload(),
                "peers": self.load.peers,
                "workers": self.load.workers,
                "shape": self.load.shape.name(),
                "handler_threads": self.load.handler_threads,
                "flaw": self.flaw(),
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
    let mut flaws = String::new();
    for point in points {
        let mut medians = vec![point.load.peers.to_string(), point.workers_text()];
        let mut ranges = vec![String::new(), plural(point.runs.len(), "run")];
        for metric in &METRICS {
            let spread = point.spread(metric.key);
            medians.push(spread.map_or_else(String::new, |it| metric.show(it.median)));
            ranges.push(spread.map_or_else(String::new, |it| metric.show_range(it.min, it.max)));
        }
        if let Some(flaw) = point.flaw() {
            medians.push(MARK.to_owned());
            let _ = writeln!(flaws, "{MARK} {}: {flaw}", point.name());
        }

        rows.push(medians);
        if point.runs.len() > 1 {
            rows.push(ranges);
        }
    }

    let mut out = aligned(&rows);
    if !flaws.is_empty() {
        out += &format!("\n{flaws}");
    }
    out
}

pub(super) fn aligned(rows: &[Vec<String>]) -> String {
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
