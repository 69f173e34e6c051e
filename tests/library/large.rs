//! Tests clusters with more members than each node can have connections.

#![expect(
    clippy::disallowed_methods,
    reason = "real nodes run against the real clock"
)]

use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, Builder, EventKind, MemberStatus, Node, NodeId, Profile, QueryFilter, Ready, RequestError,
    SendErrorKind, testing::Cluster, unversioned::transport,
};

use kit::{
    nodes::{Lab, id},
    wait::{TIMEOUT, eventually},
};

const MEMBERS: usize = 10;

/// Starts a cluster in which each node can have `max` connections, and waits until all members see
/// each other.
fn start(lab: &Lab, max: usize) -> Vec<(Node, App)> {
    start_with(lab, MEMBERS, |builder| builder.max_connections(max))
}

fn start_without_handlers(lab: &Lab, max: usize) -> Vec<(Node, App)> {
    form(lab, MEMBERS, |builder| builder.max_connections(max))
}

fn start_with(lab: &Lab, members: usize, change: impl Fn(Builder) -> Builder) -> Vec<(Node, App)> {
    let nodes = form(lab, members, change);
    for (_, app) in &nodes {
        app.on_inline_request(|request| Ok(request.payload.clone()))
            .unwrap();
    }
    nodes
}

fn form(lab: &Lab, members: usize, change: impl Fn(Builder) -> Builder) -> Vec<(Node, App)> {
    let mut nodes: Vec<(Node, App)> = Vec::new();
    for i in 1..=members {
        let seed = nodes
            .first()
            .map(|(first, _)| first.quic_addr().to_string());
        let builder = change(lab.builder(&format!("n{i}")));
        let app = builder.register("echo").unwrap();
        nodes.push((builder.seeds(seed).start().unwrap(), app));
    }
    for (node, _) in &nodes {
        node.wait_ready(Ready::Members(members), TIMEOUT).unwrap();
        node.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    }
    nodes
}

/// A failed dial fails the requests that wait for it. Where dozens of nodes share a busy CPU, a
/// handshake can take longer than the default allows, and frequent probes would use up what CPU
/// time is left.
fn with_slow_timers(builder: Builder) -> Builder {
    let config = transport::Config {
        dial_timeout: TIMEOUT,
        ..transport::Config::default()
    };
    builder.transport(config).profile(Profile::Wan)
}

fn others(node: &Node) -> Vec<NodeId> {
    let all = (1..=MEMBERS).map(|i| id(&format!("n{i}")));
    all.filter(|other| other != node.id()).collect()
}

#[test]
fn every_member_is_reached_although_most_are_not_connected() {
    let lab = Lab::new("large");
    let nodes = start(&lab, 6);
    for (node, app) in &nodes {
        eventually("connections make room", || node.peers().len() <= 6);
        eventually("all applications are known", || {
            app.members().len() == MEMBERS
        });
        let down = |info: &nodosum::ConnectionInfo| info.state == nodosum::ConnectionState::Down;
        assert!(!node.connections().iter().any(down), "nobody needs them");
    }
    let (node, app) = &nodes[3];
    let others = others(node);
    for other in &others {
        assert_eq!(app.request(other, "hi", TIMEOUT).unwrap(), b"hi");
    }
    let pending = others
        .iter()
        .map(|other| app.request_async(other, "later", TIMEOUT));
    let pending: Vec<_> = pending.map(Result::unwrap).collect();
    for reply in pending {
        assert_eq!(reply.wait().unwrap(), b"later");
    }
    let delivery = app.broadcast(b"news", TIMEOUT);
    assert_eq!(delivery.failed, []);
    let told: BTreeSet<_> = delivery.ok.into_iter().collect();
    assert_eq!(told, others.iter().cloned().collect());
    for (other, its) in nodes.iter().filter(|(other, _)| other.id() != node.id()) {
        let message = its.messages().recv_timeout(TIMEOUT).unwrap();
        assert_eq!(&message.payload[..], b"news");
        let mut stream = app.open_stream(other.id(), TIMEOUT).unwrap();
        stream.write_all(b"bytes").unwrap();
        stream.finish();
        let mut got = Vec::new();
        let mut incoming = its.streams().recv_timeout(TIMEOUT).unwrap();
        incoming.read_to_end(&mut got).unwrap();
        assert_eq!(got, b"bytes");
        eventually(
            "a datagram arrives after the first has asked for a connection",
            || {
                let _ = app.send_datagram(other.id(), b"tick");
                its.datagrams()
                    .recv_timeout(Duration::from_millis(10))
                    .is_ok()
            },
        );
    }
    eventually("connections make room again", || node.peers().len() <= 6);
}

