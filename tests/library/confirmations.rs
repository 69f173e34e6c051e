//! `Ok` from `flush` and `send_confirmed` is true, also if the receiver closes its application, and
//! if several threads send through one.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "tests start threads, and panic in their helpers too"
)]

use std::{thread, time::Duration};

use crossbeam_channel::{Receiver, Sender, bounded};
use kit::nodes::{await_event, id};
use nodosum::{
    App, DropReason, EventKind, Profile, RequestError, SendErrorKind,
    testing::{Cluster, TIMEOUT, eventually},
};

type Outcome = Result<(), SendErrorKind>;

/// A thread of the program on `n1`, which makes one call to `n2` at a time.
struct Thread {
    calls: Sender<fn(&App) -> Outcome>,
    outcomes: Receiver<Outcome>,
}

impl Thread {
    fn start(app: &App) -> Self {
        let (calls, next_calls) = bounded::<fn(&App) -> Outcome>(0);
        let (done, outcomes) = bounded(1);
        let app = app.clone();
        thread::spawn(move || {
            for call in next_calls {
                done.send(call(&app)).unwrap();
            }
        });
        Self { calls, outcomes }
    }

    fn run(&self, call: fn(&App) -> Outcome) -> Outcome {
        self.calls.send(call).unwrap();
        self.outcomes.recv().unwrap()
    }
}

fn send(app: &App) -> Outcome {
    app.send(&id("n2"), "order", TIMEOUT).map_err(|it| it.kind)
}

fn flush(app: &App) -> Outcome {
    app.flush(&id("n2"), TIMEOUT)
}

fn refusal(node: &str) -> Outcome {
    Err(SendErrorKind::NoApplication {
        peer: id(node),
        app: "orders".to_owned(),
    })
}

fn is_report_of_loss(kind: &EventKind) -> bool {
    matches!(
        kind,
        EventKind::Disconnected { .. } | EventKind::Unacknowledged { .. }
    )
}

/// Starts nodes whose connection outlasts a busy moment of the host.
fn steady_cluster() -> Cluster {
    Cluster::start_with(2, |_, builder| builder.profile(Profile::Lan))
}

/// Waits until `n1` knows that so many of its messages were refused. Only a call reports that.
fn await_refusals(cluster: &Cluster, count: u64) {
    eventually("the messages are refused", || {
        let dropped = &cluster.node("n1").stats().apps["orders"].dropped;
        dropped.get(&DropReason::NoApplication) == Some(&count)
    });
}

#[test]
fn each_thread_hears_once_of_its_own_refused_message_and_others_hear_nothing() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let [lucky, unlucky] = [(); 2].map(|()| Thread::start(&app));

    let receiver = cluster.node("n2").register("orders").unwrap();
    lucky.run(send).unwrap();
    flush(&app).unwrap();
    receiver.close();
    unlucky.run(send).unwrap();
    await_refusals(&cluster, 1);

    let _receiver = cluster.node("n2").register("orders").unwrap();
    assert_eq!(send(&app), refusal("n2"));
    assert_eq!(send(&app).and_then(|()| flush(&app)), Ok(()));

    assert_eq!(lucky.run(flush), Ok(()));
    assert_eq!(unlucky.run(flush), refusal("n2"));
    assert_eq!(unlucky.run(flush), Ok(()));
}

#[test]
fn a_refusal_that_send_has_reported_does_not_fail_the_next_flush_of_that_thread() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    send(&app).unwrap();
    await_refusals(&cluster, 1);

    let _receiver = cluster.node("n2").register("orders").unwrap();
    assert_eq!(send(&app), refusal("n2"));
    assert_eq!(send(&app).and_then(|()| flush(&app)), Ok(()));
}

#[test]
fn a_refusal_that_an_inline_handler_takes_still_reaches_the_sending_thread() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    send(&app).unwrap();
    await_refusals(&cluster, 1);

    let forwarder = cluster.node("n1").register("forwarder").unwrap();
    let (done, outcomes) = bounded(1);
    let next = app.clone();
    forwarder
        .on_inline_message(move |_| done.send(send(&next)).unwrap())
        .unwrap();
    let trigger = cluster.node("n2").client("forwarder").unwrap();
    trigger.send(&id("n1"), "", TIMEOUT).unwrap();
    assert_eq!(outcomes.recv_timeout(TIMEOUT).unwrap(), refusal("n2"));

    assert_eq!(flush(&app), refusal("n2"));
    assert_eq!(flush(&app), Ok(()));
}

