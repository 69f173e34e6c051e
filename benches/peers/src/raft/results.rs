//! The results, as tables or JSON.

use kit::report::{Format, Runs, SCHEMA, Spread, Table};
use serde_json::{Value, json};

use super::plan::{Candidate, METRICS, Metric};
use crate::options::Choice as _;

/// The runs of all candidates with one number of clients.
pub(super) struct Row {
    pub(super) clients: usize,
    pub(super) candidates: Vec<Runs>,
}

impl Row {
    pub(super) fn failures(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for runs in &self.candidates {
            for why in runs.failures() {
                let candidate = runs.candidate();
                lines.push(format!("{candidate} with {} clients: {why}", self.clients));
            }
        }
        lines
    }

    fn runs_of(&self, candidate: Candidate) -> Option<&Runs> {
        self.candidates
            .iter()
            .find(|runs| runs.candidate() == candidate.name())
    }

    fn ratio_to_tls(&self, runs: &Runs, metric: &Metric) -> Option<Spread> {
        runs.ratio_to(self.runs_of(Candidate::Tls)?, metric.key)
    }

    fn header(&self) -> Vec<&str> {
        let mut cells = vec!["clients"];
        cells.extend(self.candidates.iter().map(Runs::candidate));
        cells.push("nodosum / tls");
        cells
    }

    fn cells(&self, metric: &Metric) -> Vec<String> {
        let mut cells = vec![self.clients.to_string()];
        for runs in &self.candidates {
            cells.push(match runs.spread(metric.key) {
                Some(spread) => spread.to_string(),
                None => "failed".to_owned(),
            });
        }

        let ratio = self
            .runs_of(Candidate::Nodosum)
            .and_then(|runs| self.ratio_to_tls(runs, metric));
        cells.push(match ratio {
            Some(spread) => spread.show_as_ratio(),
            None => "-".to_owned(),
        });
        cells
    }

    fn json(&self, runs: &Runs, metric: &Metric) -> Value {
        json!({
            "schema": SCHEMA,
            "bench": "raft",
            "metric": metric.key,
            "clients": self.clients,
            "candidate": runs.candidate(),
            "runs": runs.values(metric.key).len(),
            "failures": runs.failures().len(),
            "value": runs.spread(metric.key).map(Spread::json),
            "ratio_to_tls": self.ratio_to_tls(runs, metric).map(Spread::json),
        })
    }
}

/// There must be at least one row.
pub(super) fn render(rows: &[Row], format: Format) -> String {
    let mut text = String::new();
    for metric in &METRICS {
        let title = metric.title;
        text += &match format {
            Format::Table => format!(
                "{title}: median (range)\n\n{}\n",
                table(rows, metric).text()
            ),
            Format::Markdown => format!("### {title}\n\n{}\n", table(rows, metric).markdown()),
            Format::Json => json_lines(rows, metric),
        };
    }
    text
}

fn table(rows: &[Row], metric: &Metric) -> Table {
    let mut table = Table::new(rows[0].header());
    for row in rows {
        table.add_row(row.cells(metric));
    }
    table
}

fn json_lines(rows: &[Row], metric: &Metric) -> String {
    let mut lines = String::new();
    for row in rows {
        for runs in &row.candidates {
            lines += &format!("{}\n", row.json(runs, metric));
        }
    }
    lines
}
