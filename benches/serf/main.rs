//! Compares real nodes with real agents of HashiCorp's Serf: `./run bench serf`.
//!
//! Both clusters run on loopback, one after the other, with encrypted gossip and the profile `lan`. Each time runs from
//! the start of a command, or from a signal, until the last process has printed a line about it.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

mod measure;
mod traffic;
mod watcher;
mod with_nodosum;
mod with_serf;

use std::{
    env,
    error::Error,
    process::{Command, ExitCode},
};

use kit::report::Table;

use crate::measure::Times;

const USAGE: &str =
    "usage: ./run bench serf [--nodes N]    (10 to 200, default 30; needs Debian's package serf)";

/// An event must reach all nodes in this share of Serf's time.
const MAX_EVENT_RATIO: f64 = 0.1;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    // `cargo bench` adds `--bench`.
    let arguments: Vec<String> = env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    let nodes = match &arguments[..] {
        [] => Some(30),
        [flag, count] if flag == "--nodes" => count.parse().ok(),
        [flag] if flag == "--help" || flag == "-h" => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        _ => None,
    };
    let Some(nodes @ 10..=200) = nodes else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };

    match compare(nodes) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn compare(nodes: usize) -> Outcome<()> {
    let version = with_serf::version()?;
    eprintln!("{nodes} nodes beside Serf {version}; this takes three minutes");

    let ours = with_nodosum::measure(nodes)?;
    let theirs = with_serf::measure(nodes)?;
    print!("{}", table(&ours, &theirs).text());
    if let Some(table) = traffic_table(&ours, &theirs) {
        print!("\n{}", table.text());
    }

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

fn traffic_table(ours: &Times, theirs: &Times) -> Option<Table> {
    let mut table = Table::new(["sent by each node", "nodosum", "Serf", "ratio"]);
    for (what, ours, theirs) in [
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
