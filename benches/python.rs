//! Measures how many requests of a Rust program `examples/worker.py` answers: `./run bench python`.
//!
//! This process is one node. It asks a second one, `nodosum run`, over loopback. That node passes each request to the
//! Python process, all on one connection to its admin socket.

#![expect(clippy::print_stdout, reason = "a program for people")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

use std::{
    error::Error,
    process::{Child, Command, ExitCode, Stdio},
    thread,
    time::{Duration, Instant},
};

use kit::{
    ports::free_addr,
    processes::Site,
    wait::{TIMEOUT, eventually},
};
use nodosum::{App, Identity, Node, NodeId};

/// The rate that the best row must reach.
const MIN_RATE: f64 = 5_000.0;

const CALLERS: [usize; 3] = [1, 4, 32];
const ROUND: Duration = Duration::from_secs(3);
const PAYLOAD_BYTES: usize = 64;

/// Ends the Python process, also after a panic.
struct Worker(Child);

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let site = Site::new(PROGRAM, "bench-python");
    let mut host = site.node("host");
    host.start();
    let _worker = Worker(
        Command::new("python3")
            .args([
                "-B",
                concat!(env!("CARGO_MANIFEST_DIR"), "/examples/worker.py"),
            ])
            .current_dir(site.path(""))
            .env("NODOSUM_ADMIN", "host.sock")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );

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

    println!("callers  requests/s    median       p99");
    let mut best: f64 = 0.0;
    for callers in CALLERS {
        let started_at = Instant::now();
        let latencies = measure(&app, &to, callers);
        let rate = latencies.len() as f64 / started_at.elapsed().as_secs_f64();
        let median = latencies[latencies.len() / 2];
        let p99 = latencies[latencies.len() * 99 / 100];
        println!("{callers:>7}  {rate:>10.0}  {median:>8.0?}  {p99:>8.0?}");
        best = best.max(rate);
    }

    if best < MIN_RATE {
        println!("FAIL: fewer than {MIN_RATE} requests a second");
        return Ok(ExitCode::FAILURE);
    }
    println!("PASS: at least {MIN_RATE} requests a second");
    Ok(ExitCode::SUCCESS)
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

const PROGRAM: kit::processes::Program = kit::processes::Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};
