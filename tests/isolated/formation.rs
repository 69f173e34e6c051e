//! Tests how clusters form: when all nodes start at the same time, when no seed answers, and when a
//! node restarts after a crash.
//!
//! After each test, all threads and file descriptors of its nodes must be gone.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes run against the real clock; tests panic and print, in their helpers too"
)]
#![cfg(all(feature = "ca", target_os = "linux"))]

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::Barrier,
    time::{Duration, Instant},
};

use kit::{
    logs,
    nodes::{Lab, full_mesh, has_many_descriptors, id},
    ports::free_addr,
    resources::{Held, node_threads, resident_bytes},
    wait::{TIMEOUT, eventually, promptly, retry},
};
use nodosum::{
    App, BootId, ConnectionState, MemberStatus, Node, NodeId, NotReady, Profile, Ready, Side,
    unversioned::transport::Config,
};

const SECOND: Duration = Duration::from_secs(1);

/// The threads and file descriptors that the process had at the start of the test.
struct Baseline(Held);

impl Baseline {
    fn take() -> Self {
        logs::capture(log::LevelFilter::Warn);
        Self(Held::settled())
    }

    fn assert_nothing_left(&self) {
        self.0.assert_restored(10 * SECOND);
    }

    /// Also checks that there was no warning.
    fn end(&self) {
        self.assert_nothing_left();
        let alarms = logs::alarms();
        assert!(alarms.is_empty(), "{alarms:#?}");
    }

    /// Does the same after one of two nodes has crashed. The other one warns if it notices that
    /// before the test ends.
    fn end_without_majority(&self) {
        self.assert_nothing_left();
        let mut alarms = logs::alarms();
        alarms.retain(|line| line.text != "out of contact with the cluster");
        assert!(alarms.is_empty(), "{alarms:#?}");
    }
}

/// Checks that each pair of nodes has exactly one connection, and that both nodes use the same one.
fn one_connection_per_pair(nodes: &[Node]) -> Result<(), String> {
    let mut sides = BTreeMap::new();
    for node in nodes {
        let rows = node.connections();
        if rows.len() != nodes.len() - 1 {
            return Err(format!("{} has {} rows: {rows:#?}", node.id(), rows.len()));
        }
        for row in rows {
            let peer = row.peer.ok_or("a row without a peer")?;
            if row.state != ConnectionState::Established {
                return Err(format!("{} to {peer} is {:?}", node.id(), row.state));
            }
            let side = row.side.ok_or("an established row without a side")?;
            if sides.insert((node.id().clone(), peer), side).is_some() {
                return Err(format!("{} has two connections to one peer", node.id()));
            }
        }
    }
    for ((node, peer), side) in &sides {
        let other = sides.get(&(peer.clone(), node.clone()));
        let wanted = match side {
            Side::Dialed => Side::Accepted,
            Side::Accepted => Side::Dialed,
        };
        if other != Some(&wanted) {
            return Err(format!("{node} to {peer}: {side:?} and {other:?}"));
        }
    }
    let pairs = nodes.len() * (nodes.len() - 1) / 2;
    if sides.len() == 2 * pairs {
        Ok(())
    } else {
        Err(format!("{} ends for {pairs} pairs", sides.len()))
    }
}

fn await_one_connection_per_pair(nodes: &[Node], timeout: Duration) {
    if let Err(why) = retry(timeout, || one_connection_per_pair(nodes)) {
        panic!("after {timeout:?}: {why}");
    }
}

