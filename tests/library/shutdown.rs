//! Tests that a stopping node refuses new work, finishes what it has accepted, and gives up only
//! what stands still.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    io::{Read as _, Write as _},
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, EventKind, LeaseError, MemberStatus, Message, Node, Profile, QueryFilter, Receipt,
    RequestError, SendErrorKind, ShutdownReport,
    crossbeam_channel::{Receiver, Sender, bounded, unbounded},
    stats::DropReason,
    testing::Cluster,
};

use kit::{
    nodes::{Lab, await_event, id},
    wait::{TIMEOUT, eventually, for_a_while, within},
};

const SECOND: Duration = Duration::from_secs(1);

/// With this timeout, a stop gives nothing up before a wait of the test would fail.
const AMPLE: Duration = Duration::from_secs(600);

/// The timeout of the stops that give something up. They do so after a third of it at the latest.
const SHORT: Duration = Duration::from_secs(12);

fn pair() -> (Cluster, [App; 2]) {
    let cluster = Cluster::start_with(2, |_, builder| {
        builder
            .profile(Profile::Lan)
            .voters(["n1"])
            .lease_time(2 * SECOND)
    });
    let apps = ["n1", "n2"].map(|it| cluster.node(it).register("work").unwrap());
    (cluster, apps)
}

/// Receiving blocks until the sender is dropped.
fn gate() -> (Sender<()>, Receiver<()>) {
    bounded(0)
}

/// Runs `meanwhile` after the stop has begun, and checks that the node then leaves with nothing
/// unfinished.
#[track_caller]
fn stop_cleanly(node: &Node, meanwhile: impl FnOnce()) {
    let events = node.events();
    let node = node.clone();
    let (done, report) = bounded(1);
    thread::spawn(move || done.send(node.shutdown(AMPLE)));

    await_event(&events, "leaving", |kind| *kind == EventKind::Leaving);
    meanwhile();

    let report = report.recv_timeout(TIMEOUT).unwrap();
    assert!(
        report.unfinished.is_empty() && report.threads_stuck.is_empty(),
        "{report:?}"
    );
}

#[track_caller]
fn stop_before_the_deadline(node: &Node) -> ShutdownReport {
    let began = Instant::now();
    let report = node.shutdown(SHORT);
    assert!(
        began.elapsed() < SHORT - SECOND,
        "it took all its time: {report:?}"
    );
    report
}

fn await_leave(observer: &Node) {
    eventually("the leave is known", || {
        observer
            .members()
            .iter()
            .any(|it| it.status == MemberStatus::Left)
    });
}

fn await_sole_owner(observer: &Node) {
    eventually("n1 owns all keys", || {
        observer.owners("key", 2, |_| true) == [id("n1")]
    });
}

/// Sends 15 messages, of which the peer's inbox takes 10.
fn overfill(app: &App, to: &str) -> Vec<Receipt> {
    send_all(app, to, vec![vec![0; 100_000]; 15])
}

fn send_all(app: &App, to: &str, payloads: impl IntoIterator<Item = Vec<u8>>) -> Vec<Receipt> {
    let send = |payload| app.send_async(&id(to), payload, TIMEOUT).unwrap();
    payloads.into_iter().map(send).collect()
}

/// Returns the error of the first message that is not confirmed.
fn await_all(receipts: &[Receipt], timeout: Duration) -> Result<(), SendErrorKind> {
    receipts.iter().try_for_each(|it| it.wait(timeout))
}

/// A message of this size leaves an inbox no room for a [`record`]. That stays on its way until
/// this one is dropped.
const BLOCKER_BYTES: usize = 1_000_000;

fn record(mark: u8) -> Vec<u8> {
    vec![mark; 100_000]
}

/// Returns the blocker, which the consumer has taken.
fn block(producer: &App, consumer: &App) -> Message {
    producer
        .send_confirmed(&id("n2"), vec![0; BLOCKER_BYTES], TIMEOUT)
        .unwrap();
    consumer.messages().recv().unwrap()
}

fn marks_left_in(app: &App) -> Vec<u8> {
    app.messages().try_iter().map(|it| it.payload[0]).collect()
}

fn await_stopping(node: &Node) {
    eventually("it is stopping", || node.status().leaving);
}

#[test]
fn a_producer_waits_for_a_consumer_that_pauses() {
    let (cluster, [producer, consumer]) = pair();
    overfill(&producer, "n2");

    stop_cleanly(cluster.node("n1"), || {
        for_a_while(2 * SECOND);
        for _ in 0..15 {
            consumer.messages().recv_timeout(TIMEOUT).unwrap();
        }
    });
}

#[test]
fn a_consumer_refuses_new_work_at_once_and_handles_what_it_has_confirmed() {
    let (cluster, [producer, consumer]) = pair();
    let n2 = id("n2");
    let (open, gate) = gate();
    let (note, handled) = unbounded();
    consumer.on_request(1, |_| Ok(Vec::new())).unwrap();
    cluster
        .node("n2")
        .on_query("load", |_| Some(Vec::new()))
        .unwrap();
    consumer
        .on_message(1, move |message| {
            let _ = gate.recv();
            note.send(message.payload).unwrap();
        })
        .unwrap();
    for _ in 0..20 {
        producer.send_confirmed(&n2, "early", TIMEOUT).unwrap();
    }

    stop_cleanly(cluster.node("n2"), || {
        assert!(!cluster.node("n2").status().ready);
        assert_eq!(
            producer.request(&n2, "", TIMEOUT),
            Err(RequestError::NotConnected(id("n2")))
        );
        eventually("it is no replica", || producer.members() == [id("n1")]);

        let refusal = SendErrorKind::NotConnected(id("n2"));
        assert_eq!(
            producer.send(&n2, "late", TIMEOUT).unwrap_err().kind,
            refusal
        );
        assert_eq!(producer.open_stream(&n2, TIMEOUT).unwrap_err(), refusal);
        let mut answers = cluster
            .node("n1")
            .query("load", "", QueryFilter::default(), TIMEOUT)
            .unwrap();
        assert_eq!(answers.next(), None);
        assert!(
            answers
                .report()
                .refused
                .contains(&(id("n2"), "stopping".to_owned()))
        );
        drop(open);
    });

    assert_eq!(handled.len(), 20);
    await_leave(cluster.node("n1"));
}

