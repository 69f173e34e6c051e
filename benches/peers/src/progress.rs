//! Shows on standard error how far a benchmark is. A terminal gets one line that changes, and a log
//! gets a line for each workload.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Instant,
};

const CLEAR_LINE: &str = "\r\x1b[K";

pub(crate) struct Progress {
    total_runs: usize,
    started_runs: usize,
    rounds: usize,
    started_at: Instant,
    workload: Option<String>,
}

impl Progress {
    pub(crate) fn new(runs_per_round: usize, rounds: usize) -> Self {
        Self {
            total_runs: runs_per_round * rounds,
            started_runs: 0,
            rounds,
            started_at: Instant::now(),
            workload: None,
        }
    }

    pub(crate) fn start_run(&mut self, workload: &str, candidate: &str, round: usize) {
        let left = self.time_left();
        self.started_runs += 1;
        let head = format!("[{}/{}] {workload}", self.started_runs, self.total_runs);

        if io::stderr().is_terminal() {
            let rounds = self.rounds;
            write(&format!(
                "{CLEAR_LINE}{head}: {candidate}, run {round} of {rounds}{left}"
            ));
        } else if self.workload.as_deref() != Some(workload) {
            write(&format!("{head}{left}\n"));
        }
        self.workload = Some(workload.to_owned());
    }

    pub(crate) fn clear(&self) {
        if io::stderr().is_terminal() {
            write(CLEAR_LINE);
        }
    }

    fn time_left(&self) -> String {
        if self.started_runs == 0 {
            return String::new();
        }
        let per_run = self.started_at.elapsed() / self.started_runs as u32;
        let seconds = (per_run * (self.total_runs - self.started_runs) as u32).as_secs();
        format!(", about {}:{:02} left", seconds / 60, seconds % 60)
    }
}

/// Appends the phase of a run to the parent process's line.
pub(crate) fn show_phase(phase: &str) {
    if io::stderr().is_terminal() {
        // Saves the cursor's position, writes, and restores the position.
        write(&format!("\x1b7\x1b[K: {phase}\x1b8"));
    }
}

fn write(text: &str) {
    // A run must not fail because its progress cannot be shown.
    let _ = io::stderr().write_all(text.as_bytes());
}
