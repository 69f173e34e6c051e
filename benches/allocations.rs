//! Counts how often the memory allocator is called for each message: `./run bench allocations`.
//!
//! Two connected nodes run in this process. For each row of the table, the program sends many
//! messages after a warm-up. The figures are what both nodes and the application allocate for one
//! message, less what idle nodes allocate in the same time. A reply and a payload reach the
//! application as a `Vec`, so each costs at least one allocation.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a program for people that measures against the real clock"
)]

use std::{
    alloc::System,
    error::Error,
    io::{Read as _, Write as _},
    process::ExitCode,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use clap::{Parser, ValueEnum};
use kit::report::Table;
use nodosum::{App, Node, NodeId, Ready, ca::CertificateAuthority};
use serde_json::json;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const TIMEOUT: Duration = Duration::from_secs(10);
const VALID_FOR: Duration = Duration::from_secs(86_400);

/// How long the program watches idle nodes.
const IDLE: Duration = Duration::from_secs(2);

/// The number of requests that wait for their replies at the same time, in the row "64 at a time".
const OUTSTANDING: u64 = 64;

const PIECE_BYTES: usize = 64 << 10;

/// How often a message, a request, a datagram and a piece of a stream allocate
#[derive(Debug, Parser)]
#[command(name = "./run bench allocations", disable_help_subcommand = true)]
struct Cli {
    /// Messages of each kind
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    count: u64,
    /// How to print the figures
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    output: Format,
    /// `cargo bench` adds this argument.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

/// Sends a payload so many times, and returns when all have arrived.
type Sender = fn(&Pair, &[u8], u64) -> Outcome<()>;

struct Workload {
    what: &'static str,
    payload_bytes: usize,
    /// Divides `--count`, so that large messages do not take too long.
    divisor: u64,
    send: Sender,
}

const fn workload(
    what: &'static str,
    payload_bytes: usize,
    divisor: u64,
    send: Sender,
) -> Workload {
    Workload {
        what,
        payload_bytes,
        divisor,
        send,
    }
}

const WORKLOADS: [Workload; 7] = [
    workload("request, one at a time", 64, 1, requests),
    workload("request, 64 at a time", 64, 1, many_requests),
    workload("request, one at a time", 16 << 10, 1, requests),
    workload("message", 64, 1, messages),
    workload("message", 16 << 10, 1, messages),
    workload("datagram", 64, 1, datagrams),
    workload("64 KiB of a stream", PIECE_BYTES, 10, pieces),
];

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

struct Pair {
    nodes: [Node; 2],
    client: App,
    server: App,
    server_id: NodeId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Table,
    // One JSON object on each line.
    Json,
}

#[derive(Debug, Clone, Copy)]
struct Usage {
    allocations: f64,
    bytes: f64,
}

impl Usage {
    /// Returns all that the process has allocated so far.
    fn total() -> Self {
        let stats = ALLOCATOR.stats();
        Self {
            allocations: (stats.allocations + stats.reallocations) as f64,
            bytes: stats.bytes_allocated as f64,
        }
    }

    fn saturating_sub(self, other: Self) -> Self {
        Self {
            allocations: (self.allocations - other.allocations).max(0.0),
            bytes: (self.bytes - other.bytes).max(0.0),
        }
    }

    fn times(self, factor: f64) -> Self {
        Self {
            allocations: self.allocations * factor,
            bytes: self.bytes * factor,
        }
    }
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Outcome<()> {
    let pair = connect()?;
    let idle_rate = measure_idle_rate();

    let mut results = Vec::new();
    for workload in &WORKLOADS {
        results.push(measure(&pair, workload, cli.count, idle_rate)?);
    }
    match cli.output {
        Format::Table => print_table(idle_rate, &results),
        Format::Json => print_json(&results),
    }

    for node in &pair.nodes {
        node.shutdown(TIMEOUT);
    }
    Ok(())
}

/// Returns what the nodes allocate in a second without any work.
fn measure_idle_rate() -> Usage {
    let before = Usage::total();
    thread::sleep(IDLE);
    Usage::total()
        .saturating_sub(before)
        .times(IDLE.as_secs_f64().recip())
}

/// Returns what one message allocates.
fn measure(pair: &Pair, workload: &Workload, count: u64, idle_rate: Usage) -> Outcome<Usage> {
    // Only the row "64 at a time" needs such a multiple, but all rows are rounded alike.
    let count = (count / workload.divisor).next_multiple_of(OUTSTANDING);
    let warm_up = (count / 10).next_multiple_of(OUTSTANDING);
    let payload = vec![0x5a; workload.payload_bytes];
    (workload.send)(pair, &payload, warm_up)?;

    let started_at = Instant::now();
    let before = Usage::total();
    (workload.send)(pair, &payload, count)?;
    let used = Usage::total().saturating_sub(before);

    let idle = idle_rate.times(started_at.elapsed().as_secs_f64());
    Ok(used.saturating_sub(idle).times((count as f64).recip()))
}

fn print_table(idle_rate: Usage, results: &[Usage]) {
    let mut table = Table::new(["for each", "allocations", "bytes", "payload bytes"]);
    for (workload, usage) in WORKLOADS.iter().zip(results) {
        table.add_row([
            workload.what.to_owned(),
            format!("{:.2}", usage.allocations),
            format!("{:.0}", usage.bytes),
            workload.payload_bytes.to_string(),
        ]);
    }

    let idle = idle_rate.allocations;
    println!("idle: {idle:.0} allocations a second, both nodes\n");
    print!("{}", table.text());
}

fn print_json(results: &[Usage]) {
    for (workload, usage) in WORKLOADS.iter().zip(results) {
        for (metric, unit, value) in [
            ("allocations", "allocations", usage.allocations),
            ("bytes_allocated", "bytes", usage.bytes),
        ] {
            let line = json!({
                "schema": 1,
                "bench": "allocations",
                "workload": format!("{}, {}", workload.what, workload.payload_bytes),
                "metric": metric,
                "unit": unit,
                "lower_is_better": true,
                "median": value,
                "min": value,
                "max": value,
                "runs": 1,
            });
            println!("{line}");
        }
    }
}

fn connect() -> Outcome<Pair> {
    let authority = CertificateAuthority::new(&"bench".parse()?, VALID_FOR)?;
    let first = Node::builder(authority.identity(&"n1".parse()?, VALID_FOR)?).start()?;
    let second = Node::builder(authority.identity(&"n2".parse()?, VALID_FOR)?)
        .seed(first.quic_addr().to_string())
        .start()?;
    second.wait_ready(Ready::Peers(1), TIMEOUT)?;

    let server = first.register("bench")?;
    server.on_inline_request(|request| Ok(request.payload.clone()))?;
    Ok(Pair {
        client: second.register("bench")?,
        server,
        server_id: first.id().clone(),
        nodes: [first, second],
    })
}

fn requests(pair: &Pair, payload: &[u8], count: u64) -> Outcome<()> {
    for _ in 0..count {
        pair.client.request(&pair.server_id, payload, TIMEOUT)?;
    }
    Ok(())
}

/// Keeps 64 requests in flight.
fn many_requests(pair: &Pair, payload: &[u8], count: u64) -> Outcome<()> {
    let (done, results) = mpsc::sync_channel(OUTSTANDING as usize);
    let chain = Arc::new(Chain {
        app: pair.client.clone(),
        peer: pair.server_id.clone(),
        payload: payload.to_vec(),
        done,
    });

    for _ in 0..OUTSTANDING {
        chain.request(count / OUTSTANDING);
    }
    for _ in 0..OUTSTANDING {
        results.recv()??;
    }
    Ok(())
}

/// Sends requests one after the other. The thread that reads a reply sends the next request.
struct Chain {
    app: App,
    peer: NodeId,
    payload: Vec<u8>,
    done: mpsc::SyncSender<Result<(), String>>,
}

impl Chain {
    fn request(self: &Arc<Self>, remaining: u64) {
        if remaining == 0 {
            self.finish(Ok(()));
            return;
        }

        let chain = Arc::clone(self);
        let sent =
            self.app.request_then(
                &self.peer,
                &self.payload,
                TIMEOUT,
                move |reply| match reply {
                    Ok(_) => chain.request(remaining - 1),
                    Err(why) => chain.finish(Err(why.to_string())),
                },
            );
        if let Err(why) = sent {
            self.finish(Err(why.to_string()));
        }
    }

    fn finish(&self, result: Result<(), String>) {
        // Nobody listens any more if another chain has failed.
        let _ = self.done.send(result);
    }
}

fn messages(pair: &Pair, payload: &[u8], count: u64) -> Outcome<()> {
    let inbox = pair.server.messages().clone();
    let receiver = thread::spawn(move || (0..count).all(|_| inbox.recv_timeout(TIMEOUT).is_ok()));
    for _ in 0..count {
        // `send` takes the payload by value, so this call copies `payload`. That is one of the
        // counted allocations.
        pair.client.send(&pair.server_id, payload, TIMEOUT)?;
    }

    let have_all_arrived = receiver.join().expect("it does not panic");
    if !have_all_arrived {
        return Err("messages did not arrive".into());
    }
    Ok(())
}

/// Sends each datagram only after the previous datagram has arrived, because a full queue would
/// drop datagrams.
fn datagrams(pair: &Pair, payload: &[u8], count: u64) -> Outcome<()> {
    for _ in 0..count {
        pair.client.send_datagram(&pair.server_id, payload)?;
        pair.server.datagrams().recv_timeout(TIMEOUT)?;
    }
    Ok(())
}

fn pieces(pair: &Pair, payload: &[u8], count: u64) -> Outcome<()> {
    let mut writer = pair.client.open_stream(&pair.server_id, TIMEOUT)?;
    let server = pair.server.clone();
    let reader = thread::spawn(move || read_stream(&server));

    for _ in 0..count {
        writer.write_all(payload)?;
    }
    writer.finish();

    let received = reader.join().expect("it does not panic")?;
    if received != count * payload.len() as u64 {
        return Err("the stream lost something".into());
    }
    Ok(())
}

/// Accepts one stream, reads it to its end, and returns its length.
fn read_stream(app: &App) -> Outcome<u64> {
    let mut stream = app.streams().recv_timeout(TIMEOUT)?;
    let mut piece = vec![0; PIECE_BYTES];
    let mut received = 0;
    loop {
        match stream.read(&mut piece)? {
            0 => return Ok(received),
            len => received += len as u64,
        }
    }
}