#[test]
fn a_request_is_finished_by_a_full_member_on_any_thread() {
    let (cluster, [client, server]) = pair();
    let node = cluster.node("n2");
    let (hand_over, requests) = unbounded();
    server
        .on_request_later(1, move |_, responder| hand_over.send(responder).unwrap())
        .unwrap();
    let audit = node.register("audit").unwrap();
    let forward = node.client("work").unwrap();
    audit
        .on_message(1, move |it| {
            forward.send(&id("n1"), it.payload, TIMEOUT).unwrap()
        })
        .unwrap();
    let reply = client.request_async(node.id(), "", TIMEOUT).unwrap();
    let responder = requests.recv_timeout(TIMEOUT).unwrap();

    stop_cleanly(node, || {
        drop(node.lease("account", TIMEOUT).unwrap());
        node.state().set("last", "order").unwrap();
        node.emit_event("sold", "").unwrap();
        audit.send(node.id(), "entry", TIMEOUT).unwrap();
        responder.reply(Ok(Vec::new()));
    });

    assert_eq!(reply.wait(), Ok(Vec::new()));
    assert_eq!(client.messages().try_recv().unwrap().payload, b"entry");
}

#[test]
fn plain_messages_get_in_only_while_a_reply_may_depend_on_them() {
    let (cluster, [follower, leader]) = pair();
    let n2 = id("n2");
    let (hand_over, requests) = unbounded();
    leader
        .on_request_later(1, move |_, responder| hand_over.send(responder).unwrap())
        .unwrap();
    let reply = follower.request_async(&n2, "", TIMEOUT).unwrap();
    let responder = requests.recv_timeout(TIMEOUT).unwrap();

    stop_cleanly(cluster.node("n2"), || {
        let refusal = SendErrorKind::NotConnected(id("n2"));
        await_sole_owner(cluster.node("n1"));
        // The member's record can be faster than the frame on the connection.
        eventually("confirmed messages are refused", || {
            follower
                .send_confirmed(&n2, "new", TIMEOUT)
                .is_err_and(|error| error.kind == refusal)
        });
        leader.messages().try_iter().for_each(drop);

        follower.send(&n2, "appended", TIMEOUT).unwrap();
        let vote = leader.messages().recv_timeout(TIMEOUT).unwrap();
        responder.reply(Ok(vote.payload));

        eventually("messages are refused", || {
            follower
                .send(&n2, "late", TIMEOUT)
                .is_err_and(|error| error.kind == refusal)
        });
        leader.messages().try_iter().for_each(drop);
    });

    assert_eq!(reply.wait().unwrap(), b"appended");
}

#[test]
fn a_stopping_node_owns_nothing_until_it_has_restarted() {
    let (mut cluster, [producer, consumer]) = pair();
    producer.send_confirmed(&id("n2"), "", TIMEOUT).unwrap();

    stop_cleanly(cluster.node("n2"), || {
        await_sole_owner(cluster.node("n1"));
        await_sole_owner(cluster.node("n2"));
        let reached = cluster.node("n1").wait_for(1, |_| true, TIMEOUT);
        assert_eq!(reached.unwrap(), [id("n1")]);
        consumer.messages().recv().unwrap();
    });

    cluster.restart("n2");
    eventually("it owns keys again", || {
        cluster.node("n1").owners("key", 2, |_| true).len() == 2
    });
}

#[test]
fn the_callback_of_an_awaited_reply_can_still_send() {
    let (cluster, [client, server]) = pair();
    let (hand_over, requests) = unbounded();
    server
        .on_request_later(1, move |_, responder| hand_over.send(responder).unwrap())
        .unwrap();
    let own = client.clone();
    let commit = move |_| own.send(&id("n2"), "commit", TIMEOUT).unwrap();
    client.request_then(&id("n2"), "", TIMEOUT, commit).unwrap();
    let responder = requests.recv_timeout(TIMEOUT).unwrap();
    let _other = client.request_async(&id("n2"), "", TIMEOUT).unwrap();

    stop_cleanly(cluster.node("n1"), || {
        eventually("it takes no more calls", || {
            client.send(&id("n2"), "", TIMEOUT).is_err()
        });
        responder.reply(Ok(Vec::new()));
        while server.messages().recv_timeout(TIMEOUT).unwrap().payload != b"commit" {}
        requests
            .recv_timeout(TIMEOUT)
            .unwrap()
            .reply(Ok(Vec::new()));
    });
}

#[test]
fn open_streams_go_on_until_they_end() {
    for caller in 0..2 {
        let (cluster, apps) = pair();
        let mut opened = apps[caller].open_stream(&id("n2"), TIMEOUT).unwrap();
        let mut accepted = apps[1].streams().recv_timeout(TIMEOUT).unwrap();

        stop_cleanly(cluster.node("n2"), || {
            for_a_while(SECOND / 4);
            opened.write_all(b"ping").unwrap();
            accepted.read_exact(&mut [0; 4]).unwrap();
            accepted.write_all(b"pong").unwrap();
            opened.read_exact(&mut [0; 4]).unwrap();
            opened.finish();
            accepted.finish();
        });
    }
}

#[test]
fn an_upload_counts_as_work_until_its_receiver_drops_it() {
    for caller in 0..2 {
        let (cluster, apps) = pair();
        drop(apps[caller].open_stream(&id("n2"), TIMEOUT).unwrap());
        let mut accepted = apps[1].streams().recv_timeout(TIMEOUT).unwrap();
        accepted.read_to_end(&mut Vec::new()).unwrap();

        stop_cleanly(cluster.node("n2"), || {
            for_a_while(SECOND / 4);
            apps[1].send(&id("n1"), "stored", TIMEOUT).unwrap();
            drop(accepted);
        });
    }
}

#[test]
fn senders_that_never_pause_neither_hold_up_a_stop_nor_lose_a_message() {
    let (cluster, apps) = pair();
    let (note, handled) = unbounded();
    for app in &apps {
        let note = note.clone();
        app.on_message(1, move |_| note.send(()).unwrap()).unwrap();
    }
    let [other, stopping] = &apps;
    let row = &[0; 10_000][..];

    let taken: usize = thread::scope(|scope| {
        let senders = [
            scope.spawn(|| {
                (0..)
                    .take_while(|_| other.send_confirmed(&id("n2"), row, TIMEOUT).is_ok())
                    .count()
            }),
            scope.spawn(|| {
                (0..)
                    .take_while(|_| stopping.send(&id("n1"), row, TIMEOUT).is_ok())
                    .count()
            }),
            scope.spawn(|| {
                (0..)
                    .take_while(|_| stopping.send(&id("n2"), row, TIMEOUT).is_ok())
                    .count()
            }),
        ];
        eventually("messages flow", || handled.len() > 500);
        stop_cleanly(cluster.node("n2"), || ());
        senders.into_iter().map(|it| it.join().unwrap()).sum()
    });

    stop_cleanly(cluster.node("n1"), || ());
    assert_eq!(handled.len(), taken);
}

