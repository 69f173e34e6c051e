//! Sends garbage to a node's ports and to the sockets of its connections. The garbage must not
//! cause a panic, an event, growing memory or many log lines. The nodes must still work afterwards.
//!
//! Every node is behind relays, and the other nodes know only the relays' addresses. The relays
//! record real datagrams, from which the tests make garbage. They can also send garbage from the
//! address of a real peer.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes, relays and threads run against the real clock; tests panic and print, in their helpers too"
)]
#![cfg(all(feature = "ca", target_os = "linux"))]

use std::{
    net::{SocketAddr, UdpSocket},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::{Duration, Instant},
};

use kit::{
    logs,
    nodes::{Lab, full_mesh, id},
    path::Path,
    ports::free_addr,
    resources::{dropped_datagrams, resident_bytes},
    wait::{TIMEOUT, eventually},
};
use log::{Level, LevelFilter};
use nodosum::{
    App, BootId, CommandError, ConnectionState, Events, MemberStatus, Node, NodeId, Profile, Side,
    unversioned::{Rng, transport::token::ID_BYTES, trust::Header},
};

const SECOND: Duration = Duration::from_secs(1);

/// The number of panics in threads of nodes, even if the node survived them.
static PANICS: AtomicUsize = AtomicUsize::new(0);

fn watch_the_process() {
    logs::capture_and_format_all(LevelFilter::Info);

    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        if thread.name().is_some_and(|name| name.starts_with("nd-")) {
            PANICS.fetch_add(1, Relaxed);
        }
        before(panic);
    }));
}

/// A node whose two ports are each behind a relay.
struct Relayed {
    node: Node,
    app: App,
    quic: Path,
    gossip: Path,
}

impl Relayed {
    fn start(lab: &Lab, name: &str, seed: Option<SocketAddr>) -> Self {
        let (quic, gossip) = (Path::recording(free_addr()), Path::recording(free_addr()));
        let node = lab
            .builder(name)
            // The garbage keeps the machine busy, so answers can be late. This profile waits longer
            // for them than `Profile::Local`, which other tests use.
            .profile(Profile::Lan)
            .bind(quic.target)
            .gossip_bind(gossip.target)
            .advertise(quic.addr)
            .gossip_advertise(gossip.addr)
            .seeds(seed.map(|seed| seed.to_string()))
            .start()
            .unwrap();
        let app = node.register("echo").unwrap();
        app.on_request(1, |request| Ok(request.payload.clone()))
            .unwrap();
        Self {
            node,
            app,
            quic,
            gossip,
        }
    }

    /// Waits until the node's main thread has read the datagrams that came before this call.
    fn cycle(&self) {
        let nobody = NodeId::new("nobody").unwrap();
        assert_eq!(
            self.node.force_leave(&nobody),
            Err(CommandError::UnknownMember("nobody".to_owned()))
        );
    }

    fn request(&self, to: &Node) {
        let answer = self.app.request(to.id(), "working?", 10 * SECOND);
        assert_eq!(answer.as_deref(), Ok("working?".as_bytes()));
    }
}

/// Starts nodes, waits until all are connected, and lets the relays record some traffic.
fn relayed_cluster(lab: &Lab, count: usize) -> Vec<Relayed> {
    let mut all = vec![Relayed::start(lab, "n1", None)];
    for i in 2..=count {
        let seed = all[0].quic.addr;
        all.push(Relayed::start(lab, &format!("n{i}"), Some(seed)));
    }
    let nodes: Vec<Node> = all.iter().map(|relayed| relayed.node.clone()).collect();
    full_mesh(&nodes, TIMEOUT);
    eventually("one connection per pair is left", || {
        all.iter().all(|relayed| {
            let state = State::of(&relayed.node);
            state.connections.len() == count - 1 && relayed.node.connections().len() == count - 1
        })
    });
    for asker in &all {
        for other in nodes.iter().filter(|other| other.id() != asker.node.id()) {
            asker.request(other);
        }
    }
    eventually("gossip was recorded", || {
        all.iter()
            .all(|relayed| relayed.gossip.recorded_inbound().len() >= 6)
    });
    all
}

/// The parts of a node's state that garbage must not change.
#[derive(Debug, PartialEq, Eq)]
struct State {
    members: Vec<(NodeId, MemberStatus, u64, BootId, SocketAddr, SocketAddr)>,
    connections: Vec<(Option<NodeId>, Option<Side>, SocketAddr, u64)>,
    peers: Vec<NodeId>,
}

impl State {
    fn of(node: &Node) -> Self {
        let members = node.members().into_iter().map(|m| {
            (
                m.node,
                m.status,
                m.incarnation,
                m.boot,
                m.quic_addr,
                m.gossip_addr,
            )
        });
        let connections = node.connections().into_iter();
        Self {
            members: members.collect(),
            connections: connections
                .filter(|row| row.state == ConnectionState::Established)
                .map(|row| (row.peer, row.side, row.addr, row.dials))
                .collect(),
            peers: node.peers().into_iter().map(|peer| peer.node).collect(),
        }
    }
}

