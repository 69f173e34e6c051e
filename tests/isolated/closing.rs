//! Tests how connections end. For each reason there must be exactly one event and one log line with
//! that reason. Afterwards the process must be idle.
#![expect(
    clippy::disallowed_methods,
    reason = "real nodes run against the real clock"
)]
#![cfg(all(feature = "ca", target_os = "linux"))]

use std::{
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use kit::{
    logs::{self, Line},
    nodes::{Lab, await_event, full_mesh, id},
    path::Path,
    ports::free_addr,
    raw_quic::{ALPN, CONTROL, Raw, config, control, hello, preamble, unit},
    resources::{CpuTime, node_threads},
    wait::{TIMEOUT, eventually},
};
use log::{Level, LevelFilter};
use nodosum::{
    ConnectionState, EventKind, Events, Node, Ready, SendErrorKind,
    unversioned::{
        transport,
        wire::{control::Control, framing::StreamKind},
    },
};

const SECOND: Duration = Duration::from_secs(1);

/// How long a test watches the process after a connection has ended.
const WATCHED: Duration = Duration::from_secs(2);

/// The CPU time that some idle nodes may use while a test watches them. The limit is
/// generous, because the machine may be busy.
const CPU_ALLOWED: Duration = Duration::from_millis(300);

/// How late a timer may be on a busy machine.
const SLACK: Duration = SECOND;

// ---- the log

/// Returns the log lines at level INFO that report the loss of `peer`. Its death is a later event
/// with a line of its own.
fn ends_told(peer: &str) -> Vec<Line> {
    logs::lines(|line| {
        line.level == Level::Info
            && !matches!(
                line.text.as_str(),
                "connected" | "member up" | "member dead"
            )
            && (line.is_about("peer", peer)
                || (line.target == "nodosum::swim" && line.is_about("node", peer)))
    })
}

/// Waits until the connection to `peer` ends. Then checks that this is reported once and that
/// the process is idle.
fn assert_one_end(events: &Events, peer: &str, reason: &str) {
    assert_end_cuts_off(events, peer, reason, 0);
}

/// Does the same for an end that leaves so many `nodes` without a majority. Each of them warns
/// once.
fn assert_end_cuts_off(events: &Events, peer: &str, reason: &str, nodes: usize) {
    await_end(events, peer, reason);
    assert_quiet(events);
    assert_told_once(peer, reason);

    eventually("each has warned", || logs::alarms().len() >= nodes);
    let alarms = logs::alarms();
    let texts: Vec<&str> = alarms.iter().map(|line| line.text.as_str()).collect();
    assert_eq!(
        texts,
        vec!["out of contact with the cluster"; nodes],
        "{alarms:#?}"
    );
}

fn assert_told_once(peer: &str, reason: &str) {
    let told = ends_told(peer);
    assert_eq!(told.len(), 1, "{told:#?}");
    // Only the first line about a lost peer has the level INFO. If the peer has left the
    // cluster, this can be the line `member left`, which does not contain `reason`.
    let names_reason = told[0].is_about("reason", reason) || told[0].text == "member left";
    assert!(names_reason, "{told:#?}");
}

/// Checks for a while that no other connection ends and that the process is almost idle.
fn assert_quiet(events: &Events) {
    let since = CpuTime::now();
    let until = Instant::now() + WATCHED;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let Ok(event) = events.receiver().recv_timeout(left) else {
            break;
        };
        let is_end = matches!(event.kind, EventKind::Disconnected { .. });
        assert!(!is_end, "a second end: {event:?}");
    }
    // If the node has stopped, `recv_timeout` returns at once, and the loop ends too early. The
    // test then sleeps until `until`.
    std::thread::sleep(until.saturating_duration_since(Instant::now()));
    since.assert_growth_below(CPU_ALLOWED);
}

fn await_end(events: &Events, peer: &str, reason: &str) {
    let seen = await_event(
        events,
        &format!("disconnected of {peer}"),
        |kind| matches!(kind, EventKind::Disconnected { node, .. } if node.as_str() == peer),
    );
    assert_eq!(seen.last().unwrap().kind.reason(), Some(reason));
}

// ---- the process

/// Checks for a while that the process is almost idle.
fn assert_idle() {
    let since = CpuTime::now();
    std::thread::sleep(WATCHED);
    since.assert_growth_below(CPU_ALLOWED);
}

