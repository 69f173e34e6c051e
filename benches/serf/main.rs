//! Compares real nodes with real agents of HashiCorp's Serf: `./run bench serf`.
//!
//! Both clusters run on loopback, one after the other, with encrypted gossip and the profile `lan`.
//! Each time runs from the start of a command, or from a signal, until the last process has printed
//! a line about it.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

mod cost;
mod measure;
mod traffic;
mod watcher;
mod with_nodosum;
mod with_serf;

use std::{
    error::Error,
    process::{Command, ExitCode},
};

use clap::Parser;
use kit::report::Table;

use crate::{cost::Cost, measure::Times};

/// Compares nodes with agents of Serf. Needs Debian's package serf
#[derive(Parser)]
#[command(bin_name = "./run bench serf")]
struct Arguments {
    /// Processes of each system, 10 to 200
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u16).range(10..=200))]
    nodes: u16,
    /// This setting of each node of nodosum
    #[arg(long, value_name = "N")]
    max_connections: Option<u16>,
    /// Measure only the start and the cluster at rest
    #[arg(long)]
    only_cost: bool,
    /// `cargo bench` adds this
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

/// What was measured of one system.
struct Results {
    cost: Cost,
    times: Option<Times>,
}

/// An event must reach all nodes in this share of Serf's time.
const MAX_EVENT_RATIO: f64 = 0.1;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    match compare(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn compare(arguments: &Arguments) -> Outcome<()> {
    let version = with_serf::version()?;
    eprintln!(
        "{} nodes beside Serf {version}; this takes a few minutes",
        arguments.nodes
    );

    let ours = with_nodosum::measure(arguments)?;
    let theirs = with_serf::measure(arguments)?;
    if let Some(table) = cost_table(&ours.cost, &theirs.cost) {
        println!("{}", table.text());
    }

    let (Some(ours), Some(theirs)) = (ours.times, theirs.times) else {
        return Ok(());
    };
    print!("{}", table(&ours, &theirs).text());
    if ours.event > theirs.event.mul_f64(MAX_EVENT_RATIO) {
        return Err(format!("an event took more than {MAX_EVENT_RATIO} of Serf's time").into());
    }
    Ok(())
}

fn table(ours: &Times, theirs: &Times) -> Table {
    let mut table = Table::new(["seconds until all know", "nodosum", "Serf", "ratio"]);
    for (what, ours, theirs) in [
        ("an event", ours.event, theirs.event),
        ("new tags", ours.tags, theirs.tags),
        ("a killed process", ours.killed, theirs.killed),
        ("a frozen process", ours.frozen, theirs.frozen),
    ] {
        table.add_row([
            what.to_owned(),
            format!("{:.3}", ours.as_secs_f64()),
            format!("{:.3}", theirs.as_secs_f64()),
            format!("{:.2}", ours.div_duration_f64(theirs)),
        ]);
    }
    table
}

fn cost_table(ours: &Cost, theirs: &Cost) -> Option<Table> {
    let mut table = Table::new(["each node", "nodosum", "Serf", "ratio"]);
    for (what, ours, theirs) in [
        (
            "seconds until all know each other",
            ours.convergence.as_secs_f64(),
            theirs.convergence.as_secs_f64(),
        ),
        (
            "ms of CPU time a second at rest",
            ours.cpu_at_rest?.as_secs_f64() * 1e3,
            theirs.cpu_at_rest?.as_secs_f64() * 1e3,
        ),
        (
            "packets a second at rest",
            ours.rest?.packets,
            theirs.rest?.packets,
        ),
        (
            "bytes a second at rest",
            ours.rest?.bytes,
            theirs.rest?.bytes,
        ),
        (
            "packets for the start",
            ours.start?.packets,
            theirs.start?.packets,
        ),
        (
            "bytes for the start",
            ours.start?.bytes,
            theirs.start?.bytes,
        ),
    ] {
        table.add_row([
            what.to_owned(),
            format!("{ours:.1}"),
            format!("{theirs:.1}"),
            format!("{:.1}", ours / theirs),
        ]);
    }
    Some(table)
}

/// Runs a command to its end, and returns its output.
fn run(mut command: Command) -> Outcome<String> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