#[test]
fn what_stands_still_is_given_up_and_counted() {
    let (cluster, [stopping, other]) = pair();
    overfill(&stopping, "n2");
    other.send_confirmed(&id("n1"), "unread", TIMEOUT).unwrap();
    let _idle = stopping.open_stream(&id("n2"), TIMEOUT).unwrap();
    let mut accepted = other.streams().recv_timeout(TIMEOUT).unwrap();

    let unfinished = stop_before_the_deadline(cluster.node("n1")).unfinished;

    assert_eq!(unfinished.undelivered_messages, 5);
    assert_eq!(unfinished.unhandled_messages, 1);
    assert_eq!(unfinished.open_streams, 1);
    assert_eq!(stopping.messages().recv().unwrap().payload, b"unread");
    assert!(accepted.read(&mut [0]).is_err());
    await_leave(cluster.node("n2"));
}

#[test]
fn a_message_that_the_program_still_has_is_counted() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let app = node.register("work").unwrap();
    app.send(node.id(), "quit", TIMEOUT).unwrap();
    let _message = app.messages().recv().unwrap();

    assert_eq!(
        stop_before_the_deadline(node).unfinished.unhandled_messages,
        1
    );
}

#[test]
fn the_first_job_of_a_thread_and_a_silent_stream_get_a_third_of_the_timeout() {
    let (cluster, [first, second]) = pair();
    first.send(&id("n1"), "job", TIMEOUT).unwrap();
    let _job = first.messages().recv().unwrap();
    let _question = second.open_stream(&id("n2"), TIMEOUT).unwrap();
    let _accepted = second.streams().recv().unwrap();

    thread::scope(|scope| {
        for node in cluster.nodes() {
            scope.spawn(|| {
                let began = Instant::now();
                node.shutdown(6 * SECOND);
                assert!(began.elapsed() >= 2 * SECOND);
            });
        }
    });
}

#[test]
fn messages_that_were_sent_before_the_stop_was_known_are_handled() {
    let (cluster, [producer, consumer]) = pair();
    overfill(&producer, "n2");

    stop_cleanly(cluster.node("n2"), || {
        // A sender that waits for room is not silent, however long it waits.
        for_a_while(2 * SECOND);
        for _ in 0..15 {
            consumer.messages().recv_timeout(TIMEOUT).unwrap();
        }
    });
}

#[test]
fn a_channel_that_is_refilled_as_fast_as_it_is_read_does_not_stand_still() {
    let (cluster, [producer, consumer]) = pair();
    let node = cluster.node("n2");
    let send = move || while producer.send(&id("n2"), vec![0; 300_000], TIMEOUT).is_ok() {};
    thread::spawn(send);
    let messages = consumer.messages().clone();
    eventually("the inbox is full", || messages.len() == 3);

    // The reader is slow until the stop has used more than a third of its timeout.
    let slow_until = Instant::now() + SHORT / 3 + SECOND / 2;
    thread::spawn(move || {
        for _job in messages {
            if Instant::now() < slow_until {
                for_a_while(7 * SECOND / 10);
            }
        }
    });

    assert_eq!(node.shutdown(SHORT).unfinished.unhandled_messages, 0);
}

#[test]
fn the_wait_for_a_blocked_sender_does_not_count_as_a_standstill_of_its_messages() {
    let (cluster, [producer, consumer]) = pair();
    let node = cluster.node("n2");
    let blocker = block(&producer, &consumer);
    // These are one more than the inbox takes. Behind the blocker, the queue and the window may
    // have no room for 15.
    for mark in 0..11 {
        producer.send(&id("n2"), record(mark), TIMEOUT).unwrap();
    }

    let timeout = 18 * SECOND;
    let report = thread::scope(|scope| {
        scope.spawn(|| {
            await_stopping(node);
            drop(blocker);
            for_a_while(timeout / 3 + SECOND);
            consumer.messages().try_iter().for_each(drop);
        });
        node.shutdown(timeout)
    });

    assert_eq!(report.unfinished.unhandled_messages, 0);
}

#[test]
fn a_sender_whose_messages_find_no_room_in_time_is_counted() {
    let (cluster, [producer, _consumer]) = pair();
    overfill(&producer, "n2");

    let unfinished = stop_before_the_deadline(cluster.node("n2")).unfinished;

    assert_eq!(unfinished.unhandled_messages, 10);
    assert_eq!(unfinished.interrupted_senders, 1);
}

#[test]
fn a_stop_refuses_the_backlog_that_it_has_no_time_to_handle() {
    let (cluster, [producer, consumer]) = pair();
    let receipts = overfill(&producer, "n2");
    let (note, handled) = unbounded();

    // The stop has 9 seconds, and the backlog would take 12.
    consumer
        .on_message(1, move |_message| {
            note.send(()).unwrap();
            for_a_while(8 * SECOND / 10);
        })
        .unwrap();
    let sender = thread::spawn(move || await_all(&receipts, AMPLE));
    let unfinished = cluster.node("n2").shutdown(10 * SECOND).unfinished;

    assert!(!sender.join().unwrap().unwrap_err().may_have_arrived());
    assert_eq!(unfinished.interrupted_senders, 1);
    let refused = cluster.node("n1").stats().apps["work"].dropped[&DropReason::NoApplication];
    assert_eq!(handled.len() as u64 + refused, 15);
    assert!(consumer.messages().is_empty());
}

#[test]
fn a_message_that_arrives_during_a_stop_is_confirmed_when_it_is_taken() {
    let (cluster, [producer, consumer]) = pair();
    let n2 = id("n2");
    let blocker = block(&producer, &consumer);
    let receipt = producer.send_async(&n2, record(1), TIMEOUT).unwrap();

    stop_cleanly(cluster.node("n2"), || {
        drop(blocker);
        eventually("it gets in", || consumer.messages().len() == 1);
        let early = receipt.wait(SECOND / 2);
        assert_eq!(early, Err(SendErrorKind::Timeout(id("n2"))));

        // A message of the node itself must not hide that the one before it is taken.
        consumer.send(&n2, [2], TIMEOUT).unwrap();
        let taken = consumer.messages().recv().unwrap();
        receipt.wait(TIMEOUT).unwrap();
        drop(taken);
        assert_eq!(marks_left_in(&consumer), [2]);
    });
}

#[test]
fn a_message_that_a_stop_never_takes_stays_readable_and_is_not_confirmed() {
    for is_awaited in [true, false] {
        let (cluster, [producer, consumer]) = pair();
        let n2 = &id("n2");
        let blocker = block(&producer, &consumer);
        producer.send_confirmed(n2, [1], TIMEOUT).unwrap();
        let receipt = producer.send_async(n2, record(2), TIMEOUT).unwrap();

        let report = thread::scope(|scope| {
            let stop = scope.spawn(|| stop_before_the_deadline(cluster.node("n2")));
            await_stopping(cluster.node("n2"));
            drop(blocker);
            eventually("it gets in", || consumer.messages().len() == 2);
            consumer.send(n2, [3], TIMEOUT).unwrap();
            if is_awaited {
                let error = receipt.wait(TIMEOUT).unwrap_err();
                assert!(error.may_have_arrived(), "{error}");
            }
            stop.join().unwrap()
        });

        assert_eq!(marks_left_in(&consumer), [1, 2, 3]);
        assert_eq!(report.unfinished.unhandled_messages, 3);
    }
}

