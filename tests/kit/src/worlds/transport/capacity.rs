//! Judges a transfer by what its path can carry: alone, beside readers that pause at full speed, or
//! beside large messages that nobody takes.
//!
//! The twins of the [aftermath](super::aftermath) would share a defect that slows every connection.
//! These nodes are new too, and have the path to themselves. Their windows, messages and container
//! are a sixteenth of the usual size, which keeps a run cheap.

use std::{
    io::{Read as _, Write as _},
    thread,
    time::Duration,
};

use nodosum::{
    App, Node, Ready, Stream,
    unversioned::{
        Rng,
        transport::{Budgets, Config},
    },
};

use super::{
    kernel::{
        network::{self, Host, Link},
        now,
    },
    nodes::{self, LONG},
    process::count,
};
use crate::{sim::Group, worlds::random::Draw as _};

const SCALE: usize = 16;
const WINDOW_BYTES: usize = (512 << 10) / SCALE;
const MESSAGE_BYTES: usize = (16 << 20) / SCALE;
const CONTAINER_BYTES: usize = (128 << 20) / SCALE;
const BUDGET_BYTES: usize = CONTAINER_BYTES / 4;

/// What LIMITS allows a receiver to hold, beside its inbox and what is in flight when a window
/// shrinks.
const MAX_HELD_BYTES: usize = BUDGET_BYTES * 3 / 2;

const RECEIVER: Host = 110;

/// Enough for all that the windows allow to arrive on the slowest path.
const FILL_TIME: Duration = Duration::from_secs(3);

pub(super) fn check(path: Link, rng: &mut Rng) {
    match rng.index(6) {
        0 => beside_large_messages(&Star::start(path, 8), rng),
        1 | 2 => beside_paused_readers(&Star::start(path, 2), rng),
        _ => Star::start(path, 1).expect_rate("a transfer fills its path", 8 * WINDOW_BYTES),
    }
}

fn beside_paused_readers(star: &Star, rng: &mut Rng) {
    let mut paused = Vec::new();
    let mut read_bytes = 0;
    let mut pause_another = || {
        let mut stream = star.open_feed(paused.len() % star.senders.len());
        let bytes = WINDOW_BYTES / 4 + rng.index(WINDOW_BYTES / 2);
        stream.read_exact(&mut vec![0; bytes]).unwrap();
        thread::sleep(4 * star.path.delay + star.path.time_for(2 * WINDOW_BYTES));
        paused.push(stream);
        read_bytes += bytes;
        star.arrived_bytes() - read_bytes
    };

    while pause_another() < BUDGET_BYTES {}
    let before = star.arrived_bytes();
    star.expect_rate("paused readers leave another its window", WINDOW_BYTES);
    let measured_bytes = star.arrived_bytes() - before;

    for _ in 0..BUDGET_BYTES / WINDOW_BYTES * 3 / 2 {
        let held = pause_another() - measured_bytes;
        // QUIC's count includes the headers and the pings.
        assert!(
            held < MAX_HELD_BYTES * 5 / 4,
            "readers that pause at full speed hold {held} bytes"
        );
    }
}

fn beside_large_messages(star: &Star, rng: &mut Rng) {
    let bytes = rng.pick(&[MESSAGE_BYTES * 7 / 8, MESSAGE_BYTES]);
    for (number, sender) in star.senders.iter().enumerate() {
        sender
            .send(star.nodes[0].id(), vec![number as u8; bytes], LONG)
            .unwrap();
    }
    thread::sleep(FILL_TIME);

    count(Group::Applied, "large messages keep to the budget");
    let held = star.arrived_bytes() - star.receiver.inbox_bytes();
    assert!(
        held < MAX_HELD_BYTES * 5 / 4,
        "large messages exceed the budget: {held} bytes wait"
    );
    star.expect_rate("large messages leave a stream its window", WINDOW_BYTES);

    let began_at = now();
    for _ in &star.senders {
        let message = star.receiver.messages().recv_timeout(LONG).unwrap();
        assert!(
            message.payload == vec![message.payload[0]; bytes],
            "a payload is damaged"
        );
    }
    let took = now() - began_at;
    assert!(
        took < star.time_for(star.senders.len() * bytes, WINDOW_BYTES),
        "large messages wait in vain: {took:?}"
    );
}

