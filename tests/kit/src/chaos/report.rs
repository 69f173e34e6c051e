//! Reports the results of the fault tests as lines, as a table or as JSON.

use std::{
    fmt::Write as _,
    panic::{AssertUnwindSafe, catch_unwind},
    time::{Duration, Instant},
};

use serde_json::json;

use super::{
    cluster::span,
    matrix::{Outcome, ROWS, Row, Terms},
};

/// The result of one fault test. `Row` describes the test.
pub struct Entry {
    row: &'static Row,
    injected: String,
    outcome: Outcome,
    took: Duration,
}

/// Runs a fault test. If the test panics, it has failed, and its result is the panic message.
pub fn play(row: &'static Row, terms: &Terms) -> Entry {
    let began = Instant::now();
    let played = catch_unwind(AssertUnwindSafe(|| (row.play)(terms)));
    let (injected, outcome) = played.unwrap_or_else(|panic| {
        let why = panic.downcast_ref::<String>().cloned();
        let why = why.unwrap_or_else(|| "a panic".to_owned());
        (String::new(), Err(why))
    });
    Entry {
        row,
        injected,
        outcome,
        took: began.elapsed(),
    }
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

    pub fn line(&self) -> String {
        let (name, verdict, took) = (self.row.name, self.verdict(), span(self.took));
        format!("-- {name}: {verdict}, {took}: {}", self.seen())
    }

    pub fn json(&self, seed: u64) -> String {
        let row = self.row;
        let object = json!({
            "schema": 1,
            "bench": "chaos",
            "row": row.name,
            "seed": seed,
            "fault": row.fault,
            "injected": self.injected,
            "required": row.required,
            "seen": self.seen(),
            "ok": self.is_ok(),
            "seconds": self.took.as_secs_f64(),
        });
        object.to_string()
    }

    /// Returns the command that repeats this test.
    pub fn command(&self, terms: &Terms) -> String {
        let mut command = "./run bench chaos".to_owned();
        // The test `nemesis` is not in `ROWS`, so the option `--row` does not know it. Without this
        // option, the command runs `nemesis`.
        if ROWS.iter().any(|row| row.name == self.row.name) {
            let _ = write!(command, " --row {}", self.row.name);
        }
        let _ = write!(command, " --seed {}", terms.seed);
        if let Some(length) = terms.length {
            let _ = write!(command, " --for {}s", length.as_secs());
        }
        if let Some(hosts) = terms.hosts {
            let _ = write!(command, " --nodes {hosts}");
        }
        command
    }
}

#[derive(Default)]
pub struct Report(Vec<Entry>);

impl Report {
    pub fn add(&mut self, entry: Entry) {
        self.0.push(entry);
    }

    pub fn failed(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter(|entry| !entry.is_ok())
    }

    /// Formats the results as a Markdown table, which can be copied into a document.
    pub fn table(&self) -> String {
        let mut out = "| row | fault | injected | required | seen | |\n|---|---|---|---|---|---|\n"
            .to_owned();
        let mut entries: Vec<&Entry> = self.0.iter().collect();
        entries.sort_by_key(|entry| ROWS.iter().position(|row| row.name == entry.row.name));
        for entry in entries {
            let (row, seen, verdict) = (entry.row, entry.seen(), entry.verdict());
            let _ = writeln!(
                out,
                "| {} | {} | {} | {} | {seen} | {verdict} |",
                row.name, row.fault, entry.injected, row.required
            );
        }
        out
    }
}
