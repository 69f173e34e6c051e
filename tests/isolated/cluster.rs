//! Tests several real nodes in one process: joining, messages, requests and shutdown.
#![expect(
    clippy::disallowed_methods,
    reason = "real nodes run against the real clock"
)]
#![cfg(feature = "ca")]

use std::{fs, thread, time::Duration};

use kit::{
    nodes::{Lab, await_event, full_mesh, id},
    wait::{TIMEOUT, eventually, promptly},
};
use nodosum::{EventKind, MemberStatus, Ready, SendErrorKind};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn three_nodes_find_each_other_and_exchange_requests_in_every_direction() {
    let lab = Lab::new("three");
    let nodes = lab.start(3);
    let apps: Vec<_> = nodes
        .iter()
        .map(|node| {
            let app = node.register("echo").unwrap();
            app.on_request(2, |request| Ok(request.payload.clone()))
                .unwrap();
            app
        })
        .collect();
    for (i, app) in apps.iter().enumerate() {
        for (j, other) in nodes.iter().enumerate() {
            if i != j {
                let payload = format!("from {i} to {j}");
                let reply = app.request(other.id(), &payload, 10 * SECOND);
                assert_eq!(reply.as_deref(), Ok(payload.as_bytes()));
            }
        }
    }
    for node in &nodes {
        node.wait_ready(Ready::FullMesh, SECOND).unwrap();
        assert_eq!(node.status().members.alive, 3);
        assert_eq!(node.peers().len(), 2);
    }
    for node in &nodes {
        let report = node.shutdown(10 * SECOND);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
    }
}

/// The five connections of `n1` begin on two shared threads. All five handlers can block at the
/// same time only if each connection has got a thread of its own.
#[test]
#[cfg(target_os = "linux")]
fn each_connection_gets_a_thread_of_its_own_with_its_first_request() {
    let lab = Lab::new("own");
    let first = lab.builder("n1").workers(0).start().unwrap();
    let seed = first.quic_addr().to_string();
    let join = |number| lab.builder(&format!("n{number}")).seed(&seed).start();
    let others = (2..=6).map(|number| join(number).unwrap());
    let nodes: Vec<_> = [first].into_iter().chain(others).collect();
    let apps: Vec<_> = nodes
        .iter()
        .map(|it| it.register("wait").unwrap())
        .collect();
    let (enter, entered) = crossbeam_channel::unbounded();
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    apps[0]
        .on_inline_request(move |_| {
            let shown = fs::read_to_string("/proc/thread-self/comm").unwrap();
            let name = thread::current().name().unwrap().to_owned();
            enter.send((name, shown)).unwrap();
            let _ = released.recv_timeout(2 * TIMEOUT);
            Ok(Vec::new())
        })
        .unwrap();
    let ask = |app: &nodosum::App| app.request_async(nodes[0].id(), "", 2 * TIMEOUT).unwrap();
    nodes
        .iter()
        .for_each(|it| it.wait_ready(Ready::Peers(5), TIMEOUT).unwrap());
    let replies: Vec<_> = apps[1..].iter().map(ask).collect();
    for _ in &replies {
        let (name, shown) = entered.recv_timeout(TIMEOUT).unwrap();
        assert!(name.starts_with("nd-peer-"), "{name}");
        assert_eq!(shown.trim(), name);
    }
    drop(release);
    for reply in replies {
        assert_eq!(reply.wait(), Ok(Vec::new()));
    }
}

#[test]
#[cfg(target_os = "linux")]
fn connections_share_as_many_threads_as_were_asked_for_and_the_threads_end_with_the_node() {
    kit::alone(|| {
        let lab = Lab::new("shared");
        let first = lab.builder("n1").workers(2).start().unwrap();
        let seed = first.quic_addr().to_string();
        let others = (2..=6).map(|number| {
            let builder = lab.builder(&format!("n{number}")).workers(2);
            builder.seed(seed.clone()).start().unwrap()
        });
        let nodes: Vec<_> = [first].into_iter().chain(others).collect();
        for node in &nodes {
            node.wait_ready(Ready::Peers(5), TIMEOUT).unwrap();
        }
        // The test may have to wait, because a new thread has no name until it first runs.
        eventually("every node has two", || {
            kit::resources::threads("nd-peers-").len() == 2 * nodes.len()
        });
        let apps: Vec<_> = nodes
            .iter()
            .map(|node| {
                let app = node.register("echo").unwrap();
                app.on_inline_request(|request| Ok(request.payload.clone()))
                    .unwrap();
                app
            })
            .collect();
        // Every node sends requests to all others at the same time.
        thread::scope(|scope| {
            for (i, app) in apps.iter().enumerate() {
                for (j, other) in nodes.iter().enumerate().filter(|(j, _)| *j != i) {
                    scope.spawn(move || {
                        for round in 0..200 {
                            let payload = format!("{i} to {j}, {round}");
                            let reply = app.request(other.id(), &payload, TIMEOUT);
                            assert_eq!(reply.as_deref(), Ok(payload.as_bytes()));
                        }
                    });
                }
            }
        });
        // The end of one node must not affect connections between the others.
        nodes[5].abort();
        let reply = apps[1].request(nodes[2].id(), "still", TIMEOUT);
        assert_eq!(reply.as_deref(), Ok(&b"still"[..]));
        for node in &nodes[..5] {
            let report = node.shutdown(10 * SECOND);
            assert!(report.threads_stuck.is_empty(), "{report:?}");
        }
        drop((nodes, apps));
        eventually("no thread is left", || {
            kit::resources::threads("nd-peers-").is_empty()
        });
    });
}

