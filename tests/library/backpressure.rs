//! Tests that streams, messages and queries wait for room in order, and that nothing is dropped
//! without a report.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    io::{Read as _, Write as _},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use kit::nodes::{await_event, id};
use nodosum::{
    App, DropReason, EventKind, Node, NodeId, ProblemKind, Profile, QueryFilter, SendErrorKind,
    Stream,
    crossbeam_channel::bounded,
    testing::{Cluster, TIMEOUT, eventually},
    unversioned::transport::Config,
};

const SECOND: Duration = Duration::from_secs(1);

/// A call that finds no room for this long will not find any.
const FULL_AFTER: Duration = Duration::from_millis(500);

const MAX_STREAMS: usize = 1_024;

fn two_nodes() -> Cluster {
    Cluster::start_with(2, |_, builder| builder.profile(Profile::Lan))
}

fn register(cluster: &Cluster, app: &str) -> [App; 2] {
    ["n1", "n2"].map(|node| cluster.node(node).register(app).unwrap())
}

fn dropped(node: &Node, app: &str, reason: DropReason) -> u64 {
    node.stats().apps[app]
        .dropped
        .get(&reason)
        .copied()
        .unwrap_or(0)
}

fn upload(app: &App, to: &NodeId, number: usize, timeout: Duration) -> Result<(), SendErrorKind> {
    let mut stream = app.open_stream(to, timeout)?;
    stream.write_all(&number.to_be_bytes()).unwrap();
    Ok(())
}

fn accept(app: &App) -> Stream {
    let stream = app.streams().recv_timeout(TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT));
    stream
}

fn download(app: &App) -> usize {
    let mut bytes = Vec::new();
    accept(app).read_to_end(&mut bytes).unwrap();
    usize::from_be_bytes(bytes.try_into().unwrap())
}

#[test]
fn the_sender_of_streams_waits_for_a_reader_that_pauses_and_all_arrive() {
    let cluster = two_nodes();
    let [sender, peer] = register(&cluster, "files");
    for (to, receiver) in [(id("n2"), &peer), (id("n1"), &sender)] {
        for number in 0..MAX_STREAMS {
            upload(&sender, &to, number, TIMEOUT).unwrap();
        }
        let full = SendErrorKind::TooManyStreams {
            peer: to.clone(),
            max: MAX_STREAMS,
        };
        assert_eq!(upload(&sender, &to, 0, FULL_AFTER), Err(full));
        let is_reported = || {
            let problems = cluster.node(to.as_str()).problems();
            problems.iter().any(|it| it.kind == ProblemKind::InboxFull)
        };
        eventually("the receiver reports the backlog", is_reported);

        let all = 0..2 * MAX_STREAMS;
        let mut arrived: Vec<usize> = thread::scope(|scope| {
            scope.spawn(|| {
                for number in MAX_STREAMS..all.end {
                    upload(&sender, &to, number, TIMEOUT).unwrap();
                }
            });
            all.clone().map(|_| download(receiver)).collect()
        });
        arrived.sort_unstable();
        assert!(arrived.into_iter().eq(all));
        assert!(!is_reported());
    }
    assert_eq!(dropped(cluster.node("n1"), "files", DropReason::Timeout), 2);
}

#[test]
fn a_thousand_stalled_streams_hold_little_memory_and_stop_nobody() {
    // The windows are a 32nd of the default. The stalled streams alone would fill the connection's.
    const WINDOW: usize = 16 << 10;
    static FILE: [u8; 2 * WINDOW] = [7; 2 * WINDOW];
    let cluster = Cluster::start_with(2, |_, builder| {
        builder
            .transport(Config {
                stream_window: WINDOW as u64,
                connection_window: 800 * WINDOW as u64,
                ..Config::default()
            })
            .profile(Profile::Lan)
    });
    let [backup, stalled] = register(&cluster, "backup");
    let [shell, server] = register(&cluster, "shell");
    server.on_request(1, |it| Ok(it.payload.clone())).unwrap();
    let to = id("n2");

    for _ in 0..MAX_STREAMS {
        backup
            .open_stream(&to, TIMEOUT)
            .unwrap()
            .write_all(&FILE)
            .unwrap();
        // Bytes that are in flight escape a smaller window, and these windows are too small to
        // allow for that.
        assert_eq!(shell.request(&to, "there?", TIMEOUT).unwrap(), b"there?");
    }
    let connections = cluster.node("n2").connections();
    let received: u64 = connections.iter().map(|it| it.received_bytes).sum();
    assert!(received < 350 * WINDOW as u64, "{received}");

    let mut stream = shell.open_stream(&to, TIMEOUT).unwrap();
    stream.write_all(&FILE).unwrap();
    stream.finish();
    assert_eq!(
        accept(&server).read_to_end(&mut Vec::new()).unwrap(),
        FILE.len()
    );

    // The last stream has the narrowest window, and must not wait for the others.
    let streams: Vec<Stream> = (0..MAX_STREAMS).map(|_| accept(&stalled)).collect();
    for mut stream in streams.into_iter().rev() {
        let mut file = Vec::new();
        stream.read_to_end(&mut file).unwrap();
        assert!(file == FILE);
    }
}

