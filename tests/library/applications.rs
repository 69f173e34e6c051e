//! Tests what applications use to find, choose and reach the members that they need.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    fs,
    io::{ErrorKind, Read as _, Write as _},
    slice::from_ref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, EventKind, MemberInfo, Node, NodeId, NotReady, Ready, RegisterError, Request,
    RequestError, SendErrorKind, crossbeam_channel::bounded,
};

use kit::{
    nodes::{Lab, await_event, bystanders, id},
    wait::{TIMEOUT, eventually},
};

const SECOND: Duration = Duration::from_secs(1);

fn shut_down(nodes: &[Node]) {
    for node in nodes {
        let report = node.shutdown(10 * SECOND);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
    }
}

fn ids(nodes: &[Node]) -> Vec<NodeId> {
    nodes.iter().map(|node| node.id().clone()).collect()
}

#[test]
fn a_handler_that_is_set_before_the_start_misses_nothing() {
    let lab = Lab::new("early");
    let first = lab.builder("n1").start().unwrap();
    let asks = first.register("orders").unwrap();
    let builder = lab.builder("n2").seed(first.quic_addr().to_string());
    let late = builder.register("orders").unwrap();
    assert_eq!(
        builder.register("orders").unwrap_err(),
        RegisterError::Taken("orders".into())
    );
    late.on_request(1, |request| Ok(request.payload.clone()))
        .unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            // Asks as soon as the member is alive, and does not wait until both are connected.
            eventually("n2 is alive", || {
                first.members().iter().any(|member| member.node == id("n2"))
            });
            let reply = asks.request(&id("n2"), "first", TIMEOUT);
            assert_eq!(reply, Ok(b"first".to_vec()));
            asks.send(&id("n2"), "second", TIMEOUT).unwrap();
        });
        let second = builder.start().unwrap();
        let message = late.messages().recv_timeout(TIMEOUT).unwrap();
        assert_eq!(message.payload, b"second");
        shut_down(&[second]);
    });
    shut_down(&[first]);
}

#[test]
fn applications_of_a_node_that_does_not_start_end() {
    let lab = Lab::new("never");
    let builder = lab.builder("n1").seed("no port");
    let app = builder.register("orders").unwrap();
    let dropped = Arc::new(());
    let held = Arc::clone(&dropped);
    app.on_message(2, move |_| {
        let _ = &held;
    })
    .unwrap();
    assert!(builder.start().is_err());
    eventually("the handler is gone", || Arc::strong_count(&dropped) == 1);
    assert!(app.messages().recv().is_err());
}

#[test]
fn a_program_waits_for_whom_it_needs_and_learns_who_is_missing() {
    let lab = Lab::new("needs");
    let first = lab.builder("n1").start().unwrap();
    first.wait_ready(Ready::Started, TIMEOUT).unwrap();
    let is_store = |member: &MemberInfo| member.tags.get("role").is_some_and(|it| it == "store");
    let error = first.wait_for(1, is_store, Duration::ZERO).unwrap_err();
    let NotReady::Timeout { missing, .. } = &error else {
        panic!("{error}");
    };
    assert_eq!(missing, &["0 of 1 wanted members reached"]);
    let seed = first.quic_addr().to_string();
    let store = lab.builder("n2").tag("role", "store").seed(seed);
    thread::scope(|scope| {
        let waits = scope.spawn(|| {
            first.wait_for(
                1,
                |member| {
                    // The condition may ask the node for more.
                    first.status().members.alive > 0 && is_store(member)
                },
                TIMEOUT,
            )
        });
        let store = store.start().unwrap();
        assert_eq!(waits.join().unwrap().unwrap(), [id("n2")]);
        store.abort();
    });
    eventually("n2 is dead", || {
        let error = first.wait_for(1, is_store, Duration::ZERO).err();
        error.is_some_and(|error| error.to_string().contains("n2 is dead"))
    });
    shut_down(&[first]);
}

