//! The results of receipts and of `send_confirmed` are true, also if the receiver closes its
//! application, and if several threads send through one.

use std::{
    panic::{RefUnwindSafe, UnwindSafe},
    thread,
    time::Duration,
};

use crossbeam_channel::bounded;
use kit::nodes::{await_event, id};
use nodosum::{
    App, Delivery, EventKind, Profile, Receipt, RequestError, SendErrorKind,
    testing::{Cluster, TIMEOUT, eventually},
};

type Outcome = Result<(), SendErrorKind>;

fn send(app: &App) -> Receipt {
    app.send_async(&id("n2"), "order", TIMEOUT).unwrap()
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

#[test]
fn each_receipt_answers_for_its_own_message_on_any_thread_and_again() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();

    let receiver = cluster.node("n2").register("orders").unwrap();
    let before = send(&app);
    receiver.messages().recv_timeout(TIMEOUT).unwrap();
    receiver.close();
    let refused = send(&app);
    assert_eq!(refused.wait(TIMEOUT), refusal("n2"));

    let _receiver = cluster.node("n2").register("orders").unwrap();
    let after = send(&app);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let outcomes = [&after, &refused, &before].map(|it| it.wait(TIMEOUT));
                assert_eq!(outcomes, [Ok(()), refusal("n2"), Ok(())]);
            });
        }
    });
}

#[test]
fn receipts_report_a_crash_after_later_messages_have_arrived_and_their_node_is_gone() {
    let mut cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let receiver = cluster.node("n2").register("orders").unwrap();
    let arrived = send(&app);
    arrived.wait(TIMEOUT).unwrap();

    let events = cluster.node("n1").events();
    cluster.cut("n1", "n2");
    let lost = Vec::from_iter((0..200).map(|_| send(&app)));
    cluster.restart("n2");
    cluster.heal();
    await_event(&events, "report of the loss", is_report_of_loss);
    cluster.wait_converged();
    let successor = cluster.node("n2").register("orders").unwrap();
    send(&app).wait(TIMEOUT).unwrap();
    drop((app, receiver, successor, events, cluster));

    assert_eq!(arrived.wait(Duration::ZERO), Ok(()));
    for receipt in lost {
        let outcome = receipt.wait(Duration::ZERO);
        assert!(
            matches!(outcome, Err(SendErrorKind::Disconnected { .. })),
            "{outcome:?}"
        );
    }
}

#[test]
fn polling_a_receipt_without_a_timeout_finds_its_outcome() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let receiver = cluster.node("n2").register("orders").unwrap();
    app.send_confirmed(&id("n2"), vec![0; 1 << 20], TIMEOUT)
        .unwrap();

    let receipt = send(&app);
    let in_flight = Err(SendErrorKind::Timeout(id("n2")));
    assert_eq!(receipt.wait(Duration::ZERO), in_flight);

    drop(receiver.messages().recv().unwrap());
    eventually("it arrives", || receipt.wait(Duration::ZERO) != in_flight);
    assert_eq!(receipt.wait(Duration::ZERO), Ok(()));
}

#[test]
fn a_delivery_has_the_receipt_of_each_peer() {
    fn crosses_threads_and_panics(_: &(impl Send + Sync + UnwindSafe + RefUnwindSafe)) {}

    let cluster = steady_cluster();
    let app = cluster.node("n1").register("orders").unwrap();
    let delivery = app.send_many(&["n2", "n9", "n1"].map(id), b"order", TIMEOUT);
    crosses_threads_and_panics(&delivery);

    assert_eq!(delivery.ok, ["n2", "n1"].map(id));
    let outcomes = delivery.receipts.iter().map(|it| it.wait(TIMEOUT));
    assert_eq!(Vec::from_iter(outcomes), [refusal("n2"), Ok(())]);

    let mut expected = Delivery::default();
    expected.ok.clone_from(&delivery.ok);
    expected.failed.clone_from(&delivery.failed);
    assert_eq!(delivery, expected);
}