/// One receiver, and senders that each have `path` to it.
struct Star {
    path: Link,
    /// The receiver comes first.
    nodes: Vec<Node>,
    receiver: App,
    senders: Vec<App>,
}

impl Star {
    fn start(path: Link, senders: Host) -> Self {
        let ca = nodes::new_ca();
        let mut nodes = Vec::new();
        let mut apps = Vec::new();
        for host in RECEIVER..=RECEIVER + senders {
            let mut config = Config {
                stream_window: WINDOW_BYTES as u64,
                max_message_bytes: MESSAGE_BYTES,
                budgets: Budgets::new(None),
                ..Config::default()
            };
            config.connection_window /= SCALE as u64;
            if host == RECEIVER {
                config.budgets = Budgets::new(Some(CONTAINER_BYTES));
            } else {
                network::change_both(RECEIVER, host, |link| *link = path);
            }

            let builder = nodes::builder(&ca, host, RECEIVER, config);
            apps.push(builder.register("star").unwrap());
            nodes.push(builder.start().unwrap());
        }
        for node in &nodes {
            node.wait_ready(Ready::Peers(senders.into()), LONG).unwrap();
        }

        Self {
            path,
            nodes,
            receiver: apps.remove(0),
            senders: apps,
        }
    }

    /// Does not trust the budget's own count.
    fn arrived_bytes(&self) -> usize {
        self.nodes[0]
            .connections()
            .iter()
            .map(|it| it.received_bytes as usize)
            .sum()
    }

    /// Returns the reader's end of a stream whose writer always has more than a window.
    fn open_feed(&self, sender: usize) -> Stream {
        self.open(sender, 4 * WINDOW_BYTES)
    }

    fn open(&self, sender: usize, bytes: usize) -> Stream {
        let mut writer = self.senders[sender]
            .open_stream(self.nodes[0].id(), LONG)
            .unwrap();
        thread::spawn(move || writer.write_all(&vec![0; bytes]));
        let reader = self.receiver.streams().recv_timeout(LONG).unwrap();
        reader.set_read_timeout(Some(LONG));
        reader
    }

    /// Returns the time for `bytes` at a third of what the path carries with `window` bytes in
    /// flight.
    fn time_for(&self, bytes: usize, window: usize) -> Duration {
        let round_trips = bytes.div_ceil(window) as u32;
        3 * self
            .path
            .time_for(bytes)
            .max(2 * self.path.delay * round_trips)
    }

    /// Takes the best part of a transfer, because a start and a loss at a short queue both cost
    /// round trips.
    fn expect_rate(&self, rule: &'static str, window: usize) {
        const PARTS: usize = 8;

        count(Group::Applied, rule);
        let mut part = vec![0; 16 * WINDOW_BYTES];
        let allowed = self.time_for(part.len(), window.min(self.path.queue_bytes));
        let mut reader = self.open(0, PARTS * part.len());
        let mut times = Vec::new();
        while times.last().is_none_or(|took| *took > allowed) {
            assert!(
                times.len() < PARTS,
                "it is not true that {rule}: {times:.1?} instead of {allowed:.1?} on {:?}",
                self.path
            );
            let began_at = now();
            reader.read_exact(&mut part).unwrap();
            times.push(now() - began_at);
        }

        drop(reader);
        thread::sleep(4 * self.path.delay + allowed);
    }
}

impl Drop for Star {
    fn drop(&mut self) {
        self.nodes.iter().for_each(Node::abort);
    }
}
