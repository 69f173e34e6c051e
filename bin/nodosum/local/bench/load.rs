//! Runs one measurement with a given number of connections. It starts a cluster in this process and
//! sends requests on its connections.
//!
//! A cluster of k nodes has k(k-1)/2 connections. The program starts the smallest cluster with
//! enough of them: 1,024 connections need 46 nodes. Each measured connection has a thread that
//! sends a request, waits for the reply, and begins again. The other connections are idle.
//!
//! Both ends of each connection are in one process. So all threads, memory and context switches are
//! counted. The disadvantage is that client and server share the CPU cores.

#![expect(
    clippy::disallowed_methods,
    reason = "a load is made by threads against the real clock"
)]

use std::{
    fs,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nodosum::{App, Node, NodeId, Profile, Ready, ca::CertificateAuthority};
use rustix::time::{ClockId, clock_gettime};

use super::histogram::Histogram;
use crate::serve::run::raise_descriptor_limit;

const APP: &str = "bench";

/// How long the cluster may take to form. A small machine needs time for a thousand handshakes.
const FORMING_TIMEOUT: Duration = Duration::from_secs(120);

/// If a request takes longer, the measurement has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the certificates are valid. This is longer than any measurement.
const VALID_FOR: Duration = Duration::from_secs(86_400);

/// The stack size of a thread that only sends requests and waits.
const STACK_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) peers: usize,
    /// The number of threads in each node that share its connections. 0 means that each connection
    /// has its own.
    pub(crate) workers: usize,
    pub(crate) measured: Duration,
    /// The number of requests that all threads together should send per second. `None`: each thread
    /// sends its next request as soon as the reply arrives.
    pub(crate) rate: Option<f64>,
    pub(crate) payload_bytes: usize,
}