// ---- the network

/// Receives datagrams and never answers.
struct BlackHole(UdpSocket);

impl BlackHole {
    fn new() -> Self {
        Self(UdpSocket::bind("127.0.0.1:0").unwrap())
    }

    fn addr(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

fn local() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

fn port_of(node: &Node) -> String {
    node.quic_addr().to_string()
}

// ---- the classes

#[test]
fn a_peer_that_shuts_down_says_so() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("goodbye");
        for leaver in [0, 1] {
            logs::clear();
            let nodes = lab.start(2);
            let stayer = &nodes[1 - leaver];
            let events = stayer.events();
            let report = nodes[leaver].shutdown(10 * SECOND);
            assert!(report.threads_stuck.is_empty(), "{report:?}");
            let name = nodes[leaver].id().as_str();
            assert_one_end(&events, name, "closed by the peer: shutdown");
            assert!(stayer.peers().is_empty());
        }
    });
}

#[test]
fn a_local_shutdown_ends_each_connection_once_and_leaves_no_thread() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("lights-out");
        let nodes = lab.start(2);
        let events = nodes[0].events();
        let report = nodes[0].shutdown(10 * SECOND);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
        assert_one_end(&events, "n2", "closed here: shutdown");
        nodes[1].shutdown(10 * SECOND);
        // The system lists an ended thread for a moment longer.
        eventually("no thread is left", || node_threads().is_empty());
    });
}

#[test]
fn a_killed_peer_is_refused_by_its_host_and_dialled_again_at_a_low_rate() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("killed");
        // Kills first the node that dialled, then the node that accepted.
        for victim in [1, 0] {
            logs::clear();
            let nodes = lab.start(2);
            let events = nodes[1 - victim].events();
            let started = Instant::now();
            nodes[victim].abort();
            let name = nodes[victim].id().as_str();
            let refused = "port refused by the peer's host";
            let is_told = victim == 0 || transport::Offload::default().connected_accept;
            if is_told {
                assert_end_cuts_off(&events, name, refused, 1);
            } else {
                // The remaining node accepted the connection. Without `connected_accept`, all
                // accepted connections share one socket. The system does not report a closed port
                // on such a socket. So the node only notices that the peer is silent.
                let silence = "nothing heard for the idle timeout";
                await_end(&events, name, silence);
                assert_quiet(&events);

                // Only the first line about a loss has the level INFO, and gossip can be faster
                // than the timeout.
                let deaths =
                    logs::lines(|line| line.level == Level::Info && line.text == "member dead");
                let told = ends_told(name);
                assert!(
                    told.len() == 1 || (told.is_empty() && deaths.len() == 1),
                    "{told:#?} {deaths:#?}"
                );
            }
            let dials = || logs::lines(|line| line.text == "dialling" && line.at > started).len();
            assert!(dials() <= 20, "{} dials within seconds", dials());
            eventually("the peer is dialled again", || dials() > 0);
            // The node dials the dead peer again. So in the end, its host refuses the port in both
            // cases.
            eventually("the last error is that the port is refused", || {
                let rows = nodes[1 - victim].connections();
                let mut rows = rows.iter();
                let row = rows.find(|row| row.peer.as_ref() == Some(nodes[victim].id()));
                row.and_then(|row| row.last_error.as_deref()) == Some(refused)
            });
        }
    });
}

#[test]
fn a_peer_that_vanishes_is_given_up_at_the_idle_time_out() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("vanished");
        let paths = [(); 2].map(|()| Path::to(free_addr()));
        let settings = transport::Config {
            idle_timeout: 2 * SECOND,
            ping_interval: SECOND / 2,
            ..transport::Config::default()
        };
        // Only QUIC goes through the paths. Gossip still arrives, so the nodes consider each other
        // alive and continue to dial.
        let start = |name: &str, path: &Path, seed: Option<SocketAddr>| {
            lab.builder(name)
                .bind(path.target)
                .gossip_bind(local())
                .advertise(path.addr)
                .gossip_advertise(local())
                .transport(settings.clone())
                .seeds(seed.map(|seed| seed.to_string()))
                .start()
                .unwrap()
        };
        let first = start("n1", &paths[0], None);
        let second = start("n2", &paths[1], Some(paths[0].addr));
        let nodes = [first, second];
        full_mesh(&nodes, TIMEOUT);
        // Only a node that has joined can lose its contact.
        for node in &nodes {
            node.wait_ready(Ready::InContact, TIMEOUT).unwrap();
        }
        let events = nodes.each_ref().map(Node::events);
        for path in &paths {
            path.set_cut(true);
        }
        assert_end_cuts_off(&events[0], "n2", "nothing heard for the idle timeout", 2);
        assert_end_cuts_off(&events[1], "n1", "nothing heard for the idle timeout", 2);
        for path in &paths {
            path.set_cut(false);
        }
        full_mesh(&nodes, TIMEOUT);
    });
}

