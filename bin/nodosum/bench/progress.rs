//! Shows a person how far the measurement is.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Instant,
};

use super::report::Point;

/// Appends the current phase to the progress line of the parent process, if standard error is a
/// terminal.
pub(super) fn show_phase(phase: &str) {
    let mut stderr = io::stderr();
    if stderr.is_terminal() {
        // Saves the cursor's position, writes, and restores the position. Errors do not matter
        // here.
        let _ = write!(stderr, "\x1b7\x1b[K: {phase}\x1b8").and_then(|()| stderr.flush());
    }
}

/// Shows on standard error how much is done.
pub(super) struct Progress {
    pub(super) done: usize,
    pub(super) total: usize,
    begun_at: Instant,
    is_terminal: bool,
}

#[expect(
    clippy::disallowed_methods,
    reason = "a person waits against the real clock"
)]
impl Progress {
    pub(super) fn new(total: usize) -> Self {
        Self {
            done: 0,
            total,
            begun_at: Instant::now(),
            is_terminal: io::stderr().is_terminal(),
        }
    }

    pub(super) fn show(&self, point: &Point, round: u32, rounds: u32) {
        let left = if self.done == 0 {
            String::new()
        } else {
            let each = self.begun_at.elapsed().as_secs_f64() / self.done as f64;
            let seconds = (each * (self.total - self.done) as f64).round() as u64;
            format!(", about {}:{:02} left", seconds / 60, seconds % 60)
        };

        let (begin, end) = if self.is_terminal {
            ("\r\x1b[K", "")
        } else {
            ("", "\n")
        };
        let at = format!("[{}/{}]", self.done + 1, self.total);
        let mut stderr = io::stderr();
        // Ignores errors, because the progress is not important.
        let _ = write!(
            stderr,
            "{begin}{at} {}, run {round} of {rounds}{left}{end}",
            point.name()
        )
        .and_then(|()| stderr.flush());
    }
}

/// Erases the progress line.
pub(super) fn clear() {
    let mut stderr = io::stderr();
    if stderr.is_terminal() {
        let _ = write!(stderr, "\r\x1b[K");
    }
}