#[test]
fn everybody_knows_who_runs_an_application() {
    let nodes = Lab::new("who").start(3);
    let first = nodes[0].register("orders").unwrap();
    eventually("the others are known not to run it", || {
        first.members() == [id("n1")]
    });
    let third = nodes[2].register("orders").unwrap();
    eventually("n3 runs it", || first.members() == [id("n1"), id("n3")]);
    eventually("n3 knows it, too", || {
        third.members() == [id("n1"), id("n3")]
    });
    drop(third);
    eventually("n3 has ended it", || first.members() == [id("n1")]);
    eventually("n2 knows what n1 runs", || {
        let members = nodes[1].members();
        let first = members.iter().find(|member| member.node == id("n1"));
        first.unwrap().apps() == Some(&["orders".to_owned()][..])
    });
    shut_down(&nodes);
}

#[test]
fn all_nodes_agree_on_the_owners_of_a_key_and_one_side_has_the_majority() {
    let nodes = Lab::new("owners").start(3);
    let owners = |node: &Node, key: u32| node.owners(key.to_be_bytes(), 2, |_| true);
    for key in 0..100 {
        let expected = owners(&nodes[0], key);
        assert_eq!(expected.len(), 2);
        assert!(nodes.iter().all(|node| owners(node, key) == expected));
    }
    let all = 3 + bystanders().len();
    assert_eq!(nodes[1].owners("key", 9, |_| true).len(), all);
    assert_eq!(
        nodes[1].owners("key", 9, |member| member.is_self),
        [id("n2")]
    );
    assert!(nodes.iter().all(Node::majority));
    nodes[1].abort();
    nodes[2].abort();
    bystanders().iter().for_each(Node::abort);
    eventually("one node is no majority", || !nodes[0].majority());
    shut_down(&nodes[..1]);
}

#[test]
fn the_members_of_an_application_and_the_owners_follow_each_change_at_once() {
    let nodes = Lab::new("fresh").start_as(&["n1", "n2"]);
    let (node, peer) = (&nodes[0], &nodes[1]);
    let app = node.register("a").unwrap();
    let own_apps = || node.owners("key", 9, |it| it.is_self && has_app(it, "b"));

    // Each wait ends with a call that keeps the old state, just before the change is seen
    // elsewhere.
    let await_peer = |holds: &dyn Fn(&MemberInfo) -> bool| {
        eventually("the change has arrived", || {
            app.members();
            node.members().iter().any(|it| !it.is_self && holds(it))
        });
    };

    for round in 0..5 {
        assert_eq!(own_apps(), []);
        let other = node.register("b").unwrap();
        assert_eq!(own_apps(), [id("n1")]);
        drop(other);

        let app_of_peer = peer.register("a").unwrap();
        await_peer(&|it| has_app(it, "a"));
        assert_eq!(app.members(), ids(&nodes));
        drop(app_of_peer);
        await_peer(&|it| !has_app(it, "a"));
        assert_eq!(app.members(), [id("n1")]);

        let value = round.to_string();
        let is_tagged = |it: &MemberInfo| it.tags.get("round") == Some(&value);
        peer.set_tags([("round".to_owned(), value.clone())].into())
            .unwrap();
        await_peer(&is_tagged);
        assert_eq!(node.owners("key", 9, is_tagged), [id("n2")]);
    }

    let _app_of_peer = peer.register("a").unwrap();
    await_peer(&|it| has_app(it, "a"));
    let events = node.events();
    thread::scope(|scope| {
        scope.spawn(|| peer.shutdown(TIMEOUT));
        await_event(&events, "the leave", |kind| {
            matches!(kind, EventKind::MemberLeft { .. })
        });
        assert_eq!(app.members(), [id("n1")]);
    });

    await_peer(&|it| !it.connected);
    assert_eq!(node.owners("key", 9, |it| it.connected), []);
    shut_down(&nodes[..1]);
}

fn has_app(member: &MemberInfo, name: &str) -> bool {
    member
        .apps()
        .is_some_and(|apps| apps.iter().any(|app| app == name))
}

