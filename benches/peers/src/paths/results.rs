//! The results of one workload on all paths, as tables, JSON and a bar chart.

use kit::report::{
    Format, Runs, SCHEMA, Spread, Table,
    plot::{Bar, BarChart, BarScale, Group, Reading},
};
use serde_json::{Value, json};

use super::plan::{Candidate, Metric, Path, SHARE, STREAM_RATE};
use crate::options::Choice as _;

/// The runs of all candidates on one path.
pub(super) struct Row {
    pub(super) path: Path,
    pub(super) candidates: Vec<Runs>,
}

impl Row {
    pub(super) fn failures(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for runs in &self.candidates {
            for why in runs.failures() {
                lines.push(format!("{} on {}: {why}", runs.candidate(), self.path.name));
            }
        }
        lines
    }

    fn runs_of(&self, candidate: Candidate) -> Option<&Runs> {
        self.candidates.iter().find(|runs| is_of(runs, candidate))
    }

    fn ratio(&self, runs: &Runs, base: Candidate, metric: &Metric) -> Option<Spread> {
        runs.ratio_to(self.runs_of(base)?, metric.key)
    }

    /// Returns the candidates by whose figures a table divides those of `runs`.
    fn bases(&self, runs: &Runs, metric: &Metric) -> Vec<Candidate> {
        let mut bases = Vec::new();
        if is_of(runs, Candidate::Nodosum) {
            bases.push(Candidate::Tls);
        }
        // A share is already a comparison with TCP.
        if !is_of(runs, Candidate::Tcp) && metric.key != SHARE.key {
            bases.push(Candidate::Tcp);
        }
        bases.retain(|base| self.runs_of(*base).is_some());
        bases
    }

    fn header(&self, metric: &Metric) -> Vec<String> {
        let mut cells = vec!["path".to_owned()];
        for runs in &self.candidates {
            cells.push(runs.candidate().to_owned());
            for base in self.bases(runs, metric) {
                cells.push(format!("{} / {}", runs.candidate(), base.name()));
            }
        }
        cells
    }

    fn cells(&self, metric: &Metric) -> Vec<String> {
        let mut cells = vec![self.path.name.to_owned()];
        for runs in &self.candidates {
            cells.push(match runs.spread(metric.key) {
                Some(spread) => spread.to_string(),
                None => "failed".to_owned(),
            });
            for base in self.bases(runs, metric) {
                cells.push(match self.ratio(runs, base, metric) {
                    Some(spread) => spread.show_as_ratio(),
                    None => "-".to_owned(),
                });
            }
        }
        cells
    }

    fn json(&self, runs: &Runs, metric: &Metric) -> Value {
        json!({
            "schema": SCHEMA,
            "bench": "paths",
            "metric": metric.key,
            "path": self.path.name,
            "candidate": runs.candidate(),
            "runs": runs.values(metric.key).len(),
            "failures": runs.failures().len(),
            "value": runs.spread(metric.key).map(Spread::json),
            "ratio_to_tls": self.ratio(runs, Candidate::Tls, metric).map(Spread::json),
            "ratio_to_tcp": self.ratio(runs, Candidate::Tcp, metric).map(Spread::json),
        })
    }

    /// Returns the rate that fills a bar: that of the bottleneck, or without one, that of the fastest run.
    fn full_mbit(&self) -> Option<f64> {
        if let Some(bottleneck) = self.path.bottleneck() {
            return Some(bottleneck.mbit.into());
        }
        self.candidates
            .iter()
            .flat_map(|runs| runs.values(STREAM_RATE.key))
            .reduce(f64::max)
    }

    fn heading(&self) -> String {
        let name = self.path.name;
        let ratio = self
            .runs_of(Candidate::Nodosum)
            .and_then(|runs| self.ratio(runs, Candidate::Tls, &STREAM_RATE));
        match ratio {
            Some(ratio) => format!("{name}: nodosum / tls = {:.2}", ratio.median),
            None => name.to_owned(),
        }
    }

    /// Returns `None` if the path has neither a bottleneck nor a run that has succeeded.
    fn utilization(&self) -> Option<Group> {
        let percent_per_mbit = 100.0 / self.full_mbit()?;
        let mut bars = Vec::new();
        for runs in &self.candidates {
            let reading = match runs.spread(STREAM_RATE.key) {
                Some(rate) => Reading::Measured {
                    value: rate.median * percent_per_mbit,
                    range: Some(rate.min * percent_per_mbit..rate.max * percent_per_mbit),
                    label: format!("{:.0} Mbit/s", rate.median),
                },
                None => Reading::Missing("failed"),
            };
            let name = runs.candidate().to_owned();
            bars.push(Bar { name, reading });
        }

        Some(Group {
            name: self.heading(),
            note: Some(self.path.about()),
            bars,
        })
    }
}

fn is_of(runs: &Runs, candidate: Candidate) -> bool {
    runs.candidate() == candidate.name()
}

/// There must be at least one row.
pub(super) fn render(rows: &[Row], metric: &Metric, format: Format) -> String {
    let title = metric.title;
    match format {
        Format::Table => format!(
            "{title}: median (range)\n\n{}\n",
            table(rows, metric).text()
        ),
        Format::Markdown => format!("### {title}\n\n{}\n", table(rows, metric).markdown()),
        Format::Json => {
            let mut lines = String::new();
            for row in rows {
                for runs in &row.candidates {
                    lines += &format!("{}\n", row.json(runs, metric));
                }
            }
            lines
        }
    }
}

fn table(rows: &[Row], metric: &Metric) -> Table {
    let mut table = Table::new(rows[0].header(metric));
    for row in rows {
        table.add_row(row.cells(metric));
    }
    table
}

/// `rows` are the results of the workload `stream`.
pub(super) fn utilization_chart(rows: &[Row], conditions: String) -> BarChart {
    let legend = "Default settings. Bars are medians of the payload rate, dark lines their range.";
    let scale = "100 % is the bottleneck. Where a path has none, the CPU is the limit, and 100 % is the fastest run.";
    BarChart {
        title: "How much of a path one stream uses".to_owned(),
        subtitle: vec![legend.to_owned(), scale.to_owned(), conditions],
        scale: BarScale::Percent,
        groups: rows.iter().filter_map(Row::utilization).collect(),
    }
}