/// The paths drop all datagrams. To n1, this looks as if the process of n2 had stopped responding.
#[test]
fn a_member_that_hangs_is_disconnected_once_it_is_dead_and_callers_are_told() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("hangs");
        let paths = [(); 4].map(|()| Path::to(free_addr()));
        let settings = transport::Config {
            idle_timeout: 2 * TIMEOUT,
            ping_interval: SECOND / 4,
            ..transport::Config::default()
        };
        let start = |name: &str, [quic, gossip]: [&Path; 2], seed: Option<SocketAddr>| {
            let builder = lab
                .builder(name)
                .bind(quic.target)
                .gossip_bind(gossip.target);
            let builder = builder.advertise(quic.addr).gossip_advertise(gossip.addr);
            let builder = builder.seeds(seed.map(|seed| seed.to_string()));
            builder.transport(settings.clone()).start().unwrap()
        };
        let first = start("n1", [&paths[0], &paths[1]], None);
        let second = start("n2", [&paths[2], &paths[3]], Some(paths[0].addr));
        let nodes = [first, second];
        full_mesh(&nodes, TIMEOUT);
        let app = nodes[0].register("orders").unwrap();
        let there = nodes[1].register("orders").unwrap();
        let to = nodes[1].id();
        let events = nodes[0].events();
        for path in &paths {
            path.set_cut(true);
        }
        let outcome = app.send_async(to, "lost", TIMEOUT).unwrap().wait(TIMEOUT);
        assert!(
            matches!(outcome, Err(SendErrorKind::Disconnected { .. })),
            "{outcome:?}"
        );
        await_event(&events, "end", |kind| {
            matches!(kind, EventKind::Disconnected { .. })
        });
        let delivery = app.broadcast(b"to all", TIMEOUT);
        assert!(delivery.ok.is_empty(), "{delivery:?}");
        drop(there);
    });
}

#[test]
fn a_seed_that_is_a_black_hole_delays_nothing_and_is_given_up_after_five_seconds() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("hole");
        let hole = BlackHole::new();
        let addr = hole.addr();
        let hub = lab.builder("n9").start().unwrap();
        let node = lab
            .builder("n1")
            .seed(addr.to_string())
            .seed(port_of(&hub))
            .start()
            .unwrap();
        node.wait_ready(Ready::Started, TIMEOUT).unwrap();
        node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
        let dial_is = |text: &'static str| {
            move |line: &Line| line.text == text && line.is_about("addr", addr)
        };
        let (begun, ended) = (dial_is("dialling"), dial_is("handshake ended"));
        // The node is already ready and connected, although its dial to the silent address
        // continues.
        assert!(logs::lines(ended).is_empty(), "it was waited for");
        let rows = node.connections();
        let dial = rows.iter().find(|row| row.addr == addr).unwrap();
        assert_eq!(dial.state, ConnectionState::Handshaking);

        eventually("the end of the dial", || !logs::lines(ended).is_empty());
        let first = &logs::lines(ended)[0];
        assert!(first.is_about("reason", "no answer within 5s"), "{first:?}");
        // A busy host can delay either line of the log, but not at every dial.
        let allowed = Duration::from_millis(4_500)..=Duration::from_millis(5_500);
        eventually("a dial ends at its timeout", || {
            let mut dials = logs::lines(begun).into_iter().zip(logs::lines(ended));
            dials.any(|(begun, ended)| allowed.contains(&(ended.at - begun.at)))
        });
        assert_idle();
        assert_eq!(ends_told("n9").len(), 0);
        assert!(logs::alarms().is_empty(), "{:#?}", logs::alarms());
    });
}

