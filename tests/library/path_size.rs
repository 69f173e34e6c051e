//! Tests large datagrams on networks that deliver them and on networks that silently drop them.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    io::{Read, Write},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use nodosum::{App, Builder, DatagramError, EventKind, Node, unversioned::transport::Config};

use kit::{
    nodes::{Lab, await_event, full_mesh},
    path::Path,
    ports::free_addr,
    wait::{TIMEOUT, eventually},
};

const SECOND: Duration = Duration::from_secs(1);

/// While the simulated network drops large datagrams, it still delivers datagrams up to this size.
/// QUIC needs a network that delivers datagrams of 1,200 bytes, so this value is larger.
const HOLE: usize = 1_300;

fn with_datagrams_of(builder: Builder, bytes: usize) -> Node {
    let config = Config {
        max_datagram_bytes: bytes,
        // A connection is replaced after 8 MiB, so that these tests see what happens then.
        max_packets: 1 << 17,
        ..Config::default()
    };
    builder.transport(config).start().unwrap()
}

/// Two nodes with an application each. The network between them can be made to drop large
/// datagrams.
struct Narrow {
    path: Path,
    nodes: [Node; 2],
    apps: [App; 2],
}

impl Narrow {
    fn new(cluster: &str, bytes: usize, narrow: bool) -> Self {
        let lab = Lab::new(cluster);
        let bound = free_addr();
        let path = Path::to(bound);
        if narrow {
            path.set_max_bytes(HOLE);
        }
        let far = lab.builder("n2").bind(bound).advertise(path.addr);
        let far = with_datagrams_of(far, bytes);
        let near = lab.builder("n1").seed(path.addr.to_string());
        let nodes = [with_datagrams_of(near, bytes), far];
        full_mesh(&nodes, TIMEOUT);
        let apps = nodes.each_ref().map(|node| {
            let app = node.register("bytes").unwrap();
            app.on_inline_request(|request| Ok(request.payload.clone()))
                .unwrap();
            app
        });
        Self { path, nodes, apps }
    }

    /// Sends `bytes` bytes from the first node to the second, and then the same number back.
    fn transfer(&self, bytes: usize) {
        for (from, to) in [(0, 1), (1, 0)] {
            let to_node = self.nodes[to].id();
            let mut opened = self.apps[from].open_stream(to_node, TIMEOUT).unwrap();
            opened.set_write_timeout(Some(TIMEOUT));
            thread::scope(|scope| {
                scope.spawn(move || {
                    opened.write_all(&vec![from as u8; bytes]).unwrap();
                    opened.finish();
                });
                let mut accepted = self.apps[to].streams().recv_timeout(TIMEOUT).unwrap();
                accepted.set_read_timeout(Some(TIMEOUT));
                let mut all = Vec::new();
                accepted.read_to_end(&mut all).unwrap();
                assert!(all.len() == bytes && all.iter().all(|byte| *byte == from as u8));
            });
        }
    }

    /// Exchanges data until the first node sends large datagrams. It uses requests, because open
    /// streams would put off the replacement of the connection until 128 MiB have passed.
    fn await_large(&self) {
        let to = self.nodes[1].id();
        eventually("large datagrams are used", || {
            let payload = vec![1; 200_000];
            assert!(self.apps[0].request(to, payload.clone(), TIMEOUT) == Ok(payload));
            self.apps[0].max_datagram_bytes(to).unwrap() > 8_000
        });
    }

    fn shut_down(self) {
        for node in &self.nodes {
            let report = node.shutdown(10 * SECOND);
            assert!(report.threads_stuck.is_empty(), "{report:?}");
        }
    }
}

#[test]
fn a_black_hole_is_noticed_while_small_packets_keep_flowing() {
    // A node that relies on QUIC's timers loses a packet for each small request, until the host
    // happens to stall. A busy host can add losses to any one attempt, because the search for the
    // new size goes on meanwhile.
    assert!((0..5).any(|_| losses_until_a_request_passes_chatter() <= 20));
}

/// Returns how many packets a new black hole takes before a large request is answered.
fn losses_until_a_request_passes_chatter() -> u64 {
    let narrow = Narrow::new("chatter", 9_000, false);
    narrow.await_large();
    let to = narrow.nodes[1].id();
    let chatter = narrow
        .nodes
        .each_ref()
        .map(|it| it.register("small").unwrap());
    chatter[1].on_inline_request(|_| Ok(Vec::new())).unwrap();

    // No timer of QUIC may fire. So the pause between the small requests is longer than the delay
    // of its loss detection, and shorter than its probe timeout.
    let is_over = AtomicBool::new(false);
    let reply = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                let _ = chatter[0].request(to, "x", TIMEOUT);
                thread::sleep(Duration::from_millis(8));
            }
        });
        // The request is just too large. A larger one would fill the congestion window, and so
        // pause the small packets.
        narrow.path.set_max_bytes(HOLE);
        let reply = narrow.apps[0].request(to, [0; HOLE + 100], 10 * SECOND);
        is_over.store(true, Relaxed);
        reply
    });
    assert_eq!(reply, Ok(vec![0; HOLE + 100]));

    let lost = narrow.path.oversized();
    narrow.shut_down();
    lost
}

