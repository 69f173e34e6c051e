//! Writes results to standard output, and notes to standard error.

use std::{
    io::{self, IsTerminal as _, Write as _},
    thread,
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{
    clean,
    exit::{Exit, Failure},
    table::{Format, join},
};

/// Moves the cursor to the top left corner and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Calls `once` and prints the returned text. With an `interval`, this function repeats these two
/// steps until `once` returns an error.
///
/// On a terminal, each new table replaces the old table. In a file or a pipe, an empty line
/// separates the tables.
pub(crate) fn watch(
    format: Format,
    interval: Option<Duration>,
    mut once: impl FnMut() -> Result<(String, Exit), Failure>,
) -> Result<Exit, Failure> {
    let redraws = interval.is_some() && format.is_table() && is_terminal();
    let mut before = if redraws { CLEAR } else { "" };
    loop {
        let (text, exit) = once()?;
        let printed = print(&format!("{before}{text}"));
        let Some(interval) = interval else {
            printed.or_else(Failure::unless_output_closed)?;
            return Ok(exit);
        };
        printed?;

        if format.is_table() && !redraws {
            before = "\n";
        }
        // If the user presses Ctrl-C during this pause, the process ends.
        thread::sleep(interval);
    }
}

/// Writes text or bytes to standard output and flushes the output. Returns [`Exit::Done`] on
/// success. Most commands end with this call, and can return its result as their own.
pub(crate) fn print(output: &(impl AsRef<[u8]> + ?Sized)) -> Result<Exit, Failure> {
    write(output).map(|()| Exit::Done).map_err(Failure::output)
}

pub(crate) fn write(output: &(impl AsRef<[u8]> + ?Sized)) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(output.as_ref())?;
    stdout.flush()
}

/// Writes a human-readable note to standard error. Ignores write errors, because a lost note does
/// not make the command fail.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Returns true if standard output is a terminal.
pub(crate) fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Returns true if nobody reads standard output any more, as after `| head`.
pub(crate) fn is_output_closed() -> bool {
    let stdout = io::stdout();
    // Some systems report nothing about an entry that has no flags.
    let mut fds = [PollFd::new(&stdout, PollFlags::HUP)];
    poll(&mut fds, Some(&Timespec::default())).is_ok()
        && fds[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

/// Escapes control characters, but keeps the lines of `text`. Indents all lines after the first, so
/// that none of them can pose as a message of this program.
pub(crate) fn clean_lines(text: &str) -> String {
    join(text.lines().map(clean), "\n  ")
}