#[test]
fn a_dial_of_a_closed_port_is_refused_and_repeated_with_backoff() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("closed");
        let node = lab.builder("n1").start().unwrap();
        let port = free_addr();
        let error = node.join_cluster(&[port.to_string()], TIMEOUT).unwrap_err();
        let told = error.to_string();
        assert!(told.contains("port refused by the peer's host"), "{told}");
        assert_idle();
        assert_backoff(|| gaps(port));
        let told =
            logs::lines(|line| line.level <= Level::Info && line.target == "nodosum::transport");
        assert!(told.is_empty(), "{told:#?}");
    });
}

/// Returns the pauses between the end of each dial of `addr` and the beginning of the next one.
fn gaps(addr: SocketAddr) -> Vec<Duration> {
    let dials = logs::lines(|line| line.text == "dialling" && line.is_about("addr", addr));
    let ends = logs::lines(|line| line.text == "handshake ended" && line.is_about("addr", addr));
    let pairs = ends.iter().zip(dials.iter().skip(1));
    pairs.map(|(end, dial)| dial.at - end.at).collect()
}

/// Watches the pauses between dials until they have grown, and checks that none is longer than its
/// limit.
///
/// A pause is a random time below its limit, so no single one has a lower bound. But the limit
/// passes a second with the fifth pause, and the chance that twenty pauses all stay below a second
/// is less than one in 10^14.
#[track_caller]
fn assert_backoff(gaps: impl Fn() -> Vec<Duration>) {
    const MAX_SHORT_GAPS: usize = 20;

    let has_grown = |gaps: &[Duration]| gaps.iter().take(MAX_SHORT_GAPS).any(|gap| *gap > SECOND);
    eventually("the dials are repeated", || {
        let gaps = gaps();
        has_grown(&gaps) || gaps.len() >= MAX_SHORT_GAPS
    });
    let gaps = gaps();
    assert!(has_grown(&gaps), "the pauses do not grow: {gaps:?}");

    for (failures, gap) in gaps.iter().enumerate() {
        let factor = 1_u32
            .checked_shl(u32::try_from(failures).unwrap())
            .unwrap_or(u32::MAX);
        let bound = Duration::from_millis(100)
            .saturating_mul(factor)
            .min(10 * SECOND);
        assert!(*gap <= bound + SLACK, "gap {failures} of {gaps:?}");
    }
}

#[test]
fn dials_of_black_holes_follow_the_backoff() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("backoff");
        let (seed, member) = (BlackHole::new(), BlackHole::new());
        let settings = transport::Config {
            dial_timeout: SECOND / 2,
            ..transport::Config::default()
        };

        // The first case: the only seed of a node never answers.
        let alone = lab
            .builder("n7")
            .transport(settings.clone())
            .seed(seed.addr().to_string())
            .start()
            .unwrap();
        // The node becomes ready after its first dial has failed, because it has no other seed.
        alone.wait_ready(Ready::Started, TIMEOUT).unwrap();

        // The second case: n1 and n2 know each other through the hub, but neither can reach the
        // other.
        let hub = lab.builder("n9").start().unwrap();
        let start = |name: &str| {
            lab.builder(name)
                .transport(settings.clone())
                .advertise(member.addr())
                .gossip_advertise(local())
                .seed(port_of(&hub))
                .start()
                .unwrap()
        };
        let nodes = [start("n1"), start("n2")];
        let row = || {
            let rows = nodes[0].connections();
            rows.into_iter().find(|row| row.peer == Some(id("n2")))
        };
        eventually("some dials of the member", || {
            row().is_some_and(|row| row.dials >= 5 && row.state == ConnectionState::Down)
        });
        let shown = row().unwrap();
        assert_eq!(shown.last_error.as_deref(), Some("no answer within 500ms"));
        assert_backoff(|| gaps(seed.addr()));
        // Both n1 and n2 advertise the address of `member`. So each of them dials this address to
        // reach the other node. The test counts only the dials of n1, whose log lines name n2 as
        // the target.
        assert_backoff(|| {
            let lines = logs::lines(|line| {
                line.text == "dialling"
                    && line.is_about("node", "n2")
                    && line.is_about("addr", member.addr())
            });
            lines
                .windows(2)
                .map(|pair| (pair[1].at - pair[0].at).saturating_sub(SECOND / 2))
                .collect()
        });

        assert_idle();
        // The pauses are random, so the test can last until the lone node warns that it is alone.
        let mut alarms = logs::alarms();
        alarms.retain(|line| !line.text.starts_with("alone: "));
        assert!(alarms.is_empty(), "{alarms:#?}");
        for name in ["n1", "n2"] {
            let told = logs::lines(|line| {
                line.level == Level::Info
                    && line.target == "nodosum::transport"
                    && line.is_about("peer", name)
            });
            // The hub logs that it is connected to n1 and n2. There must be no other line about
            // them.
            assert!(
                told.iter().all(|line| line.text == "connected"),
                "{told:#?}"
            );
        }
    });
}