#[test]
fn each_of_many_threads_hears_once_that_its_message_was_lost_in_a_crash() {
    let mut cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let _receiver = cluster.node("n2").register("orders").unwrap();
    let lucky = Thread::start(&app);
    lucky.run(send).unwrap();
    flush(&app).unwrap();

    let threads: Vec<Thread> = (0..200).map(|_| Thread::start(&app)).collect();
    let events = cluster.node("n1").events();
    cluster.cut("n1", "n2");
    for thread in &threads {
        thread.run(send).unwrap();
    }
    cluster.restart("n2");
    cluster.heal();
    await_event(&events, "report of the loss", is_report_of_loss);
    cluster.wait_converged();

    for thread in &threads {
        let outcome = thread.run(flush);
        assert!(
            matches!(outcome, Err(SendErrorKind::Disconnected { .. })),
            "{outcome:?}"
        );
        assert_eq!(thread.run(flush), Ok(()));
    }
    assert_eq!(lucky.run(flush), Ok(()));
}

#[test]
fn a_sender_that_waits_for_room_in_its_own_node_is_refused_at_a_close() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let sender = node.client("orders").unwrap();
    let receiver = node.register("orders").unwrap();
    let send_large = || sender.send_confirmed(node.id(), vec![0; 600_000], TIMEOUT);
    send_large().unwrap();

    thread::scope(|scope| {
        let waiting = scope.spawn(send_large);
        eventually(
            "even an empty message must wait behind the large one",
            || sender.send(node.id(), [], Duration::ZERO).is_err(),
        );

        // Reading the rest makes room, in an inbox that takes nothing more.
        receiver.close();
        let rest = receiver.messages().iter();
        assert_eq!(rest.filter(|it| !it.payload.is_empty()).count(), 1);
        let outcome = waiting.join().unwrap();
        assert_eq!(outcome.map_err(|it| it.kind), refusal("n1"));
    });
}

#[test]
fn an_error_of_flush_keeps_its_doubt_as_a_request_error() {
    let mut cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let receiver = cluster.node("n2").register("orders").unwrap();
    cluster.cut("n2", "n1");
    send(&app).unwrap();
    receiver.messages().recv_timeout(TIMEOUT).unwrap();

    let events = cluster.node("n1").events();
    cluster.restart("n2");
    cluster.heal();
    await_event(&events, "report of the loss", is_report_of_loss);
    cluster.wait_converged();

    let error = RequestError::from(flush(&app).unwrap_err());
    assert!(error.may_have_run(), "{error}");
}

#[test]
fn an_inline_handler_gets_its_confirmed_messages_after_the_application_is_dropped() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let sender = node.client("orders").unwrap();
    let receiver = node.register("orders").unwrap();
    let (handle, handled) = bounded(0);
    receiver
        .on_inline_message(move |message| handle.send(message.payload).unwrap())
        .unwrap();
    for order in ["first", "second"] {
        sender.send_confirmed(node.id(), order, TIMEOUT).unwrap();
    }

    drop(receiver);
    let error = sender.send_confirmed(node.id(), "third", TIMEOUT);
    assert_eq!(error.map_err(|it| it.kind), refusal("n1"));
    assert_eq!(Vec::from_iter(handled), [&b"first"[..], b"second"]);
}

#[test]
fn an_application_with_a_filter_confirms_only_the_messages_of_senders_that_it_accepts() {
    let cluster = steady_cluster();
    let node = cluster.node("n2");
    let receiver = node
        .register_with_sender_filter("orders", |_, member| {
            member.is_some_and(|it| it.tags.contains_key("trusted"))
        })
        .unwrap();

    for sender in cluster.nodes() {
        let app = sender.client("orders").unwrap();
        let send = |order| app.send_confirmed(node.id(), order, TIMEOUT);
        assert_eq!(send("early").map_err(|it| it.kind), refusal("n2"));

        let tags = [("trusted".to_owned(), String::new())];
        sender.set_tags(tags.into()).unwrap();
        eventually("the tag opens the way", || send("late").is_ok());
        assert_eq!(receiver.messages().try_recv().unwrap().payload, b"late");
    }
    assert!(receiver.messages().is_empty());
}