#[test]
fn broadcasts_fail_for_a_member_that_has_refused_one_until_it_registers() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();

    let first = app.broadcast(b"first", TIMEOUT);
    assert_eq!(first.receipts[0].wait(TIMEOUT), refusal("n2"));
    for _ in 0..3 {
        let delivery = app.broadcast(b"early", TIMEOUT);
        assert_eq!(delivery.failed, [(id("n2"), refusal("n2").unwrap_err())]);
    }

    let receiver = cluster.node("n2").register("orders").unwrap();
    app.wait_for_members(1, TIMEOUT).unwrap();
    assert_eq!(app.broadcast(b"late", TIMEOUT).ok, [id("n2")]);
    let message = receiver.messages().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(message.payload, b"late");
}

#[test]
fn a_refusal_outlasts_the_calls_that_try_again_and_ends_with_the_announcement() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let send_plainly = || app.send(&id("n2"), "", TIMEOUT).map_err(|it| it.kind);

    for _ in 0..3 {
        let confirmed = app.send_confirmed(&id("n2"), "", TIMEOUT);
        assert_eq!(confirmed.map_err(|it| it.kind), refusal("n2"));
        assert_eq!(send_plainly(), refusal("n2"));

        let receipt = send(&app);
        assert_eq!(send_plainly(), refusal("n2"));
        assert_eq!(receipt.wait(TIMEOUT), refusal("n2"));
    }

    let receiver = cluster.node("n2").register("orders").unwrap();
    app.wait_for_members(1, TIMEOUT).unwrap();
    assert_eq!(send_plainly(), Ok(()));
    receiver.messages().recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn a_refusal_has_ended_for_whoever_hears_from_the_peer_after_it_has_registered() {
    let cluster = steady_cluster();
    let [n1, n2] = ["n1", "n2"].map(|name| cluster.node(name));

    // A request and the announcement leave from different threads, so one round proves little.
    for round in 0..60 {
        let name = format!("feed-{round}");
        let publisher = n1.register(&name).unwrap();
        assert!(send(&publisher).wait(TIMEOUT).is_err());
        let sender = publisher.clone();
        publisher
            .on_inline_request(move |request| {
                let sent = sender.send(&request.from, "news", TIMEOUT);
                sent.map(|()| Vec::new()).map_err(|error| error.to_string())
            })
            .unwrap();

        let subscriber = n2.register(&name).unwrap();
        subscriber.request(n1.id(), "subscribe", TIMEOUT).unwrap();
        subscriber.messages().recv_timeout(TIMEOUT).unwrap();
        publisher.close();
    }
}

#[test]
fn a_send_reports_the_refusal_of_an_announced_application_and_the_next_one_tries_again() {
    let cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let _receiver = cluster
        .node("n2")
        .register_with_sender_filter("orders", |_, _| false)
        .unwrap();
    app.wait_for_members(1, TIMEOUT).unwrap();
    assert_eq!(send(&app).wait(TIMEOUT), refusal("n2"));

    let send = || app.send(&id("n2"), "", TIMEOUT).map_err(|it| it.kind);
    assert_eq!([send(), send()], [refusal("n2"), Ok(())]);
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
fn an_error_of_a_receipt_keeps_its_doubt_as_a_request_error() {
    let mut cluster = steady_cluster();
    let app = cluster.node("n1").client("orders").unwrap();
    let receiver = cluster.node("n2").register("orders").unwrap();
    cluster.cut("n2", "n1");
    let receipt = send(&app);
    receiver.messages().recv_timeout(TIMEOUT).unwrap();

    let events = cluster.node("n1").events();
    cluster.restart("n2");
    cluster.heal();
    await_event(&events, "report of the loss", is_report_of_loss);
    cluster.wait_converged();

    let error = RequestError::from(receipt.wait(TIMEOUT).unwrap_err());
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
