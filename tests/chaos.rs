//! Runs short versions of some fault tests at the same time. Each starts a cluster of real processes in its own network
//! namespaces. `./run bench chaos --matrix` runs all fault tests in full length.
//!
//! This test needs root and the program `ip`. Without them, it prints that it was skipped.
//!
//! This file has its own `main`, because the program has two roles. Normally, it runs the tests. But the tests also
//! start the same program on each simulated host. There, the program is an application that uses nodosum.

#![expect(clippy::print_stderr, reason = "what was seen is worth reading")]

use std::{process::ExitCode, thread, time::Duration};

use kit::chaos::{
    matrix::{ROWS, Row, Terms, missing},
    member, network,
    report::{Entry, play},
};

const SHORT: &[&str] = &["crash", "leave", "rejoin", "corrupt", "threads"];

/// Options of Rust's test harness that are followed by a value.
const WITH_VALUE: &[&str] = &[
    "--test-threads",
    "--skip",
    "--format",
    "--color",
    "--logfile",
    "-Z",
];

fn main() -> ExitCode {
    kit::chaos::PROGRAM.get_or_init(|| PROGRAM);
    if std::env::args().nth(1).as_deref() == Some(member::FLAG) {
        return member::main(std::env::args().skip(2));
    }
    // Runs only the tests whose names are given, as `cargo test NAME` does. Options of the test harness are ignored.
    let mut names = Vec::new();
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        if WITH_VALUE.contains(&word.as_str()) {
            words.next();
        } else if !word.starts_with('-') {
            names.push(word);
        }
    }
    let is_wanted = |row: &&Row| {
        SHORT.contains(&row.name)
            && (names.is_empty() || names.iter().any(|name| row.name.contains(name.as_str())))
    };
    let rows: Vec<&'static Row> = ROWS.iter().filter(is_wanted).collect();
    if let Err(why) = network::available() {
        eprintln!("SKIPPED: chaos: {why}");
        return ExitCode::SUCCESS;
    }
    let lacking = missing(&rows);
    for why in &lacking {
        eprintln!("SKIPPED: chaos: {why}");
    }
    let terms = Terms {
        seed: 1,
        length: Some(Duration::from_secs(5)),
        hosts: None,
    };
    let entries: Vec<_> = thread::scope(|scope| {
        let playable = rows
            .iter()
            .filter(|row| !lacking.iter().any(|why| why.starts_with(row.name)));
        let playing = playable.map(|row| scope.spawn(|| play(row, &terms)));
        let playing: Vec<_> = playing.collect();
        let entries = playing.into_iter().map(thread::ScopedJoinHandle::join);
        entries
            .map(|entry| entry.expect("what panics in a row is told by its entry"))
            .collect()
    });
    for entry in &entries {
        eprintln!("{}", entry.line());
    }
    eprintln!("{} rows of the fault matrix played", entries.len());
    match entries.iter().all(Entry::is_ok) {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

const PROGRAM: kit::processes::Program = kit::processes::Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};