#[test]
fn the_end_of_a_long_backlog_gets_in_and_its_receipt_waits_for_the_program() {
    for is_read in [true, false] {
        let (cluster, [producer, consumer]) = pair();
        let (node, n2) = (cluster.node("n2"), &id("n2"));
        let blocker = block(&producer, &consumer);
        for _ in 0..2_500 {
            producer.send(n2, [1], TIMEOUT).unwrap();
        }
        // With so many unconfirmed messages, the sender holds a single one back.
        for_a_while(SECOND / 5);
        let receipt = producer.send_async(n2, [2], TIMEOUT).unwrap();

        let outcome = thread::scope(|scope| {
            scope.spawn(|| node.shutdown(if is_read { AMPLE } else { SHORT }));
            await_stopping(node);
            drop(blocker);
            if is_read {
                eventually("all get in", || consumer.messages().len() == 2_501);
                assert_eq!(marks_left_in(&consumer).last(), Some(&2));
            }
            receipt.wait(TIMEOUT)
        });

        assert_eq!(outcome.is_ok(), is_read);
    }
}

#[test]
fn a_confirmed_send_fails_over_without_waiting_for_a_stopping_reader() {
    for has_handler in [true, false] {
        let (cluster, [producer, consumer]) = pair();
        let n2 = &id("n2");
        let (next, turns) = bounded::<()>(0);
        let (note, handled) = unbounded();
        let handle = move |message: Message| {
            note.send(message.payload[0]).unwrap();
            let _ = turns.recv();
        };
        if has_handler {
            consumer.on_message(1, handle).unwrap();
        } else {
            let messages = consumer.messages().clone();
            thread::spawn(move || messages.iter().for_each(handle));
        }

        let blocker = vec![0; BLOCKER_BYTES];
        producer.send_confirmed(n2, blocker, TIMEOUT).unwrap();
        producer.send(n2, record(1), TIMEOUT).unwrap();
        let confirmed = thread::spawn(move || producer.send_confirmed(&id("n2"), record(2), AMPLE));
        eventually("both are on their way", || {
            let connections = cluster.node("n2").connections();
            let received: u64 = connections.iter().map(|it| it.received_bytes).sum();
            received > BLOCKER_BYTES as u64 + 200_000
        });

        stop_cleanly(cluster.node("n2"), || {
            next.send(()).unwrap();
            eventually("it knows its fate", || confirmed.is_finished());
            let error = confirmed.join().unwrap().unwrap_err();
            assert_eq!(error.kind, SendErrorKind::NotConnected(id("n2")));
            drop(next);
        });

        assert_eq!(Vec::from_iter(handled), [0, 1]);
    }
}

#[test]
fn a_recalled_message_does_not_make_an_unread_channel_stand_still_twice() {
    let (cluster, [producer, consumer]) = pair();
    let (node, n2) = (cluster.node("n2"), &id("n2"));
    let blocker = block(&producer, &consumer);
    producer.send_confirmed(n2, [1], TIMEOUT).unwrap();

    // A plain message delays the recall until the other one is in its inbox.
    let [logger, log] = ["n1", "n2"].map(|it| cluster.node(it).register("log").unwrap());
    let log_blocker = block(&logger, &log);
    logger.send(n2, record(0), TIMEOUT).unwrap();

    let timeout = 2 * SHORT;
    let took = thread::scope(|scope| {
        let confirmed = scope.spawn(|| producer.send_confirmed(n2, record(2), TIMEOUT));
        eventually("both are on their way", || {
            let received: u64 = node.connections().iter().map(|it| it.received_bytes).sum();
            received > 2 * BLOCKER_BYTES as u64 + 200_000
        });

        let began = Instant::now();
        scope.spawn(|| {
            await_stopping(node);
            drop(blocker);
            eventually("it gets in", || consumer.messages().len() == 2);
            // So the stop still waits when it takes that message back.
            for_a_while(SECOND);
            drop(log_blocker);
            log.messages().recv_timeout(TIMEOUT).unwrap();
        });
        node.shutdown(timeout);
        let error = confirmed.join().unwrap().unwrap_err();
        assert_eq!(error.kind, SendErrorKind::NotConnected(id("n2")));
        began.elapsed()
    });

    assert_eq!(marks_left_in(&consumer), [1]);
    assert!(took < timeout * 2 / 3, "{took:?}");
}

#[test]
fn the_messages_of_a_sender_that_stops_too_stay_readable() {
    let (cluster, [producer, consumer]) = pair();
    let blocker = block(&producer, &consumer);
    producer.send(&id("n2"), record(1), TIMEOUT).unwrap();

    thread::scope(|scope| {
        let sender = scope.spawn(|| stop_before_the_deadline(cluster.node("n1")));
        scope.spawn(|| stop_before_the_deadline(cluster.node("n2")));
        cluster.nodes().for_each(await_stopping);
        drop(blocker);
        assert!(sender.join().unwrap().unfinished.is_empty());
    });

    assert_eq!(marks_left_in(&consumer), [1]);
}

#[test]
fn a_reply_that_waits_for_its_callers_receipt_comes() {
    let (cluster, [caller, service]) = pair();
    let (hand_over, requests) = unbounded();
    service
        .on_request_later(1, move |_, responder| hand_over.send(responder).unwrap())
        .unwrap();
    let reply = caller.request_async(&id("n2"), "", TIMEOUT).unwrap();
    let responder = requests.recv_timeout(TIMEOUT).unwrap();

    stop_cleanly(cluster.node("n2"), || {
        let receipt = caller.send_async(&id("n2"), [7], TIMEOUT).unwrap();
        receipt.wait(TIMEOUT).unwrap();
        responder.reply(Ok(marks_left_in(&service)));
    });

    assert_eq!(reply.wait().unwrap(), [7]);
}