#[test]
fn a_node_that_restarts_alone_remembers_that_it_is_no_majority() {
    let lab = Lab::new("alone");
    let dir = std::env::temp_dir().join(format!("nodosum-alone-{}", std::process::id()));
    let start = |seeds: &[String]| {
        let builder = lab.builder("n1").state_dir(&dir).seeds(seeds);
        builder.start().unwrap()
    };
    let others = lab.start_as(&["n2", "n3"]);
    let first = start(&[others[0].quic_addr().to_string()]);
    first.wait_ready(Ready::Peers(2), TIMEOUT).unwrap();
    eventually("the others are saved", || {
        fs::read(dir.join("roster")).is_ok_and(|roster| {
            let names = ["n2", "n3"].map(str::as_bytes);
            names
                .iter()
                .all(|name| roster.windows(2).any(|it| it == *name))
        })
    });
    first.abort();
    others.iter().for_each(Node::abort);
    drop(first);
    let again = start(&[]);
    again.wait_ready(Ready::Started, TIMEOUT).unwrap();
    assert!(again.members().len() == 1 && !again.majority());
    let _ = fs::remove_dir_all(&dir);
    shut_down(&[again]);
}

/// Sends everything that an application can send, and checks the replies and the errors. `to` is a
/// peer or the application's own node.
fn talk(app: &App, to: &NodeId) {
    app.on_request(2, |request| match &*request.payload {
        b"wrong" => Err("as asked".to_owned()),
        b"panic" => panic!("as asked"),
        payload => Ok(payload.to_vec()),
    })
    .unwrap();
    for number in 0..100_u8 {
        app.send(to, [number], TIMEOUT).unwrap();
    }
    let receipt = app.send_async(to, "last", TIMEOUT).unwrap();
    receipt.wait(TIMEOUT).unwrap();
    let messages = app.messages();
    assert_eq!(messages.len(), 101, "all have arrived");
    let received = messages.try_iter().map(|message| {
        assert_eq!(message.from, *to);
        message.payload
    });
    let numbers = (0..100).map(|number| vec![number]);
    assert!(received.eq(numbers.chain([b"last".to_vec()])));

    assert_eq!(app.request(to, "x", TIMEOUT), Ok(b"x".to_vec()));
    for (payload, text) in [("wrong", "as asked"), ("panic", "the handler panicked")] {
        let error = app.request(to, payload, TIMEOUT).unwrap_err();
        assert!(matches!(&error, RequestError::Remote { message, .. } if message == text));
        assert!(error.may_have_run());
    }
    let pending = app.request_async(to, "later", TIMEOUT).unwrap();
    assert_eq!(pending.wait(), Ok(b"later".to_vec()));
    let (sender, outcome) = bounded(1);
    app.request_then(to, "then", TIMEOUT, move |outcome| {
        sender.send(outcome).unwrap();
    })
    .unwrap();
    assert_eq!(outcome.recv().unwrap(), Ok(b"then".to_vec()));

    let mut stream = app.open_stream(to, TIMEOUT).unwrap();
    stream.write_all(b"hello").unwrap();
    stream.finish();
    let mut accepted = app.streams().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(accepted.peer(), to);
    let mut text = String::new();
    accepted.read_to_string(&mut text).unwrap();
    accepted.write_all(text.as_bytes()).unwrap();
    drop(accepted);
    let mut back = String::new();
    stream.read_to_string(&mut back).unwrap();
    assert_eq!(back, "hello");

    app.send_datagram(to, b"light").unwrap();
    let datagram = app.datagrams().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(
        (datagram.from, &*datagram.payload),
        (to.clone(), &b"light"[..])
    );
    let max = app.max_datagram_bytes(to).unwrap();
    assert!(max < 1_452 && app.send_datagram(to, &[0; 1_452]).is_err());
    let sent = app.send_many(from_ref(to), b"all", TIMEOUT);
    assert_eq!(sent.ok, from_ref(to));
    assert_eq!(messages.recv_timeout(TIMEOUT).unwrap().payload, b"all");
}

