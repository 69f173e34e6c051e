//! Counts the packets that calls take, because each costs a system call at both ends.
//!
//! A busy host makes timers fire and threads pause, which adds packets. So a test repeats its
//! measurement until one attempt keeps to the limit. Without the mechanism under test, none does.
//! If no attempt of a whole minute got the CPU promptly, the test cannot tell, and says so.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{fs, thread, time::Duration};

use nodosum::{App, EventKind, Node, NodeId, unversioned::transport::Config};

use kit::{
    nodes::{Lab, await_event, full_mesh},
    wait::{TIMEOUT, eventually, for_a_while, retry},
};

/// What two hosts on Ethernet get.
const PACKET_BYTES: usize = 1_452;

const MILLISECOND: Duration = Duration::from_millis(1);

struct Pair {
    nodes: [Node; 2],
    here: App,
    there: App,
}

impl Pair {
    fn new(cluster: &str) -> Self {
        let lab = Lab::new(cluster);
        let config = Config {
            max_datagram_bytes: PACKET_BYTES,
            ..Config::default()
        };
        let first = lab.builder("n1").transport(config.clone()).start().unwrap();
        let second = lab.builder("n2").transport(config);
        let second = second.seed(first.quic_addr().to_string()).start().unwrap();

        let nodes = [first, second];
        let [here, there] = nodes.each_ref().map(|node| node.register("a").unwrap());
        full_mesh(&nodes, TIMEOUT);
        Self { nodes, here, there }
    }

    fn to(&self) -> &NodeId {
        self.nodes[1].id()
    }

    fn packets(&self) -> u64 {
        let connections = self.nodes.iter().flat_map(Node::connections);
        connections.map(|it| it.sent_packets).sum()
    }

    /// Checks that `round` takes at most `max` packets on average, in both directions together.
    #[track_caller]
    fn assert_packets(&self, max: f64, mut round: impl FnMut()) {
        const ROUNDS: u32 = 40;
        let mut least_wait = Duration::MAX;
        let outcome = retry(TIMEOUT, || {
            let before = self.packets();
            let waited = time_without_cpu();
            for _ in 0..ROUNDS {
                round();
            }
            least_wait = least_wait.min(time_without_cpu() - waited);

            let each = (self.packets() - before) as f64 / f64::from(ROUNDS);
            if each > max {
                return Err(each);
            }
            Ok(())
        });
        if outcome.is_err() && least_wait > ROUNDS * MILLISECOND {
            return kit::skip("this host is too busy for timers of a few milliseconds");
        }
        assert_eq!(outcome, Ok(()), "more than {max} packets a round");
    }
}

/// Returns how long this thread has waited for a CPU so far, or zero if the system does not say.
fn time_without_cpu() -> Duration {
    let stats = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanoseconds = stats.split(' ').nth(1).map_or(0, |it| it.parse().unwrap());
    Duration::from_nanos(nanoseconds)
}

#[test]
fn the_messages_of_a_burst_share_packets_and_the_last_one_waits_for_nothing() {
    if Config::default().workers > 0 {
        return kit::skip("a worker of many connections packs no bursts");
    }
    let pair = Pair::new("burst");
    let there = pair.there.clone();
    thread::spawn(move || {
        for message in there.messages() {
            there.send(&message.from, message.payload, TIMEOUT).unwrap();
        }
    });

    pair.assert_packets(12.0, || {
        for number in 0..16 {
            pair.here.send(pair.to(), [number; 64], TIMEOUT).unwrap();
        }
        for number in 0..16 {
            let echo = pair.here.messages().recv_timeout(TIMEOUT).unwrap();
            assert_eq!(echo.payload, [number; 64]);
        }
    });
}

#[test]
fn messages_share_packets_although_their_receipts_are_polled() {
    const MESSAGES: usize = 200;

    if Config::default().workers > 0 {
        return kit::skip("a worker of many connections packs no bursts");
    }
    let pair = Pair::new("polls");
    pair.there.on_message(1, drop).unwrap();

    pair.assert_packets(MESSAGES as f64 / 2.0, || {
        let mut last = None;
        for _ in 0..MESSAGES {
            let receipt = pair.here.send_async(pair.to(), [0; 64], TIMEOUT).unwrap();
            let _ = receipt.wait(Duration::ZERO);
            last = Some(receipt);
        }
        let last = last.unwrap();
        eventually("polls alone learn the outcome", || {
            last.wait(Duration::ZERO).is_ok()
        });
    });
}

#[test]
fn acknowledgements_ride_on_requests_and_replies_of_any_medium_size() {
    let pair = Pair::new("ride");
    pair.there
        .on_inline_request(|request| Ok(request.payload.clone()))
        .unwrap();
    assert_only_full_packets(&pair, &[100, 3_500, 16_000]);
}

#[test]
fn acknowledgements_also_wait_for_a_slow_handler() {
    let pair = Pair::new("slow-ride");
    pair.there
        .on_request(1, |request| {
            for_a_while(2 * MILLISECOND);
            Ok(request.payload.clone())
        })
        .unwrap();
    assert_only_full_packets(&pair, &[100, 16_000]);
}

fn assert_only_full_packets(pair: &Pair, sizes: &[usize]) {
    let offload = Config::default().offload;
    if !cfg!(target_os = "linux") || cfg!(feature = "portable") {
        return kit::skip("an accepted connection without its own socket acknowledges at once");
    }
    if !offload.connected_accept || !offload.gso || !offload.gro {
        return kit::skip("packets that arrive one by one are acknowledged on the way");
    }

    for &bytes in sizes {
        let filled = 2 * bytes.div_ceil(PACKET_BYTES - 50);
        pair.assert_packets(filled as f64 + 0.5, || {
            let reply = pair.here.request(pair.to(), vec![1; bytes], TIMEOUT);
            assert_eq!(reply.unwrap().len(), bytes);
        });
    }
}

#[test]
fn a_series_of_messages_is_confirmed_together() {
    if !Config::default().offload.connected_accept || cfg!(feature = "portable") {
        return kit::skip("an accepted connection without its own socket acknowledges at once");
    }
    let pair = Pair::new("series");
    pair.assert_packets(1.5, || {
        pair.here.send(pair.to(), [1; 64], TIMEOUT).unwrap();
        pair.there.messages().recv_timeout(TIMEOUT).unwrap();
        for_a_while(MILLISECOND);
    });
}

#[test]
fn a_receiver_that_shuts_down_has_confirmed_all_that_it_got() {
    let pair = Pair::new("last-word");
    let events = pair.nodes[0].events();
    for _ in 0..100 {
        pair.here.send(pair.to(), [1; 64], TIMEOUT).unwrap();
        pair.there.messages().recv_timeout(TIMEOUT).unwrap();
    }
    pair.nodes[1].shutdown(TIMEOUT);

    let seen = await_event(&events, "the end", |kind| {
        matches!(kind, EventKind::Disconnected { .. })
    });
    let end = &seen.last().unwrap().kind;
    assert!(
        matches!(
            end,
            EventKind::Disconnected {
                unacknowledged: 0,
                ..
            }
        ),
        "{end:?}"
    );
}
