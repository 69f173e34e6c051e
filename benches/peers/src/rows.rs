//! The results of `paths`, `raft` and `regressions`, as tables or JSON.

use kit::report::{Format, Runs, SCHEMA, Spread, Table};
use serde_json::{Value, json};

use crate::{
    Result,
    rounds::{EARLIER, NODOSUM},
};

/// The candidates by whose figures those of nodosum are divided.
const BASES: [&str; 4] = [EARLIER, "tls", "tcp", "tonic"];

/// One result of a run.
pub(crate) struct Metric {
    pub(crate) key: &'static str,
    pub(crate) title: &'static str,
}

/// The runs of all candidates under the same conditions.
pub(crate) struct Row {
    /// The name and the value of each condition, such as the path.
    pub(crate) conditions: Vec<(&'static str, Value)>,
    pub(crate) candidates: Vec<Runs>,
}

impl Row {
    pub(crate) fn runs_of(&self, candidate: &str) -> Option<&Runs> {
        self.candidates
            .iter()
            .find(|runs| runs.candidate() == candidate)
    }

    pub(crate) fn ratio(&self, candidate: &str, base: &str, key: &str) -> Option<Spread> {
        self.runs_of(candidate)?.ratio_to(self.runs_of(base)?, key)
    }

    fn bases(&self) -> impl Iterator<Item = &'static str> {
        BASES
            .into_iter()
            .filter(|base| self.runs_of(base).is_some())
    }

    fn labels(&self) -> Vec<String> {
        self.conditions
            .iter()
            .map(|(_, value)| match value {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            })
            .collect()
    }

    pub(crate) fn header(&self) -> Vec<String> {
        let mut cells = Vec::new();
        cells.extend(self.conditions.iter().map(|(name, _)| (*name).to_owned()));
        cells.extend(
            self.candidates
                .iter()
                .map(|runs| runs.candidate().to_owned()),
        );
        cells.extend(self.bases().map(|base| format!("{NODOSUM} / {base}")));
        cells
    }

    pub(crate) fn cells(&self, key: &str) -> Vec<String> {
        let mut cells = self.labels();
        for runs in &self.candidates {
            cells.push(match runs.spread(key) {
                Some(spread) => spread.to_string(),
                None => "failed".to_owned(),
            });
        }
        for base in self.bases() {
            cells.push(match self.ratio(NODOSUM, base, key) {
                Some(spread) => spread.show_as_ratio(),
                None => "-".to_owned(),
            });
        }
        cells
    }

    /// Returns a line for each candidate.
    pub(crate) fn json_lines(&self, bench: &str, key: &str) -> String {
        let mut lines = String::new();
        for runs in &self.candidates {
            let mut line = json!({
                "schema": SCHEMA,
                "bench": bench,
                "metric": key,
                "candidate": runs.candidate(),
                "runs": runs.values(key).len(),
                "failures": runs.failures().len(),
                "value": runs.spread(key).map(Spread::json),
            });
            for (name, value) in &self.conditions {
                line[name] = value.clone();
            }
            for base in BASES {
                let ratio = self.ratio(runs.candidate(), base, key);
                line[format!("ratio_to_{base}")] = json!(ratio.map(Spread::json));
            }
            lines += &format!("{line}\n");
        }
        lines
    }
}

/// There must be at least one row.
pub(crate) fn render(bench: &str, rows: &[Row], metric: &Metric, format: Format) -> String {
    let mut table = Table::new(rows[0].header());
    for row in rows {
        table.add_row(row.cells(metric.key));
    }

    let title = metric.title;
    match format {
        Format::Table => format!("{title}: median (range)\n\n{}\n", table.text()),
        Format::Markdown => format!("### {title}\n\n{}\n", table.markdown()),
        Format::Json => rows
            .iter()
            .map(|row| row.json_lines(bench, metric.key))
            .collect(),
    }
}

/// Fails with a line for each run that has failed.
pub(crate) fn check_failures(rows: &[Row]) -> Result<()> {
    let mut lines = Vec::new();
    for row in rows {
        let labels = row.labels().join(", ");
        for runs in &row.candidates {
            for why in runs.failures() {
                lines.push(format!("{} ({labels}): {why}", runs.candidate()));
            }
        }
    }

    if !lines.is_empty() {
        return Err(lines.join("\n").into());
    }
    Ok(())
}
