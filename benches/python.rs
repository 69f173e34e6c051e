//! Measures how many requests of a Rust program `examples/worker.py` answers: `./run bench python`.
//!
//! This process is one node. It asks a second one, `nodosum run`, over loopback. That node passes
//! each request to the Python process, all on one connection to its admin socket.

#![expect(clippy::print_stdout, reason = "a program for people")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

use std::{
    error::Error,
    io,
    process::{Command, ExitCode, Stdio},
    thread,
    time::{Duration, Instant},
};

use kit::{
    ports::free_addr,
    processes::{Process, Program, Site},
    report::Table,
    wait::{TIMEOUT, eventually},
};
use nodosum::{App, Identity, Node, NodeId};

const PROGRAM: Program = Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};

const WORKER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/worker.py");

/// The rate that the best row must reach.
const MIN_RATE: f64 = 5_000.0;

const CALLERS: [usize; 3] = [1, 4, 32];
const ROUND: Duration = Duration::from_secs(3);
const PAYLOAD_BYTES: usize = 64;

fn start_worker(site: &Site) -> io::Result<Process> {
    Command::new("python3")
        .args(["-B", WORKER])
        .current_dir(site.path(""))
        .env("NODOSUM_ADMIN", "host.sock")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(Process)
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let site = Site::new(PROGRAM, "bench-python");
    let mut host = site.node("host");
    host.start();
    let _worker = start_worker(&site)?;

    site.certify("caller");
    let node = Node::builder(Identity::from_dir(site.path("caller"))?)
        .bind(free_addr())
        .seeds([&host.quic])
        .start()?;
    let app = node.register("upper")?;
    let to: NodeId = "host".parse()?;
    eventually("the worker answers", || {
        app.request(&to, "", TIMEOUT).is_ok()
    });

    if print_rates(&app, &to) < MIN_RATE {
        println!("FAIL: fewer than {MIN_RATE} requests a second");
        return Ok(ExitCode::FAILURE);
    }
    println!("PASS: at least {MIN_RATE} requests a second");
    Ok(ExitCode::SUCCESS)
}

/// Measures with each number of callers, and returns the best rate.
fn print_rates(app: &App, to: &NodeId) -> f64 {
    let mut table = Table::new(["callers", "requests/s", "median", "p99"]);
    let mut best: f64 = 0.0;
    for callers in CALLERS {
        let started_at = Instant::now();
        let latencies = measure(app, to, callers);
        let rate = latencies.len() as f64 / started_at.elapsed().as_secs_f64();
        best = best.max(rate);

        table.add_row([
            callers.to_string(),
            format!("{rate:.0}"),
            format!("{:.0?}", latencies[latencies.len() / 2]),
            format!("{:.0?}", latencies[latencies.len() * 99 / 100]),
        ]);
    }

    print!("{}", table.text());
    best
}

/// Returns the sorted latencies of all requests of one round.
fn measure(app: &App, to: &NodeId, callers: usize) -> Vec<Duration> {
    let deadline = Instant::now() + ROUND;
    let mut latencies: Vec<Duration> = thread::scope(|scope| {
        let threads: Vec<_> = (0..callers)
            .map(|_| scope.spawn(|| call_until(app, to, deadline)))
            .collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("no request fails"))
            .collect()
    });
    latencies.sort();
    latencies
}

fn call_until(app: &App, to: &NodeId, deadline: Instant) -> Vec<Duration> {
    let mut latencies = Vec::new();
    while Instant::now() < deadline {
        let sent_at = Instant::now();
        let reply = app.request(to, [b'a'; PAYLOAD_BYTES], TIMEOUT);
        latencies.push(sent_at.elapsed());
        assert_eq!(reply.expect("the worker answers"), [b'A'; PAYLOAD_BYTES]);
    }
    latencies
}