#[test]
fn a_broadcast_reaches_the_members_whose_connections_give_way_meanwhile() {
    const ROUNDS: usize = 10;
    let lab = Lab::new("broadcasts");
    let nodes = start(&lab, 6);
    thread::scope(|scope| {
        for (_, app) in &nodes {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    let delivery = app.broadcast(b"news", TIMEOUT);
                    assert_eq!((delivery.ok.len(), delivery.failed), (MEMBERS - 1, vec![]));
                }
            });
        }
    });
    for (_, app) in &nodes {
        eventually("every message has arrived", || {
            app.messages().len() == ROUNDS * (MEMBERS - 1)
        });
    }
}

#[test]
fn a_node_dials_the_member_whose_name_a_guest_has_and_keeps_it_if_it_answers() {
    let lab = Lab::new("large-namesake");
    let nodes = start_with(&lab, MEMBERS, |builder| {
        with_slow_timers(builder).max_connections(4)
    });
    let (node, _) = &nodes[MEMBERS - 1];
    let events = node.events();
    let mut members = node.members().into_iter();
    let member = members
        .find(|it| !it.is_self && !it.connected)
        .unwrap()
        .node;

    let namesake = lab.builder(member.as_str()).guest();
    let _namesake = namesake.seed(node.quic_addr().to_string()).start().unwrap();

    eventually("the node connects to the member", || {
        let mut kinds = events.receiver().try_iter().map(|event| event.kind);
        kinds.any(|kind| matches!(kind, EventKind::Connected { node } if node == member))
    });
    let listed = node.member(&member).unwrap();
    assert_eq!((listed.status, listed.guest), (MemberStatus::Alive, false));
}

#[test]
fn a_refusal_outlasts_its_connection_until_the_member_registers_the_application() {
    let lab = Lab::new("large-refusals");
    let nodes = start_with(&lab, MEMBERS, |builder| {
        with_slow_timers(builder).max_connections(3)
    });
    let (sender, _) = &nodes[0];
    let app = sender.client("audit").unwrap();
    for member in others(sender) {
        let error = app.send_confirmed(&member, "", TIMEOUT).unwrap_err();
        assert!(
            matches!(error.kind, SendErrorKind::NoApplication { .. }),
            "{error}"
        );
    }

    for _ in 0..3 {
        eventually("some connections are evicted", || {
            sender.peers().len() < MEMBERS - 1
        });
        assert_eq!(app.broadcast(b"early", TIMEOUT).ok, []);
    }

    let receivers: Vec<App> = nodes[1..]
        .iter()
        .map(|(node, _)| node.register("audit").unwrap())
        .collect();
    eventually("all members take the broadcast", || {
        app.broadcast(b"late", TIMEOUT).failed.is_empty()
    });
    for receiver in receivers {
        let message = receiver.messages().recv_timeout(TIMEOUT).unwrap();
        assert_eq!(message.payload, b"late");
    }
}

#[test]
fn a_steady_load_loses_nothing_while_connections_give_way() {
    let lab = Lab::new("crowded");
    let nodes = start_without_handlers(&lab, 6);
    let stop = Arc::new(AtomicBool::new(false));
    let handled = Arc::new(AtomicUsize::new(0));
    for (_, app) in &nodes {
        let handled = Arc::clone(&handled);
        app.on_inline_request(move |request| {
            handled.fetch_add(1, Relaxed);
            Ok(request.payload.clone())
        })
        .unwrap();
    }
    let load = nodes.iter().map(|(node, app)| {
        let (app, others, stop) = (app.clone(), others(node), Arc::clone(&stop));
        thread::spawn(move || {
            let mut answered = 0_usize;
            for other in others.iter().cycle() {
                if stop.load(Relaxed) {
                    return answered;
                }
                assert_eq!(app.request(other, "x", TIMEOUT).unwrap(), b"x", "{other}");
                answered += 1;
            }
            answered
        })
    });
    let load: Vec<_> = load.collect();
    eventually("every pair has asked each other", || {
        handled.load(Relaxed) > 3 * MEMBERS * MEMBERS
    });
    stop.store(true, Relaxed);
    let answered: usize = load.into_iter().map(|thread| thread.join().unwrap()).sum();
    assert_eq!(answered, handled.load(Relaxed), "each ran once");
}

