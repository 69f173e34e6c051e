use std::{
    error::Error,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::{Duration, Instant},
};

use kit::wait::eventually;

use crate::{
    apps::{app::PendingReply, events::EventKind, routing, subscribers::Events},
    ca::CertificateAuthority,
    error::{
        CommandError, IdentityError, NotReady, RegisterError, RequestError, SendErrorKind,
        StartError,
    },
    names::{ClusterName, NodeId},
    node::{
        Node,
        builder::{Builder, Profile},
        checks::check_seed,
        sockets::{advertised, with_port},
        stop::LEAVE_TIMEOUT,
    },
    reactor::{Reactor, commands::Command, shared::Shared},
    snapshot::Ready,
    transport,
    wire::close::CloseCode,
};

/// In a debug build, quiche walks through all streams for each packet. With the usual number, a
/// test that opens streams as fast as it can would take minutes.
const FEW_STREAMS: usize = 128;

impl Node {
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.handle.shared
    }
}

fn authority() -> CertificateAuthority {
    let cluster = ClusterName::new("unit").unwrap();
    CertificateAuthority::new(&cluster, Duration::from_secs(3_600)).unwrap()
}

fn builder() -> Builder {
    builder_of(&authority(), "n1")
}

fn builder_of(authority: &CertificateAuthority, node: &str) -> Builder {
    let node = NodeId::new(node).unwrap();
    let identity = authority.identity(&node, Duration::from_secs(600));
    Node::builder(identity.unwrap())
}

/// Starts the nodes `n1`, `n2` and `n3`, and waits until each node is connected to the others.
fn three() -> Vec<Node> {
    connected(3)
}

fn connected(count: usize) -> Vec<Node> {
    connected_with(count, &transport::Config::default())
}

/// Starts two connected nodes, which allow each other only [`FEW_STREAMS`] streams at a time.
fn two_with_few_streams() -> Vec<Node> {
    let config = transport::Config {
        max_bidi_streams: FEW_STREAMS as u64,
        ..transport::Config::default()
    };
    connected_with(2, &config)
}

fn connected_with(count: usize, config: &transport::Config) -> Vec<Node> {
    let authority = authority();
    let builder = |i| builder_of(&authority, &format!("n{i}")).transport(config.clone());
    let first = builder(1).start().unwrap();
    let seed = first.quic_addr().to_string();
    let others = (2..=count).map(|i| builder(i).seed(&seed).start().unwrap());
    let nodes: Vec<Node> = std::iter::once(first).chain(others).collect();
    for node in &nodes {
        node.wait_ready(Ready::Peers(count - 1), TIMEOUT).unwrap();
    }
    nodes
}

#[test]
fn a_writer_asks_nobody_for_a_version_that_it_has_not_published() {
    let nodes = connected(2);
    let state = nodes[0].state();
    let questions = || {
        let stats = nodes[1].stats();
        let app = stats.apps.get("nodosum.receipts");
        app.map_or(0, |it| it.requests_received)
    };

    let (enter, entered) = crossbeam_channel::bounded(1);
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let _ = nodes[0].shared().ask(Duration::ZERO, move |_, _| {
        enter.send(()).unwrap();
        let _ = released.recv();
    });
    entered.recv_timeout(TIMEOUT).unwrap();

    state.set("colour", "red").unwrap();
    assert!(state.wait_replicated(Duration::from_millis(200)).is_err());
    assert_eq!(questions(), 0);

    drop(release);
    state.wait_replicated(TIMEOUT).unwrap();
    assert_eq!(
        nodes[1].state().get(nodes[0].id(), "colour").unwrap(),
        "red"
    );
}

#[test]
fn a_new_application_of_a_peer_wakes_the_threads_that_wait() {
    let authority = authority();
    let member = builder_of(&authority, "n1").start().unwrap();
    let guest = builder_of(&authority, "guest").guest();
    let guest = guest.seed(member.quic_addr()).start().unwrap();
    guest.state().wait_synced(TIMEOUT).unwrap();

    // One change can wake them by chance, but not each of several.
    let snapshot = &member.shared().snapshot;
    let mut apps = Vec::new();
    for number in 0..10 {
        let seen = snapshot.changes();
        apps.push(guest.register(&format!("app{number}")).unwrap());
        eventually("the threads are woken", || snapshot.changes() > seen);
    }
}

