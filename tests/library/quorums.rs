//! Tests requests to several nodes at once.

use std::{collections::BTreeMap, sync::Arc, thread, time::Duration};

use kit::nodes::id;
use nodosum::{
    App, Node, NodeId, Profile, RequestError, Responder,
    crossbeam_channel::{Receiver, RecvTimeoutError, bounded},
    testing::{Cluster, TIMEOUT, eventually},
};
use parking_lot::Mutex;

use crate::manual::assert_shown;

struct Replica {
    app: App,
    /// The length of each request that has run.
    handled: Arc<Mutex<Vec<usize>>>,
}

fn replicas() -> Cluster<Replica> {
    Cluster::run(3, |name, builder| {
        let app = builder.register("store")?;
        let handled = Arc::<Mutex<Vec<usize>>>::default();
        let log = Arc::clone(&handled);
        let name = name.to_string();
        app.on_request(1, move |request| {
            log.lock().push(request.payload.len());
            Ok(name.clone().into_bytes())
        })?;
        Ok((builder.start()?, Replica { app, handled }))
    })
}

fn all() -> [NodeId; 3] {
    ["n1", "n2", "n3"].map(id)
}

/// Returns the nodes that have replied, and those that have failed.
fn ask(app: &App, to: &[NodeId]) -> [Vec<String>; 2] {
    let mut lists = [Vec::new(), Vec::new()];
    for (node, reply) in app.request_many(to, "", TIMEOUT) {
        match reply {
            Ok(reply) => {
                assert_eq!(reply, node.as_str().as_bytes());
                lists[0].push(node.into());
            }
            Err(_) => lists[1].push(node.into()),
        }
    }
    lists.iter_mut().for_each(|list| list.sort());
    lists
}

#[test]
fn each_node_yields_one_item_across_a_partition_and_a_restart() {
    let mut cluster = replicas();
    let app = cluster.program("n1").app.clone();
    assert_eq!(app.request_many(&[], "", TIMEOUT).next(), None);

    let with_repeats = ["n2", "n1", "n2", "stranger"].map(id);
    assert_eq!(app.request_many(&with_repeats, "", TIMEOUT).len(), 3);
    assert_eq!(
        ask(&app, &with_repeats),
        [vec!["n1", "n2"], vec!["stranger"]]
    );
    eventually("the dropped call has run too", || {
        cluster.program("n2").handled.lock().len() == 2
    });

    cluster.partition(&["n3"]);
    assert_eq!(ask(&app, &all()), [vec!["n1", "n2"], vec!["n3"]]);

    cluster.heal();
    cluster.restart("n2");
    cluster.wait_converged();
    assert_eq!(ask(&app, &all()), [vec!["n1", "n2", "n3"], vec![]]);
    assert_eq!(cluster.program("n2").handled.lock().len(), 1);
}

/// Each node answers only when the test does.
fn desks() -> Cluster<(App, Receiver<Responder>)> {
    Cluster::run(3, |_, builder| {
        let app = builder.register("store")?;
        let (sender, requests) = bounded(16);
        app.on_request_later(1, move |_, responder| drop(sender.send(responder)))?;
        Ok((builder.profile(Profile::Lan).start()?, (app, requests)))
    })
}

#[test]
fn replies_come_in_the_order_of_their_arrival_and_silence_ends_at_the_timeout() {
    let cluster = desks();
    let (app, _) = cluster.program("n1");
    let take = |name| cluster.program(name).1.recv_timeout(TIMEOUT).unwrap();

    let mut replies = app.request_many(&all(), "", TIMEOUT);
    for name in ["n3", "n1", "n2"] {
        assert_eq!(
            replies.recv_timeout(Duration::ZERO),
            Err(RecvTimeoutError::Timeout)
        );
        take(name).reply(Ok(Vec::new()));
        assert_eq!(replies.next(), Some((id(name), Ok(Vec::new()))));
    }
    assert_eq!(
        replies.recv_timeout(TIMEOUT),
        Err(RecvTimeoutError::Disconnected)
    );

    let unanswered: Vec<_> = app
        .request_many(&all(), "", Duration::from_millis(500))
        .collect();
    assert_eq!(unanswered.len(), 3);
    assert!(unanswered.iter().all(|(_, reply)| reply.is_err()));

    let replies = app.request_many(&[id("n2")], "", TIMEOUT);
    cluster.node("n1").abort();
    assert_eq!(replies.filter(|(_, reply)| reply.is_err()).count(), 1);
}

