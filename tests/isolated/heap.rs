//! Fills the limits of LIMITS with the smallest items, and compares them with what the heap
//! really holds.
//!
//! The allocator counts for the whole process, so each figure covers both nodes.

use std::{
    io::{Read as _, Write as _},
    time::Duration,
};

use nodosum::{
    App, NodeId, Profile, RequestError,
    testing::{Cluster, TIMEOUT, eventually},
};

use crate::ALLOCATOR;

const MIB: usize = 1 << 20;

/// What glibc adds to a small block on average.
const BLOCK_OVERHEAD_BYTES: usize = 16;

/// What no limit counts when all are full: the last request beyond each, quiche's pieces, and the
/// buffers for sockets.
const UNCOUNTED_BYTES: usize = 2 * MIB;

/// A sender that finds no room for this long has filled everything on its way.
const FULL_AFTER: Duration = Duration::from_secs(1);

/// The first window of a stream.
const WINDOW_BYTES: usize = 512 << 10;

fn heap_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    let blocks = stats.allocations - stats.deallocations;
    stats.bytes_allocated - stats.bytes_deallocated + blocks * BLOCK_OVERHEAD_BYTES
}

/// Two nodes whose application reads nothing.
struct Pair {
    cluster: Cluster<App>,
    heap_at_start: usize,
}

impl Pair {
    fn start() -> Self {
        let cluster = Cluster::run(2, |_, builder| {
            let app = builder.register("idle")?;
            Ok((builder.profile(Profile::Lan).start()?, app))
        });
        Self {
            cluster,
            heap_at_start: heap_bytes(),
        }
    }

    fn sender(&self) -> &App {
        self.cluster.program("n1")
    }

    fn receiver(&self) -> &NodeId {
        self.cluster.node("n2").id()
    }

    fn growth(&self) -> usize {
        heap_bytes().saturating_sub(self.heap_at_start)
    }

    /// Waits for a round trip, so that what was written before has left in a packet of its own.
    fn let_it_leave(&self) {
        let node = self.cluster.node("n1");
        node.ping(self.receiver(), TIMEOUT).unwrap();
    }
}

fn unread_messages() -> usize {
    let pair = Pair::start();
    // Messages that arrive one by one cost most. Later ones are gathered.
    for _ in 0..10_000 {
        pair.sender().send(pair.receiver(), [], TIMEOUT).unwrap();
        pair.let_it_leave();
    }
    while pair.sender().send(pair.receiver(), [], FULL_AFTER).is_ok() {}
    pair.growth()
}

fn unanswered_requests() -> usize {
    let pair = Pair::start();
    pair.cluster.pause("n2");

    let mut replies = Vec::new();
    loop {
        match pair.sender().try_request(pair.receiver(), [], TIMEOUT) {
            Ok(reply) => replies.push(reply),
            Err(RequestError::Busy(_)) => break,
            Err(error) => panic!("{error}"),
        }
    }
    let growth = pair.growth();
    pair.cluster.resume("n2");
    growth
}

/// Fills the budget for running requests, the inbox, and the way there. The handler never replies.
fn requests_to_a_stuck_handler(payload_bytes: usize) -> usize {
    let pair = Pair::start();
    let (keep, _kept) = crossbeam_channel::bounded(1_024);
    let server = pair.cluster.program("n2");
    server
        .on_request_later(1, move |request, responder| {
            drop(keep.send((request, responder)))
        })
        .unwrap();

    let payload = vec![0; payload_bytes];
    let ask = || {
        pair.sender()
            .try_request_then(pair.receiver(), &payload, TIMEOUT, drop)
    };
    while kit::wait::retry(FULL_AFTER, ask).is_ok() {}
    pair.growth()
}

/// Writes a window in pieces of `piece_bytes` that arrive one by one.
fn unread_stream(piece_bytes: usize) -> usize {
    let pair = Pair::start();
    let mut stream = pair.sender().open_stream(pair.receiver(), TIMEOUT).unwrap();
    for _ in 0..WINDOW_BYTES / piece_bytes {
        stream.write_all(&vec![0; piece_bytes]).unwrap();
        pair.let_it_leave();
    }
    pair.growth()
}

/// Returns the growth of the heap, and what a reader counts against its capacity.
fn shared_state() -> (usize, usize) {
    let mut pair = Pair::start();
    let owner = pair.cluster.node("n1").state();
    owner
        .update(|own| (0..4_096).for_each(|key| own.set(&format!("{key:x}"), [0])))
        .unwrap();
    owner.wait_replicated(TIMEOUT).unwrap();
    // The stats follow a moment after the map.
    let held_bytes = || pair.cluster.node("n2").state().stats().held_bytes;
    eventually("the map is counted", || held_bytes() > 0);
    let counted = held_bytes();

    // The owner has the same map. So the difference that the reader makes is what it frees when the
    // owner is gone.
    drop(owner);
    pair.cluster.pause("n2");
    pair.cluster.crash("n1");
    let with_map = heap_bytes();
    pair.cluster.resume("n2");
    let reader = pair.cluster.node("n2").state();
    eventually("the map is dropped", || reader.stats().held_bytes == 0);
    (with_map.saturating_sub(heap_bytes()), counted)
}

#[test]
fn the_smallest_items_take_what_the_manual_says() {
    kit::alone(|| {
        let (state, counted) = shared_state();
        assert!(state > counted / 2, "the test has not seen the map go");

        let rows = [
            ("shared state", state, counted),
            // The queue, the window and the inbox.
            ("unread messages", unread_messages(), 4 * MIB),
            // The requests in flight, and those that wait for room.
            ("unanswered requests", unanswered_requests(), 5 * MIB),
            // Running, in the inbox, in a window that has grown, in the send queue, and waiting for
            // room.
            (
                "requests to a stuck handler",
                requests_to_a_stuck_handler(60_000),
                (16 + 1 + 16 + 1 + 4) * MIB + UNCOUNTED_BYTES,
            ),
            (
                "a stream of 1 KiB pieces",
                unread_stream(1_024),
                2 * WINDOW_BYTES,
            ),
            (
                "a stream of 32 B pieces",
                unread_stream(32),
                10 * WINDOW_BYTES,
            ),
        ];
        for (what, bytes, limit) in rows {
            println!("{what}: {} KiB of {}", bytes >> 10, limit >> 10);
        }
        for (what, bytes, limit) in rows {
            assert!(bytes <= limit, "{what}: {bytes} bytes instead of {limit}");
        }
    });
}

#[test]
fn single_bytes_take_what_the_manual_says_and_all_arrive() {
    /// What quiche adds to each piece, with a margin for the rest of the two nodes.
    const MAX_PIECE_BYTES: usize = 256;

    kit::alone(|| {
        let written: Vec<u8> = (0..=u8::MAX).cycle().take(16 << 10).collect();
        let pair = Pair::start();
        let mut writer = pair.sender().open_stream(pair.receiver(), TIMEOUT).unwrap();
        for byte in &written {
            writer.write_all(&[*byte]).unwrap();
            pair.let_it_leave();
        }

        let piece_bytes = pair.growth() / written.len();
        println!("a stream of single bytes: {piece_bytes} bytes for each");
        assert!(piece_bytes <= MAX_PIECE_BYTES, "{piece_bytes}");

        // A stream fails with its connection, so this also shows that the connection has stayed.
        writer.finish();
        let streams = pair.cluster.program("n2").streams();
        let mut reader = streams.recv_timeout(TIMEOUT).unwrap();
        let mut read = Vec::new();
        reader.read_to_end(&mut read).unwrap();
        assert_eq!(read, written);
    });
}
