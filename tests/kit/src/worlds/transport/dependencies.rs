//! Plays programs whose requests depend on each other, or compete for memory. What completes with
//! small payloads must complete with large ones.
//!
//! An inbox has fixed limits, so these nodes are new, and have windows, messages and containers of
//! the real size.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use nodosum::{
    App, Node, NodeId, Ready, Request, RequestError, Responder,
    unversioned::{
        Rng,
        transport::{Budgets, Config},
    },
};
use parking_lot::Mutex;

use super::{
    kernel::network::{self, Host, Link},
    nodes::{self, LONG},
    process::count,
};
use crate::{sim::Group, worlds::random::Draw as _};

const FIRST_HOST: Host = 130;

const MAX_BYTES: usize = 16 << 20;

/// A byte, a stream of its own, more than a first window, more than an inbox, and the largest
/// message.
const SIZES: [usize; 7] = [
    1, 70_000, 600_000, 2_000_000, 2_000_000, 4_000_000, MAX_BYTES,
];

/// The smallest that LIMITS allows.
const CONTAINER_BYTES: usize = 256 << 20;

/// More than the running requests of an application may take, and enough on top to make memory
/// short in a container.
const BACKLOG_BYTES: usize = 40 << 20;

const SLACK: Duration = Duration::from_millis(400);

pub(super) fn check(path: Link, rng: &mut Rng) {
    // These programs move up to a gigabyte.
    if !rng.one_in(8) {
        return;
    }

    let bytes = rng.pick(&SIZES);
    let container_bytes = rng.pick(&[None, Some(CONTAINER_BYTES), Some(CONTAINER_BYTES)]);
    let start = |servers, clients| Service::start(path, container_bytes, bytes, servers, clients);
    match rng.index(4) {
        0 => forward(&start(2, rng.pick(&[2, 4]))),
        1 => meet_at_a_barrier(&start(1, rng.pick(&[3, 7]))),
        2 => ask_beside_batches(&start(1, 4)),
        _ => {
            // With the largest requests, these bring nearly two budgets, or three.
            let workers = rng.pick(&[7, 12]);
            let bytes = rng.pick(&[bytes, MAX_BYTES, MAX_BYTES]);
            let service = Service::start(path, Some(CONTAINER_BYTES), bytes, 1, workers);
            hand_in_results(&service, rng);
        }
    }
}

/// Two replicas pass each write to the other before they reply.
fn forward(service: &Service) {
    const FORWARDED: u8 = 1;

    let clients = service.clients.len();
    let writes = 1 + BACKLOG_BYTES.div_ceil(clients * service.bytes).min(12);
    let disk_time = service.time_for(writes);
    let timeout = disk_time * (4 * clients * writes) as u32;

    for (own, other) in [(0, 1), (1, 0)] {
        let app = service.servers[own].clone();
        let other = service.nodes[other].id().clone();
        let may_refuse = service.may_refuse();
        let handler = move |mut request: Request, responder: Responder| {
            if request.payload[0] == FORWARDED {
                return responder.reply(Ok(Vec::new()));
            }

            let app = app.clone();
            let other = other.clone();
            thread::spawn(move || {
                thread::sleep(disk_time);
                request.payload[0] = FORWARDED;
                let outcome = app.request(&other, &request.payload, timeout);
                judge("replicas forward their writes", &outcome, may_refuse);
                responder.reply(Ok(Vec::new()));
            });
        };
        service.servers[own].on_request_later(2, handler).unwrap();
    }

    thread::scope(|scope| {
        for client in &service.clients {
            for write in 0..2 * writes {
                let replica = service.nodes[write % 2].id();
                scope.spawn(move || {
                    service.ask("replicas forward their writes", client, replica, timeout)
                });
            }
        }
    });
}

/// No worker gets its reply before all have asked.
fn meet_at_a_barrier(service: &Service) {
    let workers = service.clients.len();
    let arrivals = Arc::new(Mutex::new(Vec::new()));
    let arrive = move |responder: Option<Responder>| {
        let mut arrivals = arrivals.lock();
        arrivals.push(responder);
        if arrivals.len() == workers {
            for responder in arrivals.drain(..).flatten() {
                responder.reply(Ok(Vec::new()));
            }
        }
    };

    let of_handler = arrive.clone();
    service.servers[0]
        .on_request_later(1, move |_, responder| of_handler(Some(responder)))
        .unwrap();

    let server = service.nodes[0].id();
    let timeout = service.time_for(4 * workers);
    thread::scope(|scope| {
        for worker in &service.clients {
            scope.spawn(|| {
                if !service.ask("workers pass a barrier", worker, server, timeout) {
                    // The others go on without this worker.
                    arrive(None);
                }
            });
        }
    });
}