const FORGOTTEN: &str = "the peer forgot the connection (stateless reset)";

/// Starts a node that can restart unnoticed. Without the path, its host would refuse a packet while
/// the port is closed, and that ends the connection for another reason.
fn start_behind(path: &Path, identity: nodosum::Identity, gossip: SocketAddr) -> Node {
    Node::builder(identity)
        .profile(nodosum::Profile::Local)
        .bind(path.target)
        .advertise(path.addr)
        .gossip_bind(gossip)
        .start()
        .unwrap()
}

#[test]
fn a_peer_that_has_forgotten_the_connection_resets_it() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("amnesia");
        let identity = lab.identity("n1");
        let path = Path::to(free_addr());
        let gossip = free_addr();
        let start = || start_behind(&path, identity.clone(), gossip);
        let first = start();
        let second = lab
            .builder("n2")
            .seed(path.addr.to_string())
            .start()
            .unwrap();
        second.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
        let events = second.events();
        first.abort();
        drop(first);
        let again = start();
        assert_one_end(&events, "n1", FORGOTTEN);
        again.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
        full_mesh(&[again, second], TIMEOUT);
    });
}

#[test]
fn a_peer_that_restarts_with_a_renewed_key_resets_the_connection() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("renewed");
        let path = Path::to(free_addr());
        let gossip = free_addr();
        let start = || start_behind(&path, lab.identity("n1"), gossip);
        let first = start();
        let second = lab
            .builder("n2")
            .seed(path.addr.to_string())
            .start()
            .unwrap();
        second.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
        let events = second.events();
        first.abort();
        drop(first);
        let again = start();
        await_end(&events, "n1", FORGOTTEN);
        again.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    });
}

/// Starts two nodes. `n1` has dialled `n2` through the path.
fn through_a_path(lab: &Lab) -> ([Node; 2], Path) {
    let path = Path::recording(free_addr());
    let second = lab.builder("n2").bind(path.target).advertise(path.addr);
    let second = second.start().unwrap();
    let first = lab.builder("n1").seed(path.addr.to_string());
    let nodes = [first.start().unwrap(), second];
    full_mesh(&nodes, TIMEOUT);
    (nodes, path)
}

#[test]
fn a_peer_whose_address_changes_on_the_way_gets_a_new_connection() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let (nodes, path) = through_a_path(&Lab::new("moved"));
        let [first, second] = nodes.each_ref().map(Node::events);
        path.rebind_silently();
        await_end(&first, "n2", FORGOTTEN);
        await_end(&second, "n1", "closed by the peer: address changed");
        full_mesh(&nodes, TIMEOUT);
    });
}

#[test]
fn a_datagram_that_comes_again_from_elsewhere_ends_no_connection() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let (nodes, path) = through_a_path(&Lab::new("replayed"));
        let events = nodes.each_ref().map(Node::events);
        let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
        stranger.set_read_timeout(Some(TIMEOUT)).unwrap();
        let recorded = path.recorded_inbound();
        let is_long = |datagram: &&Vec<u8>| datagram[0] & 0x80 == 0 && datagram.len() > 60;
        let recorded = recorded.iter().find(is_long).unwrap();
        stranger.send_to(recorded, path.target).unwrap();
        let mut answer = [0; 1_500];
        let length = stranger.recv(&mut answer).unwrap();
        path.inject(&answer[..length]);
        for events in &events {
            assert_quiet(events);
        }
    });
}