#[test]
fn a_handler_can_ask_a_sender_that_answers_only_after_its_receipts() {
    let (cluster, [producer, consumer]) = pair();
    let (confirmed, after_the_receipts) = gate();
    producer
        .on_request(1, move |_| {
            let _ = after_the_receipts.recv();
            Ok(Vec::new())
        })
        .unwrap();
    let blocker = block(&producer, &consumer);
    let data = cluster.node("n2").client("work").unwrap();
    let (note, fetched) = unbounded();
    consumer
        .on_message(1, move |_| {
            note.send(data.request(&id("n1"), "", TIMEOUT)).unwrap();
        })
        .unwrap();
    let receipts = send_all(&producer, "n2", [1, 2].map(record));

    stop_cleanly(cluster.node("n2"), || {
        drop(blocker);
        await_all(&receipts, TIMEOUT).unwrap();
        drop(confirmed);
    });

    assert_eq!(Vec::from_iter(fetched.try_iter()), [Ok(vec![]), Ok(vec![])]);
}

#[test]
fn a_handler_that_asks_its_sender_gets_no_backlog_that_it_has_no_time_for() {
    const JOBS: u64 = 125;
    let (cluster, [producer, consumer]) = pair();
    let (confirmed, after_the_receipts) = gate();
    producer
        .on_request(1, move |_| {
            let _ = after_the_receipts.recv_timeout(SECOND / 2);
            Ok(Vec::new())
        })
        .unwrap();

    // The inbox takes about 100 jobs. At two a second, the others could get in, but not be handled
    // within the minute.
    let receipts = send_all(&producer, "n2", (0..JOBS).map(|_| vec![0; 10_000]));
    let node = cluster.node("n2");
    let data = node.client("work").unwrap();
    let (note, handled) = unbounded();
    consumer
        .on_message(1, move |_job| {
            note.send(data.request(&id("n1"), "", TIMEOUT)).unwrap();
        })
        .unwrap();
    eventually("the handler works", || !handled.is_empty());

    let (result, report) = thread::scope(|scope| {
        let stop = scope.spawn(|| node.shutdown(60 * SECOND));
        let result = await_all(&receipts, AMPLE);
        drop(confirmed);
        (result, stop.join().unwrap())
    });

    assert!(!result.unwrap_err().may_have_arrived());
    assert_eq!(report.unfinished.unhandled_messages, 0);
    let refused = cluster.node("n1").stats().apps["work"].dropped[&DropReason::NoApplication];
    assert_eq!(handled.len() as u64 + refused, JOBS);
}

/// Stops `n2` with two messages in flight, for each of which `fetch` must succeed. `n1` calls
/// `unlock` after both are confirmed.
fn confirm_under_a_lock(
    pair: &(Cluster, [App; 2]),
    fetch: impl Fn() -> bool + Send + Sync + 'static,
    unlock: impl FnOnce(),
) {
    let (note, fetched) = unbounded();
    let read = |consumer: &App| {
        consumer
            .on_message(1, move |_| note.send(fetch()).unwrap())
            .unwrap();
    };
    confirm_during_a_stop(pair, read, unlock);
    assert_eq!(Vec::from_iter(fetched.try_iter()), [true, true]);
}

fn confirm_during_a_stop(
    (cluster, [producer, consumer]): &(Cluster, [App; 2]),
    begin_reading: impl FnOnce(&App),
    after_the_receipts: impl FnOnce(),
) {
    let blocker = block(producer, consumer);
    begin_reading(consumer);
    let receipts = send_all(producer, "n2", [1, 2].map(record));

    stop_cleanly(cluster.node("n2"), || {
        drop(blocker);
        await_all(&receipts, TIMEOUT / 2).unwrap();
        after_the_receipts();
    });
}

#[test]
fn a_handler_can_take_the_lease_under_which_its_sender_awaits_receipts() {
    let ways: [fn(&Node) -> bool; 3] = [
        |node| node.lease("table", TIMEOUT).is_ok(),
        |node| {
            let campaign = node.campaign("table").unwrap();
            campaign.receiver().recv_timeout(TIMEOUT).is_ok()
        },
        |node| {
            // The pause makes it unlikely that the stop sees an attempt in progress.
            (0..200).any(|_| {
                for_a_while(SECOND / 4);
                node.lease("table", Duration::ZERO).is_ok()
            })
        },
    ];
    for take in ways {
        let pair = pair();
        let lease = pair.0.node("n1").lease("table", TIMEOUT).unwrap();
        let node = pair.0.node("n2").clone();
        confirm_under_a_lock(&pair, move || take(&node), || drop(lease));
    }
}

#[test]
fn a_reader_that_keeps_only_payloads_can_take_the_lease_of_its_sender() {
    let pair = pair();
    let lease = pair.0.node("n1").lease("table", TIMEOUT).unwrap();
    let node = pair.0.node("n2").clone();
    let (note, taken) = unbounded();
    let read = |consumer: &App| {
        let messages = consumer.messages().clone();
        // It works on a message from before the stop, of which it has kept nothing.
        thread::spawn(move || {
            note.send(node.lease("table", TIMEOUT).is_ok()).unwrap();
            messages.iter().take(2).for_each(drop);
        });
    };
    confirm_during_a_stop(&pair, read, || drop(lease));
    assert_eq!(taken.recv(), Ok(true));
}

#[test]
fn a_handler_can_send_results_that_its_sender_reads_only_after_its_receipts() {
    let pair = pair();
    let results = pair.0.node("n1").register("results").unwrap();
    let client = pair.0.node("n2").client("results").unwrap();
    let send_results = move || await_all(&overfill(&client, "n1"), TIMEOUT).is_ok();
    confirm_under_a_lock(&pair, send_results, || {
        for _ in 0..30 {
            results.messages().recv_timeout(TIMEOUT).unwrap();
        }
    });
}

#[test]
fn a_handler_can_write_streams_that_its_sender_reads_only_after_its_receipts() {
    // The small stream waits for its confirmation, and the large one for room.
    for bytes in [1, 40_000_000] {
        let pair = pair();
        let results = pair.0.node("n1").register("results").unwrap();
        let client = pair.0.node("n2").client("results").unwrap();
        let upload = move || {
            let mut stream = client.open_stream(&id("n1"), TIMEOUT).unwrap();
            stream.stop();
            stream.write_all(&vec![0; bytes]).unwrap();
            stream.finish_confirmed(TIMEOUT).is_ok()
        };
        confirm_under_a_lock(&pair, upload, || {
            for _ in 0..2 {
                let mut stream = results.streams().recv_timeout(TIMEOUT).unwrap();
                assert_eq!(stream.read_to_end(&mut Vec::new()).unwrap(), bytes);
            }
        });
    }
}