/// Compares the nodes after an attack with how they were before.
struct Watch {
    states: Vec<State>,
    events: Vec<Events>,
    since: Instant,
}

impl Watch {
    fn begin(all: &[Relayed]) -> Self {
        // Waits until the nodes have reported the events that led to the current state.
        all.iter().for_each(Relayed::cycle);
        logs::clear();
        Self {
            states: all.iter().map(|relayed| State::of(&relayed.node)).collect(),
            events: all.iter().map(|relayed| relayed.node.events()).collect(),
            since: Instant::now(),
        }
    }

    fn end(self, all: &[Relayed]) {
        for (relayed, before) in all.iter().zip(&self.states) {
            assert_eq!(State::of(&relayed.node), *before);
        }
        for (relayed, events) in all.iter().zip(&self.events) {
            assert_eq!(
                events.receiver().try_recv().ok(),
                None,
                "at {}",
                relayed.node.id()
            );
        }
        assert_eq!(PANICS.load(Relaxed), 0);
        let lines = logs::lines(|_| true);
        let most = self.since.elapsed().as_secs() as usize + 1;
        assert!(lines.len() <= most, "{} lines: {lines:#?}", lines.len());
        for line in &lines {
            assert_ne!(line.level, Level::Error, "{line:?}");
        }
    }
}

fn random(rng: &mut Rng, length: usize) -> Vec<u8> {
    (0..length).map(|_| rng.u64() as u8).collect()
}

/// Returns a recorded datagram with random changes.
fn mutated(rng: &mut Rng, recorded: &[Vec<u8>]) -> Vec<u8> {
    let mut datagram = recorded[rng.index(recorded.len())].clone();
    match rng.below(6) {
        0 | 1 => {
            for _ in 0..=rng.below(8) {
                let at = rng.index(datagram.len());
                datagram[at] ^= 1 << rng.below(8);
            }
        }
        2 => {
            let at = rng.index(datagram.len());
            datagram.truncate(at);
        }
        3 => {
            let more = rng.index(200);
            datagram.extend(random(rng, more));
        }
        4 => {
            // Keeps the beginning, so that the node reads further before it notices the damage.
            let keep = rng.index(datagram.len().min(64));
            let rest = random(rng, datagram.len() - keep);
            datagram.truncate(keep);
            datagram.extend(rest);
        }
        _ => {
            let other = &recorded[rng.index(recorded.len())];
            let at = rng.index(datagram.len());
            datagram.truncate(at);
            datagram.extend(&other[rng.index(other.len())..]);
        }
    }
    datagram
}

fn gossip_garbage(rng: &mut Rng, gossip: &[Vec<u8>], quic: &[Vec<u8>]) -> Vec<u8> {
    match rng.below(10) {
        0 => {
            let length = rng.index(1_500);
            random(rng, length)
        }
        1 => {
            let length = rng.index(2);
            random(rng, length)
        }
        // The header is valid, but the encrypted part is random.
        2..=4 => {
            let real = &gossip[rng.index(gossip.len())];
            let header = Header::parse(real).unwrap();
            let mut datagram = vec![1];
            datagram.extend(header.key.0);
            datagram.push(header.node.len() as u8);
            datagram.extend(header.node.as_bytes());
            datagram.extend(header.boot.0);
            let counter = match rng.below(3) {
                0 => rng.u64(),
                1 => u64::MAX,
                _ => header.counter + rng.below(5_000),
            };
            datagram.extend(counter.to_be_bytes());
            let length = rng.index(1_200);
            datagram.extend(random(rng, length));
            if rng.below(8) == 0 {
                // Changes the id of the key, so that no node knows the key.
                datagram[1 + rng.index(8)] ^= 0xff;
            }
            datagram
        }
        5 => gossip[rng.index(gossip.len())].clone(),
        6 => quic[rng.index(quic.len())].clone(),
        _ => mutated(rng, gossip),
    }
}

fn long_header(rng: &mut Rng, kind: u8, version: u32, token: &[u8], length: usize) -> Vec<u8> {
    let mut datagram = vec![0xc0 | kind << 4 | rng.below(16) as u8];
    datagram.extend(version.to_be_bytes());
    for _ in 0..2 {
        let id_length = rng.index(21);
        datagram.push(id_length as u8);
        datagram.extend(random(rng, id_length));
    }
    if kind == 0 {
        datagram.extend((0x4000 | token.len() as u16).to_be_bytes());
        datagram.extend(token);
    }
    let rest = length.saturating_sub(datagram.len() + 2).max(20);
    // The length in the header is sometimes wrong.
    let said = match rng.below(4) {
        0 => rng.below(0x4000) as u16,
        _ => rest as u16,
    };
    datagram.extend((0x4000 | said).to_be_bytes());
    datagram.extend(random(rng, rest));
    datagram
}