#[test]
fn a_node_without_seeds_becomes_ready_at_once() {
    let lab = Lab::new("alone");
    let node = promptly(2 * SECOND, || {
        let node = lab.builder("n1").start().unwrap();
        node.wait_ready(Ready::Started, TIMEOUT).unwrap();
        node
    });
    assert!(node.status().ready);
}

#[test]
fn a_killed_node_is_found_dead_and_a_leaving_one_left() {
    let lab = Lab::new("ends");
    let nodes = lab.start(3);
    let events = nodes[0].events();
    let report = nodes[1].shutdown(10 * SECOND);
    assert!(report.left, "{report:?}");
    await_event(
        &events,
        "member_left of n2",
        |kind| matches!(kind, EventKind::MemberLeft { node, .. } if *node == id("n2")),
    );
    nodes[2].abort();
    await_event(
        &events,
        "member_dead of n3",
        |kind| matches!(kind, EventKind::MemberDead { node, .. } if *node == id("n3")),
    );
    let members = nodes[0].members();
    let status = |name: &str| {
        members
            .iter()
            .find(|m| m.node == id(name))
            .map(|m| m.status)
    };
    assert_eq!(status("n2"), Some(MemberStatus::Left));
    assert_eq!(status("n3"), Some(MemberStatus::Dead));
}

#[test]
fn messages_arrive_in_order_and_are_acknowledged() {
    let lab = Lab::new("order");
    let nodes = lab.start(2);
    full_mesh(&nodes, TIMEOUT);
    let sender = nodes[0].register("log").unwrap();
    let receiver = nodes[1].register("log").unwrap();
    let to = nodes[1].id();
    let send = |i: u32| sender.send_async(to, i.to_be_bytes(), 10 * SECOND).unwrap();
    for receipt in Vec::from_iter((0..1_000).map(send)) {
        receipt.wait(10 * SECOND).unwrap();
    }
    for i in 0..1_000_u32 {
        let message = receiver.messages().recv_timeout(10 * SECOND).unwrap();
        assert_eq!(message.from, id("n1"));
        assert_eq!(message.payload, i.to_be_bytes());
    }
}

#[test]
fn what_was_lost_with_a_killed_peer_is_not_acknowledged_by_its_next_life() {
    let lab = Lab::new("next-life");
    let mut nodes = lab.start(2);
    let seed = nodes[0].quic_addr().to_string();
    let sender = nodes[0].register("orders").unwrap();
    let (receiver, peer, receipt) = loop {
        let killed = nodes.pop().unwrap();
        killed.abort();
        let to = killed.id();
        // The sender accepts the message unless it has already noticed that the peer is gone.
        let sent = sender.send_async(to, "lost", 10 * SECOND);
        nodes.push(lab.builder("n2").seed(&seed).start().unwrap());
        let receiver = nodes[1].register("orders").unwrap();
        receiver.on_request(1, |_| Ok(Vec::new())).unwrap();
        eventually("a reply of the next life", || {
            sender.request(to, "", SECOND).is_ok()
        });
        if let Ok(receipt) = sent {
            break (receiver, to.clone(), receipt);
        }
    };
    sender.send_confirmed(&peer, "found", 10 * SECOND).unwrap();
    assert!(matches!(
        receipt.wait(10 * SECOND),
        Err(SendErrorKind::Disconnected { .. })
    ));
    let message = receiver.messages().recv_timeout(10 * SECOND).unwrap();
    assert_eq!(message.payload, b"found");
}
