//! Measures shared state on real nodes over loopback, beside chitchat: `./run bench state`.
//!
//! - `crowd` measures how fast a change reaches many nodes, which run in several processes.
//! - `with_nodosum` has the measurements on a few nodes.
//! - `with_chitchat` does the same work on chitchat.

mod crowd;
mod with_chitchat;
mod with_nodosum;

use std::{error::Error, process::ExitCode, time::Duration};

use nodosum::unversioned::Rng;
use rustix::process::{Resource, getrlimit, setrlimit};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// A measurement prints its own lines.
type Measurement = fn() -> Outcome<()>;

/// `memory` comes first, while the heap is fresh.
const MEASUREMENTS: [(&str, Measurement); 7] = [
    ("memory", with_nodosum::memory),
    ("delta", with_nodosum::delta),
    ("rest", with_nodosum::rest),
    ("join", join),
    ("spread-100", spread_100),
    ("spread-400", || spread_by_relays(400)),
    ("spread-1000", || spread_by_relays(1_000)),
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
    let is_known = |word: &String| MEASUREMENTS.iter().any(|(name, _)| name == word);
    let is_host = words.first().is_some_and(|word| word == crowd::HOST);
    if !is_host && !words.iter().all(is_known) {
        let names = MEASUREMENTS.map(|(name, _)| name).join("|");
        eprintln!(
            "usage: ./run bench state [{names}]...\n\nWithout a name, it runs all, for about a quarter of an hour."
        );
        return ExitCode::from(2);
    }

    let outcome = raise_descriptor_limit().and_then(|()| match is_host {
        true => crowd::host(&words[1..]),
        false => measure(&words),
    });
    if let Err(error) = outcome {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn measure(wanted: &[String]) -> Outcome<()> {
    for (name, measurement) in MEASUREMENTS {
        if wanted.is_empty() || wanted.iter().any(|word| word == name) {
            println!("== {name}");
            measurement()?;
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
    let ours = report("nodosum", with_nodosum::join()?);
    compare(ours, report("chitchat", with_chitchat::join()?));
    Ok(())
}

fn spread_100() -> Outcome<()> {
    println!("a change is visible on all of 100 nodes, in a full mesh");
    let ours = report("nodosum", crowd::spread(100, 256)?);
    compare(ours, report("chitchat", with_chitchat::spread(100)?));
    Ok(())
}

fn spread_by_relays(count: usize) -> Outcome<()> {
    println!("a change is visible on all of {count} nodes, with max_connections 24");
    report("nodosum", crowd::spread(count, 24)?);
    Ok(())
}

/// Prints the median and the range, and returns the median.
fn report(who: &str, mut times: Vec<Duration>) -> Duration {
    times.sort();
    let median = times[times.len() / 2];
    let (lowest, highest) = (times[0], times[times.len() - 1]);
    println!(
        "  {who:<9} {median:.1?} ({lowest:.1?}..{highest:.1?}), {} runs",
        times.len()
    );
    median
}

fn compare(ours: Duration, theirs: Duration) {
    println!("  nodosum / chitchat: {:.4}", ours.div_duration_f64(theirs));
}

/// Returns the entries of one owner. The values are random letters, because chitchat stores text and compresses it.
fn entries(owner: usize) -> Vec<(String, String)> {
    let mut rng = Rng::new(owner as u64);
    let mut entries = Vec::new();
    for number in 0..KEYS {
        let letters = (0..VALUE_BYTES).map(|_| char::from(b'a' + rng.below(26) as u8));
        entries.push((format!("key/{number}"), letters.collect()));
    }
    entries
}