#[test]
fn a_black_hole_in_mid_transfer_is_survived_and_the_next_connection_notices_its_end() {
    let narrow = Narrow::new("black-hole", 9_000, false);
    narrow.transfer(2 << 20);
    let events = narrow.nodes.each_ref().map(Node::events);
    assert!(
        narrow.path.take_largest() > 8_000,
        "large datagrams are used"
    );
    narrow.await_large();
    narrow.path.set_max_bytes(HOLE);
    let began = Instant::now();
    narrow.transfer(2 << 20);
    assert!(narrow.path.oversized() > 0, "some were lost");
    assert!(began.elapsed() < TIMEOUT / 2, "{:?}", began.elapsed());
    // The limit of `send_datagram` shrinks when QUIC has found the new size. That search can
    // outlast the transfer.
    let to = narrow.nodes[1].id();
    eventually("the limit for datagrams has shrunk", || {
        narrow.apps[0].request(to, [1], TIMEOUT).unwrap();
        narrow.apps[0].max_datagram_bytes(to).unwrap() < HOLE
    });
    let error = narrow.apps[0].send_datagram(to, &[0; 2_000]).unwrap_err();
    assert!(matches!(error, DatagramError::TooLarge { .. }), "{error}");
    narrow.apps[0].send_datagram(to, &[7; 1_000]).unwrap();
    let got = narrow.apps[1].datagrams().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(got.payload, [7; 1_000]);
    // Normal requests must still work.
    let answer = narrow.apps[0].request(to, vec![1; 100_000], TIMEOUT);
    assert!(answer == Ok(vec![1; 100_000]));
    narrow.path.set_max_bytes(usize::MAX);
    narrow.await_large();
    // The applications must have noticed nothing. So there must be no event `Connected` before the
    // event `Disconnected`.
    narrow.nodes[1].abort();
    let seen = await_event(&events[0], "the end", |kind| {
        matches!(kind, EventKind::Disconnected { .. })
    });
    let connects = |kind: &EventKind| matches!(kind, EventKind::Connected { .. });
    assert!(!seen.iter().any(|event| connects(&event.kind)), "{seen:#?}");
    narrow.shut_down();
}

#[test]
fn a_black_hole_stops_no_large_request_while_small_ones_get_through() {
    let narrow = Narrow::new("mixed", 9_000, false);
    narrow.await_large();
    let (to, is_over) = (narrow.nodes[1].id(), AtomicBool::new(false));
    let request = |bytes| narrow.apps[0].request(to, vec![1; bytes], TIMEOUT).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                request(10);
            }
        });
        narrow.path.set_max_bytes(HOLE);
        request(100_000);
        is_over.store(true, Relaxed);
    });
    assert!(narrow.path.oversized() > 0, "some were lost");
    narrow.shut_down();
}

#[test]
fn a_path_that_was_narrow_from_the_beginning_connects_and_carries_everything() {
    let narrow = Narrow::new("narrow", 9_000, true);
    narrow.transfer(1 << 20);
    assert!(narrow.path.take_largest() <= HOLE);
    narrow.shut_down();
}

#[test]
fn loopback_carries_the_largest_datagrams() {
    let wide = Narrow::new("wide", 65_507, false);
    wide.transfer(8 << 20);
    assert_eq!(
        wide.path.take_largest(),
        16_383,
        "as large as QUIC makes them"
    );
    assert_eq!(wide.path.oversized(), 0);
    wide.shut_down();
}

#[test]
#[cfg(target_os = "linux")]
fn by_default_packets_follow_the_route_and_the_datagrams_of_applications_do_not() {
    if std::env::var("NODOSUM_WITHOUT").is_ok_and(|it| it.contains("cubic")) {
        return kit::skip("without CUBIC, every peer counts as distant");
    }
    let default = Config::default().max_datagram_bytes;
    let wide = Narrow::new("default", default, false);
    wide.transfer(1 << 20);
    assert_eq!(wide.path.take_largest(), default);

    let to = wide.nodes[1].id();
    assert!(wide.apps[0].max_datagram_bytes(to).unwrap() < 1_452);
    wide.shut_down();
}

#[test]
fn a_path_that_drops_what_the_route_allows_loses_only_the_probes_of_one_search() {
    let narrow = Narrow::new("tunnel", Config::default().max_datagram_bytes, true);
    let to = narrow.nodes[1].id();
    eventually("the search has ended", || {
        narrow.transfer(100_000);
        narrow.apps[0].max_datagram_bytes(to).unwrap() > HOLE - 50
    });
    narrow.transfer(2 << 20);

    // Each end halves the range at most 14 times, and gives up on a size after three probes.
    let lost = narrow.path.oversized();
    assert!((1..=2 * 15 * 3).contains(&lost), "{lost}");
    narrow.shut_down();
}