/// The measured results, each with its name.
pub(crate) type Results = Vec<(&'static str, f64)>;

const WARMING: u8 = 0;
const COUNTING: u8 = 1;
const OVER: u8 = 2;

/// Returns the size of the smallest cluster that has at least this number of connections.
pub(crate) fn nodes_for(connections: usize) -> usize {
    (2..)
        .find(|nodes| nodes * (nodes - 1) / 2 >= connections)
        .unwrap_or(2)
}

/// Chooses which nodes send requests to each other. The nodes form a circle. First come the pairs
/// of direct neighbours, then the pairs with one node between them, and so on. So the requests are
/// spread evenly over the nodes.
pub(crate) fn pairs(nodes: usize, connections: usize) -> Vec<(usize, usize)> {
    let mut pairs = Vec::new();
    for distance in 1..=nodes / 2 {
        // If `distance` is half the circle, starting at every node would give each pair twice.
        let starts = if distance * 2 == nodes {
            distance
        } else {
            nodes
        };
        pairs.extend((0..starts).map(|from| (from, (from + distance) % nodes)));
    }
    pairs.truncate(connections);
    pairs
}

/// Runs one measurement. `announce` is called with the name of each phase when it begins.
pub(crate) fn measure(load: Load, announce: impl Fn(&str)) -> Result<Results, String> {
    raise_descriptor_limit();
    let count = nodes_for(load.peers);
    announce(&format!("forming a cluster of {count} nodes"));
    let nodes = start(count, load.workers)?;
    let apps: Vec<App> = nodes.iter().map(register).collect::<Result<_, _>>()?;
    let unconnected = Used::now()?;
    connect(&nodes)?;
    let idle = Used::now()?;

    let phase = Arc::new(AtomicU8::new(WARMING));
    let gate = Arc::new(Mutex::new(()));
    let closed = gate.lock();
    let begun_at = Arc::new(OnceLock::new());
    let mut threads = Vec::new();
    for (number, (from, to)) in pairs(count, load.peers).into_iter().enumerate() {
        let client = Client {
            app: apps[from].clone(),
            to: nodes[to].id().clone(),
            payload: vec![0x5a; load.payload_bytes],
            phase: Arc::clone(&phase),
            begun_at: Arc::clone(&begun_at),
            gate: Arc::clone(&gate),
            schedule: load.rate.map(|rate| Schedule {
                due_after: Duration::from_secs_f64(number as f64 / rate),
                interval: Duration::from_secs_f64(load.peers as f64 / rate),
            }),
        };
        // A connection gets its threads when it is first used. Under full load, that would last
        // beyond the warm-up.
        client.request()?;
        threads.push(spawn(move || client.run())?);
    }
    await_threads()?;

    // Context switches count from here, and so include the warm-up. It takes a file for each thread
    // to read them, which can last a minute while a thousand threads compete for the CPU.
    let switches_before = context_switches()?;
    begun_at.get_or_init(Instant::now);

    let warm_up = (load.measured / 5).clamp(Duration::from_millis(100), Duration::from_secs(2));
    announce("warming up");
    thread::sleep(warm_up);

    announce("measuring");
    phase.store(COUNTING, Relaxed);
    let from = Instant::now();
    let begin = Used::now()?;
    thread::sleep(load.measured);
    phase.store(OVER, Relaxed);
    let seconds = from.elapsed().as_secs_f64();
    let end = Used::now()?;
    let switches = context_switches()? - switches_before;

    drop(closed);
    let mut took = Histogram::new();
    let mut requests = 0;
    for thread in threads {
        let tally = thread
            .join()
            .map_err(|_| "a thread panicked".to_owned())??;
        took.add(&tally.took);
        requests += tally.requests;
    }
    let mut results = results(&took, seconds, &begin, &end)?;
    let memory = memory_per_connection(load.peers, &unconnected, &idle, &end);
    results.push(("rss_per_connection", memory));
    results.push(("context_switches_per_request", switches / requests as f64));

    announce("shutting down");
    drop(apps);
    shut_down(nodes)?;
    Ok(results)
}

fn results(took: &Histogram, seconds: f64, begin: &Used, end: &Used) -> Result<Results, String> {
    let quantile = |part| {
        took.quantile(part)
            .ok_or_else(|| "no request was answered during the measurement".to_owned())
    };
    let requests = took.count() as f64;

    Ok(vec![
        ("throughput", requests / seconds),
        ("p50", quantile(0.5)?),
        ("p99", quantile(0.99)?),
        ("p999", quantile(0.999)?),
        (
            "cpu_per_request",
            (end.cpu_seconds - begin.cpu_seconds) / requests,
        ),
        ("rss", end.rss_bytes),
        // Counts the threads at the beginning, because some may have exited later.
        ("threads", begin.threads),
    ])
}

/// Returns the memory that one connection in use adds to its two nodes. The cluster can have more
/// connections than are `used`, so opening and using them are counted apart.
fn memory_per_connection(used: usize, unconnected: &Used, idle: &Used, busy: &Used) -> f64 {
    let nodes = nodes_for(used);
    let opened = nodes * (nodes - 1) / 2;

    let opening = (idle.anonymous_bytes - unconnected.anonymous_bytes) / opened as f64;
    let using = (busy.anonymous_bytes - idle.anonymous_bytes) / used as f64;
    opening + using
}

/// Starts nodes that do not know each other yet.
fn start(count: usize, workers: usize) -> Result<Vec<Node>, String> {
    let authority = CertificateAuthority::new(&name("bench")?, VALID_FOR).map_err(to_text)?;
    let mut nodes: Vec<Node> = Vec::new();
    for number in 1..=count {
        let identity = authority
            .identity(&name(&format!("n{number}"))?, VALID_FOR)
            .map_err(to_text)?;
        let node = Node::builder(identity)
            .profile(Profile::Local)
            .workers(workers)
            .start()
            .map_err(to_text)?;
        nodes.push(node);
    }

    for node in &nodes {
        node.wait_ready(Ready::Joined, FORMING_TIMEOUT)
            .map_err(to_text)?;
    }
    Ok(nodes)
}

/// Makes the nodes one cluster, and waits until each pair has a connection.
fn connect(nodes: &[Node]) -> Result<(), String> {
    let deadline = Instant::now() + FORMING_TIMEOUT;
    let seeds = [nodes[0].quic_addr().to_string()];
    for node in &nodes[1..] {
        let left = deadline.saturating_duration_since(Instant::now());
        node.join_cluster(&seeds, left).map_err(to_text)?;
    }

    for node in nodes {
        let left = deadline.saturating_duration_since(Instant::now());
        node.wait_ready(Ready::Peers(nodes.len() - 1), left)
            .map_err(to_text)?;
    }
    Ok(())
}

/// How long the number of threads must stay the same, and how often it may change until then.
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_SETTLE_INTERVALS: usize = 20;

/// Waits until the nodes no longer start threads. The caller's end of a connection gets its thread
/// only when a worker next serves that connection.
fn await_threads() -> Result<(), String> {
    for _ in 0..MAX_SETTLE_INTERVALS {
        let threads = Used::now()?.threads;
        thread::sleep(SETTLE_INTERVAL);
        if Used::now()?.threads <= threads {
            break;
        }
    }
    Ok(())
}

fn register(node: &Node) -> Result<App, String> {
    let app = node.register(APP).map_err(to_text)?;
    app.on_inline_request(|request| Ok(request.payload.clone()))
        .map_err(to_text)?;
    Ok(app)
}

/// Shuts all nodes down at the same time, because each waits until it has said goodbye to the
/// others.
fn shut_down(nodes: Vec<Node>) -> Result<(), String> {
    let leaving: Vec<JoinHandle<_>> = nodes
        .into_iter()
        .map(|node| spawn(move || drop(node.shutdown(SHUTDOWN_TIMEOUT))))
        .collect::<Result<_, _>>()?;
    for thread in leaving {
        thread
            .join()
            .map_err(|_| "a shutdown panicked".to_owned())?;
    }
    Ok(())
}

/// The times at which one thread should send its requests. A late reply delays the next request.
/// The duration of that request still counts from the time at which it was due.
struct Schedule {
    /// When the next request is due, counted from the beginning of the warm-up.
    due_after: Duration,
    interval: Duration,
}

struct Client {
    app: App,
    to: NodeId,
    payload: Vec<u8>,
    phase: Arc<AtomicU8>,
    /// Set when all threads exist, and each waits for that. Otherwise the first ones would take the
    /// CPU from the thread that starts the others, and the warm-up would last many times as long.
    begun_at: Arc<OnceLock<Instant>>,
    /// Locked until `measure` has read the counters of all threads. Each thread waits for this lock
    /// before it ends, because the system deletes the counters of a thread that has exited.
    gate: Arc<Mutex<()>>,
    schedule: Option<Schedule>,
}

/// What one thread has done.
struct Tally {
    /// The times of the requests that count.
    took: Histogram,
    /// All requests, including those of the warm-up.
    requests: u64,
}

impl Client {
    fn run(mut self) -> Result<Tally, String> {
        let mut took = Histogram::new();
        let mut requests = 0;
        let begun_at = *self.begun_at.wait();
        while self.phase.load(Relaxed) != OVER {
            let from = self.next_due(begun_at);
            self.request()?;
            requests += 1;
            if self.phase.load(Relaxed) == COUNTING {
                took.record(from.elapsed());
            }
        }
        drop(self.gate.lock());
        Ok(Tally { took, requests })
    }

    fn request(&self) -> Result<(), String> {
        let reply = self
            .app
            .request(&self.to, &self.payload, REQUEST_TIMEOUT)
            .map_err(to_text)?;
        if reply != self.payload {
            return Err(format!(
                "{} sent a reply that differs from the request",
                self.to
            ));
        }
        Ok(())
    }

    fn next_due(&mut self, begun_at: Instant) -> Instant {
        let Some(schedule) = &mut self.schedule else {
            return Instant::now();
        };
        let due_at = begun_at + schedule.due_after;
        schedule.due_after += schedule.interval;
        thread::sleep(due_at.saturating_duration_since(Instant::now()));
        due_at
    }
}

fn spawn<T: Send + 'static>(
    body: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, String> {
    thread::Builder::new()
        .name("bench".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(body)
        .map_err(to_text)
}

fn name<T: std::str::FromStr>(text: &str) -> Result<T, String>
where
    T::Err: ToString,
{
    text.parse().map_err(to_text)
}

fn to_text(error: impl ToString) -> String {
    error.to_string()
}

// ---- what the process used -------------------------------------------------------------------

struct Used {
    cpu_seconds: f64,
    rss_bytes: f64,
    /// The heap and the stacks. The rest of `rss_bytes` is the program's code, which the system
    /// loads when it first runs.
    anonymous_bytes: f64,
    threads: f64,
}

impl Used {
    fn now() -> Result<Self, String> {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let status = status("/proc/self/status")?;
        Ok(Self {
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            rss_bytes: field(&status, "VmRSS:")? * 1_024.0,
            anonymous_bytes: field(&status, "RssAnon:")? * 1_024.0,
            threads: field(&status, "Threads:")?,
        })
    }
}

/// Returns the context switches of all threads.
fn context_switches() -> Result<f64, String> {
    let mut total = 0.0;
    for entry in fs::read_dir("/proc/self/task").map_err(to_text)? {
        let path = entry.map_err(to_text)?.path().join("status");
        // The thread may have exited since the directory was read.
        let Ok(text) = fs::read_to_string(path) else {
            continue;
        };
        total += field(&text, "voluntary_ctxt_switches:")?;
        total += field(&text, "nonvoluntary_ctxt_switches:")?;
    }
    Ok(total)
}

fn status(path: &str) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))
}

fn field(status: &str, name: &str) -> Result<f64, String> {
    status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
        .and_then(|value| value.parse().ok())
        .ok_or_else(|| format!("no {name} in the status of a thread"))
}
