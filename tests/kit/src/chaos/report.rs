//! Reports the results of the rows as lines, as a table or as JSON.

use std::time::Duration;

use serde_json::json;

use super::{
    Outcome,
    matrix::ROWS,
    time::span,
    trial::{Row, Settings},
};
use crate::report::Table;

/// The result of one row.
pub struct Entry {
    pub(super) row: &'static Row,
    pub(super) injected: String,
    pub(super) outcome: Outcome,
    pub(super) took: Duration,
}

impl Entry {
    pub fn is_ok(&self) -> bool {
        self.outcome.is_ok()
    }

    fn seen(&self) -> &str {
        match &self.outcome {
            Ok(seen) | Err(seen) => seen,
        }
    }

    fn verdict(&self) -> &'static str {
        if self.is_ok() { "ok" } else { "NOT OK" }
    }

    /// Returns the place of the row in the matrix. The row `nemesis` has none.
    fn position(&self) -> Option<usize> {
        ROWS.iter().position(|row| row.name == self.row.name)
    }

    pub fn line(&self) -> String {
        format!(
            "-- {}: {}, {}: {}",
            self.row.name,
            self.verdict(),
            span(self.took),
            self.seen()
        )
    }

    pub fn json(&self, seed: u64) -> String {
        let object = json!({
            "schema": 1,
            "bench": "chaos",
            "row": self.row.name,
            "seed": seed,
            "fault": self.row.fault,
            "injected": self.injected,
            "required": self.row.required,
            "seen": self.seen(),
            "ok": self.is_ok(),
            "seconds": self.took.as_secs_f64(),
        });
        object.to_string()
    }

    /// Returns the command that repeats this row.
    pub fn command(&self, settings: Settings) -> String {
        let mut command = "./run bench chaos".to_owned();
        // Without the option `--row`, the command plays `nemesis`.
        if self.position().is_some() {
            command += &format!(" --row {}", self.row.name);
        }

        command += &format!(" --seed {}", settings.seed);
        if let Some(length) = settings.length {
            command += &format!(" --for {}s", length.as_secs());
        }
        if let Some(hosts) = settings.hosts {
            command += &format!(" --nodes {hosts}");
        }
        command
    }
}

#[derive(Default)]
pub struct Report {
    entries: Vec<Entry>,
}

impl Report {
    pub fn add(&mut self, entry: Entry) {
        self.entries.push(entry);
    }

    pub fn failed(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| !entry.is_ok())
    }

    /// Formats the results as a Markdown table, which can be copied into a document.
    pub fn table(&self) -> String {
        let mut entries: Vec<&Entry> = self.entries.iter().collect();
        entries.sort_by_key(|entry| entry.position());

        let mut table = Table::new(["row", "fault", "injected", "required", "seen", ""]);
        for entry in entries {
            let row = entry.row;
            table.add_row([
                row.name,
                row.fault,
                &entry.injected,
                row.required,
                entry.seen(),
                entry.verdict(),
            ]);
        }
        table.markdown()
    }
}