#[test]
fn a_node_reaches_itself_as_it_reaches_others() {
    let lab = Lab::new("oneself");
    let node = lab.builder("n1").start().unwrap();
    let app = node.register("orders").unwrap();
    talk(&app, node.id());
    let nobody = app.clone();
    app.close();
    let error = nobody.send(node.id(), "x", TIMEOUT).unwrap_err();
    assert!(
        matches!(error.kind, SendErrorKind::NoApplication { .. }),
        "{error}"
    );
    let error = nobody.request(node.id(), "x", TIMEOUT).unwrap_err();
    assert!(matches!(error, RequestError::NoHandler { .. }) && !error.may_have_run());
    let mut refused = nobody.open_stream(node.id(), TIMEOUT).unwrap();
    let error = refused.read(&mut [0; 1]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    shut_down(&[node]);
}

#[test]
fn inline_handlers_of_oneself_never_run_on_the_thread_that_sends() {
    let lab = Lab::new("inline");
    let node = lab.builder("n1").start().unwrap();
    let app = node.register("orders").unwrap();
    let (here, seen) = (thread::current().id(), Arc::new(Mutex::new(Vec::new())));
    let (again, log) = (app.clone(), Arc::clone(&seen));
    app.on_inline_message(move |message| {
        assert_ne!(thread::current().id(), here);
        let number = message.payload[0];
        log.lock().unwrap().push(number);
        if number < 200 {
            // A message to oneself from a handler does not use up the stack.
            again.send(&message.from, [number + 1], TIMEOUT).unwrap();
        }
    })
    .unwrap();
    let again = app.clone();
    app.on_inline_request(move |request| {
        let error = again.request(&request.from, "x", TIMEOUT).unwrap_err();
        Err(error.to_string())
    })
    .unwrap();
    app.send(node.id(), [0], TIMEOUT).unwrap();
    eventually("every message is handled", || {
        seen.lock().unwrap().iter().copied().eq(0..=200)
    });
    let error = app.request(node.id(), "x", TIMEOUT).unwrap_err();
    assert!(error.to_string().contains("would deadlock"), "{error}");
    app.close();
    shut_down(&[node]);
}

/// The handler replies while it holds a lock that the requester's function needs, too. With two
/// nodes, this works.
#[test]
fn a_reply_to_oneself_is_handed_over_without_the_locks_of_the_handler() {
    let lab = Lab::new("locks");
    let node = lab.builder("n1").start().unwrap();
    let app = node.register("orders").unwrap();
    let state = Arc::new(Mutex::new(0));
    let held = Arc::clone(&state);
    app.on_request_later(1, move |_, responder| {
        let mut state = held.lock().unwrap();
        responder.reply(Ok(Vec::new()));
        *state += 1;
    })
    .unwrap();
    let (sender, done) = bounded(1);
    app.request_then(node.id(), "x", TIMEOUT, move |outcome| {
        *state.lock().unwrap() += 1;
        sender.send(outcome).unwrap();
    })
    .unwrap();
    assert_eq!(done.recv_timeout(TIMEOUT).unwrap(), Ok(Vec::new()));
    shut_down(&[node]);
}

#[test]
fn a_shutdown_waits_for_requests_of_the_node_to_itself() {
    let lab = Lab::new("last");
    let node = lab.builder("n1").start().unwrap();
    let app = node.register("orders").unwrap();
    let (begun, seen) = bounded(1);
    let events = node.events();
    app.on_request(1, move |_| {
        begun.send(()).unwrap();
        while events
            .receiver()
            .recv()
            .ok()
            .is_some_and(|event| event.kind != EventKind::Leaving)
        {}
        Ok(b"done".to_vec())
    })
    .unwrap();
    let pending = app.request_async(node.id(), "x", TIMEOUT).unwrap();
    seen.recv_timeout(TIMEOUT).unwrap();
    let began = Instant::now();
    shut_down(&[node]);
    assert!(
        began.elapsed() < 5 * SECOND,
        "it ends with the handler, not at its timeout"
    );
    assert_eq!(pending.wait(), Ok(b"done".to_vec()));
}

#[test]
fn handlers_that_shut_down_a_node_that_is_shutting_down_are_not_waited_for() {
    let lab = Lab::new("eager");
    let node = lab.builder("n1").start().unwrap();
    let app = node.register("orders").unwrap();
    let (begun, seen) = bounded(2);
    let (own, events, early) = (node.clone(), node.events(), begun.clone());
    app.on_request(1, move |_| {
        early.send(()).unwrap();
        while events
            .receiver()
            .recv()
            .ok()
            .is_some_and(|event| event.kind != EventKind::Leaving)
        {}
        own.shutdown(TIMEOUT);
        Ok(b"done".to_vec())
    })
    .unwrap();
    let own = node.clone();
    let events = node.events();
    app.on_message(1, move |_| {
        begun.send(()).unwrap();
        await_event(&events, "leaving", |kind| *kind == EventKind::Leaving);
        own.shutdown(TIMEOUT);
    })
    .unwrap();
    app.send(node.id(), "x", TIMEOUT).unwrap();
    let pending = app.request_async(node.id(), "x", TIMEOUT).unwrap();
    (0..2).for_each(|_| seen.recv_timeout(TIMEOUT).unwrap());
    let began = Instant::now();
    shut_down(&[node]);
    assert!(began.elapsed() < 5 * SECOND, "{:?}", began.elapsed());
    assert_eq!(pending.wait(), Ok(b"done".to_vec()));
}

#[test]
fn a_weak_handle_in_a_handler_does_not_keep_the_node_running() {
    let lab = Lab::new("weak");
    let node = lab.builder("n1").start().unwrap();
    let app = node.register("orders").unwrap();
    let weak = node.downgrade();
    let own = weak.clone();
    app.on_request(1, move |_| {
        let node = own.upgrade().ok_or("the node is stopping")?;
        Ok(node.id().as_str().into())
    })
    .unwrap();
    assert_eq!(app.request(node.id(), "", TIMEOUT), Ok(b"n1".to_vec()));
    let (addr, events) = (node.quic_addr(), node.events());
    drop(node);
    assert!(weak.upgrade().is_none());
    assert!(
        events
            .map(|event| event.kind)
            .any(|kind| kind == EventKind::Leaving)
    );
    std::net::UdpSocket::bind(addr).expect("the port is free");
}

#[test]
fn a_request_to_oneself_ends_at_its_time_out_and_with_the_node() {
    let lab = Lab::new("slow");
    let node = lab.builder("n1").start().unwrap();
    let app = node.register("orders").unwrap();
    let (entered, has_entered) = bounded(1);
    let (open, gate) = bounded(1);
    let (given_up, was_given_up) = bounded(1);
    app.on_request(1, move |request| {
        entered.send(()).unwrap();
        gate.recv_timeout(TIMEOUT).unwrap();
        given_up.send(request.is_given_up()).unwrap();
        Ok(Vec::new())
    })
    .unwrap();
    let ask = |timeout| {
        let (sender, outcome) = bounded(1);
        app.request_then(node.id(), "x", timeout, move |outcome| {
            sender.send(outcome).unwrap();
        })
        .unwrap();
        outcome
    };

    // The patient request comes first, because the hasty one could expire before the handler
    // starts.
    let patient = ask(2 * TIMEOUT);
    has_entered.recv_timeout(TIMEOUT).unwrap();
    let late = ask(SECOND / 100).recv_timeout(TIMEOUT).unwrap();
    assert!(
        matches!(late, Err(RequestError::Timeout { .. })),
        "{late:?}"
    );

    thread::scope(|scope| {
        scope.spawn(|| node.shutdown(SECOND));
        let ended = patient.recv_timeout(TIMEOUT).unwrap();
        assert!(ended.is_err(), "{ended:?}");
        open.send(()).unwrap();
    });
    assert_eq!(was_given_up.recv_timeout(TIMEOUT), Ok(true));
}

#[test]
fn the_next_candidate_is_asked_only_if_the_last_one_did_nothing() {
    let nodes = Lab::new("any").start(4);
    let apps: Vec<App> = nodes[..3]
        .iter()
        .map(|n| n.register("orders").unwrap())
        .collect();
    let calls = Arc::new(AtomicUsize::new(0));
    // n1 has no handler, n2 gives an error, and n3 replies.
    for app in &apps[1..] {
        let (is_bad, calls) = (app.members() == [id("n2")], Arc::clone(&calls));
        let is_bad = is_bad || std::ptr::eq(app, &apps[1]);
        app.on_request(1, move |_| {
            calls.fetch_add(1, Relaxed);
            if is_bad {
                Err("broken".into())
            } else {
                Ok(b"done".to_vec())
            }
        })
        .unwrap();
    }
    let all = ids(&nodes);
    let ask = |candidates: &[NodeId]| apps[0].request_any(candidates, "x", TIMEOUT);
    let nobody = [id("nobody"), all[3].clone(), all[0].clone(), all[2].clone()];
    assert_eq!(ask(&nobody), Ok((id("n3"), b"done".to_vec())));
    assert_eq!(calls.load(Relaxed), 1);
    assert!(matches!(ask(&all), Err(RequestError::Remote { peer, .. }) if peer == id("n2")));
    assert_eq!(calls.load(Relaxed), 2, "n3 was not asked");
    assert_eq!(ask(&[]), Err(RequestError::NoCandidate));
    let reply = apps[0].request_any_idempotent(&all[1..], "x", TIMEOUT);
    assert_eq!(reply.unwrap().0, id("n3"));
    shut_down(&nodes);
}

/// Each handler asks the other node before it replies. With `on_request_later`, the handler's
/// thread is free while the other node works. With `on_request`, two such requests would block the
/// only handler thread of each node.
#[test]
fn handlers_that_ask_each_other_need_one_thread_each() {
    let nodes = Lab::new("mutual").start(2);
    let apps: Vec<App> = nodes
        .iter()
        .map(|n| n.register("orders").unwrap())
        .collect();
    for (app, other) in apps.iter().zip([id("n2"), id("n1")]) {
        let asks = app.clone();
        app.on_request_later(1, move |request, responder| {
            assert!(request.deadline() > Instant::now() && !request.is_given_up());
            let depth = request.payload[0];
            match depth {
                0 => responder.reply(Ok(vec![0])),
                // This request gets no reply, but an error at once.
                99 => drop(responder),
                _ => {
                    let next = asks.request_then(&other, [depth - 1], TIMEOUT, |outcome| {
                        let reply = outcome.map(|reply| vec![reply[0] + 1]);
                        responder.reply(reply.map_err(|error| error.to_string()));
                    });
                    next.unwrap();
                }
            }
        })
        .unwrap();
    }
    thread::scope(|scope| {
        for (app, other) in apps.iter().zip([id("n2"), id("n1")]) {
            for _ in 0..4 {
                let other = other.clone();
                scope.spawn(move || assert_eq!(app.request(&other, [20], TIMEOUT), Ok(vec![20])));
            }
        }
    });
    let error = apps[0].request(&id("n2"), [99], TIMEOUT).unwrap_err();
    assert!(error.to_string().contains("gave no reply"), "{error}");
    apps.iter().for_each(App::close);
    shut_down(&nodes);
}

#[test]
fn senders_learn_of_a_refusal_once_and_then_reach_the_application() {
    let nodes = Lab::new("refused").start(2);
    let here = nodes[0].register("orders").unwrap();
    let to = nodes[1].id();
    // An application that only sends takes no messages, and nobody is told about it.
    let sender = nodes[1].client("orders").unwrap();
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let error = here.send_confirmed(to, "x", TIMEOUT).unwrap_err();
                let is_refused = matches!(error.kind, SendErrorKind::NoApplication { .. });
                assert!(is_refused, "{error}");
            });
        }
    });
    eventually("n2 does not run it", || here.members() == [id("n1")]);
    drop(sender);
    let there = nodes[1].register("orders").unwrap();
    here.send_confirmed(to, "x", TIMEOUT).unwrap();
    assert_eq!(there.messages().len(), 1);
    // The refusal of an earlier message is no answer to a later one. Its receipt tells it.
    there.close();
    let refused = nodes[1].status().transport.messages_for_nobody;
    let early = here.send_async(to, "early", TIMEOUT).unwrap();
    eventually("n2 has refused it", || {
        nodes[1].status().transport.messages_for_nobody > refused
    });
    let there = nodes[1].register("orders").unwrap();
    here.send_confirmed(to, "y", TIMEOUT).unwrap();
    assert_eq!(there.messages().len(), 1);
    let error = early.wait(TIMEOUT).unwrap_err();
    assert!(
        matches!(error, SendErrorKind::NoApplication { .. }),
        "{error}"
    );
    shut_down(&nodes);
}

