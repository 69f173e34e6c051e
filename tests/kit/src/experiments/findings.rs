//! The results of an experiment, as a table and as JSON.

use serde_json::{Value, json};

use super::statistics::percentile;
use crate::report::{
    Table,
    plot::{Plot, Series},
};

/// One metric of an experiment.
#[derive(Debug, Clone)]
pub struct Row {
    pub metric: String,
    pub(super) nodes: usize,
    /// Infinite for the time of something that never happened.
    pub value: f64,
    pub(super) unit: &'static str,
    reference: Option<Reference>,
}

/// What a metric is compared with, such as a published result.
#[derive(Debug, Clone, Copy)]
struct Reference {
    name: &'static str,
    value: f64,
}

impl Row {
    pub fn new(metric: impl Into<String>, nodes: usize, value: f64, unit: &'static str) -> Self {
        Self {
            metric: metric.into(),
            nodes,
            value,
            unit,
            reference: None,
        }
    }

    pub fn compare_with(&mut self, name: &'static str, value: f64) {
        self.reference = Some(Reference { name, value });
    }

    pub(super) fn reference(&self, name: &str) -> Option<f64> {
        self.reference
            .filter(|reference| reference.name == name)
            .map(|reference| reference.value)
    }

    /// A number that is not finite becomes `null`.
    pub fn json(&self, experiment: &str) -> Value {
        let mut json = json!({
            "schema": 1,
            "bench": "membership",
            "experiment": experiment,
            "metric": self.metric,
            "nodes": self.nodes,
            "nodosum": self.value,
            "unit": self.unit,
        });
        if let Some(reference) = self.reference {
            json[reference.name] = json!(reference.value);
        }
        json
    }
}

#[derive(Default)]
pub struct Findings {
    pub rows: Vec<Row>,
    pub plots: Vec<Plot>,
    /// Remarks that are printed below the table.
    pub notes: Vec<String>,
    /// One sentence for each limit that the results miss. If there are any, the command fails.
    pub missed: Vec<String>,
}

impl Findings {
    pub fn add(
        &mut self,
        metric: impl Into<String>,
        nodes: usize,
        value: f64,
        unit: &'static str,
    ) -> &mut Row {
        self.rows.push(Row::new(metric, nodes, value, unit));
        self.rows.last_mut().expect("a row was just added")
    }

    /// Adds the median and the 99th percentile of some times.
    pub(super) fn add_percentiles(&mut self, metric: &str, nodes: usize, seconds: &[f64]) {
        for percent in [50.0, 99.0] {
            let value = percentile(seconds, percent);
            self.add(format!("{metric}_p{percent}"), nodes, value, "s");
        }
    }

    pub fn table(&self) -> Table {
        let mut references = Vec::new();
        for reference in self.rows.iter().filter_map(|row| row.reference) {
            if !references.contains(&reference.name) {
                references.push(reference.name);
            }
        }

        let header = [&["metric", "nodes", "nodosum"], &references[..], &["unit"]].concat();
        let mut table = Table::new(header);
        for row in &self.rows {
            let mut cells = vec![row.metric.clone(), row.nodes.to_string(), round(row.value)];
            for name in &references {
                cells.push(row.reference(name).map_or_else(|| "–".to_owned(), round));
            }
            cells.push(row.unit.to_owned());
            table.add_row(cells);
        }
        table
    }
}

/// Formats a number with about three significant digits.
fn round(value: f64) -> String {
    let decimals = match value.abs() {
        0.0 | 100.0.. => 0,
        10.0.. => 1,
        1.0.. => 2,
        _ => 3,
    };
    format!("{value:.decimals$}")
}

pub(super) fn series(name: impl Into<String>, points: Vec<(f64, f64)>) -> Series {
    Series {
        name: name.into(),
        points,
    }
}