#[test]
fn results_that_their_receiver_reads_confirm_no_message_that_the_program_leaves() {
    let (cluster, [producer, consumer]) = pair();
    let results = cluster.node("n1").register("results").unwrap();
    results.on_message(1, drop).unwrap();
    let node = cluster.node("n2");
    let client = node.client("results").unwrap();

    // The handler reports its progress, and never gets to the second message.
    let blocker = block(&producer, &consumer);
    let (note, waits) = unbounded();
    let report_progress = move |_| {
        loop {
            let began = Instant::now();
            let result = client.send_confirmed(&id("n1"), "busy", TIMEOUT);
            let _ = note.send(began.elapsed());
            if result.is_err() {
                return;
            }
            for_a_while(SECOND / 50);
        }
    };
    consumer.on_message(1, report_progress).unwrap();
    let receipts = send_all(&producer, "n2", [1, 2].map(record));

    let events = node.events();
    let outcome = thread::scope(|scope| {
        scope.spawn(|| node.shutdown(SHORT / 2));
        await_event(&events, "leaving", |kind| *kind == EventKind::Leaving);
        drop(blocker);
        await_all(&receipts, TIMEOUT)
    });

    // On a busy host, a result can really stay unread for a second.
    assert!(outcome.is_err() || waits.try_iter().any(|it| it >= SECOND));
}

#[test]
fn a_handler_can_query_a_sender_that_answers_only_after_its_receipts() {
    let pair = pair();
    let (confirmed, after_the_receipts) = gate();
    let answer = move |_: &_| {
        let _ = after_the_receipts.recv();
        Some(Vec::new())
    };
    pair.0.node("n1").on_query("data", answer).unwrap();

    let node = pair.0.node("n2").clone();
    let fetch = move || {
        let filter = QueryFilter::all().node(id("n1"));
        let answers = node.query("data", "", filter, TIMEOUT).unwrap();
        answers.recv_timeout(TIMEOUT).is_ok()
    };
    confirm_under_a_lock(&pair, fetch, || drop(confirmed));
}

#[test]
fn a_handler_can_read_a_stream_of_a_sender_that_writes_only_after_its_receipts() {
    let pair = pair();
    let (confirmed, after_the_receipts) = gate();
    let data = pair.0.node("n1").register("data").unwrap();
    data.on_stream(1, move |stream| {
        stream.read_exact(&mut [0])?;
        let _ = after_the_receipts.recv();
        stream.write_all(b"!")
    })
    .unwrap();

    let client = pair.0.node("n2").client("data").unwrap();
    let fetch = move || {
        let mut stream = client.open_stream(&id("n1"), TIMEOUT).unwrap();
        stream.write_all(b"?").unwrap();
        stream.finish();
        stream.read_to_end(&mut Vec::new()).is_ok()
    };
    confirm_under_a_lock(&pair, fetch, || drop(confirmed));
}

#[test]
fn a_standby_and_a_feed_of_the_sender_confirm_no_message_that_the_program_leaves() {
    let (cluster, [producer, consumer]) = pair();
    let node = cluster.node("n2").clone();
    let _lease = cluster.node("n1").lease("table", TIMEOUT).unwrap();
    let _standby = node.campaign("table").unwrap();
    let _feed = consumer.open_stream(&id("n1"), TIMEOUT).unwrap();
    let blocker = block(&producer, &consumer);
    let receipt = producer.send_async(&id("n2"), record(1), TIMEOUT).unwrap();

    let events = node.events();
    thread::scope(|scope| {
        scope.spawn(|| node.shutdown(SHORT / 2));
        await_event(&events, "leaving", |kind| *kind == EventKind::Leaving);
        drop(blocker);

        assert!(receipt.wait(TIMEOUT).is_err());
    });
}

#[test]
fn two_stopping_handlers_do_not_wait_for_each_others_confirmation() {
    let (cluster, apps) = pair();
    let (open, gate) = gate();
    for (app, other) in apps.iter().zip(["n2", "n1"]) {
        let blocker = vec![0; BLOCKER_BYTES];
        app.send_confirmed(&id(other), blocker, TIMEOUT).unwrap();
        let receipt = app.send_async(&id(other), record(1), TIMEOUT).unwrap();

        let gate = gate.clone();
        app.on_message(1, move |message| {
            let _ = gate.recv();
            drop(message);
            let _ = receipt.wait(AMPLE);
        })
        .unwrap();
    }

    thread::scope(|scope| {
        for node in cluster.nodes() {
            scope.spawn(|| stop_before_the_deadline(node));
        }
        cluster.nodes().for_each(await_stopping);
        drop(open);
    });
}

#[test]
fn a_reply_that_follows_a_receipt_comes_before_the_messages_are_taken() {
    let (cluster, [store, worker]) = pair();
    let (open, gate) = gate();
    let rows = cluster.node("n1").client("work").unwrap();
    store
        .on_request(1, move |request| {
            let _ = gate.recv();
            let receipt = rows.send_async(&request.from, [7], TIMEOUT).unwrap();
            receipt.wait(TIMEOUT).unwrap();
            Ok(Vec::new())
        })
        .unwrap();
    let (hand_over, requests) = unbounded();
    worker
        .on_request_later(1, move |_, responder| hand_over.send(responder).unwrap())
        .unwrap();
    let reply = store.request_async(&id("n2"), "", TIMEOUT).unwrap();
    let responder = requests.recv_timeout(TIMEOUT).unwrap();

    stop_cleanly(cluster.node("n2"), || {
        drop(open);
        worker.request(&id("n1"), "", TIMEOUT).unwrap();
        responder.reply(Ok(marks_left_in(&worker)));
    });

    assert_eq!(reply.wait().unwrap(), [7]);
}

#[test]
fn a_frozen_sender_does_not_hold_up_a_stop() {
    let cluster = Cluster::start_with(2, |_, builder| builder.profile(Profile::Wan));
    let [producer, consumer] = ["n1", "n2"].map(|it| cluster.node(it).register("work").unwrap());
    consumer.on_message(1, drop).unwrap();
    producer.send_confirmed(&id("n2"), "", TIMEOUT).unwrap();
    cluster.pause("n1");

    let node = cluster.node("n2");
    thread::scope(|scope| {
        scope.spawn(|| node.shutdown(AMPLE));
        eventually("the work is over", || {
            consumer.send(node.id(), "", TIMEOUT).is_err()
        });
        assert_eq!(
            node.peers().len(),
            1,
            "it has waited for the connection's end"
        );
        cluster.resume("n1");
    });
}

#[test]
fn an_unconnected_member_learns_of_a_stop_and_loses_no_message_to_it() {
    let cluster = Cluster::start_with(5, |_, builder| {
        builder.profile(Profile::Lan).max_connections(3)
    });
    // These two are no neighbours. The lower name may send before it has read any frame but HELLO.
    let [observer, node] = ["n4", "n5"].map(|it| cluster.node(it));
    let app = node.register("work").unwrap();
    app.send(node.id(), "", TIMEOUT).unwrap();
    eventually("they are unconnected", || {
        observer.peers().iter().all(|it| it.node != *node.id())
    });

    stop_cleanly(node, || {
        // A periodic sync would connect the two much later.
        within(10 * SECOND, "it owns nothing", || {
            observer.owners("key", 5, |_| true).len() == 4
        });
        let late = observer
            .client("work")
            .unwrap()
            .send(node.id(), "", TIMEOUT);
        assert_eq!(
            late.unwrap_err().kind,
            SendErrorKind::NotConnected(id("n5"))
        );
        app.messages().recv().unwrap();
    });
}

