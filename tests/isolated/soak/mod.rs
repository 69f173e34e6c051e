//! Mixes everything that can go wrong on real connections, and checks the guarantees of the crate's
//! page.
//!
//! Seven nodes with three connections each talk through paths that delay and lose datagrams, and
//! whose MTU shrinks. Connections are evicted and replaced all the time. Readers pause, callers
//! give up, and writers abort. In each round, one of a node's three applications stalls until a
//! peer has filled every queue to it. In some rounds, connections break. After each round, the test
//! compares what the senders were told with what arrived, and measures the heap.
//!
//! `NODOSUM_SEED` chooses the faults and the calls, though not the timing of the threads.
//! `NODOSUM_SOAK_SECONDS` sets the duration; `./run endurance --for` uses it.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic and print, in their helpers too"
)]
#![cfg(all(feature = "ca", target_os = "linux"))]

mod actors;
mod books;

use std::{
    collections::BTreeSet,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use actors::Member;
use books::Books;
use kit::{
    nodes::Lab,
    path::Path,
    ports::free_addr,
    wait::{TIMEOUT, eventually, retry},
};
use nodosum::{
    ConnectionState, Profile, Ready,
    unversioned::{Rng, transport::Config},
};

use crate::ALLOCATOR;

const NODES: usize = 7;
const MAX_CONNECTIONS: usize = 3;

/// How long the callers begin new work in each round.
const ROUND: Duration = Duration::from_secs(2);

/// Every kind of round occurs twice in this many rounds.
const MIN_ROUNDS: usize = 6;

/// How much the heap of the idle cluster may grow. It varies by about half of this, because the
/// connections that remain after a round have carried different loads.
const MAX_GROWTH_BYTES: usize = 3 << 20;

pub(crate) fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn heap_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

fn start(lab: &Lab, books: &Arc<Books>, rng: &mut Rng) -> (Vec<Member>, Vec<Path>) {
    let mut members = Vec::new();
    let mut paths: Vec<Path> = Vec::new();
    for index in 0..NODES {
        let config = Config {
            // Shorter than the longest pause of a reader.
            drain_timeout: actors::LONGEST_PAUSE * 3 / 4,
            // A connection is replaced after 2 MiB.
            max_packets: 1 << 15,
            // Some nodes have a thread for each connection, and others share one.
            workers: index % 2,
            ..Config::default()
        };
        let bound = free_addr();
        let path = Path::seeded(bound, rng.u64());
        let builder = lab
            .builder(&format!("n{index}"))
            .profile(Profile::Lan)
            .transport(config)
            .max_connections(MAX_CONNECTIONS)
            .bind(bound)
            .advertise(path.addr)
            .seeds(paths.first().map(|first| first.addr.to_string()));
        members.push(Member::start(builder, books));
        paths.push(path);
    }

    for member in &members {
        member
            .node
            .wait_ready(Ready::Members(NODES), TIMEOUT)
            .unwrap();
        member.node.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    }
    (members, paths)
}

/// Lets all members talk to each other, on paths with new faults.
fn play_round(members: &[Member], paths: &[Path], breaks: bool, rng: &mut Rng) {
    for path in paths {
        path.set_loss([0, 1, 3, 5][rng.index(4)]);
        path.set_delay(rng.between(Duration::ZERO, Duration::from_millis(3)));
        path.set_max_bytes(usize::MAX);
    }

    let until = Instant::now() + ROUND;
    thread::scope(|scope| {
        for member in members {
            member.begin_round(scope, members, until, rng);
        }
        let sender = rng.index(NODES);
        let receiver = (sender + 1 + rng.index(NODES - 1)) % NODES;
        scope.spawn(move || members[sender].flood(&members[receiver], until));

        thread::sleep(rng.between(ROUND / 4, ROUND * 3 / 4));
        paths[rng.index(NODES)].set_max_bytes(1_300);
        if breaks {
            paths[rng.index(NODES)].rebind();
            paths[rng.index(NODES)].rebind();
        }
    });
}

/// Returns true if the member is within its limit, and has one connection to each of its peers.
fn is_at_rest(member: &Member) -> bool {
    let connections = member.node.connections();
    let peers: BTreeSet<_> = connections.iter().map(|it| &it.peer).collect();
    connections.len() <= MAX_CONNECTIONS && peers.len() == connections.len()
}

/// Fails unless the member is at rest, and all its peers answer.
fn check_connections(member: &Member) -> Result<(), String> {
    let node = &member.node;
    for peer in node.peers() {
        if let Err(error) = node.ping(&peer.node, TIMEOUT) {
            return Err(format!("{}: {error}", node.id()));
        }
    }

    if !is_at_rest(member) {
        return Err(format!("{} has {:?}", node.id(), node.connections()));
    }
    Ok(())
}

/// Returns how many handshakes have timed out so far, at either end.
fn handshake_timeouts(members: &[Member]) -> u64 {
    let errors = members.iter().map(|it| it.node.stats().connections.errors);
    errors
        .filter_map(|errors| errors.get("handshake_timeout").copied())
        .sum()
}

/// Waits until every broken connection is gone, so that the next round begins without one.
fn await_repair(members: &[Member]) {
    let repaired = retry(TIMEOUT, || members.iter().try_for_each(check_connections));
    assert_eq!(repaired, Ok(()));

    // No ping reaches a connection that broke during its handshake or its eviction. It ends only
    // after some seconds of silence, and the gap that it then reports belongs to this round.
    let changing = [ConnectionState::Handshaking, ConnectionState::Draining];
    eventually("no connection opens or drains", || {
        members
            .iter()
            .flat_map(|member| member.node.connections())
            .all(|connection| !changing.contains(&connection.state))
    });
}

#[test]
fn the_guarantees_hold_under_loss_eviction_aborts_timeouts_and_slow_readers() {
    let duration = Duration::from_secs(setting("NODOSUM_SOAK_SECONDS", 0));
    kit::alone_within(duration + 10 * TIMEOUT, || {
        let seed = setting("NODOSUM_SEED", 1);
        eprintln!("NODOSUM_SEED={seed}");

        let mut rng = Rng::new(seed);
        let books = Arc::new(Books::default());
        let lab = Lab::new("soak");
        let (members, paths) = start(&lab, &books, &mut rng);

        let began = Instant::now();
        let mut heaps = Vec::new();
        let mut unbroken_rounds = 0;
        while heaps.len() < MIN_ROUNDS || began.elapsed() < duration {
            let breaks = heaps.len() % 3 == 1;
            let timeouts_before = handshake_timeouts(&members);
            play_round(&members, &paths, breaks, &mut rng);
            await_repair(&members);

            // Loss alone can break a connection too. At 5 %, about one handshake in a thousand
            // misses its deadline, and the acceptor cannot know whether the dialler has already
            // sent messages.
            let has_broken = breaks || handshake_timeouts(&members) > timeouts_before;
            books.close_round(&members, has_broken);
            if !has_broken {
                unbroken_rounds += 1;
            }

            eventually("the cluster is at rest", || members.iter().all(is_at_rest));
            heaps.push(heap_bytes());
        }

        let totals = books.totals();
        let closed = |kind| -> u64 {
            let figures = members.iter().map(|it| it.node.stats().connections.closed);
            figures.filter_map(|closed| closed.get(kind).copied()).sum()
        };
        // Single rounds vary, so this compares the lowest values of the two halves.
        let (early, late) = heaps.split_at(heaps.len() / 2);
        let [early, late] = [early, late].map(|half| *half.iter().min().unwrap());
        eprintln!(
            "{} rounds in {:.0?}: {totals:?}, {} evictions, {} replacements, heap {} KiB then {} KiB",
            heaps.len(),
            began.elapsed(),
            closed("evicted") / 2,
            closed("duplicate") / 2,
            early >> 10,
            late >> 10,
        );

        totals.assert_everything_happened();
        assert!(closed("evicted") > 0);
        assert!(
            unbroken_rounds >= heaps.len() / 3,
            "handshakes time out so often that only {unbroken_rounds} rounds had to be free of losses"
        );
        assert!(late < early + MAX_GROWTH_BYTES, "{heaps:?}");
        members.into_iter().for_each(Member::shut_down);
    });
}