#[test]
fn a_confirmed_message_is_in_the_inbox_or_its_sender_learns_why_not() {
    let nodes = Lab::new("confirmed").start(2);
    let [here, there] = [0, 1].map(|i| nodes[i].register("orders").unwrap());
    let to = nodes[1].id();
    for number in 1..=50 {
        here.send_confirmed(to, "x", TIMEOUT).unwrap();
        assert_eq!(there.messages().len(), number);
    }
    // Fills the inbox. The next message cannot arrive.
    let large = vec![0; 1 << 20];
    here.send_confirmed(to, large.clone(), SECOND / 10)
        .unwrap_err();
    let late = there.messages().iter().find(|it| it.payload == large);
    assert!(late.is_some(), "it has arrived all the same");
    there.close();
    let error = here.send_confirmed(to, "x", TIMEOUT).unwrap_err();
    assert!(
        matches!(error.kind, SendErrorKind::NoApplication { .. }),
        "{error}"
    );
    eventually("n2 has announced the close", || {
        !here.members().contains(to)
    });
    let again = nodes[1].register("orders").unwrap();
    eventually("n2 has announced it again", || here.members().contains(to));
    here.send(to, large, TIMEOUT).unwrap();
    eventually("the inbox is full", || again.messages().len() == 1);
    thread::scope(|scope| {
        let waits = scope.spawn(|| here.send_confirmed(to, "x", TIMEOUT).unwrap_err());
        nodes[1].abort();
        let error = waits.join().unwrap();
        let is_lost = matches!(
            error.kind,
            SendErrorKind::Disconnected { .. } | SendErrorKind::NotConnected(_)
        );
        assert!(is_lost && error.payload == b"x", "{error}");
    });
    shut_down(&nodes[..1]);
}