fn owners(node: &Node, key: &str) -> Vec<NodeId> {
    node.owners(key, 3, |_| true)
}

fn put(node: &Node, store: &App, key: &str, request: &[u8]) -> bool {
    let replies = store.request_many(&owners(node, key), request, TIMEOUT);
    replies.filter(|(_, reply)| reply.is_ok()).take(2).count() == 2
}

#[test]
fn a_quorum_does_not_wait_for_a_silent_replica_which_still_gets_the_write() {
    let page = include_str!("../../docs/SHARDING.md");
    assert_shown(page, "fn put(", include_str!("quorums.rs"));

    let cluster = desks();
    let take = |name| cluster.program(name).1.recv_timeout(TIMEOUT).unwrap();
    thread::scope(|scope| {
        let writer = scope.spawn(|| put(cluster.node("n1"), &cluster.program("n1").0, "k", b"v"));
        let _unanswered = take("n2");
        take("n1").reply(Ok(Vec::new()));
        take("n3").reply(Ok(Vec::new()));
        assert!(writer.join().unwrap());
    });
}

#[test]
fn large_requests_of_several_threads_wait_for_room_and_run_once() {
    /// Together, they are several times what may wait for one node.
    const BYTES: usize = 3 << 20;
    const THREADS: usize = 6;

    let cluster = replicas();
    let app = &cluster.program("n1").app;
    thread::scope(|scope| {
        for number in 0..THREADS {
            scope.spawn(move || {
                for (node, reply) in app.request_many(&all(), vec![0; BYTES + number], TIMEOUT) {
                    assert_eq!(reply, Ok(node.as_str().into()));
                }
            });
        }
    });

    for replica in cluster.programs() {
        let mut handled = replica.handled.lock().clone();
        handled.sort_unstable();
        assert_eq!(handled, Vec::from_iter(BYTES..BYTES + THREADS));
    }
}

#[test]
fn the_largest_request_reaches_all_and_a_larger_one_reaches_none() {
    const MAX_BYTES: usize = 16 << 20;

    let cluster = replicas();
    let app = &cluster.program("n1").app;
    for (node, reply) in app.request_many(&all(), vec![0; MAX_BYTES], TIMEOUT) {
        assert_eq!(reply, Ok(node.as_str().into()));
    }
    for (_, reply) in app.request_many(&all(), vec![0; MAX_BYTES + 1], TIMEOUT) {
        assert!(matches!(reply, Err(RequestError::TooLarge { .. })));
    }
    assert!(cluster.programs().all(|it| it.handled.lock().len() == 1));
}

#[test]
fn an_inline_handler_does_not_wait_for_the_replies() {
    let cluster = desks();
    let app = cluster.program("n1").0.clone();
    let (sender, outcomes) = bounded(1);
    let trigger = cluster.node("n1").register("trigger").unwrap();
    trigger
        .on_inline_message(move |_| {
            let replies: BTreeMap<_, _> = app.request_many(&[id("n2")], "", TIMEOUT).collect();
            sender.send(replies).unwrap();
        })
        .unwrap();

    let client = cluster.node("n2").client("trigger").unwrap();
    client.send(&id("n1"), "", TIMEOUT).unwrap();
    let replies = outcomes.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(replies["n2"], Err(RequestError::WouldDeadlock(id("n2"))));
}