fn quic_garbage(rng: &mut Rng, quic: &[Vec<u8>], gossip: &[Vec<u8>]) -> Vec<u8> {
    let length = 1_150 + rng.index(200);
    match rng.below(12) {
        0 => {
            let length = rng.index(1_500);
            random(rng, length)
        }
        1 => {
            let length = rng.index(2);
            random(rng, length)
        }
        // Packets that open a connection: complete, too small, and with invented tokens.
        2 => long_header(rng, 0, 1, &[], length),
        3 => {
            let length = rng.index(1_200);
            long_header(rng, 0, 1, &[], length)
        }
        4 => {
            let token = rng.index(200);
            let token = random(rng, token);
            long_header(rng, 0, 1, &token, length)
        }
        // Packets that only make sense on an existing connection.
        5 => {
            let kind = 1 + rng.below(3) as u8;
            long_header(rng, kind, 1, &[], length)
        }
        // Packets with an unknown version of QUIC. Version 0 marks a packet that lists the versions
        // of a server.
        6 => {
            let version = match rng.below(3) {
                0 => 0,
                1 => 0x6b33_43cf,
                _ => rng.u64() as u32,
            };
            long_header(rng, 0, version, &[], length)
        }
        // Packets for a connection that does not exist.
        7 => {
            let length = 1 + rng.index(1_300);
            let mut datagram = random(rng, length);
            datagram[0] = 0x40 | datagram[0] & 0x3f;
            datagram
        }
        8 => gossip[rng.index(gossip.len())].clone(),
        9 => quic[rng.index(quic.len())].clone(),
        _ => mutated(rng, quic),
    }
}

/// Returns the id of the connection that has last used this relay, which is empty if none has.
fn connection_id(relay: &Path) -> Vec<u8> {
    let recorded = relay.recorded_inbound();
    let last = recorded.iter().rfind(|datagram| has_short_header(datagram));
    last.map_or(Vec::new(), |datagram| datagram[1..=ID_BYTES].to_vec())
}

/// With an unknown id, such a datagram is a reset or causes one, after which the node must hear
/// from its peer within a second. A busy host cannot promise that, so the tests of the session
/// check it in virtual time.
fn has_short_header(datagram: &[u8]) -> bool {
    datagram.first().is_some_and(|first| first & 0x80 == 0)
}

#[test]
fn a_hundred_thousand_datagrams_of_garbage_change_nothing() {
    kit::alone(|| {
        const DATAGRAMS: usize = 100_000;
        const MAX_GROWTH_BYTES: usize = 8 << 20;
        /// After this many datagrams to each port, the test waits until the nodes have read them.
        /// So the datagrams always fit into the socket's buffer.
        const BURST: usize = 64;
        watch_the_process();
        let lab = Lab::new("garbage");
        let all = relayed_cluster(&lab, 2);
        let recorded = |relay: fn(&Relayed) -> &Path| -> Vec<Vec<u8>> {
            all.iter().flat_map(|r| relay(r).recorded()).collect()
        };
        let (quic, gossip) = (recorded(|r| &r.quic), recorded(|r| &r.gossip));
        assert!(quic.iter().any(|datagram| datagram[0] & 0x80 != 0));
        let strangers: Vec<UdpSocket> = (0..4)
            .map(|_| {
                let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
                socket.set_nonblocking(true).unwrap();
                socket
            })
            .collect();
        let ids = Vec::from_iter(all.iter().map(|relayed| connection_id(&relayed.quic)));
        let watch = Watch::begin(&all);
        let seed = 0x006e_6f64_6f73_756d;
        let mut rng = Rng::new(seed);
        let mut sent = 0;
        let mut resident = None;
        while sent < DATAGRAMS {
            for _ in 0..BURST {
                for (relayed, id) in all.iter().zip(&ids) {
                    let for_gossip = gossip_garbage(&mut rng, &gossip, &quic);
                    let for_quic = quic_garbage(&mut rng, &quic, &gossip);
                    let stranger = &strangers[rng.index(strangers.len())];
                    // One in eight datagrams goes through the relay, so it seems to come from the
                    // peer.
                    for (relay, datagram) in
                        [(&relayed.gossip, for_gossip), (&relayed.quic, for_quic)]
                    {
                        let is_quic = relay.target == relayed.quic.target;
                        let is_short = is_quic && has_short_header(&datagram);
                        let is_relayed = rng.below(8) == 0;
                        if is_relayed && !is_short {
                            relay.inject(&datagram);
                        } else if is_relayed && datagram.get(1..=ID_BYTES) == Some(id) {
                            relay.inject_inbound(&datagram);
                        } else {
                            let _ = stranger.send_to(&datagram, relay.target);
                        }
                        sent += 1;
                    }
                }
            }
            // Drops the answers, because they would fill the buffers.
            for stranger in &strangers {
                while stranger.recv(&mut [0; 2_048]).is_ok() {}
            }
            for relayed in &all {
                relayed.cycle();
                relayed.cycle();
            }
            all[0].request(&all[1].node);
            all[1].request(&all[0].node);
            if sent >= DATAGRAMS / 10 {
                // By now, all tables have been full once, so the memory must not grow any more.
                resident.get_or_insert_with(resident_bytes);
            }
        }
        let took = watch.since.elapsed();
        let resident = resident.unwrap();
        let grown = resident_bytes().saturating_sub(resident);
        eprintln!(
            "{sent} datagrams in {took:?}; {resident} bytes resident, {grown} more at the end"
        );
        assert!(grown < MAX_GROWTH_BYTES, "grew by {grown} bytes");
        let relays = all.iter().flat_map(|r| [&r.gossip, &r.quic]);
        let dropped: u64 = relays.map(|relay| dropped_datagrams(relay.target)).sum();
        assert!(
            dropped < DATAGRAMS as u64 / 100,
            "{dropped} were never seen by a node"
        );
        // Some garbage looked like the beginning of a handshake. The nodes must give up these
        // handshakes without reporting an event.
        eventually("no handshake is left", || {
            all.iter()
                .all(|relayed| relayed.node.connections().len() == 1)
        });
        all[0].request(&all[1].node);
        all[1].request(&all[0].node);
        watch.end(&all);
        for relayed in &all {
            let report = relayed.node.shutdown(10 * SECOND);
            assert_eq!(report.threads_stuck, Vec::<String>::new());
        }
    });
}