/// One caller asks once, while the others each keep a batch waiting at a single handler.
fn ask_beside_batches(service: &Service) {
    const RULE: &str = "a quiet caller passes batches";

    let (quiet, batches) = service.clients.split_first().unwrap();
    let batch_length = 2 + BACKLOG_BYTES.div_ceil(service.bytes).min(8);
    let work = service.time_for(2);
    let timeout = work * (2 * batches.len() * batch_length) as u32;

    let started = Arc::new(AtomicUsize::new(0));
    let of_handler = Arc::clone(&started);
    service.servers[0]
        .on_request(1, move |_| {
            of_handler.fetch_add(1, Relaxed);
            thread::sleep(work);
            Ok(Vec::new())
        })
        .unwrap();

    for client in batches {
        for _ in 0..batch_length {
            let client = client.clone();
            let server = service.nodes[0].id().clone();
            let payload = vec![0; service.bytes];
            // The nodes stop before most of these have run.
            thread::spawn(move || client.request(&server, payload, timeout));
        }
    }
    thread::sleep(2 * work);

    let before = started.load(Relaxed);
    service.ask(RULE, quiet, service.nodes[0].id(), timeout);
    let meanwhile = started.load(Relaxed) - before;
    // One while it travels, one of each other caller, itself, and one while its reply travels.
    assert!(
        meanwhile <= batches.len() + 3,
        "it is not true that {RULE}: {meanwhile} requests of {} bytes have started during its call",
        service.bytes
    );
}

/// All workers hand in a result at about the same time, and the handlers have nothing else to do.
fn hand_in_results(service: &Service, rng: &mut Rng) {
    const RULE: &str = "idle handlers take a fan-in";

    let collector = &service.servers[0];
    match rng.index(3) {
        0 => collector.on_request(4, |_| Ok(Vec::new())).unwrap(),
        1 => collector
            .on_request_later(1, |_, responder| responder.reply(Ok(Vec::new())))
            .unwrap(),
        _ => collector.on_inline_request(|_| Ok(Vec::new())).unwrap(),
    }

    let timeout = service.time_for(service.clients.len());
    let spread = rng.pick(&[Duration::ZERO, service.path.time_for(service.bytes) / 2]);
    thread::scope(|scope| {
        let mut workers = Vec::new();
        for worker in &service.clients {
            let delay = rng.up_to(spread);
            workers.push(scope.spawn(move || {
                thread::sleep(delay);
                let result = vec![0; service.bytes];
                let outcome = worker.request(service.nodes[0].id(), result, timeout);
                judge(RULE, &outcome, false);
            }));
        }

        // LIMITS allows the requests of an application two budgets.
        let budget = &service.budgets.unread;
        while !workers.iter().all(|it| it.is_finished()) {
            let held = budget.used();
            assert!(held < 2 * budget.limit(), "a fan-in holds {held} bytes");
            thread::sleep(service.path.time_for(1 << 20));
        }
    });
}

/// Returns false if the request was refused.
fn judge(rule: &'static str, outcome: &Result<Vec<u8>, RequestError>, may_refuse: bool) -> bool {
    match outcome {
        Ok(_) => {
            count(Group::Applied, rule);
            true
        }
        Err(RequestError::Overloaded(_)) if may_refuse => {
            count(Group::Excused, rule);
            false
        }
        Err(error) => panic!("it is not true that {rule}: {error}"),
    }
}

/// Servers on one LAN, and clients that each have `path` to them.
struct Service {
    path: Link,
    /// The size of each request.
    bytes: usize,
    /// Those of the first server.
    budgets: Budgets,
    /// The servers come first.
    nodes: Vec<Node>,
    servers: Vec<App>,
    clients: Vec<App>,
}

impl Service {
    fn start(
        path: Link,
        container_bytes: Option<usize>,
        bytes: usize,
        servers: Host,
        clients: Host,
    ) -> Self {
        log::info!("requests of {bytes} bytes, in containers of {container_bytes:?}");
        let ca = nodes::new_ca();
        let budgets = Budgets::new(container_bytes);
        let first_client = FIRST_HOST + servers;
        let mut nodes = Vec::new();
        let mut apps = Vec::new();
        for host in FIRST_HOST..first_client + clients {
            let mut config = Config {
                budgets: Budgets::new(container_bytes),
                ..Config::default()
            };
            if host == FIRST_HOST {
                config.budgets = budgets.clone();
            } else if host >= first_client {
                config.budgets = Budgets::new(None);
                for server in FIRST_HOST..first_client {
                    network::change_both(server, host, |link| *link = path);
                }
            }

            let builder = nodes::builder(&ca, host, FIRST_HOST, config);
            apps.push(builder.register("service").unwrap());
            nodes.push(builder.start().unwrap());
        }
        for node in &nodes {
            let peers = Ready::Peers(nodes.len() - 1);
            node.wait_ready(peers, LONG).unwrap();
        }

        Self {
            path,
            bytes,
            budgets,
            nodes,
            clients: apps.split_off(servers.into()),
            servers: apps,
        }
    }

    /// Returns true if one running request of each caller may exceed the inbox's limit, a quarter
    /// of which anybody may take. That limit follows the budget of the real process, so only a
    /// small container around the tests leads here.
    fn may_refuse(&self) -> bool {
        let callers = self.nodes.len() - 1;
        callers * self.bytes > Budgets::default().unread.limit() * 3 / 4
    }

    /// Returns ample time for so many requests on one path.
    fn time_for(&self, requests: usize) -> Duration {
        let bytes = requests * self.bytes;
        let round_trips = bytes.div_ceil(self.path.queue_bytes.min(512 << 10)) as u32;
        SLACK + 3 * self.path.time_for(bytes) + 6 * self.path.delay * round_trips
    }

    /// Returns false if the request was refused.
    fn ask(&self, rule: &'static str, client: &App, server: &NodeId, timeout: Duration) -> bool {
        let outcome = client.request(server, vec![0; self.bytes], timeout);
        judge(rule, &outcome, self.may_refuse())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.nodes.iter().for_each(Node::abort);
    }
}