#[test]
fn an_inline_handler_does_not_wait_for_a_member_without_a_connection() {
    let lab = Lab::new("inline");
    let nodes = start_without_handlers(&lab, 3);
    let (node, app) = &nodes[0];
    let is_far = |other: &NodeId| node.peers().iter().all(|peer| peer.node != *other);
    let far = others(node).into_iter().find(is_far).unwrap();
    let slow = nodes.iter().find(|(node, _)| *node.id() == far).unwrap();
    let (release, is_released) = crossbeam_channel::bounded::<()>(0);
    // A thread that waits for a reply runs inline handlers, so the slow member must not ask.
    let asks = |other: &&(Node, App)| other.0.id() != node.id() && *other.0.id() != far;
    let asking = nodes.iter().find(asks).unwrap();
    slow.1
        .on_inline_request(move |_| {
            let _ = is_released.recv_timeout(TIMEOUT);
            Ok(Vec::new())
        })
        .unwrap();
    let pending = Mutex::new(app.request_async(&far, "x", TIMEOUT).ok());
    app.on_inline_request(move |_| {
        let reply = pending.lock().unwrap().take().unwrap();
        Ok(format!("{:?}", reply.wait()).into_bytes())
    })
    .unwrap();
    let outcome = asking.1.request(node.id(), "go", TIMEOUT).unwrap();
    let outcome = String::from_utf8(outcome).unwrap();
    drop(release);
    assert!(outcome.starts_with("Err(WouldDeadlock"), "{outcome}");
}

#[test]
fn a_member_that_is_gone_fails_at_its_time_out_and_not_later() {
    let lab = Lab::new("far");
    let mut nodes = start(&lab, 3);
    let is_far = |node: &Node, other: &NodeId| node.peers().iter().all(|peer| peer.node != *other);
    let last = nodes.pop().unwrap();
    let far = nodes.iter().find(|(node, _)| is_far(node, last.0.id()));
    let (node, app) = far.unwrap();
    last.0.abort();
    let began = Instant::now();
    let error = app
        .request(last.0.id(), "x", Duration::from_millis(300))
        .unwrap_err();
    assert!(matches!(error, RequestError::NotConnected(_)), "{error}");
    assert!(began.elapsed() < TIMEOUT / 2);
    eventually("all others know", || {
        let members = node.members();
        let gone = members.iter().find(|member| member.node == *last.0.id());
        gone.is_none_or(|gone| gone.status == MemberStatus::Dead)
    });
    eventually("no connection to it is missed", || {
        let is_missed = |row: &nodosum::ConnectionInfo| row.peer.as_ref() == Some(last.0.id());
        !node.connections().iter().any(is_missed)
    });
}

#[test]
fn choices_and_leases_count_members_without_a_connection() {
    let lab = Lab::new("choices");
    let voters = ["n1", "n2", "n3", "n4", "n5"];
    let nodes = start_with(&lab, MEMBERS, |builder| {
        builder.max_connections(4).voters(voters)
    });
    let owners = |node: &Node| node.owners("key", MEMBERS, |_| true);
    for (node, _) in &nodes {
        let all = node.wait_for(MEMBERS, |_| true, TIMEOUT).unwrap();
        assert_eq!(all.len(), MEMBERS);
        assert_eq!(owners(node).len(), MEMBERS);
        assert_eq!(owners(node), owners(&nodes[0].0));
        // Three or four connections are the sample, so two late answers tip it for a moment.
        eventually("a majority answers", || node.majority());
    }
    let mut last = 0;
    for (node, _) in &nodes {
        let lease = node.lease("job", TIMEOUT).unwrap();
        assert!(lease.fencing_token() > last);
        last = lease.fencing_token();
    }
}

#[test]
fn thousands_of_first_requests_wait_together_and_each_is_answered_once() {
    if !kit::nodes::has_many_descriptors() {
        return;
    }
    // So many nodes would hold up the timer thread, which all tests of a process share.
    kit::alone(|| {
        let lab = Lab::new("thousands");
        // There are many more members than connections, so each connection soon gives way to the
        // next ones.
        let nodes = start_with(&lab, 80, |builder| {
            with_slow_timers(builder).workers(1).max_connections(12)
        });
        let (node, app) = &nodes[9];
        let all: Vec<NodeId> = nodes.iter().map(|(node, _)| node.id().clone()).collect();
        let (sender, replies) = crossbeam_channel::unbounded();
        for (number, to) in all.iter().cycle().take(2_000).enumerate() {
            let sender = sender.clone();
            let then = move |reply| sender.send((number, reply)).unwrap();
            app.request_then(to, number.to_string(), TIMEOUT, then)
                .unwrap();
        }
        drop(sender);
        let mut answered = BTreeSet::new();
        while let Ok((number, reply)) = replies.recv_timeout(TIMEOUT) {
            assert_eq!(reply.unwrap(), number.to_string().as_bytes());
            assert!(answered.insert(number));
        }
        assert_eq!(answered.len(), 2_000);
        let delivery = app.broadcast(b"news", TIMEOUT);
        assert_eq!((delivery.ok.len(), delivery.failed), (79, Vec::new()));
        assert_eq!(node.status().members.alive, 80);
        nodes.into_iter().for_each(|(node, _)| node.abort());
    });
}