#[test]
fn a_receipt_waits_for_its_message_and_not_for_those_that_others_send_meanwhile() {
    let nodes = Lab::new("receipt").start(2);
    let [here, there] = [0, 1].map(|i| nodes[i].register("orders").unwrap());
    there.on_message(1, drop).unwrap();
    let to = nodes[1].id();
    let sending = Arc::new(());
    thread::scope(|scope| {
        // The inbox has room for one of these messages. So there is always another one under way.
        for _ in 0..2 {
            let sending = Arc::downgrade(&sending);
            let here = &here;
            scope.spawn(move || {
                while sending.strong_count() > 0 {
                    here.send(to, vec![0; 700_000], TIMEOUT).unwrap();
                }
            });
        }
        let _sending = sending;
        for _ in 0..5 {
            let receipt = here.send_async(to, "x", TIMEOUT).unwrap();
            receipt.wait(TIMEOUT / 6).unwrap();
        }
    });
    shut_down(&nodes);
}

#[test]
fn the_next_candidate_is_asked_if_the_last_one_closes_its_application_first() {
    let nodes = Lab::new("closes").start(3);
    let [here, second, third] = [0, 1, 2].map(|i| nodes[i].register("orders").unwrap());
    let ((told, begun), (open, gate)) = (bounded(1), bounded::<()>(0));
    let hold = move |_: &Request| {
        told.send(()).unwrap();
        let _ = gate.recv();
        Ok(Vec::new())
    };
    second.on_request(1, hold).unwrap();
    third.on_request(1, |_| Ok(b"done".to_vec())).unwrap();
    let busy = here.request_async(nodes[1].id(), "x", TIMEOUT).unwrap();
    begun.recv_timeout(TIMEOUT).unwrap();
    thread::scope(|scope| {
        let asked = scope.spawn(|| here.request_any(&ids(&nodes[1..]), "x", TIMEOUT));
        eventually("the request waits in the inbox of n2", || {
            let inbox = nodes[1].stats().apps["orders"].inbox;
            inbox.is_some_and(|inbox| inbox.requests == 1)
        });
        second.close();
        let reply = asked.join().unwrap();
        assert_eq!(reply, Ok((id("n3"), b"done".to_vec())));
    });
    drop(open);
    assert_eq!(busy.wait(), Ok(Vec::new()));
    shut_down(&nodes);
}

