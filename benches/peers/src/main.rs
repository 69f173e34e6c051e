//! Compares nodosum with other ways to send data between processes, the *candidates*.
//! docs/internals/BENCHMARKS.md describes the workloads and the settings of each candidate.
//!
//! - [`loopback`] is `./run bench peers`, and [`cost`] counts the instructions and system calls of
//!   its requests.
//! - [`load`] is `./run bench load`, which offers a service more requests than it can answer.
//! - [`paths`] is `./run bench paths`, between two network namespaces.
//! - [`raft`] is `./run bench raft`, a replicated store in four network namespaces.
//! - [`regressions`] is `./run bench regressions`, which plays some of each beside an earlier
//!   commit.
//! - [`scale`] is `./run bench scale`, which sets `nodosum bench` beside bare quiche.
//!
//! For each run, this program starts itself again: as each server and as the client of one
//! candidate. Only `scale` has both ends in one process. The candidates take turns ([`rounds`]).

mod certificates;
mod cost;
mod cpus;
mod load;
mod loopback;
mod nats;
mod options;
mod outcome;
mod paths;
mod process;
mod progress;
mod raft;
mod regressions;
mod rounds;
mod rows;
mod scale;
mod sockets;
mod threads;
mod tls;
mod tls_link;

// `scale` treats bare quiche by the rules of `nodosum bench`.
#[path = "../../../bin/nodosum/bench/figures.rs"]
mod figures;
#[path = "../../../bin/nodosum/bench/window.rs"]
mod window;

use std::{error::Error, process::ExitCode};

/// Errors are only printed. Code that must tell them apart uses `io::Result`.
type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.split_first() {
        Some((command, rest)) if command == "cost" => cost::main(rest),
        Some((command, rest)) if command == "load" => load::main(rest),
        Some((command, rest)) if command == "paths" => paths::main(rest),
        Some((command, rest)) if command == "raft" => raft::main(rest),
        Some((command, rest)) if command == "regressions" => regressions::main(rest),
        Some((command, rest)) if command == "scale" => scale::main(rest),
        _ => loopback::main(&words),
    }
}