#[test]
fn recorded_gossip_that_is_sent_again_changes_nothing_and_revives_nobody() {
    kit::alone(|| {
        watch_the_process();
        let lab = Lab::new("replay");
        let mut all = relayed_cluster(&lab, 3);
        let replay = |all: &[Relayed], recorded: &[Vec<u8>]| {
            let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
            for chunk in recorded.chunks(64) {
                for datagram in chunk {
                    for relayed in all {
                        stranger.send_to(datagram, relayed.gossip.target).unwrap();
                        relayed.gossip.inject(datagram);
                    }
                }
                for relayed in all {
                    relayed.cycle();
                    relayed.cycle();
                }
            }
        };
        let all_recorded = |all: &[Relayed]| -> Vec<Vec<u8>> {
            let each = all.iter().map(|relayed| &relayed.gossip);
            each.flat_map(Path::recorded).collect()
        };
        let before = all_recorded(&all);
        let watch = Watch::begin(&all);
        for _ in 0..10 {
            replay(&all, &before);
        }
        watch.end(&all);

        // n3 leaves. Datagrams from its time in the cluster must not bring it back.
        let leaver = all.pop().unwrap();
        let before = [before, leaver.gossip.recorded(), all_recorded(&all)].concat();
        assert!(leaver.node.shutdown(10 * SECOND).left);
        let status = |node: &Node| {
            let members = node.members().into_iter();
            let mut status = members.filter(|m| m.node == id("n3")).map(|m| m.status);
            status.next()
        };
        eventually("n3 has left and is disconnected", || {
            all.iter().all(|relayed| {
                status(&relayed.node) == Some(MemberStatus::Left)
                    && relayed.node.connections().len() == 1
            })
        });
        drop(leaver);
        let watch = Watch::begin(&all);
        for _ in 0..10 {
            replay(&all, &before);
        }
        watch.end(&all);

        // n3 returns as a new process. Datagrams of its old process must not affect the new one.
        let seed = all[0].quic.addr;
        all.push(Relayed::start(&lab, "n3", Some(seed)));
        let nodes: Vec<Node> = all.iter().map(|relayed| relayed.node.clone()).collect();
        full_mesh(&nodes, TIMEOUT);
        eventually("it has settled", || {
            all.iter().all(|relayed| {
                let state = State::of(&relayed.node);
                state.connections.len() == 2
                    && relayed.node.connections().len() == 2
                    && nodes.iter().all(|node| {
                        let known = state.members.iter().find(|m| m.0 == *node.id());
                        let own = State::of(node).members;
                        known.is_some() && known == own.iter().find(|m| m.0 == *node.id())
                    })
            })
        });
        let watch = Watch::begin(&all);
        for _ in 0..10 {
            replay(&all, &before);
        }
        watch.end(&all);
        for relayed in &all {
            relayed.node.shutdown(10 * SECOND);
        }
    });
}