#[test]
fn a_call_that_got_no_connection_in_time_ends_then_and_never_arrives() {
    let lab = Lab::new("hasty");
    let nodes = start_without_handlers(&lab, 3);
    let arrived = Arc::new(Mutex::new(BTreeSet::new()));
    for (_, app) in &nodes {
        let arrived = Arc::clone(&arrived);
        app.on_inline_request(move |request| {
            assert!(arrived.lock().unwrap().insert(request.payload.clone()));
            Ok(Vec::new())
        })
        .unwrap();
    }
    let (mut refused, mut answered) = (Vec::new(), Vec::new());
    for (node, app) in &nodes {
        // The first timeouts end before the handshake, and the last ones after it.
        for (to, micros) in others(node)
            .iter()
            .flat_map(|to| [0, 300, 1_500, 6_000].map(|it| (to, it)))
        {
            let payload = format!("{} {to} {micros}", node.id()).into_bytes();
            let (began, timeout) = (Instant::now(), Duration::from_micros(micros));
            let outcome = match micros {
                300 => app.request(to, &payload, timeout),
                _ => app
                    .request_async(to, &payload, timeout)
                    .and_then(|it| it.wait()),
            };
            assert!(began.elapsed() < TIMEOUT / 4);
            match outcome {
                Ok(_) => answered.push(payload),
                Err(error) if !error.may_have_run() => refused.push(payload),
                Err(_) => {}
            }
        }
        // A request that had only been late would arrive before this one.
        for to in others(node) {
            let payload = format!("{} {to}", node.id()).into_bytes();
            app.request(&to, &payload, TIMEOUT).unwrap();
            answered.push(payload);
        }
    }
    let arrived = arrived.lock().unwrap();
    assert!(!refused.is_empty());
    assert!(refused.iter().all(|payload| !arrived.contains(payload)));
    assert!(answered.iter().all(|payload| arrived.contains(payload)));
}

#[test]
fn a_stop_reports_the_waiting_requests_of_the_program_but_not_its_own_answer_to_a_query() {
    // The dial of the asker, and the requests that wait for it, must outlast the stop.
    let cluster = Cluster::start_with(MEMBERS, |_, builder| {
        with_slow_timers(builder).max_connections(4)
    });
    let asker = cluster.node("n1");
    eventually("connections make room", || asker.peers().len() <= 4);

    let (sender, questions) = crossbeam_channel::bounded(MEMBERS);
    let mut handlers = Vec::new();
    for node in cluster.nodes().filter(|it| it.id() != asker.id()) {
        let (sender, name) = (sender.clone(), node.id().clone());
        let hold = move |_, responder| sender.send((name.clone(), responder)).unwrap();
        handlers.push(node.on_query_later("load", hold).unwrap());
    }
    let _answers = asker
        .query("load", "", QueryFilter::all(), TIMEOUT)
        .unwrap();
    let mut held = Vec::from_iter((1..MEMBERS).map(|_| questions.recv_timeout(TIMEOUT).unwrap()));

    cluster.partition(&["n1"]);
    held.retain(|(name, _)| {
        let peers = cluster.node(name.as_str()).peers();
        peers.iter().all(|it| it.node != *asker.id())
    });
    let (name, responder) = held.pop().unwrap();
    let node = cluster.node(name.as_str());
    responder.reply(Ok(Vec::new()));

    // The leave fails both requests. This callback holds up the thread that does so, as a busy host
    // can.
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let hold = move |_| {
        let _ = released.recv_timeout(TIMEOUT);
    };
    let app = node.client("echo").unwrap();
    app.request_then(asker.id(), "", TIMEOUT, hold).unwrap();

    let report = node.shutdown(Duration::from_secs(2));
    drop(release);
    assert_eq!(report.unfinished.unanswered_requests, 1);
}