#[test]
fn a_tls_alert_is_told_once_however_often_it_comes() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let (lab, twin) = (Lab::new("alert"), Lab::new("alert"));
        let node = lab.builder("n1").start().unwrap();
        let stranger = twin.builder("n2").seed(port_of(&node)).start().unwrap();
        let ours = "TLS: unknown certificate authority (we refused the peer)";
        let theirs = "TLS: unknown certificate authority (peer refused us)";
        let ends = |reason: &'static str| {
            logs::lines(|line| line.text == "handshake ended" && line.is_about("reason", reason))
        };
        eventually("several refusals, seen from both ends", || {
            ends(ours).len() >= 3 && ends(theirs).len() >= 3
        });
        stranger.wait_ready(Ready::Started, TIMEOUT).unwrap();
        let before = ends(ours).len();
        assert_idle();
        let dials = ends(ours).len() - before;
        assert!(dials <= 20, "{dials} dials within {WATCHED:?}");
        // An operator must replace a wrong certificate. So each node logs a warning, but only once.
        let alarms = logs::alarms();
        assert_eq!(alarms.len(), 2, "{alarms:#?}");
        for reason in [ours, theirs] {
            let told = alarms.iter().filter(|line| line.is_about("error", reason));
            assert_eq!(told.count(), 1, "{alarms:#?}");
        }
        let informed =
            logs::lines(|line| line.level == Level::Info && line.target == "nodosum::transport");
        assert!(informed.is_empty(), "{informed:#?}");
    });
}

/// Connects a raw QUIC client as the node `name` and waits until `node` reports it as connected.
fn connected(lab: &Lab, node: &Node, name: &str) -> Raw {
    let issued = lab.authority.issue(&id(name), 60 * 60 * SECOND).unwrap();
    let mut raw = Raw::dial(
        node.quic_addr(),
        None,
        &mut config(Some(&issued.into()), &[ALPN]),
    );
    let mut opening = preamble(StreamKind::Control, "");
    for frame in [
        Control::Hello(hello(name, lab.cluster()).into()),
        Control::Ready(true),
        Control::Use(true),
    ] {
        opening.extend(control(frame));
    }
    raw.push(CONTROL, opening);
    // Waits for the node's HELLO, because the TLS handshake is confirmed by then. If a test closed
    // the connection earlier, quiche would encrypt the closing packet with the handshake keys. The
    // node no longer has these keys, so it could not read the packet.
    raw.until("the node's HELLO", |raw| !raw.control_frames().is_empty());
    // This client never sends its member record, so the node reports the connection a little later
    // than usual.
    raw.until("connected", |_| {
        node.peers().iter().any(|peer| peer.node.as_str() == name)
    });
    raw
}

#[test]
fn closes_of_every_other_kind_are_told_apart() {
    kit::alone(|| {
        logs::capture(LevelFilter::Debug);
        let lab = Lab::new("kinds");
        let node = lab.builder("n1").start().unwrap();
        let events = node.events();
        type Ending = fn(&mut Raw);
        let cases: [(&str, Ending, &str); 5] = [
            (
                "a1",
                |raw| raw.quic.close(true, 4_711, b"whim").unwrap(),
                "closed by the peer: code 4711",
            ),
            (
                "a2",
                |raw| raw.quic.close(true, 5, b"").unwrap(),
                "closed by the peer: overloaded",
            ),
            (
                "a3",
                |raw| raw.quic.close(false, 0xa, b"").unwrap(),
                "QUIC transport error 0xa (peer refused us)",
            ),
            (
                "a4",
                |raw| raw.push(CONTROL, unit(&[0xff; 32])),
                "closed here: protocol violation",
            ),
            (
                "a5",
                |raw| raw.quic.close(false, 0x100 + 45, b"").unwrap(),
                "TLS: certificate expired or not valid yet (compare the clocks) (peer refused us)",
            ),
        ];
        for (name, end, reason) in cases {
            let mut raw = connected(&lab, &node, name);
            end(&mut raw);
            raw.until("the end", |raw| {
                raw.quic.is_draining() || raw.quic.is_closed()
            });
            await_end(&events, name, reason);
        }
        assert_quiet(&events);
        for (name, _, reason) in cases {
            assert_told_once(name, reason);
        }
        // In the last case, the client says that the node's certificate has expired. The node logs
        // a warning, because an operator must replace the certificate. The other cases log no
        // warning.
        let alarms = logs::alarms();
        assert_eq!(alarms.len(), 1, "{alarms:#?}");
        assert!(alarms[0].is_about("error", cases[4].2), "{alarms:#?}");
    });
}