/// Starts `count` nodes at the same time. The first `seeds` of them are the seeds of all nodes,
/// even of themselves.
///
/// The nodes have a longer idle timeout than the default, to test a limit of quiche. In a
/// handshake, quiche has only 128 bytes for the transport parameters. The longer timeout needs
/// more of these bytes. A Retry also needs more, because it adds a connection id. Some clients get
/// a Retry if many handshakes run at once.
fn start_at_once(lab: &Lab, count: usize, seeds: usize) -> Vec<Node> {
    let addrs: Vec<SocketAddr> = (0..count).map(|_| free_addr()).collect();
    let seeds: Vec<String> = addrs[..seeds].iter().map(ToString::to_string).collect();
    let builders: Vec<_> = addrs
        .iter()
        .enumerate()
        .map(|(i, addr)| {
            lab.builder(&format!("n{}", i + 1))
                .bind(*addr)
                .gossip_bind(SocketAddr::from(([127, 0, 0, 1], 0)))
                .transport(Config {
                    idle_timeout: 60 * SECOND,
                    ..Config::default()
                })
                .seeds(&seeds)
        })
        .collect();
    let barrier = Barrier::new(count);
    std::thread::scope(|scope| {
        let starting: Vec<_> = builders
            .into_iter()
            .map(|builder| {
                scope.spawn(|| {
                    barrier.wait();
                    builder.start().unwrap()
                })
            })
            .collect();
        starting
            .into_iter()
            .map(|start| start.join().unwrap())
            .collect()
    })
}

/// Shuts all nodes down at the same time and checks that this takes less than 10 s.
fn shut_down(nodes: &[Node]) {
    let started = Instant::now();
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(|| {
                let report = node.shutdown(10 * SECOND);
                assert_eq!(report.threads_stuck, Vec::<String>::new(), "{}", node.id());
            });
        }
    });
    let took = started.elapsed();
    assert!(took < 10 * SECOND, "shutdown took {took:?}");
}

fn forms_at_once(cluster: &str, count: usize, seeds: usize) {
    let baseline = Baseline::take();
    let lab = Lab::new(cluster);
    let started = Instant::now();
    let nodes = start_at_once(&lab, count, seeds);
    for node in &nodes {
        node.wait_ready(Ready::Started, TIMEOUT).unwrap();
    }
    full_mesh(&nodes, TIMEOUT.saturating_sub(started.elapsed()));
    for node in &nodes {
        node.wait_ready(Ready::FullMesh, SECOND).unwrap();
    }
    eprintln!("{count} nodes: full mesh after {:?}", started.elapsed());
    await_one_connection_per_pair(&nodes, TIMEOUT);
    eprintln!("{count} nodes: settled after {:?}", started.elapsed());
    shut_down(&nodes);
    for node in &nodes {
        assert_eq!(
            node.wait_ready(Ready::Started, SECOND),
            Err(NotReady::Stopped)
        );
    }
    drop(nodes);
    baseline.end();
}

#[test]
fn ten_nodes_that_start_at_once_form_a_full_mesh_and_leave_nothing_behind() {
    kit::alone(|| forms_at_once("ten", 10, 10));
}

#[test]
fn twenty_five_nodes_that_start_at_once_form_a_full_mesh_and_leave_nothing_behind() {
    // 25 nodes need about 1,300.
    if !has_many_descriptors() {
        return;
    }
    kit::alone(|| forms_at_once("twentyfive", 25, 3));
}

#[test]
fn a_first_node_becomes_ready_although_its_seeds_are_closed_ports_and_black_holes() {
    kit::alone(|| {
        let baseline = Baseline::take();
        let lab = Lab::new("unreachable");
        // Nobody reads this socket, so datagrams to it get no answer.
        let black_hole = UdpSocket::bind("127.0.0.1:0").unwrap();
        let closed = free_addr().to_string();
        let silent = black_hole.local_addr().unwrap().to_string();
        for seeds in [vec![&closed], vec![&silent], vec![&closed, &silent]] {
            let builder = || lab.builder("n1").seeds(seeds.clone());
            let node = promptly(2 * SECOND, || builder().start().unwrap());
            if seeds.contains(&&silent) {
                // The dial to the silent address fails only after 5 s. Until then, the error of
                // `wait_ready` must name this address.
                let timeout = Duration::from_millis(200);
                let error = promptly(SECOND, || {
                    node.wait_ready(Ready::Started, timeout).unwrap_err()
                });
                let NotReady::Timeout { missing, .. } = &error else {
                    panic!("{error:?}");
                };
                assert!(
                    missing.iter().any(|line| line.contains(&silent)),
                    "{error} does not name the seed"
                );
            }
            node.wait_ready(Ready::Started, TIMEOUT).unwrap();
            assert!(node.status().ready);
            shut_down(&[node]);
        }
        drop(black_hole);
        baseline.end();
    });
}

