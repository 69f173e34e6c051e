//! Tests what programs see when a peer is slow, frozen or cut off: nobody else is held up, and
//! nothing is lost without a word.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{thread, time::Duration};

use nodosum::{
    App, EventKind, Events, MemberStatus, Node, NodeId, QueryFilter, Ready, SendErrorKind,
    crossbeam_channel::bounded,
};

use kit::{
    nodes::{Lab, await_event, full_mesh, id},
    path::Path,
    ports::free_addr,
    wait::{TIMEOUT, eventually},
};

const SECOND: Duration = Duration::from_secs(1);

/// A node that others reach only through paths that a test can cut.
struct Host {
    node: Node,
    app: App,
    quic: Path,
    gossip: Path,
}

fn start_host(lab: &Lab, name: &str, seed: Option<&Host>) -> Host {
    let quic_addr = free_addr();
    let gossip_addr = free_addr();
    let quic = Path::to(quic_addr);
    let gossip = Path::to(gossip_addr);
    let builder = lab
        .builder(name)
        .bind(quic_addr)
        .advertise(quic.addr)
        .gossip_bind(gossip_addr)
        .gossip_advertise(gossip.addr)
        .seeds(seed.map(|seed| seed.quic.addr.to_string()));

    let app = builder.register("news").unwrap();
    Host {
        node: builder.start().unwrap(),
        app,
        quic,
        gossip,
    }
}

/// Starts `n1`, `n2` and so on, and waits until each pair has one connection.
fn start_hosts(lab: &Lab, count: usize) -> Vec<Host> {
    let mut hosts = Vec::new();
    for number in 1..=count {
        hosts.push(start_host(lab, &format!("n{number}"), hosts.first()));
    }

    let nodes: Vec<Node> = hosts.iter().map(|host| host.node.clone()).collect();
    full_mesh(&nodes, TIMEOUT);
    eventually("no connection is left over", || {
        nodes.iter().all(|it| it.connections().len() == count - 1)
    });
    hosts
}

/// Sends messages until the queue to `to` stays full.
fn fill(app: &App, to: &NodeId) {
    while app.send(to, vec![0; 100_000], SECOND / 2).is_ok() {}
    while app.send(to, vec![0; 100], Duration::ZERO).is_ok() {}
}

fn await_gap(events: &Events, peer: &str, cause: &str) {
    await_event(events, cause, |kind| match kind {
        EventKind::MessagesMissed { node, reason } => *node == id(peer) && reason.contains(cause),
        _ => false,
    });
}

#[test]
fn a_broadcast_accounts_for_members_without_a_connection() {
    let lab = Lab::new("omitted");
    let hosts = start_hosts(&lab, 2);
    // n3 reaches the cluster through n1, but n2 and n3 cannot dial each other.
    let hole = Path::to(free_addr());
    hole.set_cut(true);
    hosts[1].quic.set_cut(true);
    let builder = lab.builder("n3").advertise(hole.addr);
    let app = builder.register("news").unwrap();
    let node = builder
        .seed(hosts[0].quic.addr.to_string())
        .start()
        .unwrap();
    node.wait_ready(Ready::Members(3), TIMEOUT).unwrap();

    let delivery = app.broadcast(b"x", SECOND);
    assert_eq!(delivery.ok, [id("n1")]);
    let failure = (id("n2"), SendErrorKind::NotConnected(id("n2")));
    assert_eq!(delivery.failed, [failure]);
}

#[test]
fn a_broadcast_right_after_joining_reaches_every_member() {
    let lab = Lab::new("joiner");
    let hosts = start_hosts(&lab, 3);
    let late = start_host(&lab, "n4", hosts.first());
    late.node.wait_ready(Ready::Members(4), TIMEOUT).unwrap();

    let delivery = late.app.broadcast(b"x", TIMEOUT);
    assert_eq!((delivery.ok.len(), delivery.failed), (3, Vec::new()));
}

#[test]
fn a_full_inbox_delays_a_broadcast_to_nobody_else() {
    let lab = Lab::new("full-inbox");
    let hosts = start_hosts(&lab, 4);
    let sender = &hosts[0].app;
    fill(sender, &id("n2"));
    fill(sender, &id("n3"));

    let news = vec![7; 1_000];
    let await_news = |host: &Host| {
        while host
            .app
            .messages()
            .recv_timeout(TIMEOUT / 2)
            .unwrap()
            .payload
            != news
        {}
    };
    thread::scope(|scope| {
        let broadcast = scope.spawn(|| sender.broadcast(&news, TIMEOUT));
        // Each node reads only after those behind it in the list have the message.
        hosts[1..].iter().rev().for_each(await_news);
        assert_eq!(broadcast.join().unwrap().ok, ["n2", "n3", "n4"].map(id));
    });
}

