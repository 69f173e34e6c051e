//! Measures how nodosum scales: small requests on more and more connections, which have a thread
//! each or share a few.
//!
//! This is `nodosum bench`, which `./run bench scale` runs too. [`sweep`] starts a new process for
//! each run, so that the memory and the threads of earlier runs do not affect it. There, [`load`]
//! measures a [`cluster`]. [`report`] summarises the runs, and [`plot`] draws them.

mod caller;
mod child;
mod cluster;
mod compare;
mod figures;
mod host;
mod hub;
mod limits;
mod load;
mod machine;
mod members;
mod plot;
mod progress;
mod report;
mod row;
mod sweep;
#[cfg(test)]
mod tests;
mod usage;
mod window;

use std::{
    fs,
    io::{self, Write},
    path::Path,
};

use nodosum::unversioned::transport::Offload;
use serde_json::{Map, Value, json};

use cluster::Cluster;
use host::Crowd;
use load::Load;
use machine::{IS_DEBUG_BUILD, Machine};
use report::Point;
use sweep::Sweep;

use crate::{
    args::{Bench, BenchCommand, BenchFormat as Format},
    print::{Exit, Failure},
};

pub(crate) fn run(args: &Bench) -> Result<Exit, Failure> {
    let out = &mut io::stdout();
    if let Some(BenchCommand::Compare { before, after }) = &args.command {
        compare_files(before, after, out).map_err(Failure::failed)?;
    } else if let Some(members) = args.members {
        measure_members(args, members.into(), out).map_err(Failure::failed)?;
    } else if let Some(peers) = args.point {
        measure_point(args, peers, out)?;
    } else if args.hub {
        hub::run(out).map_err(limits::explain)?;
    } else {
        measure_all(args, out)?;
    }
    Ok(Exit::Done)
}

fn compare_files(before: &Path, after: &Path, out: &mut dyn Write) -> Result<(), String> {
    print(out, &compare::compare(&read(before)?, &read(after)?)?)
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn measure_members(args: &Bench, members: usize, out: &mut dyn Write) -> Result<(), String> {
    let crowd = Crowd {
        members,
        max_connections: args.max_connections.into(),
        per_process: args.per_process.into(),
    };
    if args.crowd {
        return host::run(&crowd, out);
    }
    if args.output == Format::Json {
        print(out, &machine_json("members", &this_machine()))?;
    }
    members::run(&crowd, args.output, out)
}

/// Makes one run in this process.
fn measure_point(args: &Bench, peers: usize, out: &mut dyn Write) -> Result<(), Failure> {
    let [workers] = args.workers[..] else {
        return Err(Failure::failed("--point wants one of --workers"));
    };

    let mut cluster = Cluster::default();
    // A limit shows only while the cluster still holds its threads and file descriptors.
    let results = load::measure(
        &mut cluster,
        args.load(peers, workers),
        progress::show_phase,
    )
    .map_err(limits::explain);
    cluster.abandon();

    progress::clear();
    print(out, &format!("{}\n", json!(results?))).map_err(Failure::failed)
}

fn measure_all(args: &Bench, out: &mut dyn Write) -> Result<(), Failure> {
    let machine = this_machine();
    if args.output == Format::Json {
        print(out, &machine_json("scale", &machine)).map_err(Failure::failed)?;
    }

    let mut loads = Vec::new();
    for &peers in &args.peers {
        for &workers in &args.workers {
            loads.push(args.load(peers, workers));
        }
    }

    let mut sweep = Sweep::new()?;
    let points = sweep.measure(&loads, args.runs);
    publish(args, &machine, &points, out).map_err(Failure::failed)?;
    sweep.finish()
}

/// Prints the results, and draws them.
fn publish(
    args: &Bench,
    machine: &Machine,
    points: &[Point],
    out: &mut dyn Write,
) -> Result<(), String> {
    let Some(first) = points.first() else {
        return Ok(());
    };
    let mut notes = vec![first.load.description()];
    if IS_DEBUG_BUILD {
        notes.push(
            "This build is not optimised. That of `cargo build --release` is several times faster."
                .to_owned(),
        );
    }

    let text = match args.output {
        Format::Table => format!(
            "{}\n{}\n\n{}",
            machine.line(),
            notes.join("\n"),
            report::table(points)
        ),
        Format::Json => points
            .iter()
            .flat_map(Point::json)
            .map(|line| format!("{line}\n"))
            .collect(),
    };
    print(out, &text)?;

    if let Some(path) = &args.svg {
        notes.extend(machine.lines(130));
        fs::write(path, plot::svg(points, &notes))
            .map_err(|error| format!("{}: {error}", path.display()))?;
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

impl Bench {
    fn load(&self, peers: usize, workers: usize) -> Load {
        Load {
            shape: self.shape,
            peers,
            workers,
            handler_threads: self.handler_threads,
            measured: self.measured,
            rate: self.rate,
            payload_bytes: self.payload as usize,
        }
    }
}