#[test]
fn waiting_for_what_does_not_come_answers_in_time_and_says_what_is_missing() {
    kit::alone(|| {
        let baseline = Baseline::take();
        let lab = Lab::new("waiting");
        let nodes = lab.start(2);
        let missing = |ready: Ready| {
            let timeout = Duration::from_millis(300);
            let error = promptly(timeout + SECOND, || {
                let asked = Instant::now();
                let error = nodes[0].wait_ready(ready, timeout).unwrap_err();
                assert!(asked.elapsed() >= timeout, "{:?}", asked.elapsed());
                error
            });
            match error {
                NotReady::Timeout { waited, missing } => {
                    assert_eq!(waited, timeout);
                    missing.join("; ")
                }
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(missing(Ready::Members(3)), "2 of 3 members alive");
        assert_eq!(missing(Ready::Peers(5)), "1 of 5 peers connected");
        nodes[1].abort();
        eventually("the connection to n2 is over", || {
            nodes[0].peers().is_empty()
        });
        let text = missing(Ready::Peers(1));
        assert!(text.contains("0 of 1 peers connected"), "{text}");
        let is_alive = |node: &Node| {
            node.members()
                .iter()
                .any(|m| m.node == id("n2") && m.status == MemberStatus::Alive)
        };
        match nodes[0].wait_ready(Ready::FullMesh, Duration::from_millis(300)) {
            Err(NotReady::Timeout { missing, .. }) => {
                let text = missing.join("; ");
                assert!(text.contains("no connection to n2"), "{text}");
            }
            // If n2 has been declared dead in the meantime, n1 is the only member. It then needs no
            // connection, so `wait_ready` succeeds.
            outcome => assert!(outcome.is_ok() && !is_alive(&nodes[0]), "{outcome:?}"),
        }
        // A thread that already waits must return when the node shuts down.
        let waiter = {
            let node = nodes[0].clone();
            std::thread::spawn(move || node.wait_ready(Ready::Peers(9), TIMEOUT))
        };
        shut_down(&nodes);
        assert_eq!(waiter.join().unwrap(), Err(NotReady::Stopped));
        for ready in [
            Ready::Started,
            Ready::Peers(0),
            Ready::Members(1),
            Ready::FullMesh,
        ] {
            promptly(SECOND, || {
                assert_eq!(nodes[0].wait_ready(ready, TIMEOUT), Err(NotReady::Stopped));
            });
        }
        drop(nodes);
        baseline.end_without_majority();
    });
}

/// Answers each request with the node's boot id, which is new after each restart. So the caller
/// learns which process answered.
fn answers_with_its_life(node: &Node) -> App {
    let app = node.register("life").unwrap();
    let boot = node.boot_id().0.to_vec();
    app.on_request(1, move |_| Ok(boot.clone())).unwrap();
    app
}

/// Starts three nodes, then kills and restarts the third one ten times. `moves` says whether it
/// gets new ports.
fn rejoins_ten_times(cluster: &str, mut moves: impl FnMut(u32) -> bool) {
    let baseline = Baseline::take();
    let lab = Lab::new(cluster);
    let mut nodes = lab.start(3);
    let mut apps: Vec<App> = nodes.iter().map(answers_with_its_life).collect();
    await_one_connection_per_pair(&nodes, TIMEOUT);
    let seeds = [
        nodes[0].quic_addr().to_string(),
        nodes[1].quic_addr().to_string(),
    ];
    let mut slowest = Duration::ZERO;
    for round in 0..10 {
        let old = nodes.pop().unwrap();
        drop(apps.pop());
        old.abort();
        let started = Instant::now();
        let mut builder = lab.builder("n3").seeds(&seeds);
        if !moves(round) {
            builder = builder.bind(old.quic_addr()).gossip_bind(old.gossip_addr());
        }
        drop(old);
        let new = builder.start().unwrap();
        let boot = new.boot_id();
        apps.push(answers_with_its_life(&new));
        nodes.push(new);
        let remaining = (10 * SECOND).saturating_sub(started.elapsed());
        if let Err(why) = retry(remaining, || is_whole_again(&nodes, &apps, boot)) {
            panic!("round {round}: {why}");
        }
        slowest = slowest.max(started.elapsed());
    }
    eprintln!("{cluster}: slowest rejoin {slowest:?}");
    // Each pair must still have exactly one connection, or have it again within a second.
    await_one_connection_per_pair(&nodes, SECOND);
    drop(apps);
    shut_down(&nodes);
    drop(nodes);
    baseline.end();
}

/// Checks that all nodes are connected, know the new process of n3, and answer each other. No
/// answer may come from an old process of n3.
fn is_whole_again(nodes: &[Node], apps: &[App], boot: BootId) -> Result<(), String> {
    one_connection_per_pair(nodes)?;
    for (node, app) in nodes.iter().zip(apps) {
        let members = node.members();
        let member = members
            .iter()
            .find(|m| m.node == id("n3"))
            .ok_or_else(|| format!("{} does not know n3", node.id()))?;
        if member.boot != boot || member.status != MemberStatus::Alive {
            return Err(format!("{} sees {member:?}", node.id()));
        }
        for other in nodes.iter().filter(|other| other.id() != node.id()) {
            let answer = app
                .request(other.id(), b"", 2 * SECOND)
                .map_err(|error| format!("{} to {}: {error}", node.id(), other.id()))?;
            if answer != other.boot_id().0 {
                return Err(format!("an old life of {} answered", other.id()));
            }
        }
    }
    Ok(())
}

#[test]
fn a_killed_node_that_starts_again_on_its_ports_is_connected_within_ten_seconds() {
    kit::alone(|| rejoins_ten_times("sameports", |_| false));
}

#[test]
fn a_killed_node_that_starts_again_on_new_ports_is_connected_within_ten_seconds() {
    kit::alone(|| rejoins_ten_times("newports", |_| true));
}

#[test]
fn another_node_on_the_ports_of_a_killed_one_is_itself() {
    kit::alone(|| {
        let baseline = Baseline::take();
        let lab = Lab::new("heir");
        let mut nodes = lab.start(3);
        let old = nodes.pop().unwrap();
        old.abort();
        let heir = lab.builder("n4").seed(nodes[0].quic_addr().to_string());
        let heir = heir.bind(old.quic_addr()).gossip_bind(old.gossip_addr());
        drop(old);
        nodes.push(heir.start().unwrap());
        let alive = |node: &Node| -> Vec<NodeId> {
            let members = node.members().into_iter();
            let alive = members.filter(|member| member.status == MemberStatus::Alive);
            alive.map(|member| member.node).collect()
        };
        eventually("n4 has taken the place of n3", || {
            nodes
                .iter()
                .all(|node| alive(node) == [id("n1"), id("n2"), id("n4")])
        });
        for node in &nodes {
            node.wait_ready(Ready::Peers(2), TIMEOUT).unwrap();
        }
        shut_down(&nodes);
        drop(nodes);
        baseline.assert_nothing_left();
        // Nodes that still dial n3 reach n4 instead. They warn about this, which is correct.
        let mut alarms = logs::alarms();
        alarms.retain(|line| {
            !line
                .text
                .contains("peer and this node do not accept each other")
        });
        assert!(alarms.is_empty(), "{alarms:#?}");
    });
}

#[test]
fn nodes_on_ipv4_and_on_ipv6_meet_through_one_that_has_both() {
    kit::alone(|| {
        if UdpSocket::bind("[::1]:0").is_err() {
            kit::skip("this system has no IPv6");
            return;
        }
        let baseline = Baseline::take();
        let lab = Lab::new("families");
        let (port, gossip_port) = (free_addr().port(), free_addr().port());
        let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let both = lab
            .builder("n1")
            .bind(any(port))
            .gossip_bind(any(gossip_port))
            .advertise(local(port))
            .gossip_advertise(local(gossip_port));
        let new = SocketAddr::from((Ipv6Addr::LOCALHOST, 0));
        let nodes = [
            both.start().unwrap(),
            lab.builder("n2")
                // Some tools write IPv4 addresses like this.
                .seed(format!("[::ffff:127.0.0.1]:{port}"))
                .start()
                .unwrap(),
            lab.builder("n3")
                .bind(new)
                .gossip_bind(new)
                .seed(format!("[::1]:{port}"))
                .start()
                .unwrap(),
        ];
        let apps: Vec<App> = nodes.iter().map(answers_with_its_life).collect();
        let boot = nodes[2].boot_id();
        full_mesh(&nodes, TIMEOUT);
        eventually("the connections are in use", || {
            is_whole_again(&nodes, &apps, boot).is_ok()
        });
        for peer in nodes[0].connections() {
            assert!(
                peer.addr.is_ipv4() == (peer.peer == Some(id("n2"))),
                "{peer:?}"
            );
        }
        drop(apps);
        shut_down(&nodes);
        drop(nodes);
        baseline.end();
    });
}

#[test]
fn of_two_nodes_that_dial_each_other_one_connection_survives() {
    kit::alone(|| {
        let baseline = Baseline::take();
        let lab = Lab::new("cross");
        for _ in 0..10 {
            let nodes = start_at_once(&lab, 2, 2);
            full_mesh(&nodes, TIMEOUT);
            await_one_connection_per_pair(&nodes, TIMEOUT);
            shut_down(&nodes);
        }
        baseline.end();
    });
}

#[test]
fn the_drop_of_the_last_handle_ends_every_thread_although_an_application_handle_is_kept() {
    kit::alone(|| {
        let baseline = Baseline::take();
        let lab = Lab::new("dropped");
        let mut nodes = lab.start(2);
        let apps: Vec<App> = nodes.iter().map(answers_with_its_life).collect();
        apps[0].request(nodes[1].id(), b"", TIMEOUT).unwrap();
        let clone = nodes.remove(0);
        drop(nodes);
        eventually("n2 is disconnected", || clone.peers().is_empty());
        drop(clone);
        baseline.end();
        drop(apps);
    });
}

#[test]
fn two_hundred_connections_that_come_and_go_leave_no_thread_descriptor_or_memory() {
    kit::alone(|| {
        const CYCLES: u32 = 200;
        const WARM_UP: u32 = 50;
        const MAX_GROWTH_BYTES: usize = 5 << 20;
        let baseline = Baseline::take();
        let lab = Lab::new("leak");
        let stayer = lab.builder("n1").profile(Profile::Local).start().unwrap();
        stayer.wait_ready(Ready::Started, TIMEOUT).unwrap();
        // A thread sets its name when it first runs.
        let own = ["nd-reactor", "nd-time"];
        eventually("its threads have their names", || {
            let threads = node_threads();
            own.iter().all(|name| threads.iter().any(|t| t == name))
        });
        let idle = Held::settled();
        let seed = stayer.quic_addr().to_string();
        let identity = lab.identity("n2");
        let mut warm = 0;
        for cycle in 1..=CYCLES {
            let guest = Node::builder(identity.clone())
                .profile(Profile::Local)
                .seed(&seed)
                .start()
                .unwrap();
            let boot = guest.boot_id();
            guest.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
            eventually("the stayer is connected to this life", || {
                let knows = stayer
                    .members()
                    .iter()
                    .any(|m| m.node == id("n2") && m.boot == boot);
                knows && !stayer.peers().is_empty()
            });
            if cycle % 2 == 0 {
                guest.abort();
            } else {
                guest.shutdown(10 * SECOND);
            }
            drop(guest);
            if cycle == WARM_UP {
                eventually("only the stayer is left", || Held::now() == idle);
                warm = resident_bytes();
            }
        }
        eventually("only the stayer is left", || Held::now() == idle);
        let grown = resident_bytes().saturating_sub(warm);
        eprintln!("{warm} bytes resident after the warm-up, {grown} more at the end");
        assert!(grown < MAX_GROWTH_BYTES, "grew by {grown} bytes");
        shut_down(&[stayer]);
        baseline.end_without_majority();
    });
}