#[test]
fn an_asker_that_freezes_silences_a_query_for_nobody_else() {
    let lab = Lab::new("frozen-asker");
    let hosts = start_hosts(&lab, 2);
    let (asked, is_asked) = bounded(1);
    let (release, is_released) = bounded::<()>(0);
    let handler = move |query: &nodosum::Query| {
        if query.payload == b"first" {
            asked.send(()).unwrap();
            let _ = is_released.recv();
        }
        Some(Vec::new())
    };
    hosts[0].node.on_query("q", handler).unwrap();

    let only_n1 = || QueryFilter::all().node(id("n1"));
    let _first = hosts[1].node.query("q", "first", only_n1(), 30 * SECOND);
    is_asked.recv_timeout(TIMEOUT).unwrap();
    hosts.iter().for_each(|host| host.quic.set_cut(true));
    drop(release);

    let answers = hosts[0].node.query("q", "second", only_n1(), 4 * SECOND);
    assert_eq!(answers.unwrap().count(), 1);
}

#[test]
fn a_node_that_was_given_up_is_told() {
    let lab = Lab::new("given-up");
    let hosts = start_hosts(&lab, 2);
    let events = hosts[1].node.events();
    let set_cut = |is_cut| {
        for host in &hosts {
            host.quic.set_cut(is_cut);
            host.gossip.set_cut(is_cut);
        }
    };

    set_cut(true);
    eventually("n1 gives up n2", || {
        hosts[0].node.members()[1].status == MemberStatus::Dead
    });
    set_cut(false);
    await_gap(&events, "n1", "considered this node dead");
}

#[test]
fn a_receiver_learns_of_a_broken_connection_and_gets_nothing_out_of_order() {
    let lab = Lab::new("broken");
    let hosts = start_hosts(&lab, 2);
    let [sender, receiver] = &hosts[..] else {
        unreachable!();
    };
    let to = receiver.node.id();
    let events = receiver.node.events();
    let numbered = |number: u32| [&number.to_be_bytes()[..], &[0; 10_000]].concat();

    // The receiver holds messages that wait for room when the connection breaks.
    let mut number = 0;
    while sender.app.send(to, numbered(number), SECOND / 2).is_ok() {
        number += 1;
    }
    hosts.iter().for_each(|host| host.quic.rebind());
    eventually("a new connection takes messages", || {
        sender.app.send(to, numbered(number), SECOND / 100).is_ok()
    });
    let last = number + 50;
    let reader = thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut numbers = Vec::new();
            while numbers.last() != Some(&last) {
                let message = receiver.app.messages().recv_timeout(TIMEOUT).unwrap();
                numbers.push(u32::from_be_bytes(message.payload[..4].try_into().unwrap()));
            }
            numbers
        });
        for number in number + 1..=last {
            sender.app.send(to, numbered(number), TIMEOUT).unwrap();
        }
        reader.join().unwrap()
    });

    assert!(reader.is_sorted_by(|a, b| a < b), "{reader:?}");
    assert!(reader.len() < last as usize, "some were lost");
    await_gap(&events, "n1", "a connection ended");
    assert!(receiver.app.messages().is_empty());
}

#[test]
fn a_shutdown_is_a_gap_only_if_it_leaves_messages_behind() {
    let lab = Lab::new("left-behind");
    let hosts = start_hosts(&lab, 3);
    let events = hosts[0].node.events();
    hosts[1]
        .app
        .send_confirmed(&id("n1"), "x", TIMEOUT)
        .unwrap();
    hosts[1].node.shutdown(10 * SECOND);
    fill(&hosts[2].app, &id("n1"));
    hosts[2].node.shutdown(10 * SECOND);

    let seen = await_event(&events, "a gap", |kind| kind.name() == "messages_missed");
    assert_eq!(seen.last().unwrap().kind.node(), Some(&id("n3")));
}

#[test]
fn a_majority_needs_recent_contact() {
    let lab = Lab::new("contact");
    let hosts = start_hosts(&lab, 3);
    let node = &hosts[0].node;
    assert!(node.majority());

    // Gossip still works, so the others stay alive, as they do for a cut-off host that doubts its
    // own probes.
    hosts.iter().for_each(|host| host.quic.set_cut(true));
    eventually("the majority is gone", || !node.majority());
    assert_eq!(node.peers().len(), 2, "no connection has timed out yet");

    hosts.iter().for_each(|host| host.quic.set_cut(false));
    eventually("the majority is back", || node.majority());
}
