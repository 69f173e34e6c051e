//! Tests nodes under heavy load: large transfers, very many requests, nodes that dial each other at
//! the same time, many handshakes at once, and a killed peer. Nothing may be lost, doubled or out
//! of order, and no thread or file descriptor may remain.
//!
//! `cargo test` runs a short version. `./run endurance` sets `NODOSUM_FULL` and runs everything. It
//! needs an otherwise idle machine, because its time limits are strict.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic and print, in their helpers too"
)]
#![cfg(target_os = "linux")]

use std::{
    io::{Read, Write},
    sync::{
        Arc, Barrier, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use kit::{
    nodes::{Lab, full_mesh},
    ports::free_addr,
    processes::Running,
    resources::{Held, descriptors, node_threads, resident_bytes},
    wait::{TIMEOUT, eventually, retry},
};
use nodosum::{
    App, ConnectionState, EventKind, Events, Identity, Node, NodeId, Profile, Ready, RequestError,
    SendErrorKind, Stream, unversioned::transport::Config,
};

const SECOND: Duration = Duration::from_secs(1);

/// The limit for the time that one request takes.
const LONGEST_REQUEST: Duration = SECOND;

/// Returns the limit for a handshake when several happen at the same time.
///
/// If the first datagram of a handshake is lost, the node sends it again after a second. The full
/// version must fail after such a loss, so its limit is below a second. The short version allows
/// the loss, so its limit is higher.
fn longest_handshake() -> Duration {
    if is_full() {
        SECOND / 2
    } else {
        SECOND * 9 / 10 + by_others()
    }
}

/// Additional time for the short version, because `cargo test` runs other tests at the same time.
fn by_others() -> Duration {
    if is_full() {
        Duration::ZERO
    } else {
        5 * SECOND
    }
}

fn is_full() -> bool {
    std::env::var_os("NODOSUM_FULL").is_some()
}

/// Returns `all` for the full version of a test and `little` for the short one.
fn amount(all: u64, little: u64) -> u64 {
    if is_full() { all } else { little }
}

/// Returns the time after which a test is taken to hang.
fn time_limit() -> Duration {
    Duration::from_secs(amount(7_200, 600))
}

// ---- what is left over

fn shut_down(nodes: &[Node]) {
    for node in nodes {
        let report = node.shutdown(10 * SECOND);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
    }
    for node in nodes {
        assert_eq!(node.status().transport.buffered_bytes, 0);
        assert_eq!(node.status().transport.worker_panics, 0);
    }
}

/// A random number generator that always gives the same numbers for the same seed.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        // The algorithm is xorshift64 (Marsaglia 2003).
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
}

// ---- much

/// Returns the byte at this position of the test data.
fn byte_at(at: u64) -> u8 {
    (at ^ (at >> 8) ^ (at >> 16) ^ (at >> 24)) as u8
}

fn fill(from: u64, buffer: &mut [u8]) {
    for (offset, byte) in buffer.iter_mut().enumerate() {
        *byte = byte_at(from + offset as u64);
    }
}

fn write_all(mut stream: &Stream, bytes: u64) {
    let mut buffer = vec![0; 90_001];
    let mut at = 0;
    while at < bytes {
        let count = buffer.len().min(usize::try_from(bytes - at).unwrap());
        fill(at, &mut buffer[..count]);
        stream.write_all(&buffer[..count]).unwrap();
        at += count as u64;
    }
    stream.finish();
}

/// Reads a stream to its end, checks each byte, and pauses now and then.
fn read_all(mut stream: &Stream) -> u64 {
    let (mut buffer, mut expected) = (vec![0; 70_000], vec![0; 70_000]);
    let (mut at, mut pause_at) = (0, 1 << 20);
    loop {
        let count = stream.read(&mut buffer).unwrap();
        if count == 0 {
            return at;
        }
        fill(at, &mut expected[..count]);
        assert!(buffer[..count] == expected[..count], "at {at}");
        at += count as u64;
        if at >= pause_at {
            pause_at += 1 << 20;
            // Simulates a reader that is busy with something else.
            thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn a_long_stream_passes_through_small_windows_while_the_reader_pauses() {
    kit::alone_within(time_limit(), || {
        let held = Held::now();
        let lab = Lab::new("endurance-windows");
        let config = || Config {
            stream_window: 64 << 10,
            ..Config::default()
        };
        let first = lab.builder("n1").transport(config()).start().unwrap();
        let seed = first.quic_addr().to_string();
        let second = lab.builder("n2").seed(seed).transport(config());
        let nodes = [first, second.start().unwrap()];
        full_mesh(&nodes, TIMEOUT);
        let here = nodes[0].register("bytes").unwrap();
        let there = nodes[1].register("bytes").unwrap();
        let bytes = amount(256, 8) << 20;
        let began = Instant::now();
        let opened = here.open_stream(nodes[1].id(), 10 * SECOND).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| write_all(&opened, bytes));
            let accepted = there.streams().recv_timeout(TIMEOUT).unwrap();
            assert_eq!(read_all(&accepted), bytes);
        });
        eprintln!("{} MiB in {:?}", bytes >> 20, began.elapsed());
        drop(opened);
        shut_down(&nodes);
        drop((here, there, nodes));
        held.assert_restored(TIMEOUT);
    });
}

/// Sends many requests, each with its own number. Returns the longest time that one of them took.
fn ask(app: &App, to: &NodeId, thread: u64, count: u64) -> Duration {
    let mut longest = Duration::ZERO;
    for round in 0..count {
        let number = thread << 32 | round;
        let began = Instant::now();
        let answer = app.request(to, number.to_be_bytes(), TIMEOUT);
        longest = longest.max(began.elapsed());
        assert_eq!(answer, Ok((!number).to_be_bytes().to_vec()));
    }
    longest
}

#[test]
fn the_requests_of_sixteen_threads_are_each_answered_once_and_soon() {
    kit::alone_within(time_limit(), || {
        const THREADS: u64 = 16;
        let held = Held::now();
        let nodes = Lab::new("endurance-requests").start(2);
        let here = nodes[0].register("orders").unwrap();
        let there = nodes[1].register("orders").unwrap();
        // Counts the requests that arrive, and adds up their payloads. Each payload is a different
        // number.
        let asked = Arc::new((AtomicU64::new(0), AtomicU64::new(0)));
        let counted = Arc::clone(&asked);
        there
            .on_inline_request(move |request| {
                let number = request.payload[..].try_into().map_err(|_| "no number")?;
                let number = u64::from_be_bytes(number);
                counted.0.fetch_add(1, Relaxed);
                counted.1.fetch_add(number, Relaxed);
                Ok((!number).to_be_bytes().to_vec())
            })
            .unwrap();
        // While the requests run, another thread sends messages. These must arrive in order.
        let messages = amount(200_000, 4_000);
        let (seen, order) = std::sync::mpsc::channel();
        there
            .on_inline_message(move |message| {
                let number = message.payload[..].try_into().unwrap();
                seen.send(u64::from_be_bytes(number)).unwrap();
            })
            .unwrap();
        let each = amount(1_000_000, 16_000) / THREADS;
        let to = nodes[1].id();
        let began = Instant::now();
        let longest = thread::scope(|scope| {
            scope.spawn(|| {
                for number in 0..messages {
                    here.send(to, number.to_be_bytes(), TIMEOUT).unwrap();
                }
            });
            let ask = |thread| {
                scope.spawn({
                    let here = &here;
                    move || ask(here, to, thread, each)
                })
            };
            let asking: Vec<_> = (0..THREADS).map(ask).collect();
            let longest = asking.into_iter().map(|thread| thread.join().unwrap());
            longest.max().unwrap()
        });
        eprintln!(
            "{} requests in {:?}, the longest {longest:?}",
            each * THREADS,
            began.elapsed()
        );
        assert!(longest < LONGEST_REQUEST + by_others(), "{longest:?}");
        for number in 0..messages {
            assert_eq!(order.recv_timeout(TIMEOUT), Ok(number));
        }
        assert_eq!(asked.0.load(Relaxed), each * THREADS);
        let numbers =
            (0..THREADS).flat_map(|thread| (0..each).map(move |round| thread << 32 | round));
        assert_eq!(asked.1.load(Relaxed), numbers.fold(0, u64::wrapping_add));
        let counts = nodes[0].status().transport;
        assert_eq!((counts.replies_late, counts.requests_given_up), (0, 0));
        shut_down(&nodes);
        drop((here, there, nodes));
        held.assert_restored(TIMEOUT);
    });
}

// ---- at once

/// Returns the side that opened the only connection of `node`. Returns `None` if `node` does not
/// have exactly one connection, or if this connection is not established.
fn the_connection(node: &Node) -> Option<nodosum::Side> {
    let connections = node.connections();
    let [connection] = &connections[..] else {
        return None;
    };
    let is_in_use = connection.state == ConnectionState::Established;
    connection.side.filter(|_| is_in_use)
}

/// Sends requests until `is_over` is set. After the first answer, no request may fail.
fn keep_asking(app: &App, to: &NodeId, answered: &AtomicU64, is_over: &AtomicBool) {
    while !is_over.load(Relaxed) {
        let is_first = answered.load(Relaxed) == 0;
        match app.request(to, "?", TIMEOUT) {
            Ok(_) => {
                answered.fetch_add(1, Relaxed);
            }
            // The nodes are not connected yet, or the other node has not registered the application
            // yet.
            Err(RequestError::NotConnected(_) | RequestError::NoHandler { .. }) if is_first => {
                thread::park_timeout(Duration::from_millis(1));
            }
            Err(error) => panic!("after {} answers: {error}", answered.load(Relaxed)),
        }
    }
}

/// Returns the events about other nodes that have arrived so far.
fn about_others(events: &Events) -> Vec<EventKind> {
    let mut seen = Vec::new();
    while let Ok(event) = events.receiver().recv_timeout(Duration::ZERO) {
        if !matches!(event.kind, EventKind::Ready) {
            seen.push(event.kind);
        }
    }
    seen
}

/// Starts two nodes at nearly the same time, each with the other as its seed. Only one connection
/// may remain.
fn dial_each_other(lab: &Lab, delays: [Duration; 2]) {
    let addrs = [free_addr(), free_addr()];
    let builders = [0, 1].map(|index: usize| {
        let name = if index == 0 { "n1" } else { "n2" };
        let builder = lab.builder(name).bind(addrs[index]);
        let local = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        builder
            .gossip_bind(local)
            .seed(addrs[1 - index].to_string())
    });
    let events = builders.each_ref().map(nodosum::Builder::events);
    let together = Barrier::new(2);
    let started: Vec<(Node, App)> = thread::scope(|scope| {
        let start = |(builder, delay): (nodosum::Builder, Duration)| {
            let together = &together;
            scope.spawn(move || {
                together.wait();
                thread::sleep(delay);
                let node = builder.start().unwrap();
                let app = node.register("orders").unwrap();
                app.on_inline_request(|request| Ok(request.payload.clone()))
                    .unwrap();
                (node, app)
            })
        };
        let starting: Vec<_> = builders.into_iter().zip(delays).map(start).collect();
        starting
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });
    let (nodes, apps): (Vec<Node>, Vec<App>) = started.into_iter().unzip();
    let is_over = AtomicBool::new(false);
    let answered = [AtomicU64::new(0), AtomicU64::new(0)];
    thread::scope(|scope| {
        let asking = [0, 1].map(|index: usize| {
            let (app, to) = (&apps[index], nodes[1 - index].id());
            let (answered, is_over) = (&answered[index], &is_over);
            scope.spawn(move || keep_asking(app, to, answered, is_over))
        });
        full_mesh(&nodes, TIMEOUT);
        eventually("both have one connection, and it is the same", || {
            let sides = [the_connection(&nodes[0]), the_connection(&nodes[1])];
            matches!(sides, [Some(one), Some(other)] if one != other)
        });
        eventually("both are told of the other", || {
            nodes.iter().all(|node| node.status().members.alive == 2)
        });
        for (app, to) in apps.iter().zip([nodes[1].id(), nodes[0].id()]) {
            for _ in 0..10 {
                app.request(to, "!", TIMEOUT).unwrap();
            }
        }
        eventually("both have asked all the while", || {
            answered.iter().all(|count| count.load(Relaxed) > 0)
        });
        is_over.store(true, Relaxed);
        for thread in asking {
            thread.join().unwrap();
        }
    });
    for (events, node) in events.iter().zip(&nodes) {
        let seen = about_others(events);
        let ups = seen
            .iter()
            .filter(|kind| matches!(kind, EventKind::MemberUp { .. }));
        let connects = seen
            .iter()
            .filter(|kind| matches!(kind, EventKind::Connected { .. }));
        let counts = (ups.count(), connects.count(), seen.len());
        assert_eq!(counts, (1, 1, 2), "{}: {seen:?}", node.id());
    }
    shut_down(&nodes);
}

#[test]
fn nodes_that_dial_each_other_keep_one_connection_and_lose_nothing() {
    kit::alone_within(time_limit(), || {
        let held = Held::now();
        let lab = Lab::new("endurance-dials");
        let mut random = Random(0x9e37_79b9_7f4a_7c15);
        let rounds = amount(2_000, 10);
        let began = Instant::now();
        for round in 0..rounds {
            let delays = [0, 1].map(|_| Duration::from_micros(random.next() % 5_001));
            if round % 100 == 0 {
                eprintln!("round {round} of {rounds} after {:?}", began.elapsed());
            }
            dial_each_other(&lab, delays);
        }
        held.assert_restored(TIMEOUT);
    });
}

/// Connects `count` nodes to one node at the same time. Returns the longest time that one of them
/// needed.
fn connect_at_once(lab: &Lab, count: usize) -> Duration {
    let first = lab.builder("n00").start().unwrap();
    let seed = first.quic_addr().to_string();
    let names = (1..=count).map(|index| format!("n{index:02}"));
    // Each new node may have only one connection, so the new nodes do not connect to each other.
    let builders = names.map(|name| lab.builder(&name).max_connections(1).seed(&seed));
    let together = Barrier::new(count);
    let began: Vec<(Node, Duration)> = thread::scope(|scope| {
        let start = |builder: nodosum::Builder| {
            let together = &together;
            scope.spawn(move || {
                together.wait();
                let began = Instant::now();
                let node = builder.start().unwrap();
                node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
                (node, began.elapsed())
            })
        };
        let starting: Vec<_> = builders.map(start).collect();
        starting
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });
    let longest = began.iter().map(|(_, took)| *took).max().unwrap();
    let mut nodes: Vec<Node> = began.into_iter().map(|(node, _)| node).collect();
    nodes.push(first);
    shut_down(&nodes);
    longest
}

#[test]
fn handshakes_at_the_same_time_do_not_stall() {
    kit::alone_within(time_limit(), || {
        let held = Held::now();
        let lab = Lab::new("endurance-handshakes");
        for (count, rounds) in [(4, amount(500, 5)), (16, amount(125, 1))] {
            let mut all: Vec<Duration> =
                (0..rounds).map(|_| connect_at_once(&lab, count)).collect();
            all.sort_unstable();
            let (median, longest) = (all[all.len() / 2], all[all.len() - 1]);
            eprintln!(
                "{count} at once, {rounds} times: the last after {median:?}, at most {longest:?}"
            );
            assert!(
                longest < longest_handshake(),
                "{count} at once: {longest:?}"
            );
        }
        held.assert_restored(TIMEOUT);
    });
}

// ---- again and again

/// The resources that a node uses while it is idle. They must stay the same when a test repeats an
/// action.
#[derive(Debug, PartialEq, Eq)]
struct Resources {
    threads: usize,
    descriptors: usize,
    members: usize,
    connections: usize,
    seeds: usize,
}

impl Resources {
    fn of(node: &Node) -> Self {
        Self {
            threads: node_threads().len(),
            descriptors: descriptors().len(),
            members: node.members().len(),
            connections: node.connections().len(),
            seeds: node.status().seeds.len(),
        }
    }
}

fn resident_mib() -> f64 {
    resident_bytes() as f64 / f64::from(1 << 20)
}

/// Runs `act` many times. Then checks that the node uses the same resources as before, and hardly
/// more memory.
///
/// Before the first measurement, this function runs `act` a few times, because some caches fill up
/// only once.
fn again_and_again(node: &Node, what: &str, times: u64, mut act: impl FnMut()) {
    let idle = descriptors().len();
    (0..times / 10).for_each(|_| act());
    eventually("all sockets are closed", || descriptors().len() == idle);
    let mut before = Resources::of(node);
    // Waits, because some threads or connections may still be ending.
    eventually("nothing changes any more", || {
        thread::park_timeout(Duration::from_millis(100));
        let last = std::mem::replace(&mut before, Resources::of(node));
        last == before
    });
    let resident = resident_mib();
    let began = Instant::now();
    (0..times).for_each(|_| act());
    let took = began.elapsed();
    let restored = retry(TIMEOUT, || {
        let now = Resources::of(node);
        if now == before { Ok(()) } else { Err(now) }
    });
    assert_eq!(restored, Ok(()), "before: {before:?}");
    let grown = resident_mib() - resident;
    eprintln!("{times} {what} in {took:?}: {before:?} as before, memory {grown:+.1} MiB");
    assert!(grown < 5.0, "{grown:+.1} MiB");
}

#[test]
fn repeated_visits_leave_nothing_behind() {
    kit::alone_within(time_limit(), || {
        let held = Held::now();
        let lab = Lab::new("endurance-visits");
        let host = lab.builder("n1").start().unwrap();
        let seed = host.quic_addr().to_string();
        let visitor = lab.identity("n2");
        again_and_again(&host, "visits", amount(10_000, 100), || {
            let visitor = Node::builder(visitor.clone()).profile(Profile::Local);
            let visitor = visitor.seed(&seed).start().unwrap();
            visitor.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
            visitor.abort();
        });
        shut_down(&[host]);
        held.assert_restored(TIMEOUT);
    });
}

#[test]
fn repeated_failed_dials_leave_nothing_behind() {
    kit::alone_within(time_limit(), || {
        let held = Held::now();
        let lab = Lab::new("endurance-refusals");
        let identity = lab.identity("n1");
        let print = identity.certificate_fingerprint();
        let node = Node::builder(identity).start().unwrap();
        // Three seeds that cannot be joined: a node of another authority, a node that denies this
        // node's certificate, and a port without a node.
        let others = Lab::new("endurance-refusals");
        let stranger = others.builder("n2").start().unwrap();
        let denying = lab.builder("n3").start().unwrap();
        denying.set_denied([print]).unwrap();
        let nobody = free_addr();
        let seeds = [stranger.quic_addr(), denying.quic_addr(), nobody];
        let seeds = seeds.map(|addr| addr.to_string());
        let times = amount(10_000, 90).div_ceil(3);
        again_and_again(&node, "dials of all three", times, || {
            node.join_cluster(&seeds, TIMEOUT).unwrap_err();
        });
        let dials = node.stats().connections.dials;
        eprintln!("dials: {dials:?}");
        for kind in ["tls", "denied", "refused"] {
            assert!(dials[kind] >= amount(3_333, 30), "{kind}");
        }
        assert_eq!(dials.get("ok"), None);
        shut_down(&[node, stranger, denying]);
        held.assert_restored(TIMEOUT);
    });
}

// ---- and then it is gone

/// How and when a call ended after the peer was killed.
#[derive(Debug)]
struct Ended {
    call: &'static str,
    at: Instant,
    error: String,
    is_typed: bool,
}

#[test]
fn every_call_ends_with_its_error_when_the_peer_is_killed_under_load() {
    kit::alone_within(time_limit(), || {
        let held = Held::now();
        let lab = kit::processes::Site::new(crate::PROGRAM, "endurance-kill");
        lab.certify("n1");
        let mut victim = lab.node("n2").flags(&["--profile", "local"]);
        victim.start();
        let identity = Identity::from_dir(lab.path("n1")).unwrap();
        let builder = Node::builder(identity).profile(Profile::Local);
        let node = builder.seed(&victim.quic).start().unwrap();
        node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
        let to = &kit::nodes::id("n2");
        let events = node.events();
        let app = node.register("echo").unwrap();
        let acceptor = Running::script(&victim, &["accept", "--app", "stalls"], "exec sleep 600");
        let stalls = node.client("stalls").unwrap();
        stalls.wait_for_members(1, TIMEOUT).unwrap();
        let answered = AtomicU64::new(0);
        let ended = Mutex::new(Vec::new());
        let end = |call, error: String, is_typed| {
            let at = Instant::now();
            ended.lock().unwrap().push(Ended {
                call,
                at,
                error,
                is_typed,
            });
        };
        let of_request = |error: RequestError| {
            let is_typed = matches!(
                error,
                RequestError::Disconnected { .. } | RequestError::NotConnected(_)
            );
            (error.to_string(), is_typed)
        };
        let of_send = |error: SendErrorKind| {
            let is_typed = matches!(
                error,
                SendErrorKind::Disconnected { .. } | SendErrorKind::NotConnected(_)
            );
            (error.to_string(), is_typed)
        };
        let (killed_at, dead_at) = thread::scope(|scope| {
            // A panic in this scope must kill the peer too, or the threads below would never stop.
            let mut victim = victim;
            for _ in 0..16 {
                scope.spawn(|| {
                    let error = loop {
                        match app.request(to, "?", TIMEOUT) {
                            Ok(_) => answered.fetch_add(1, Relaxed),
                            Err(error) => break error,
                        };
                    };
                    let (error, is_typed) = of_request(error);
                    end("request", error, is_typed);
                });
            }
            scope.spawn(|| {
                let error = loop {
                    let pending = app.request_async(to, vec![1; 100_000], TIMEOUT);
                    match pending.and_then(nodosum::PendingReply::wait) {
                        Ok(_) => answered.fetch_add(1, Relaxed),
                        Err(error) => break error,
                    };
                };
                let (error, is_typed) = of_request(error);
                end("a large request", error, is_typed);
            });
            scope.spawn(|| {
                let error = loop {
                    let (told, outcome) = std::sync::mpsc::channel();
                    let then = move |outcome| told.send(outcome).unwrap();
                    let asked = app.request_then(to, "?", TIMEOUT, then);
                    let outcome = asked.and_then(|()| outcome.recv_timeout(TIMEOUT).unwrap());
                    match outcome {
                        Ok(_) => answered.fetch_add(1, Relaxed),
                        Err(error) => break error,
                    };
                };
                let (error, is_typed) = of_request(error);
                end("a function", error, is_typed);
            });
            scope.spawn(|| {
                // Nobody reads these messages, so `send` soon waits for free space.
                let error = loop {
                    if let Err(error) = app.send(to, vec![2; 50_000], TIMEOUT) {
                        break error.kind;
                    }
                };
                let (error, is_typed) = of_send(error);
                end("send", error, is_typed);
            });
            scope.spawn(|| {
                // The peer never answers on this stream, so `read` waits.
                let stream = stalls.open_stream(to, TIMEOUT).unwrap();
                stream.set_read_timeout(Some(TIMEOUT));
                (&stream).write_all(b"hello").unwrap();
                let error = (&stream).read(&mut [0; 1]).unwrap_err();
                let is_typed = error.kind() == std::io::ErrorKind::ConnectionAborted;
                end("read", error.to_string(), is_typed);
            });
            scope.spawn(|| {
                let stream = stalls.open_stream(to, TIMEOUT).unwrap();
                stream.set_write_timeout(Some(TIMEOUT));
                let error = loop {
                    if let Err(error) = (&stream).write(&[3; 10_000]) {
                        break error;
                    }
                };
                let is_typed = error.kind() == std::io::ErrorKind::ConnectionAborted;
                end("write", error.to_string(), is_typed);
            });
            eventually("requests are answered", || answered.load(Relaxed) > 2_000);
            let killed_at = Instant::now();
            victim.kill();
            let is_death = |kind| matches!(kind, EventKind::MemberDead { .. });
            while !is_death(events.receiver().recv_timeout(TIMEOUT).unwrap().kind) {}
            (killed_at, Instant::now())
        });
        let ended = ended.into_inner().unwrap();
        assert_eq!(ended.len(), 21);
        let noticed = dead_at - killed_at;
        assert!(noticed < 4 * SECOND + by_others(), "dead after {noticed:?}");
        for Ended {
            call,
            at,
            error,
            is_typed,
        } in &ended
        {
            let after = at.saturating_duration_since(killed_at);
            assert!(*is_typed, "{call}: {error}");
            // The killed peer's host reports that its port is closed. The node waits one more
            // second for a sign of life before it ends the connection. A call that has sent nothing
            // yet then waits for the next connection, until the member is dead.
            let limit = match error.starts_with("no connection") {
                true => dead_at + SECOND / 2,
                false => killed_at + 2 * SECOND,
            };
            assert!(*at < limit + by_others(), "{call} after {after:?}: {error}");
        }
        let last = ended.iter().map(|ended| ended.at).max().unwrap();
        eprintln!("the last call ended {:?} after the kill", last - killed_at);
        let report = node.shutdown(10 * SECOND);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
        drop((app, stalls, acceptor, node));
        held.assert_restored(TIMEOUT);
    });
}
