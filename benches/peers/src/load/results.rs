//! Shows the results with one kind of handler as a table, as JSON and as plots.

use kit::report::{
    Format, Runs, SCHEMA, Spread, Table, digits,
    plot::{Plot, Scale, Series},
};
use serde_json::json;

use super::{
    generator::{
        CAPACITY, IN_TIME, LAG_P99, LATENCY_P50, LATENCY_P99, NOT_RUN, OFFERED, SENT_LATE,
        TIMED_OUT,
    },
    plan::{Candidate, Handler, Requests},
};
use crate::options::Choice as _;

/// The runs of one candidate.
pub(super) struct Curve {
    pub(super) candidate: Candidate,
    pub(super) capacity: Runs,
    pub(super) points: Vec<Point>,
}

impl Curve {
    pub(super) fn new(candidate: Candidate, loads: &[f64]) -> Self {
        let name = candidate.name();
        Self {
            candidate,
            capacity: Runs::new(name),
            points: loads
                .iter()
                .map(|&load| Point {
                    load,
                    runs: Runs::new(name),
                })
                .collect(),
        }
    }

    pub(super) fn failures(&self) -> Vec<String> {
        let name = self.candidate.name();
        let mut failures = Vec::new();
        for why in self.capacity.failures() {
            failures.push(format!("capacity of {name}: {why}"));
        }
        for point in &self.points {
            for why in point.runs.failures() {
                failures.push(format!("{name} at load {}: {why}", point.load));
            }
        }
        failures
    }

    fn series(&self, name: String, key: &str) -> Series {
        let points = self
            .points
            .iter()
            .filter_map(|point| Some((point.load, point.runs.spread(key)?.median)))
            .collect();
        Series { name, points }
    }
}

/// The runs of one candidate at one load.
pub(super) struct Point {
    pub(super) load: f64,
    pub(super) runs: Runs,
}

/// With more late requests than this, the generator's lag would show in the 99th percentile of the
/// latency.
const MAX_SENT_LATE_PERCENT: f64 = 1.0;

impl Point {
    /// Returns a warning if the generator fell behind in some round.
    fn warning(&self) -> Option<String> {
        let late = self.runs.spread(SENT_LATE)?.max;
        if late <= MAX_SENT_LATE_PERCENT {
            return None;
        }
        Some(format!(
            "The generator could not keep its rate for {} at load {}: it sent up to {late:.1} % of the requests more \
             than a tenth of the timeout late.",
            self.runs.candidate(),
            self.load
        ))
    }
}

struct Column {
    key: &'static str,
    title: &'static str,
    format: fn(f64) -> String,
}

const COLUMNS: [Column; 7] = [
    Column {
        key: OFFERED,
        title: "offered/s",
        format: digits,
    },
    Column {
        key: IN_TIME,
        title: "in time / capacity",
        format: |ratio| format!("{ratio:.2}"),
    },
    Column {
        key: NOT_RUN,
        title: "not run %",
        format: one_decimal,
    },
    Column {
        key: TIMED_OUT,
        title: "timeout %",
        format: one_decimal,
    },
    Column {
        key: LATENCY_P50,
        title: "p50 ms",
        format: digits,
    },
    Column {
        key: LATENCY_P99,
        title: "p99 ms",
        format: digits,
    },
    Column {
        key: LAG_P99,
        title: "lag p99 ms",
        format: one_decimal,
    },
];

fn one_decimal(value: f64) -> String {
    format!("{value:.1}")
}

pub(super) fn render(handler: Handler, curves: &[Curve], format: Format) -> String {
    let title = format!("With {} handlers: median (range)", handler.name());
    let notes = notes(curves);
    match format {
        Format::Table => format!("{title}\n\n{}\n{notes}\n", table(curves).text()),
        Format::Markdown => format!("### {title}\n\n{}\n{notes}\n", table(curves).markdown()),
        Format::Json => json_lines(handler, curves),
    }
}

fn table(curves: &[Curve]) -> Table {
    let titles = COLUMNS.map(|column| column.title);
    let mut table = Table::new(["candidate", "load"].into_iter().chain(titles));
    for point in curves.iter().flat_map(|curve| &curve.points) {
        let mut cells = vec![point.runs.candidate().to_owned(), point.load.to_string()];
        for column in COLUMNS {
            cells.push(match point.runs.spread(column.key) {
                Some(spread) => spread.show(column.format),
                None => "-".to_owned(),
            });
        }
        table.add_row(cells);
    }
    table
}

fn notes(curves: &[Curve]) -> String {
    let mut text = String::new();
    for curve in curves {
        if let Some(capacity) = curve.capacity.spread(CAPACITY) {
            let name = curve.candidate.name();
            text += &format!("- The capacity of {name} is {capacity} requests a second.\n");
        }
        for warning in curve.points.iter().filter_map(Point::warning) {
            text += &format!("- {warning}\n");
        }
    }
    text
}

fn json_lines(handler: Handler, curves: &[Curve]) -> String {
    let mut lines = String::new();
    for curve in curves {
        for point in &curve.points {
            let mut line = json!({
                "schema": SCHEMA,
                "bench": "load",
                "handler": handler.name(),
                "candidate": curve.candidate.name(),
                "load": point.load,
                "runs": point.runs.values(OFFERED).len(),
                "failures": curve.capacity.failures().len() + point.runs.failures().len(),
                "warning": point.warning(),
                CAPACITY: curve.capacity.spread(CAPACITY).map(Spread::json),
            });
            for column in COLUMNS {
                line[column.key] = point.runs.spread(column.key).map(Spread::json).into();
            }
            lines += &format!("{line}\n");
        }
    }
    lines
}

/// Plots the medians of the rounds. A load without any answer in time has no latency.
pub(super) fn plots(handler: Handler, requests: Requests, curves: &[Curve]) -> [Plot; 2] {
    let mut answers = Vec::new();
    let mut medians = Vec::new();
    let mut tails = Vec::new();
    for curve in curves {
        let name = curve.candidate.name();
        answers.push(curve.series(name.to_owned(), IN_TIME));
        medians.push(curve.series(format!("{name}, p50"), LATENCY_P50));
        tails.push(curve.series(format!("{name}, p99"), LATENCY_P99));
    }

    let title = format!("{}: {requests}", handler.name());
    let x = ("offered load / capacity", Scale::Log);
    [
        Plot {
            file: "load_answers",
            title: title.clone(),
            x,
            y: ("answers in time / capacity", Scale::Linear),
            series: answers,
        },
        Plot {
            file: "load_latency",
            title,
            x,
            y: ("latency of the answers in time, ms", Scale::Linear),
            // In this order, a candidate's median has the same colour as its answers.
            series: [medians, tails].concat(),
        },
    ]
}
