//! Runs short versions of some fault tests at the same time. Each starts a cluster of real
//! processes in its own network namespaces. `./run bench chaos --matrix` runs all fault tests in
//! full length.
//!
//! This test needs root and the program `ip`. Without them, it prints that it was skipped.
//!
//! This file has its own `main`, because the program has two roles. Normally, it runs the tests.
//! But the tests also start the same program on each simulated host. There, the program is an
//! application that uses nodosum.

use std::{env, process::ExitCode, thread, time::Duration};

use kit::{
    chaos::{self, Entry, ROWS, Row, Settings, member},
    processes::Program,
};

const SETTINGS: Settings = Settings {
    program: Program {
        path: env!("CARGO_BIN_EXE_nodosum"),
        scratch: env!("CARGO_TARGET_TMPDIR"),
    },
    seed: 1,
    length: Some(Duration::from_secs(5)),
    hosts: None,
};

const SHORT: &[&str] = &["crash", "leave", "rejoin", "corrupt", "threads"];

fn main() -> ExitCode {
    if env::args().nth(1).as_deref() == Some(member::FLAG) {
        return member::main(env::args().skip(2));
    }

    let namespaces = chaos::check_namespaces();
    if namespaces.is_ok()
        && let Err(why) = chaos::check_priority()
    {
        eprintln!("{why}");
    }

    let mut rows = Vec::new();
    let mut skipped = 0;
    for row in ROWS.iter().filter(|row| is_wanted(row)) {
        match namespaces.clone().and_then(|()| row.check_supported()) {
            Ok(()) => rows.push(row),
            Err(why) => {
                kit::skip_case(format!("chaos::{}", row.name), why);
                skipped += 1;
            }
        }
    }

    let entries = play_at_once(&rows);
    for entry in &entries {
        eprintln!("{}", entry.line());
    }

    // `./run test` adds this up with the same line of Rust's test harness.
    let passed = entries.iter().filter(|entry| entry.is_ok()).count();
    let failed = entries.len() - passed;
    let result = if failed == 0 { "ok" } else { "FAILED" };
    eprintln!("test result: {result}. {passed} passed; {failed} failed; {skipped} ignored");

    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn is_wanted(row: &Row) -> bool {
    SHORT.contains(&row.name) && kit::harness::is_wanted(row.name)
}

fn play_at_once(rows: &[&'static Row]) -> Vec<Entry> {
    thread::scope(|scope| {
        let threads: Vec<_> = rows
            .iter()
            .map(|&row| scope.spawn(|| row.play(SETTINGS)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a row reports its panic in its entry"))
            .collect()
    })
}