#[test]
fn a_query_does_not_wait_for_a_member_that_has_left() {
    let (cluster, _) = pair();
    let [asker, node] = ["n1", "n2"].map(|it| cluster.node(it));
    let (hand_over, questions) = unbounded();
    let _handler = node.on_query_later("load", move |_, responder| {
        hand_over.send(responder).unwrap()
    });
    let answers = asker.query("load", "", QueryFilter::all(), AMPLE).unwrap();
    let _responder = questions.recv_timeout(TIMEOUT).unwrap();

    node.leave(2 * SECOND).unwrap();

    assert!(answers.recv_timeout(TIMEOUT).unwrap_err().is_disconnected());
    assert_eq!(answers.report().missing, [id("n2")]);
}

#[test]
fn abort_ends_a_shutdown_that_waits_for_a_handler() {
    let (cluster, [producer, consumer]) = pair();
    let (_open, gate) = gate();
    consumer
        .on_message(1, move |_message| gate.iter().for_each(drop))
        .unwrap();
    producer.send_confirmed(&id("n2"), "", TIMEOUT).unwrap();
    let node = cluster.node("n2").clone();
    let stop = thread::spawn(move || node.shutdown(AMPLE));
    await_sole_owner(cluster.node("n1"));

    cluster.node("n2").abort();

    eventually("it has stopped", || stop.is_finished());
    let report = stop.join().unwrap();
    assert!(
        !report.left && report.unfinished.unhandled_messages == 1,
        "{report:?}"
    );
}

#[test]
fn the_messages_of_a_dropped_application_are_counted_unless_somebody_can_read_them() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let apps = ["unread", "cloned"].map(|it| node.register(it).unwrap());
    let clone = apps[1].messages().clone();
    for app in &apps {
        for _ in 0..3 {
            app.send(node.id(), "", TIMEOUT).unwrap();
        }
    }

    drop(apps);

    assert_eq!(clone.iter().count(), 3);
    assert_eq!(node.shutdown(AMPLE).unfinished.unhandled_messages, 3);
}

/// More applications than a node can have at once.
const TENANTS: usize = 40;

#[test]
fn the_handlers_of_any_number_of_dropped_applications_finish_their_inboxes() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let (open, gate) = gate();
    let (note, handled) = unbounded();
    let handle = move |_message: Message| {
        let _ = gate.recv();
        note.send(()).unwrap();
    };
    for tenant in 0..TENANTS {
        let app = node.register(&format!("tenant-{tenant}")).unwrap();
        app.on_message(1, handle.clone()).unwrap();
        for _ in 0..3 {
            app.send_confirmed(node.id(), "", TIMEOUT).unwrap();
        }
    }

    drop(open);

    assert_eq!(node.shutdown(AMPLE).unfinished.unhandled_messages, 0);
    assert_eq!(handled.len(), 3 * TENANTS);
}

#[test]
fn a_node_keeps_only_so_many_dropped_channels_that_nobody_reads() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    for tenant in 0..TENANTS {
        let app = node.register(&format!("tenant-{tenant}")).unwrap();
        app.send_confirmed(node.id(), "", TIMEOUT).unwrap();
        assert_eq!(app.messages().len(), 1);
    }

    let apps = node.stats().apps;
    let discarded = |app: &str| apps[app].dropped.values().sum::<u64>();
    assert_eq!([discarded("tenant-7"), discarded("tenant-8")], [1, 0]);
}

#[test]
fn a_stop_waits_for_the_messages_of_an_application_that_has_ended() {
    for reader in ["handler", "inline", "thread"] {
        for is_dropped in [false, true] {
            let cluster = Cluster::start(1);
            let node = cluster.node("n1");
            let app = node.register("work").unwrap();
            let (open, gate) = gate();
            let (note, handled) = unbounded();
            let handle = move |_message: Message| {
                let _ = gate.recv();
                note.send(()).unwrap();
            };
            match reader {
                "handler" => app.on_message(1, handle).unwrap(),
                "inline" => app.on_inline_message(handle).unwrap(),
                _ => {
                    let messages = app.messages().clone();
                    thread::spawn(move || messages.iter().for_each(handle));
                }
            }
            for _ in 0..3 {
                app.send_confirmed(node.id(), "", TIMEOUT).unwrap();
            }

            app.close();
            let _kept = if is_dropped {
                drop(app);
                None
            } else {
                Some(app)
            };
            stop_cleanly(node, || {
                // No event says that the stop keeps waiting.
                for_a_while(SECOND / 5);
                drop(open);
            });

            assert_eq!(handled.len(), 3, "{reader}");
        }
    }
}

#[test]
fn a_stop_counts_and_halts_what_it_cannot_finish_of_applications_that_have_ended() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let apps = ["unread", "closed", "dropped"].map(|it| node.register(it).unwrap());
    let (open, gate) = gate();
    let (note, begun) = unbounded();
    let handle = move |_message: Message| {
        note.send(()).unwrap();
        let _ = gate.recv();
    };
    apps[1].on_message(1, handle.clone()).unwrap();
    apps[2].on_message(1, handle).unwrap();
    for app in &apps {
        for _ in 0..3 {
            app.send(node.id(), "", TIMEOUT).unwrap();
        }
        app.close();
    }
    eventually("each handler has a message", || begun.len() == 2);
    let [_unread, _closed, dropped] = apps;
    drop(dropped);

    assert_eq!(node.shutdown(2 * SECOND).unfinished.unhandled_messages, 9);

    drop(open);
    assert_eq!(begun.iter().count(), 2);
}

#[test]
fn a_stop_gives_up_the_channel_of_a_closed_application_that_nobody_reads() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let app = node.register("work").unwrap();
    app.send(node.id(), "", TIMEOUT).unwrap();
    app.close();

    let report = stop_before_the_deadline(node);

    assert_eq!(report.unfinished.unhandled_messages, 1);
    assert_eq!(app.messages().len(), 1);
}

#[test]
fn the_messages_of_a_dropped_application_are_counted_whenever_its_channel_is_dropped() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");

    // The node keeps the channels of fewer applications than this.
    for round in 0..40 {
        let app = node.register("work").unwrap();
        let channel = app.messages().clone();
        app.send(node.id(), "", TIMEOUT).unwrap();
        if round % 2 == 0 {
            drop((app, channel));
        } else {
            drop((channel, app));
        }
    }

    assert_eq!(node.shutdown(SHORT).unfinished.unhandled_messages, 40);
}

