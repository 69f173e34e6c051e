//! Measures how nodosum scales: small requests on 1, 2, 4, … 1,024 connections, each with its own
//! threads. Alternatively, it measures a fixed number of connections that share 1, 2, 4, … threads
//! in each node.
//!
//! This is `nodosum bench`, which `./run bench scale` runs too. Each measurement runs in a new
//! process. So the memory and the threads of earlier measurements do not affect it.
//! [`load`] runs a measurement, [`report`] compares several runs, and [`plot`] draws them.

pub(crate) mod histogram;
mod host;
pub(crate) mod load;
mod machine;
mod members;
pub(crate) mod plot;
pub(crate) mod report;
mod row;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fs,
    io::{self, IsTerminal as _, Write},
    path::PathBuf,
    process::Stdio,
    time::Instant,
};

use nodosum::unversioned::transport::Offload;
use serde_json::{Map, Value, json};

use host::Crowd;
use load::{Load, Results};
use machine::Machine;
use report::Point;

use crate::{
    act::command_without_secrets,
    args::{Bench, BenchCommand, BenchFormat as Format},
    print::{Exit, Failure, plural},
};

pub(crate) fn run(args: &Bench) -> Result<Exit, Failure> {
    execute(args, &mut io::stdout()).map_err(Failure::failed)?;
    Ok(Exit::Done)
}

fn execute(scale: &Bench, out: &mut dyn Write) -> Result<(), String> {
    if let Some(BenchCommand::Compare { before, after }) = &scale.command {
        let read = |path: &PathBuf| {
            fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
        };
        return print(out, &report::compare(&read(before)?, &read(after)?)?);
    }

    if let Some(members) = scale.members {
        let crowd = Crowd {
            members: members.into(),
            max_connections: scale.max_connections.into(),
            per_process: scale.per_process.into(),
        };
        if scale.crowd {
            return host::run(&crowd, out);
        }
        if scale.output == Format::Json {
            print(out, &machine_json("members", &this_machine()))?;
        }
        return members::run(&crowd, scale.output, out);
    }

    if scale.workers.len() > 1 && scale.peers.len() > 1 {
        return Err("several --workers need one --peers, such as --peers 64".to_owned());
    }

    if let Some(peers) = scale.point {
        let [workers] = &scale.workers[..] else {
            return Err("--point wants one of --workers".to_owned());
        };
        let results = load::measure(scale.load(peers, *workers), show_phase)?;
        return print(out, &format!("{}\n", json_of(&results)));
    }

    let machine = this_machine();
    if scale.output == Format::Json {
        print(out, &machine_json("scale", &machine))?;
    }

    let points = scale.measure()?;
    let text = match scale.output {
        Format::Table => format!("{}\n\n{}", machine.line(), report::table(&points)),
        Format::Json => points
            .iter()
            .flat_map(Point::json)
            .map(|line| format!("{line}\n"))
            .collect(),
    };
    print(out, &text)?;

    if let Some(path) = &scale.svg {
        let picture = plot::svg(&points, &machine.lines(130));
        fs::write(path, picture).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

fn this_machine() -> Machine {
    let Offload { gso, gro, .. } = Offload::default();
    Machine::look(format!("asked for: GSO {gso}, GRO {gro}"))
}

/// Returns the first line of `-o json`.
fn machine_json(bench: &str, machine: &Machine) -> String {
    let fields: Map<_, _> = machine
        .fields
        .iter()
        .map(|(key, value)| ((*key).to_owned(), Value::from(value.as_str())))
        .collect();
    let line = json!({"schema": 1, "bench": bench, "machine": fields});
    format!("{line}\n")
}

fn print(out: &mut dyn Write, text: &str) -> Result<(), String> {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // Ignores a closed pipe: the reader has seen enough.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.to_string()),
        _ => Ok(()),
    }
}

fn json_of(results: &Results) -> Value {
    let members = results
        .iter()
        .map(|(key, value)| ((*key).to_owned(), Value::from(*value)));
    Value::Object(members.collect())
}

impl Bench {
    fn load(&self, peers: usize, workers: usize) -> Load {
        Load {
            peers,
            workers,
            measured: self.measured,
            rate: self.rate,
            payload_bytes: self.payload as usize,
        }
    }

    /// Measures all points once in each round. A *point* is a number of connections, together with
    /// a number of threads. The machine can become slower during the run. Because of the rounds,
    /// this affects all points equally, and not only the last ones.
    fn measure(&self) -> Result<Vec<Point>, String> {
        let mode = self
            .rate
            .map_or_else(String::new, |rate| format!("_at_{rate}"));
        // `run` does not allow several numbers in both `peers` and `workers`. So there are only a
        // few combinations.
        let pairs = self
            .peers
            .iter()
            .flat_map(|peers| self.workers.iter().map(|workers| (*peers, *workers)));
        let mut points: Vec<Point> = pairs
            .map(|(peers, workers)| Point {
                workload: match workers {
                    0 => format!("requests_{}{mode}", self.payload),
                    shared => format!("requests_{}{mode}_shared_{shared}", self.payload),
                },
                peers,
                workers,
                runs: Vec::new(),
            })
            .collect();

        let mut progress = Progress::new(points.len() * self.runs as usize);
        for round in 1..=self.runs {
            for point in &mut points {
                progress.show(point, round, self.runs);
                let run = self.child(point);
                progress.clear();
                point.runs.push(run?);
                progress.done += 1;
            }
        }
        Ok(points)
    }

    fn child(&self, point: &Point) -> Result<BTreeMap<String, f64>, String> {
        let peers = point.peers;
        let words = |error: io::Error| error.to_string();
        let mut command = command_without_secrets(std::env::current_exe().map_err(words)?);
        command.arg("bench").arg("--point").arg(peers.to_string());
        command.arg("--workers").arg(point.workers.to_string());
        command
            .arg("--for")
            .arg(format!("{}ns", self.measured.as_nanos()));
        command.arg("--payload").arg(self.payload.to_string());
        if let Some(rate) = self.rate {
            command.arg("--rate").arg(rate.to_string());
        }

        // The child process shows its phases and errors on the standard error of this process.
        let output = command
            .stdin(Stdio::null())
            .stderr(Stdio::inherit())
            .output()
            .map_err(words)?;
        if !output.status.success() {
            return Err(format!(
                "{} could not be measured",
                plural(peers, "connection")
            ));
        }
        serde_json::from_slice(&output.stdout).map_err(|error| format!("{}: {error}", point.name()))
    }
}

/// Appends the current phase to the progress line of the parent process, if standard error is a
/// terminal.
fn show_phase(phase: &str) {
    let mut stderr = io::stderr();
    if stderr.is_terminal() {
        // Saves the cursor's position, writes, and restores the position. Errors do not matter
        // here.
        let _ = write!(stderr, "\x1b7\x1b[K: {phase}\x1b8").and_then(|()| stderr.flush());
    }
}

/// Shows on standard error how much is done.
struct Progress {
    done: usize,
    total: usize,
    begun_at: Instant,
    is_terminal: bool,
}

#[expect(
    clippy::disallowed_methods,
    reason = "a person waits against the real clock"
)]
impl Progress {
    fn new(total: usize) -> Self {
        Self {
            done: 0,
            total,
            begun_at: Instant::now(),
            is_terminal: io::stderr().is_terminal(),
        }
    }

    fn show(&self, point: &Point, round: u32, rounds: u32) {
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

    fn clear(&self) {
        if self.is_terminal {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}