#[test]
fn a_sender_that_has_dropped_its_streams_learns_that_they_were_refused_or_not_read() {
    let cluster = two_nodes();
    let events = cluster.node("n1").events();
    let sender = cluster.node("n1").register("files").unwrap();
    let await_losses = |count: u64, why: &str| {
        let mut lost = 0;
        await_event(&events, "report of the losses", |kind| {
            if let EventKind::StreamsLost {
                node,
                app,
                streams,
                reason,
            } = kind
            {
                assert_eq!((node.as_str(), app.as_str()), ("n2", "files"));
                assert!(reason.contains(why), "{reason}");
                lost += streams;
            }
            lost == count
        });
    };

    for _ in 0..5 {
        // The refusal may come before the write.
        let _ = sender
            .open_stream(&id("n2"), TIMEOUT)
            .unwrap()
            .write(b"file");
    }
    await_losses(5, "no application");
    assert_eq!(
        dropped(cluster.node("n1"), "files", DropReason::NoApplication),
        5
    );

    let receiver = cluster.node("n2").register("files").unwrap();
    for number in 0..4 {
        upload(&sender, &id("n2"), number, TIMEOUT).unwrap();
    }
    download(&receiver);
    eventually("the others wait", || receiver.streams().len() == 3);
    cluster.node("n2").ping(&id("n1"), TIMEOUT).unwrap();
    let _taken_but_unread = accept(&receiver);
    let report = cluster.node("n2").shutdown(10 * SECOND);
    assert_eq!(report.unfinished.open_streams, 3);
    await_losses(2, "no application");
    await_losses(1, "shutdown");
    assert_eq!(
        dropped(cluster.node("n1"), "files", DropReason::Unacknowledged),
        1
    );
}

#[test]
fn a_node_reports_the_streams_to_itself_that_nobody_has_taken() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let events = node.events();
    let files = node.register("files").unwrap();
    for number in 0..2 {
        upload(&files, node.id(), number, TIMEOUT).unwrap();
    }
    assert_eq!(download(&files), 0);

    drop(files);
    await_event(
        &events,
        "report of the loss",
        |kind| matches!(kind, EventKind::StreamsLost { node, streams: 1, .. } if *node == id("n1")),
    );

    let backup = node.register("backup").unwrap();
    upload(&backup, node.id(), 2, TIMEOUT).unwrap();
    assert_eq!(node.shutdown(5 * SECOND).streams_lost, 2);
}

#[test]
fn a_shutdown_ends_in_time_beside_a_reader_that_never_reads_and_counts_what_it_cuts_off() {
    let cluster = two_nodes();
    let [sender, receiver] = register(&cluster, "files");
    upload(&sender, &id("n2"), 7, TIMEOUT).unwrap();
    eventually("the small file has arrived", || {
        !receiver.streams().is_empty()
    });
    let beyond_the_window = vec![0; 700_000];
    sender
        .open_stream(&id("n2"), TIMEOUT)
        .unwrap()
        .write_all(&beyond_the_window)
        .unwrap();

    let report = cluster.node("n1").shutdown(5 * SECOND);
    assert_eq!((report.streams_lost, report.threads_stuck), (1, Vec::new()));
    assert_eq!(download(&receiver), 7);
    assert!(accept(&receiver).read_to_end(&mut Vec::new()).is_err());
}

