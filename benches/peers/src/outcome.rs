//! The result of a run, and how the client passes it to its parent process.
//!
//! The client prints a line `KEY VALUE` for each figure, a line `note TEXT` for each note, and then
//! `end`. A process that fails prints `error TEXT` instead.

use std::process::ExitCode;

use kit::report::{Figures, Runs};

use crate::Result;

#[derive(Debug, Default)]
pub(crate) struct Outcome {
    figures: Figures,
    /// Remarks for the reader of the table, such as the cipher.
    notes: Vec<String>,
}

impl Outcome {
    pub(crate) fn with(mut self, key: &str, value: f64) -> Self {
        self.figures.insert(key.to_owned(), value);
        self
    }

    pub(crate) fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }

    pub(crate) fn figure(&self, key: &str) -> Option<f64> {
        self.figures.get(key).copied()
    }

    pub(crate) fn print(&self) {
        for (key, value) in &self.figures {
            println!("{key} {value}");
        }
        for note in &self.notes {
            println!("note {note}");
        }
        println!("end");
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut outcome = Self::default();
        for line in text.lines() {
            outcome = match line.split_once(' ').unwrap_or((line, "")) {
                ("end", "") => return Ok(outcome),
                ("error", why) => return Err(why.into()),
                ("note", note) => outcome.note(note),
                (key, value) => match value.parse() {
                    Ok(value) => outcome.with(key, value),
                    Err(_) => return Err(format!("not a figure: {line}").into()),
                },
            };
        }
        Err("the client exited before it was done".into())
    }
}

/// Returns the exit code of a server or a client, and passes an error on to the parent process.
pub(crate) fn report_to_parent(result: Result<()>) -> ExitCode {
    if let Err(error) = result {
        println!("error {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Adds a run to those of its candidate.
pub(crate) fn record(runs: &mut Runs, result: Result<Outcome>) {
    match result {
        Ok(Outcome { figures, notes }) => {
            runs.add_round(Ok(figures));
            for note in notes {
                runs.add_note(note);
            }
        }
        Err(error) => runs.add_round(Err(error.to_string())),
    }
}
