//! A work queue. Every node does jobs, and every node dispatches the jobs that it reads from its
//! standard input. If a worker dies, another one does its job. Stop a node with Ctrl-C; it exits
//! with an error if a job that it has read is not done.
//!
//! No job is stored, so those that a node has read vanish with it. A job that crashes the process
//! of its worker can crash three nodes.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own terminal, and type
//! numbers:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example work_queue -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example work_queue -- n2 127.0.0.1:7956 127.0.0.1:7946
//! ```

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own threads"
)]

use std::{
    env,
    error::Error,
    io,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use nodosum::{
    App, Identity, Node, Secret,
    crossbeam_channel::{Receiver, bounded, select_biased},
};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

/// The number of jobs that a node does at the same time.
const WORKERS: usize = 2;

/// The number of jobs that a node dispatches at the same time.
const DISPATCHERS: usize = 8;

/// The number of workers that a job is offered to.
const MAX_TRIES: usize = 3;

/// The number of jobs that this node has read, and that have no result.
static UNDONE: AtomicUsize = AtomicUsize::new(0);

fn main() -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: work_queue NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    let builder = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args);

    // The handler exists before the node starts. So the first job cannot come too early.
    let jobs = builder.register("jobs")?;
    jobs.on_request(WORKERS, |job| {
        let number = String::from_utf8_lossy(&job.payload);
        let number: u64 = number
            .parse()
            .map_err(|_| format!("{number:?} is not a number"))?;
        Ok(smallest_factor(number).to_string().into_bytes())
    })?;

    let node = builder.start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    let lines = read_jobs();
    let (stop, stopped) = bounded::<()>(0);
    thread::scope(|scope| {
        for dispatcher in 0..DISPATCHERS {
            let jobs = &jobs;
            let lines = &lines;
            let stopped = &stopped;
            scope.spawn(move || {
                for round in dispatcher.. {
                    select_biased! {
                        recv(stopped) -> _ => break,
                        recv(lines) -> line => match line {
                            Ok(line) => dispatch(jobs, line.trim(), round),
                            Err(_) => break,
                        },
                    }
                }
            });
        }

        signals.forever().next();
        drop(stop);
        // It waits for the results of the jobs that are in flight.
        node.shutdown(Duration::from_secs(5));
    });

    match UNDONE.load(Relaxed) {
        0 => Ok(()),
        undone => Err(format!("{undone} of the jobs that were read are not done").into()),
    }
}

/// Returns a channel with the lines of the standard input.
fn read_jobs() -> Receiver<String> {
    let (sender, lines) = bounded(0);
    thread::spawn(move || {
        for line in io::stdin().lines() {
            UNDONE.fetch_add(1, Relaxed);
            let Ok(line) = line else { return };
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    lines
}

/// Finds a worker for the job and prints the result. Each round begins with another worker.
fn dispatch(jobs: &App, job: &str, round: usize) {
    let mut workers = jobs.members();
    let first = round % workers.len().max(1);
    workers.rotate_left(first);
    // The candidates share the timeout, so many would leave each too little time.
    workers.truncate(MAX_TRIES);

    // If a worker dies, nobody knows whether it has done the job. But it does no harm to do this
    // job twice.
    match jobs.request_any_idempotent(&workers, job, Duration::from_secs(60)) {
        Ok((worker, result)) => {
            println!("{job}: {} by {worker}", String::from_utf8_lossy(&result));
            UNDONE.fetch_sub(1, Relaxed);
        }
        Err(error) => eprintln!("{job}: {error}"),
    }
}

fn smallest_factor(number: u64) -> u64 {
    (2..=number.isqrt())
        .find(|candidate| number.is_multiple_of(*candidate))
        .unwrap_or(number)
}