/// A second connection replaces the first one, and a third connection replaces the second one. The
/// second connection ends, but the first one still has an unacknowledged message. Its receipt, and
/// the messages on the third connection, must wait until the peer has acknowledged it.
///
/// In a cluster, this can happen after a reconnect. The test simulates it with connections to three
/// different peers.
#[test]
#[expect(clippy::disallowed_methods, reason = "timeouts are real")]
fn messages_wait_for_a_replaced_connection_that_outlives_its_successor() {
    let nodes = connected(4);
    let link = |from: usize, to: usize| {
        nodes[from]
            .handle
            .shared
            .snapshot
            .peer(nodes[to].id())
            .unwrap()
    };
    let _apps = [0, 1].map(|i| nodes[i].register("orders").unwrap());
    let app: Arc<str> = "orders".into();
    let soon = || Instant::now() + Duration::from_millis(200);
    let (first, second, third) = (link(0, 1), link(0, 2), link(0, 3));
    let far = link(1, 0);
    let standstill = far.hold();
    let receipt = first.send_async(&app, b"sold", soon()).ok().unwrap();
    second.take_over(first.history());
    third.take_over(second.history());
    let successor = Arc::downgrade(&second);
    drop(second);
    nodes[2].abort();
    eventually("the second connection is dropped", || {
        successor.strong_count() == 0
    });
    let early = receipt.wait(Duration::ZERO);
    assert!(matches!(early, Err(SendErrorKind::Timeout(_))), "{early:?}");
    assert!(matches!(
        third.send(&app, b"paid", soon()),
        Err(transport::Rejected::Failed(SendErrorKind::Timeout(_)))
    ));

    drop(standstill);
    assert_eq!(receipt.wait(TIMEOUT), Ok(()));
    assert!(third.send(&app, b"paid", Instant::now() + TIMEOUT).is_ok());
}

/// A connection to a third node stands in for the successor, so nothing drains the first one.
#[test]
#[expect(clippy::disallowed_methods, reason = "timeouts are real")]
fn a_replaced_connection_takes_no_message_even_before_it_drains() {
    let nodes = three();
    let [first, second] = [1, 2].map(|i| nodes[0].shared().snapshot.peer(nodes[i].id()).unwrap());
    let app: Arc<str> = "orders".into();
    let deadline = Instant::now() + TIMEOUT;

    second.take_over(first.history());

    let late = first.send(&app, b"sold", deadline);
    assert!(matches!(late, Err(transport::Rejected::Gone)));
    assert!(second.send(&app, b"sold", deadline).is_ok());
}

/// A dial is in this state if its approval and its deadline come together.
#[test]
fn a_message_waits_for_the_next_connection_if_the_present_one_is_about_to_close() {
    let nodes = connected(2);
    let receiver = nodes[1].register("orders").unwrap();
    let sender = nodes[0].client("orders").unwrap();
    let connection = nodes[0].shared().snapshot.peer(nodes[1].id()).unwrap();

    connection.decide_to_close(CloseCode::Overloaded);
    sender
        .send_confirmed(nodes[1].id(), "sold", TIMEOUT)
        .unwrap();

    assert_eq!(receiver.messages().len(), 1);
}

/// The proposal of an eviction would pause all calls to the silent peer.
#[test]
fn a_ping_that_has_timed_out_keeps_its_connection_busy_until_the_peer_answers() {
    let nodes = connected(2);
    let near = nodes[0].shared().snapshot.peer(nodes[1].id()).unwrap();
    let far = nodes[1].shared().snapshot.peer(nodes[0].id()).unwrap();
    eventually("the connection is idle", || near.check_unused());

    let standstill = far.hold();
    let outcome = nodes[0].ping(nodes[1].id(), Duration::from_millis(50));

    assert!(matches!(outcome, Err(RequestError::Timeout { .. })));
    assert!(!near.check_unused());

    drop(standstill);
    eventually("the connection is idle again", || near.check_unused());
    assert_eq!(nodes[0].peers().len(), 1, "it is the same connection");
}

