//! The runs whose command could not be started, for example because a deploy is rewriting its
//! script, or the system can start no process. Such a run has done nothing, so it can wait.

use std::{collections::BTreeMap, io, mem, time::Duration};

use crate::print::{Deadline, note};

/// An attempt costs little, and everything behind a postponed run waits for it.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Postponed {
    /// Why each run has not started, by the number of the run.
    runs: BTreeMap<u64, io::Error>,
    retry_at: Option<Deadline>,
    /// The cause in the last warning, unless a command has run since. The text would not do,
    /// because its hint depends on whether the script is back a moment after the failure.
    warned_of: Option<io::ErrorKind>,
}

impl Postponed {
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub(super) fn add(&mut self, number: u64, error: io::Error) {
        if self.warned_of != Some(error.kind()) {
            self.warned_of = Some(error.kind());
            note(&format!(
                "warning: the command cannot be run: {error}; trying again"
            ));
        }

        self.runs.insert(number, error);
        self.retry_at
            .get_or_insert_with(|| Deadline::after(RETRY_INTERVAL));
    }

    /// Notes that a command has run, so that the next failure to start one is news again.
    pub(super) fn note_run(&mut self) {
        self.warned_of = None;
    }

    pub(super) fn until_retry(&self) -> Option<Duration> {
        self.retry_at.map(Deadline::remaining)
    }

    /// Removes the run to try next. Each needs threads, a process and file descriptors. At a limit,
    /// several that start together can each get a part of what is left, and all fail again.
    pub(super) fn pop_oldest(&mut self) -> Option<u64> {
        let (number, _) = self.runs.pop_first()?;
        self.retry_at = (!self.runs.is_empty()).then(|| Deadline::after(RETRY_INTERVAL));
        Some(number)
    }

    /// Removes all runs, and returns them in their order.
    pub(super) fn take(&mut self) -> BTreeMap<u64, io::Error> {
        self.retry_at = None;
        mem::take(&mut self.runs)
    }
}