#[test]
fn a_large_message_and_a_large_broadcast_get_their_turn_among_small_messages() {
    let cluster = two_nodes();
    let [sender, receiver] = register(&cluster, "log");
    let to = id("n2");
    while sender.send(&to, [0; 1_000], FULL_AFTER).is_ok() {}
    let failed = sender.broadcast(&[0; 1_000], FULL_AFTER).failed;
    assert_eq!(failed, [(to.clone(), SendErrorKind::Timeout(to.clone()))]);
    assert_eq!(dropped(cluster.node("n1"), "log", DropReason::Timeout), 2);

    // The reader is slow enough for the queue to stay full.
    receiver
        .on_message(1, |_| thread::sleep(Duration::from_micros(500)))
        .unwrap();
    let is_done = AtomicBool::new(false);
    let (sent, delivery) = thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    sender.send(&to, [0; 1_000], TIMEOUT).unwrap();
                }
            });
        }
        let large = vec![1; 900_000];
        let sent = sender.send(&to, large.clone(), TIMEOUT / 2);
        let delivery = sender.broadcast(&large, TIMEOUT / 2);
        is_done.store(true, Relaxed);
        (sent.map_err(|it| it.kind), delivery)
    });
    assert_eq!(sent, Ok(()));
    assert_eq!(delivery.failed, []);
}

#[test]
fn messages_that_the_peer_refuses_are_counted_by_their_sender() {
    let cluster = two_nodes();
    let sender = cluster.node("n1").register("log").unwrap();
    let error = sender.send_confirmed(&id("n2"), "x", TIMEOUT).unwrap_err();
    assert!(matches!(error.kind, SendErrorKind::NoApplication { .. }));
    assert_eq!(
        dropped(cluster.node("n1"), "log", DropReason::NoApplication),
        1
    );
}

#[test]
fn an_overloaded_query_handler_keeps_answering_and_says_so_until_the_load_is_gone() {
    const HANDLER_TIME: Duration = Duration::from_millis(100);
    let cluster = two_nodes();
    let [asker, server] = ["n1", "n2"].map(|name| cluster.node(name));
    let handler = |_: &_| {
        thread::sleep(HANDLER_TIME);
        Some(Vec::new())
    };
    server.on_query("health", handler).unwrap();
    let ask = || {
        let filter = QueryFilter::all().node(id("n2"));
        let mut answers = asker.query("health", "", filter, SECOND).unwrap();
        answers.by_ref().for_each(drop);
        answers.report()
    };
    let is_overloaded = || {
        server
            .problems()
            .iter()
            .any(|it| it.kind == ProblemKind::Overloaded)
    };

    // Twice what the handler can do. The first half is the time in which the backlog builds up.
    let reports: Vec<_> = thread::scope(|scope| {
        let mut askers = Vec::new();
        for _ in 0..120 {
            askers.push(scope.spawn(ask));
            thread::sleep(HANDLER_TIME / 2);
        }
        askers
            .into_iter()
            .skip(60)
            .map(|it| it.join().unwrap())
            .collect()
    });
    let answered = reports.iter().filter(|it| !it.answered.is_empty()).count();
    assert!(answered >= 10, "{answered} of 60");
    let refusal = (id("n2"), "overloaded".to_owned());
    assert!(reports.iter().any(|it| it.refused.contains(&refusal)));
    assert!(is_overloaded());

    eventually("the problem is gone", || !is_overloaded());
    assert_eq!(ask().answered, [id("n2")]);
}

#[test]
fn an_application_without_counters_of_its_own_still_has_its_problems_reported() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    for job in 0..64 {
        drop(node.register(&format!("job-{job}")).unwrap());
    }
    let orders = node.register("orders").unwrap();
    let has = |kind| {
        let problems = node.problems();
        problems
            .iter()
            .any(|it| it.kind == kind && it.message.contains("orders"))
    };
    assert!(!has(ProblemKind::InboxFull));

    while orders
        .send(node.id(), vec![0; 10_000], Duration::ZERO)
        .is_ok()
    {}
    eventually("the inbox is reported", || has(ProblemKind::InboxFull));

    let (running, is_running) = bounded(1);
    let (_release, released) = bounded::<()>(0);
    orders
        .on_request(1, move |request| {
            assert!(request.payload.is_empty(), "the handler fails");
            let _ = running.send(());
            let _ = released.recv();
            Ok(Vec::new())
        })
        .unwrap();
    orders.request(node.id(), "fail", TIMEOUT).unwrap_err();
    eventually("the panic is reported", || {
        has(ProblemKind::HandlerPanicked)
    });

    let _blocking = orders.request_async(node.id(), "", TIMEOUT).unwrap();
    is_running.recv_timeout(TIMEOUT).unwrap();
    eventually("the overload is reported", || {
        let _ = orders.request(node.id(), "", Duration::from_millis(20));
        has(ProblemKind::Overloaded)
    });

    assert!(!node.stats().apps.contains_key("orders"));
}
