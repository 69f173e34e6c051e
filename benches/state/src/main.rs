//! Measures shared state on real nodes over loopback, beside chitchat: `./run bench state`.
//!
//! - `crowd` measures how fast a change reaches many nodes, which run in several processes.
//! - `with_nodosum` has the measurements on a few nodes.
//! - `with_chitchat` does the same work on chitchat.

mod crowd;
mod with_chitchat;
mod with_nodosum;

use std::{error::Error, process::ExitCode, time::Duration};

use kit::report::{Spread, Table};
use nodosum::unversioned::Rng;
use rustix::process::{Resource, getrlimit, setrlimit};

type Outcome<T> = Result<T, Box<dyn Error>>;

struct Measurement {
    name: &'static str,
    /// Prints its own results.
    run: fn() -> Outcome<()>,
}

/// `memory` comes first, while the heap is fresh.
const MEASUREMENTS: [Measurement; 7] = [
    Measurement {
        name: "memory",
        run: with_nodosum::memory,
    },
    Measurement {
        name: "delta",
        run: with_nodosum::delta,
    },
    Measurement {
        name: "rest",
        run: with_nodosum::rest,
    },
    Measurement {
        name: "join",
        run: join,
    },
    Measurement {
        name: "spread-100",
        run: spread_100,
    },
    Measurement {
        name: "spread-400",
        run: || spread_by_relays(400),
    },
    Measurement {
        name: "spread-1000",
        run: || spread_by_relays(1_000),
    },
];

/// The limit for every wait.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The number of changes whose spread is timed.
const CHANGES: usize = 15;

/// The joiner finds this many members, each with [`KEYS`] values of [`VALUE_BYTES`]: 10 MB.
const OWNERS: usize = 10;
const KEYS: usize = 1_000;
const VALUE_BYTES: usize = 1_000;
const JOINS: usize = 3;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let names = MEASUREMENTS.map(|measurement| measurement.name);
    let outcome = match words.split_first() {
        Some((role, rest)) if role == crowd::HOST => run_host(rest),
        _ if words.iter().all(|word| names.contains(&word.as_str())) => measure(&words),
        _ => {
            eprintln!("usage: ./run bench state [{}]...\n", names.join("|"));
            eprintln!("Without a name, it runs all, for about a quarter of an hour.");
            return ExitCode::from(2);
        }
    };

    if let Err(error) = outcome {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run_host(words: &[String]) -> Outcome<()> {
    raise_descriptor_limit()?;
    crowd::host(words)
}

fn measure(wanted: &[String]) -> Outcome<()> {
    raise_descriptor_limit()?;
    for Measurement { name, run } in MEASUREMENTS {
        if wanted.is_empty() || wanted.iter().any(|word| word == name) {
            println!("== {name}");
            run()?;
        }
    }
    Ok(())
}

fn raise_descriptor_limit() -> Outcome<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}

fn join() -> Outcome<()> {
    println!("a joiner has 10 MB of state from {OWNERS} members");
    let joins = with_nodosum::join()?;
    let ours = Times::of("nodosum", &joins.visible);
    let synced = Times::of("wait_synced returns after", &joins.synced);
    let theirs = Times::of("chitchat", &with_chitchat::join()?);

    print_table(&[ours, synced, theirs]);
    print_ratio(ours, theirs);
    Ok(())
}

fn spread_100() -> Outcome<()> {
    println!("a change is visible on all of 100 nodes, in a full mesh");
    let ours = Times::of("nodosum", &crowd::spread(100, 256)?);
    let theirs = Times::of("chitchat", &with_chitchat::spread(100)?);

    print_table(&[ours, theirs]);
    print_ratio(ours, theirs);
    Ok(())
}

fn spread_by_relays(count: usize) -> Outcome<()> {
    println!("a change is visible on all of {count} nodes, with max_connections 24");
    print_table(&[Times::of("nodosum", &crowd::spread(count, 24)?)]);
    Ok(())
}

/// The summary of repeated runs.
#[derive(Clone, Copy)]
struct Times {
    name: &'static str,
    milliseconds: Spread,
    runs: usize,
}

impl Times {
    fn of(name: &'static str, times: &[Duration]) -> Self {
        let milliseconds = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
        Self {
            name,
            milliseconds: Spread::of(milliseconds).expect("every measurement has runs"),
            runs: times.len(),
        }
    }
}

fn print_table(rows: &[Times]) {
    let mut table = Table::new(["", "ms: median (range)", "runs"]);
    for row in rows {
        table.add_row([
            row.name.to_owned(),
            row.milliseconds.to_string(),
            row.runs.to_string(),
        ]);
    }
    print!("{}", table.text());
}

fn print_ratio(ours: Times, theirs: Times) {
    let ratio = ours.milliseconds.median / theirs.milliseconds.median;
    println!("nodosum / chitchat: {ratio:.4}");
}

/// Returns the entries of one owner. The values are random letters, because chitchat stores text
/// and compresses it.
fn entries(owner: usize) -> Vec<(String, String)> {
    let mut rng = Rng::new(owner as u64);
    let mut entries = Vec::new();
    for number in 0..KEYS {
        let letters = (0..VALUE_BYTES).map(|_| char::from(b'a' + rng.below(26) as u8));
        entries.push((format!("key/{number}"), letters.collect()));
    }
    entries
}