#[test]
fn an_inline_handler_of_oneself_answers_what_was_asked_before_the_application_ended() {
    let lab = Lab::new("earlier");
    let node = lab.builder("n1").start().unwrap();
    let [slow, orders] = ["slow", "orders"].map(|name| node.register(name).unwrap());
    let (open, gate) = bounded::<()>(0);
    slow.on_inline_message(move |_| {
        let _ = gate.recv();
    })
    .unwrap();
    orders
        .on_inline_request(|request| Ok(request.payload.clone()))
        .unwrap();
    // The thread that runs inline handlers is busy with this message.
    slow.send(node.id(), "x", TIMEOUT).unwrap();
    let reply = orders.request_async(node.id(), "x", TIMEOUT).unwrap();
    drop((orders, open));
    assert_eq!(reply.wait(), Ok(b"x".to_vec()));
    shut_down(&[node]);
}

#[test]
fn an_inline_handler_replaces_no_other_handler() {
    let node = Lab::new("one-handler").builder("n1").start().unwrap();
    let taken = Err(RegisterError::HasHandler("orders".to_owned()));
    let app = node.register("orders").unwrap();
    app.on_request(1, |_| Ok(b"first".to_vec())).unwrap();
    app.on_inline_message(drop).unwrap();

    assert_eq!(app.on_inline_request(|_| Ok(b"second".to_vec())), taken);
    assert_eq!(app.on_inline_message(drop), taken);
    assert_eq!(app.on_message(1, drop), taken);
    assert_eq!(app.request(node.id(), "", TIMEOUT).unwrap(), b"first");

    node.abort();
    assert_eq!(app.on_inline_message(drop), Err(RegisterError::Stopped));
}

#[test]
fn one_member_is_looked_up_with_all_that_the_list_says_about_it() {
    let nodes = Lab::new("lookup").start(2);
    let _app = nodes[1].register("orders").unwrap();
    let tags = [("role".to_owned(), "db".to_owned())];
    nodes[1].set_tags(tags.clone().into()).unwrap();

    eventually("n1 knows all about n2", || {
        nodes[0].member(nodes[1].id()).is_some_and(|member| {
            // A large cluster connects the two only on demand.
            member.connected == nodes[0].peers().iter().any(|it| it.node == member.node)
                && member.tags == tags.clone().into()
                && member.apps() == Some(&["orders".to_owned()][..])
        })
    });
    assert!(nodes[0].member(nodes[0].id()).unwrap().is_self);
    assert!(nodes[0].member(&id("stranger")).is_none());
}
