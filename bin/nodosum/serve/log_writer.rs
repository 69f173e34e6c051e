//! Writes the log lines to standard error in the thread `nd-log`.
//!
//! All other threads put their lines into a buffer. So these threads never wait for the program
//! that reads standard error. Without the buffer, a stopped terminal or a full pipe would block the
//! whole node. If the buffer is full, new lines are lost. When `nd-log` can write again, `nd-log`
//! reports the number of lost lines.
//!
//! Standard error stays in blocking mode, because `O_NONBLOCK` would also affect other programs on
//! the same terminal. Panic messages go through the same buffer as log lines, so that both appear
//! in the right order.

use std::{
    io::{self, Write},
    mem,
    sync::LazyLock,
    time::Duration,
};

use nodosum::unversioned::spawn_for_app;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::print::{Deadline, note};

/// The maximum total size of the log lines that wait to be written. This is enough for several
/// minutes of normal logging, or for thousands of lines at the level TRACE.
const MAX_WAITING_BYTES: usize = 1 << 20;

pub(crate) static LINES: LazyLock<Lines> = LazyLock::new(Lines::default);

/// Starts the thread `nd-log`. If lines are lost, the thread calls `report` with their number, and
/// writes the returned line. If `is_split` is true, [`write_by_mark`] sends each line to standard
/// output or standard error, depending on its level.
pub(crate) fn start(is_split: bool, report: impl Fn(u64) -> String + Send + 'static) {
    let write = move |text: &[u8]| {
        if is_split {
            write_by_mark(text, io::stdout(), io::stderr())
        } else {
            io::stderr().write_all(text)
        }
    };
    if let Err(error) = spawn_for_app("nd-log", move || LINES.write_by(write, report)) {
        note(&format!("no log: cannot start a thread: {error}"));
    }
}

/// Writes warnings, errors and lines without a mark to `err`, and all other lines to `out`. A mark
/// is the syslog level at the start of a line, such as `<4>` for a warning or `<6>` for
/// information. The marks are not written.
fn write_by_mark(text: &[u8], mut out: impl Write, mut err: impl Write) -> io::Result<()> {
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        match line {
            [b'<', b'5'..=b'7', b'>', line @ ..] => out.write_all(line)?,
            [b'<', _, b'>', line @ ..] | line => err.write_all(line)?,
        }
    }
    out.flush()
}

#[derive(Default)]
pub(crate) struct Lines {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    text: Vec<u8>,
    /// The number of lost lines. A line is lost if the buffer is full or if `nd-log` cannot write
    /// the line.
    lost: u64,
    is_writing: bool,
}

impl Lines {
    pub(crate) fn add(&self, line: &[u8]) {
        let mut waiting = self.waiting.lock();
        if waiting.text.len() + line.len() <= MAX_WAITING_BYTES {
            waiting.text.extend_from_slice(line);
        } else {
            waiting.lost += 1;
        }
        drop(waiting);
        self.changed.notify_all();
    }

    /// The loop of the thread `nd-log`. Passes the buffered lines to `write`, until the process
    /// ends. If lines were lost, `report` turns their number into an extra line.
    fn write_by(&self, write: impl Fn(&[u8]) -> io::Result<()>, report: impl Fn(u64) -> String) {
        let mut waiting = self.waiting.lock();
        loop {
            while waiting.text.is_empty() {
                self.changed.wait(&mut waiting);
            }

            waiting.is_writing = true;
            let mut text = mem::take(&mut waiting.text);
            let lost = mem::take(&mut waiting.lost);
            let length = text.len();
            let written = MutexGuard::unlocked(&mut waiting, || {
                if lost > 0 {
                    text.extend_from_slice(report(lost).as_bytes());
                }
                write(&text)
            });

            if written.is_err() {
                let ends = text[..length].iter().filter(|it| **it == b'\n').count();
                waiting.lost += lost + ends as u64;
            }
            waiting.is_writing = false;
            self.changed.notify_all();
        }
    }

    /// Waits until `nd-log` has written all lines, but not longer than `timeout`.
    pub(crate) fn flush(&self, timeout: Duration) {
        let deadline = Deadline::after(timeout);
        let mut waiting = self.waiting.lock();
        while (waiting.is_writing || !waiting.text.is_empty()) && !deadline.is_over() {
            self.changed.wait_for(&mut waiting, deadline.remaining());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader},
        os::unix::net::UnixStream,
        sync::Arc,
    };

    use super::*;

    #[test]
    fn lines_go_where_their_marks_say() {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        write_by_mark(b"<6>a\n<4>b\n<7>c\nd\n<3>e\n", &mut out, &mut err).unwrap();
        assert_eq!((&*out, &*err), (&b"a\nc\n"[..], &b"b\nd\ne\n"[..]));
    }

    #[test]
    fn a_report_of_lost_lines_that_cannot_be_written_is_no_lost_line() {
        let lines = Arc::new(Lines::default());
        let writer = Arc::clone(&lines);
        let write = |_: &[u8]| Err(io::ErrorKind::StorageFull.into());
        let body = move || writer.write_by(write, |lost| format!("{lost} lost\n"));
        spawn_for_app("nd-log", body).unwrap();
        for _ in 0..3 {
            lines.add(b"line\n");
            lines.flush(Duration::from_secs(60));
        }
        assert_eq!(lines.waiting.lock().lost, 3);
    }

    #[test]
    fn a_reader_that_stops_holds_nobody_up_and_is_told_later_what_it_missed() {
        let lines = Arc::new(Lines::default());
        let (reader, out) = UnixStream::pair().unwrap();
        let writer = Arc::clone(&lines);
        let write = move |text: &[u8]| (&out).write_all(text);
        let body = move || writer.write_by(write, |lost| format!("{lost} lost\n"));
        spawn_for_app("nd-log", body).unwrap();
        let line = |number: usize| format!("{number} {}", "x".repeat(10_000));
        let mut added = 0;
        while lines.waiting.lock().lost < 3 {
            lines.add((line(added) + "\n").as_bytes());
            added += 1;
        }
        lines.flush(Duration::from_millis(1));
        let mut read = BufReader::new(reader).lines().map(Result::unwrap);
        let mut next = 0;
        while next < added {
            let told = read.next().unwrap();
            match told.strip_suffix(" lost") {
                Some(lost) => next += lost.parse::<usize>().unwrap(),
                None => {
                    assert_eq!(told, line(next));
                    next += 1;
                }
            }
        }
        lines.add(b"on\n");
        assert_eq!(read.next().unwrap(), "on");
        lines.flush(Duration::from_secs(60));
        assert!(!lines.waiting.lock().is_writing);
    }
}