/// The stream races with the receiver's reactor, so one pair of nodes would show little.
#[test]
fn a_datagram_can_answer_the_first_stream_of_a_peer() {
    let authority = authority();
    for _ in 0..20 {
        let receiver = builder_of(&authority, "n2").start().unwrap();
        let there = receiver.register("orders").unwrap();
        let seed = receiver.quic_addr().to_string();
        let sender = builder_of(&authority, "n1").seed(seed).start().unwrap();
        let here = sender.register("orders").unwrap();
        sender.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();

        let _opened = here.open_stream(receiver.id(), TIMEOUT).unwrap();
        let accepted = there.streams().recv_timeout(TIMEOUT).unwrap();
        there.send_datagram(accepted.peer(), b"sold").unwrap();

        sender.abort();
        receiver.abort();
    }
}

#[test]
fn a_receiver_reports_the_messages_that_it_drops_to_keep_the_order() {
    let nodes = connected(2);
    let apps = [0, 1].map(|i| nodes[i].register("orders").unwrap());
    let events = nodes[1].events();
    let [from, to] = [nodes[0].id(), nodes[1].id()];
    apps[0].send_confirmed(to, "first", TIMEOUT).unwrap();

    // The stream outlives the inbox for which it was opened.
    apps[1].close();
    let successor = nodes[1].register("orders").unwrap();

    let streams = &nodes[1].shared().context.registry.message_streams;
    let _newer = streams.open(&"orders".into(), from.clone());
    apps[0].send(to, "second", TIMEOUT).unwrap();

    until(
        &events,
        |kind| matches!(kind, EventKind::MessagesMissed { node, .. } if node == from),
    );
    assert_eq!(apps[1].messages().len(), 1);
    assert!(successor.messages().is_empty());
}

