//! Makes each call and each command in each state of a peer or of the caller, and compares with
//! `expected.txt`.
//!
//! `./run released` also builds this suite with the library of an earlier commit, and lets the two
//! builds start each other. So it has its own `main`, and uses only the interface that both have.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes run against the real clock; tests panic, in their helpers too"
)]

mod batch;
mod calls;
mod commands;
mod linked;
mod parallel;
mod processes;
mod released;
mod state;
mod stops;
mod stored;
mod table;
mod upgrade;

use std::{env, path::Path, process::ExitCode, thread, time::Duration};

use kit::processes::Program;

use crate::table::{Expected, Table};

const PROGRAM: Program = Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};

/// The timeout of each call. A busy host answers sooner, and the lease of a silent holder expires
/// sooner.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
const LEASE_TIME: Duration = Duration::from_secs(2);

fn main() -> ExitCode {
    if kit::deploys::serve_if_replica().is_some() {
        return ExitCode::SUCCESS;
    }

    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let has_passed = match args[..] {
        ["--against", build] => released::compare_with(Path::new(build)),
        ["--print-calls"] => {
            print!("{}", linked::play());
            true
        }
        ["--upgrade", from, to] => upgrade::there_and_back(Path::new(from), Path::new(to)),
        _ if kit::harness::is_wanted("outcomes") => test(),
        _ => true,
    };

    if has_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn play() -> Table {
    thread::scope(|scope| {
        let calls = scope.spawn(linked::play);
        let mut table = processes::play(PROGRAM.path, PROGRAM.path);
        table.extend(calls.join().unwrap());
        table
    })
}

fn test() -> bool {
    let has_passed = Expected::load().check(&play());

    // `./run test` adds this up with the same line of Rust's test harness.
    if has_passed {
        println!("test result: ok. 1 passed; 0 failed; 0 ignored");
    } else {
        println!("test result: FAILED. 0 passed; 1 failed; 0 ignored");
    }
    has_passed
}