#[test]
fn a_dropped_node_does_not_linger_for_a_feed() {
    let mut nodes = Lab::new("feed").start(2);
    let [reader, writer] = [0, 1].map(|it| nodes[it].register("feed").unwrap());
    let mut feed = writer.open_stream(nodes[0].id(), TIMEOUT).unwrap();
    let mut accepted = reader.streams().recv_timeout(TIMEOUT).unwrap();
    feed.write_all(&vec![0; 900_000]).unwrap();
    feed.flush().unwrap();
    thread::spawn(move || while feed.write_all(&[0; 16_384]).is_ok() && feed.flush().is_ok() {});
    thread::spawn(move || {
        while accepted.read_exact(&mut [0; 16_384]).is_ok() {
            for_a_while(SECOND / 20);
        }
    });

    let began = Instant::now();
    nodes.truncate(1);
    assert!(began.elapsed() < 20 * SECOND);
}

#[test]
fn a_dropped_node_delivers_what_was_flushed_to_a_reader_that_pauses() {
    for is_finished in [true, false] {
        let mut nodes = Lab::new("linger").start(2);
        let [reader, writer] = [0, 1].map(|it| nodes[it].register("files").unwrap());
        let mut stream = writer.open_stream(nodes[0].id(), TIMEOUT).unwrap();
        stream.write_all(&vec![0; 900_000]).unwrap();
        stream.flush().unwrap();
        stream.write_all(b"end").unwrap();
        if is_finished {
            stream.finish();
        }

        thread::scope(|scope| {
            scope.spawn(|| nodes.truncate(1));
            for_a_while(2 * SECOND);
            let mut accepted = reader.streams().recv_timeout(TIMEOUT).unwrap();
            accepted.read_exact(&mut vec![0; 900_000]).unwrap();
            if is_finished {
                assert_eq!(accepted.read_to_end(&mut Vec::new()).unwrap(), 3);
            }
        });
    }
}

#[test]
fn the_leave_is_announced_although_work_has_used_up_the_time() {
    let (cluster, [client, server]) = pair();
    let (hand_over, requests) = unbounded();
    server
        .on_request_later(1, move |_, responder| hand_over.send(responder).unwrap())
        .unwrap();
    let _reply = client.request_async(&id("n2"), "", TIMEOUT).unwrap();
    let _responder = requests.recv_timeout(TIMEOUT).unwrap();

    let report = cluster.node("n2").leave(2 * SECOND).unwrap();

    assert_eq!(report.unfinished.unanswered_requests, 1);
    await_leave(cluster.node("n1"));
}

#[test]
fn a_handler_does_not_wait_to_the_end_for_a_lease_that_cannot_come() {
    let cluster = Cluster::start_with(1, |_, builder| builder.voters(["absent"]));
    let node = cluster.node("n1");
    let app = node.register("work").unwrap();
    let weak = node.downgrade();
    app.on_request(1, move |_| {
        let outcome = weak.upgrade().unwrap().lease("account", AMPLE);
        assert_eq!(outcome.unwrap_err(), LeaseError::Stopped);
        Ok(Vec::new())
    })
    .unwrap();
    let running = app.request_async(node.id(), "", TIMEOUT).unwrap();
    let queued = app.request_async(node.id(), "", TIMEOUT).unwrap();

    stop_before_the_deadline(node);

    assert_eq!(running.wait(), Ok(Vec::new()));
    assert!(!queued.wait().unwrap_err().may_have_run());
}

#[test]
fn a_campaign_in_the_background_ends_before_the_work() {
    let cluster = Cluster::start_with(1, |_, builder| builder.voters(["absent"]));
    let node = cluster.node("n1");
    let app = node.register("work").unwrap();
    app.send(node.id(), "", TIMEOUT).unwrap();
    let campaign = node.campaign("leader").unwrap();

    stop_cleanly(node, || {
        assert!(
            campaign
                .receiver()
                .try_recv()
                .unwrap_err()
                .is_disconnected()
        );
        app.messages().recv().unwrap();
    });
}

#[test]
fn a_handler_that_keeps_calling_itself_is_cut_off() {
    let cluster = Cluster::start(1);
    let app = cluster.node("n1").register("ticks").unwrap();
    let own = app.clone();
    app.on_message(1, move |_| {
        for_a_while(SECOND / 100);
        let _ = own.send(&id("n1"), "", TIMEOUT);
    })
    .unwrap();
    app.send(&id("n1"), "", TIMEOUT).unwrap();

    assert!(
        stop_before_the_deadline(cluster.node("n1"))
            .unfinished
            .is_empty()
    );
}

#[test]
fn messages_to_a_peer_that_has_crashed_are_counted() {
    let (mut cluster, [producer, consumer]) = pair();
    overfill(&producer, "n2");
    let node = cluster.node("n1").clone();
    let stop = thread::spawn(move || node.shutdown(AMPLE));
    eventually("it is stopping", || {
        consumer.members() == [id("n2")] && cluster.node("n1").status().leaving
    });

    cluster.crash("n2");

    eventually("it has stopped", || stop.is_finished());
    assert!(stop.join().unwrap().unfinished.undelivered_messages >= 5);
}

#[test]
fn two_nodes_that_stop_together_do_not_wait_for_each_other() {
    let (cluster, apps) = pair();
    overfill(&apps[0], "n2");
    overfill(&apps[1], "n1");

    thread::scope(|scope| {
        for node in cluster.nodes() {
            scope.spawn(|| stop_before_the_deadline(node));
        }
    });
}

#[test]
#[cfg(feature = "http")]
fn the_http_port_is_free_after_a_stop_that_a_handler_has_outlasted() {
    use std::net::{TcpListener, TcpStream};

    let lab = Lab::new("outlasted");
    // A busy host can delay the server in any one attempt. But a server that gets no time at all is
    // late in each.
    let is_freed = (0..5).any(|_| {
        let builder = lab.builder("n1").http("127.0.0.1:0".parse().unwrap());
        let node = builder.start().unwrap();
        let addr = node.http_addr().unwrap();

        // With a client, the server needs a moment to end.
        let mut client = TcpStream::connect(addr).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n";
        client.write_all(request).unwrap();
        client.read_exact(&mut [0]).unwrap();

        let (_open, closed) = gate();
        let app = node.register("work").unwrap();
        app.on_message(1, move |_| closed.recv().unwrap_or_default())
            .unwrap();
        app.send(node.id(), "", TIMEOUT).unwrap();

        let stuck = node.shutdown(SECOND / 5).threads_stuck;
        !stuck.iter().any(|name| name == "nd-http") && TcpListener::bind(addr).is_ok()
    });
    assert!(is_freed);
}