/// The pause of the handler stands for a thread that loses its CPU.
#[test]
fn an_inline_handler_gets_the_messages_of_a_new_connection_after_those_of_the_old_one() {
    for (pause, expected) in [
        (Duration::from_millis(300), ["first", "second"]),
        // A handler that hangs does not stop the new connection for ever.
        (TIMEOUT, ["second", "first"]),
    ] {
        let nodes = connected(2);
        let apps = [0, 1].map(|i| nodes[i].register("orders").unwrap());
        let (resume, resumed) = crossbeam_channel::bounded(1);
        let (note, handled) = crossbeam_channel::bounded(2);
        apps[1]
            .on_inline_message(move |message| {
                if message.payload == b"first" {
                    let _ = resumed.recv_timeout(pause);
                }
                note.send(message.payload.clone()).unwrap();
                if message.payload == b"second" {
                    let _ = resume.try_send(());
                }
            })
            .unwrap();

        let to = nodes[1].id();
        let old = nodes[0].shared().snapshot.peer(to).unwrap();
        apps[0].send_confirmed(to, "first", TIMEOUT).unwrap();
        old.command(transport::Command::Close(CloseCode::AddressChanged));
        eventually("the connection is replaced", || {
            let new = nodes[0].shared().snapshot.peer(to);
            new.is_some_and(|new| new.id != old.id)
        });
        apps[0].send_confirmed(to, "second", TIMEOUT).unwrap();

        for payload in expected {
            assert_eq!(handled.recv_timeout(TIMEOUT).unwrap(), payload.as_bytes());
        }
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the cycle takes real time")]
fn the_figures_of_a_busy_connection_are_fresh() {
    let nodes = connected(2);
    let apps = [0, 1].map(|i| nodes[i].register("orders").unwrap());
    let link = nodes[0].handle.shared.snapshot.peer(nodes[1].id()).unwrap();
    let before = link.info().sent_bytes;
    apps[0]
        .send_confirmed(nodes[1].id(), vec![0; 100_000], TIMEOUT)
        .unwrap();

    let info = std::thread::scope(|scope| {
        let cycle = link.hold();
        let reader = scope.spawn(|| link.fresh_info(Instant::now() + TIMEOUT));
        std::thread::sleep(Duration::from_millis(20));
        drop(cycle);
        reader.join().unwrap()
    });

    assert!(info.sent_bytes >= before + 100_000, "{info:?}");
}

const TIMEOUT: Duration = Duration::from_secs(20);

/// `n2` never really dies. The test only tells the connection of `n1` that `n2` is dead. Later it
/// freezes `n2`'s end of the connection, so that `n2` stops answering.
#[test]
fn a_connection_to_a_dead_member_lasts_while_it_answers_and_not_until_the_idle_time_out() {
    let authority = authority();
    let config = transport::Config {
        idle_timeout: 10 * TIMEOUT,
        ..transport::Config::default()
    };
    let nodes = ["n1", "n2"].map(|name| builder_of(&authority, name).transport(config.clone()));
    let nodes = nodes.map(|builder| builder.start().unwrap());
    let events = nodes[0].events();
    let seed = nodes[0].quic_addr().to_string();
    nodes[1].join_cluster(&[seed], TIMEOUT).unwrap();
    let apps = nodes
        .each_ref()
        .map(|node| node.register("orders").unwrap());
    for node in &nodes {
        node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    }
    // Waits for `MemberUp` first. On that event, `n1` sends `Doubt(false)` to its connection to
    // `n2`, which would undo the command `Doubt(true)` below.
    let is_up =
        |kind: &EventKind| matches!(kind, EventKind::MemberUp { node } if *node == *nodes[1].id());
    until(&events, is_up);
    let link = |from: usize, to: usize| {
        let shared = &nodes[from].handle.shared;
        shared.snapshot.peer(nodes[to].id()).unwrap()
    };
    let (near, far) = (link(0, 1), link(1, 0));
    assert!(near.command(transport::Command::Doubt(true)));
    // A silent peer would be given up after four pings.
    for _ in 0..5 {
        nodes[0].ping(nodes[1].id(), TIMEOUT).unwrap();
        std::thread::park_timeout(config.ping_interval);
    }
    assert_eq!(near.info().last_error, None);
    let standstill = far.hold();
    let error = apps[0].request(nodes[1].id(), "stock", TIMEOUT);
    assert!(
        matches!(&error, Err(RequestError::Disconnected { reason, .. }) if reason.contains("idle")),
        "{error:?}"
    );
    drop(standstill);
}

/// Two threads renew the node's certificate at the same time. Afterwards, TLS must use the
/// certificate whose fingerprint is in the node's record. The two new certificates have different
/// end dates, so the end date shows which one TLS uses.
#[test]
fn of_two_renewals_at_once_tls_and_the_record_have_the_same() {
    let authority = authority();
    let node = builder_of(&authority, "n1").start().unwrap();
    let renewed = [700, 800].map(|seconds| {
        let valid = Duration::from_secs(seconds);
        authority.identity(node.id(), valid).unwrap()
    });
    for _ in 0..50 {
        std::thread::scope(|scope| {
            for identity in &renewed {
                scope.spawn(|| node.renew_identity(identity.clone()).unwrap());
            }
        });
        let valid_until = node.shared().certificate.lock().1;
        let of_tls = renewed.iter().find(|it| it.not_after() == valid_until);
        // `keys` serves only as a barrier: the reactor answers it after it has handled both
        // renewals. So `members` then returns the newest record.
        node.keys().unwrap();
        let members = node.members();
        let of_record = members[0].certificate;
        assert_eq!(
            of_tls.map(|it| it.certificate_fingerprint()),
            Some(of_record)
        );
    }
}

/// Receives events until the `wanted` event arrives. Returns all these events, including the
/// `wanted` event.
fn until(events: &Events, wanted: impl Fn(&EventKind) -> bool) -> Vec<EventKind> {
    let mut seen = Vec::new();
    while !seen.last().is_some_and(&wanted) {
        let event = events.receiver().recv_timeout(TIMEOUT).ok();
        seen.push(event.unwrap_or_else(|| panic!("{seen:?}")).kind);
    }
    seen
}

#[test]
fn whoever_subscribes_before_the_start_hears_that_the_node_is_ready() {
    let builder = builder();
    let events = builder.events();
    let node = builder.start().unwrap();
    let timeout = Duration::from_secs(20);
    let first = events
        .receiver()
        .recv_timeout(timeout)
        .ok()
        .map(|event| event.kind);
    assert_eq!(first, Some(EventKind::Ready));
    node.shutdown(timeout);
}

fn panic_reactor(node: &Node) {
    let deadline = Instant::now() + TIMEOUT;
    let panic = |_: &mut Reactor, _| panic!("asked to panic");
    node.shared()
        .send_command(deadline, Command::call(panic))
        .unwrap();
}

#[test]
fn a_panic_during_start_still_answers_ready_with_an_error() {
    // This configured address never answers. So the node cannot become ready before the panic.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = silent.local_addr().unwrap().to_string();
    let node = builder().seed(seed).start().unwrap();
    panic_reactor(&node);
    let timeout = Duration::from_secs(20);
    let error = node.wait_ready(Ready::Started, timeout).unwrap_err();
    assert!(
        matches!(&error, NotReady::Failed(why) if why.contains("panic")),
        "{error}"
    );
    assert!(node.shutdown(timeout).threads_stuck.is_empty());
}

#[test]
fn a_panic_of_the_reactor_ends_waits_events_and_calls() {
    let node = builder().start().unwrap();
    let events = node.events();
    node.wait_ready(Ready::Started, Duration::from_secs(20))
        .unwrap();
    panic_reactor(&node);
    let error = node
        .wait_ready(Ready::Peers(1), Duration::from_secs(20))
        .unwrap_err();
    assert!(matches!(error, NotReady::Failed(_)), "{error}");
    while let Ok(event) = events.receiver().recv() {
        assert_eq!(event.kind, EventKind::Ready);
    }
    assert!(matches!(
        node.join_cluster(&["127.0.0.1:1"], LEAVE_TIMEOUT),
        Err(CommandError::Stopped)
    ));
    assert!(matches!(node.register("late"), Err(RegisterError::Stopped)));
}

#[test]
fn a_panic_of_the_reactor_closes_every_connection() {
    let nodes = three();
    let events = [1, 2].map(|index: usize| nodes[index].events());
    panic_reactor(&nodes[0]);
    for events in &events {
        let seen = until(events, |kind| {
            matches!(kind, EventKind::Disconnected { .. })
        });
        let Some(EventKind::Disconnected { node, reason, .. }) = seen.last() else {
            panic!("{seen:?}");
        };
        assert_eq!(node, nodes[0].id());
        assert!(reason.contains("internal error"), "{reason}");
    }
    for node in &nodes {
        assert!(node.shutdown(TIMEOUT).threads_stuck.is_empty());
    }
}

#[test]
fn a_panic_of_a_connection_ends_it_alone_and_it_is_dialled_again() {
    let nodes = three();
    // The connection panics first on `n1`, then on `n2`.
    for (here, there) in [(0, 1), (1, 0)] {
        let (node, peer) = (&nodes[here], nodes[there].id());
        let events = node.events();
        let connection = node.handle.shared.snapshot.peer(peer).unwrap();
        assert!(connection.command(transport::Command::Panic));
        let is_back = |kind: &EventKind| matches!(kind, EventKind::Connected { .. });
        let mut seen = until(&events, is_back);
        // A spare connection from the previous round may break too.
        let is_gap = |kind: &EventKind| matches!(kind, EventKind::MessagesMissed { .. });
        assert!(seen.iter().any(is_gap), "{seen:?}");
        seen.retain(|kind| !is_gap(kind));
        let [
            EventKind::Disconnected {
                node: lost, reason, ..
            },
            EventKind::Connected { node: found, .. },
        ] = &seen[..]
        else {
            panic!("{seen:?}");
        };
        assert!(lost == peer && found == peer, "{seen:?}");
        assert!(reason.contains("internal error"), "{reason}");
        assert_eq!(node.status().transport.worker_panics, 1);
        node.ping(peer, TIMEOUT).unwrap();
        // The other node may use the broken connection for a moment, so its first pings can fail.
        while nodes[there].ping(node.id(), TIMEOUT / 100).is_err() {}
    }
    for node in &nodes {
        assert!(node.shutdown(TIMEOUT).threads_stuck.is_empty());
    }
}

/// Breaks the connection between two nodes under load. The timeouts are long enough for a
/// reconnect. So a call may fail only if it was in flight when the connection broke. Its error must
/// then say that the connection ended.
#[test]
fn no_call_fails_for_want_of_a_connection_while_the_peer_lives() {
    for asking in [0, 1] {
        let nodes = two_with_few_streams();
        let [here, there] = [asking, 1 - asking].map(|i| nodes[i].register("orders").unwrap());
        there
            .on_inline_request(|request| Ok(request.payload.clone()))
            .unwrap();
        there.on_inline_message(drop).unwrap();
        // Streams that nobody takes would reach their limit on a connection that lasts.
        there.on_stream(1, |_| Ok(())).unwrap();
        let to = nodes[1 - asking].id();
        fn failure<T>(outcome: Result<T, impl Error>) -> Option<String> {
            outcome.err().map(|error| error.to_string())
        }
        let calls: [&(dyn Fn() -> Option<String> + Sync); 8] = [
            &|| failure(here.request(to, "x", TIMEOUT)),
            &|| {
                let pending = here.request_async(to, "x", TIMEOUT);
                failure(pending.and_then(PendingReply::wait))
            },
            &|| {
                let (told, outcome) = crossbeam_channel::bounded(1);
                let then = move |outcome| drop(told.send(outcome));
                let asked = here.request_then(to, "x", TIMEOUT, then);
                failure(asked.and_then(|()| outcome.recv().unwrap()))
            },
            &|| failure(here.send_confirmed(to, "x", TIMEOUT)),
            &|| failure(here.send_async(to, "x", TIMEOUT).unwrap().wait(TIMEOUT)),
            &|| {
                let pong = nodes[asking].ping(to, TIMEOUT);
                assert!(!matches!(pong, Err(RequestError::Timeout { .. })));
                None
            },
            // These two calls wait for no answer from the peer, so they must never fail.
            &|| {
                here.send(to, "x", TIMEOUT).unwrap();
                None
            },
            &|| {
                drop(here.open_stream(to, TIMEOUT).unwrap());
                None
            },
        ];
        // The caller threads stop when `running` is dropped. That also happens if this thread
        // panics.
        let running = Arc::new(());
        let errors = std::thread::scope(|scope| {
            let callers = calls.map(|call| {
                let running = Arc::downgrade(&running);
                let outcomes = std::iter::repeat_with(call);
                let outcomes = outcomes.take_while(move |_| running.strong_count() > 0);
                scope.spawn(|| outcomes.flatten().collect::<Vec<_>>())
            });
            let running = running;
            for _ in 0..5 {
                let (snapshot, peer) = (&nodes[0].shared().snapshot, nodes[1].id());
                let deadline = || Instant::now() + TIMEOUT;
                let connection = routing::await_connection(snapshot, peer, deadline()).unwrap();
                // This request may fail, because the nodes may be replacing the connection right
                // now.
                let _ = here.request(to, "x", TIMEOUT);
                let cut = transport::Command::Close(CloseCode::Internal);
                assert!(connection.command(cut));
                assert!(routing::await_other(
                    snapshot,
                    peer,
                    connection.id,
                    deadline()
                ));
            }
            drop(running);
            callers.map(|caller| caller.join().unwrap()).concat()
        });
        let is_wrong = |error: &&String| !error.contains("ended");
        let wrong: Vec<_> = errors.iter().filter(is_wrong).collect();
        assert_eq!(wrong.len(), 0, "for example {:?}", wrong[0]);
    }
}

#[test]
fn seeds_are_checked_before_anything_starts() {
    let no_ports = ["", "host", "host:", ":1", "host:0", "host:65536", "host:x"];
    for seed in no_ports.into_iter().chain(["a:1 b:2", "a:1,b:2"]) {
        let error = builder().seed(seed).start().unwrap_err();
        assert!(matches!(error, StartError::Config(_)), "{seed:?}: {error}");
    }
    assert!(check_seed("n1.example:7946").is_ok());
    assert!(check_seed("[::1]:7946").is_ok());
}

#[test]
fn more_seeds_than_a_node_takes_are_refused_with_their_number() {
    let seeds = |count: usize| (1..=count).map(|port| format!("127.0.0.1:{port}"));
    assert!(
        builder()
            .seeds(seeds(256))
            .seed("127.0.0.1:1")
            .check()
            .is_ok()
    );
    let error = builder().seeds(seeds(257)).start().unwrap_err();
    assert!(error.to_string().contains("more than 256 seeds"), "{error}");
    let node = builder().start().unwrap();
    let many: Vec<String> = seeds(257).collect();
    let refused = CommandError::TooManySeeds(256);
    assert_eq!(node.join_cluster(&many, TIMEOUT), Err(refused.clone()));
    assert_eq!(node.edit_seeds(many, Vec::new()), Err(refused));
}

#[test]
fn an_address_keeps_its_scope_when_it_gets_another_port() {
    let bound: SocketAddr = "[fe80::1%3]:7946".parse().unwrap();
    let other = "[fe80::1%3]:7947".parse().unwrap();
    assert_eq!(with_port(bound, 7_947), other);
    assert_eq!(advertised(Some(with_port(bound, 0)), other), other);
}

#[test]
fn an_address_nobody_can_reach_is_never_told() {
    let any: SocketAddr = "0.0.0.0:0".parse().unwrap();
    let error = builder().advertise(any).start().unwrap_err();
    assert!(matches!(error, StartError::Config(_)), "{error}");
    let node = builder().bind(any).start().unwrap();
    for told in [node.quic_addr(), node.gossip_addr()] {
        assert!(!told.ip().is_unspecified() && told.port() != 0, "{told}");
    }
    let node = builder()
        .bind(any)
        .advertise("127.0.0.1:0".parse().unwrap())
        .start()
        .unwrap();
    assert_ne!(node.quic_addr().port(), 0);
    assert_ne!(node.gossip_addr().port(), node.quic_addr().port());
}

#[test]
fn a_name_can_be_advertised_and_others_hear_where_it_leads() {
    let authority = authority();
    let first = builder_of(&authority, "n1").start().unwrap();
    let second = builder_of(&authority, "n2").seed(first.quic_addr().to_string());
    let second = second.advertise_name("localhost:5").start().unwrap();
    let told = || {
        let members = first.members();
        let second = members.iter().find(|it| it.node == *second.id())?;
        Some((second.quic_addr, second.gossip_addr))
    };
    let expected = ("127.0.0.1:5".parse().unwrap(), second.gossip_addr());
    eventually("the addresses are advertised", || told() == Some(expected));
    assert_eq!(second.quic_addr(), expected.0);
}

#[test]
fn names_that_contradict_the_certificate_are_refused() {
    let error = builder().expect_node("n2").start().unwrap_err();
    assert!(matches!(
        error,
        StartError::Identity(IdentityError::Contradiction { .. })
    ));
    let error = builder().expect_cluster("other").start().unwrap_err();
    assert!(matches!(
        error,
        StartError::Identity(IdentityError::Contradiction { .. })
    ));
}

#[test]
fn the_profile_wan_pings_rarely_but_thrice_within_the_idle_timeout_of_any_peer() {
    let usual = transport::Config::default();
    let wan = builder().profile(Profile::Wan);
    assert_eq!(wan.transport.ping_interval, usual.idle_timeout / 3);

    let lan = wan.profile(Profile::Lan);
    assert_eq!(lan.transport.ping_interval, usual.ping_interval);
    assert_eq!(lan.transport.guest_keepalive, None);
}

#[test]
fn the_default_of_max_guests_leaves_descriptors_to_the_members_and_the_program() {
    use crate::node::builder::default_max_guests;

    assert_eq!(default_max_guests(None, 256), 5_000);
    assert_eq!(default_max_guests(Some(65_536), 256), 5_000);
    assert_eq!(default_max_guests(Some(4_096), 256), 1_024);
    assert_eq!(default_max_guests(Some(1_024), 256), 256);
    assert_eq!(default_max_guests(Some(1_024), 64), 256);
}
