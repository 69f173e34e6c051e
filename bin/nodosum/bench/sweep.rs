//! Makes the runs of all rows, each in a new process, and keeps what is finished when a run fails
//! or a signal arrives.
//!
//! Each round has one run of every row. So if the machine becomes slower, that affects all rows,
//! and not only the last.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use signal_hook::{
    consts::signal::{SIGINT, SIGTERM},
    flag,
    low_level::emulate_default_handler,
};

use super::{
    child::{Child, bench_command},
    limits,
    load::{Load, Results},
    progress::{self, Progress},
    report::Point,
};
use crate::{
    print::{Failure, cannot, note},
    sys,
};

/// Polling needs no thread, of which there may be none left.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Sweep {
    /// The signal that has interrupted the sweep, or 0.
    signal: Arc<AtomicUsize>,
    failures: Vec<String>,
}

impl Sweep {
    pub(super) fn new() -> Result<Self, Failure> {
        let signal = Arc::default();
        for number in sys::forwarded_signals().map_err(cannot("handle signals"))? {
            if matches!(number, SIGINT | SIGTERM) {
                flag::register_usize(number, Arc::clone(&signal), number as usize)
                    .map_err(cannot("handle signals"))?;
            }
        }
        Ok(Self {
            signal,
            failures: Vec::new(),
        })
    }

    /// Returns the rows that have at least one run. A row that has failed gets no further runs, but
    /// the others do.
    pub(super) fn measure(&mut self, loads: &[Load], rounds: u32) -> Vec<Point> {
        let mut points: Vec<Point> = loads
            .iter()
            .map(|&load| Point {
                load,
                runs: Vec::new(),
            })
            .collect();

        let mut progress = Progress::new(points.len() * rounds as usize);
        for round in 1..=rounds {
            for point in &mut points {
                let has_failed = point.runs.len() + 1 < round as usize;
                if has_failed || self.signal().is_some() {
                    continue;
                }

                progress.show(point, round, rounds);
                match self.run(point.load) {
                    Ok(results) => point.runs.push(results),
                    Err(why) => {
                        self.failures
                            .push(format!("{} could not be measured ({why})", point.name()));
                        progress.total -= (rounds - round) as usize;
                    }
                }
                progress::clear();
                progress.done += 1;
            }
        }

        points.retain(|point| !point.runs.is_empty());
        points
    }

    /// Fails if a run is missing. After a signal, the process dies of it, because only that stops a
    /// loop of the shell.
    pub(super) fn finish(self) -> Result<(), Failure> {
        if let Some(signal) = self.signal() {
            note("error: interrupted; only the finished runs are reported");
            emulate_default_handler(signal).map_err(cannot("exit"))?;
        }
        if self.failures.is_empty() {
            return Ok(());
        }
        Err(limits::explain(self.failures.join("; ")))
    }

    /// The child process shows its phases and errors on the standard error of this process.
    fn run(&self, load: Load) -> Result<Results, String> {
        let mut child = Child::spawn(&mut command_for(load)?)?;
        loop {
            match child.exit_status()? {
                // Its one line fits into the pipe.
                Some(status) if status.success() => return child.receive(),
                Some(status) if status.code().is_some() => {
                    return Err("see the error above".to_owned());
                }
                Some(status) => return Err(status.to_string()),
                None if self.signal().is_some() => return Err("interrupted".to_owned()),
                None => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn signal(&self) -> Option<i32> {
        match self.signal.load(Relaxed) {
            0 => None,
            number => Some(number as i32),
        }
    }
}

fn command_for(load: Load) -> Result<Command, String> {
    let mut command = bench_command()?;
    command
        .args(["--point", &load.peers.to_string()])
        .args(["--shape", load.shape.name()])
        .args(["--workers", &load.workers.to_string()])
        .args(["--handler-threads", &load.handler_threads.to_string()])
        .args(["--for", &format!("{}ns", load.measured.as_nanos())])
        .args(["--payload", &load.payload_bytes.to_string()]);
    if let Some(rate) = load.rate {
        command.args(["--rate", &rate.to_string()]);
    }
    Ok(command)
}
