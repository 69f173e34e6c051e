//! Tests clients, and what a node reports about the way in which a program uses its applications.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{thread, time::Duration};

use nodosum::{
    NotReady, ProblemKind, RegisterError, Request, crossbeam_channel::TryRecvError,
    testing::Cluster,
};

use kit::{
    nodes::id,
    wait::{TIMEOUT, eventually},
};

#[test]
fn a_client_calls_replicas_and_is_none_itself() {
    let cluster = Cluster::start(2);
    let server = cluster.node("n1").register("orders").unwrap();
    server.on_request(1, |_| Ok(Vec::new())).unwrap();
    let client = cluster.node("n2").client("orders").unwrap();

    client.request(&id("n1"), "", TIMEOUT).unwrap();
    client.send_confirmed(&id("n1"), "", TIMEOUT).unwrap();
    eventually("only the server is listed", || {
        client.members() == [id("n1")] && server.members() == [id("n1")]
    });

    let refusal = Err(RegisterError::Client("orders".to_owned()));
    assert_eq!(client.on_message(1, drop), refusal);
    assert_eq!(client.on_inline_request(Request::refuse), refusal);
    assert_eq!(
        client.messages().try_recv().unwrap_err(),
        TryRecvError::Disconnected
    );
}

#[test]
fn a_wait_for_members_counts_only_the_nodes_that_offer_the_application() {
    let mut cluster = Cluster::start(3);
    let client = cluster.node("n1").client("orders").unwrap();
    let _other = cluster.node("n2").register("orders-old").unwrap();
    let error = client.wait_for_members(1, Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("0 of 1"), "{error}");

    let server = thread::scope(|scope| {
        let waiting = scope.spawn(|| client.wait_for_members(1, TIMEOUT));
        let server = cluster.node("n3").register("orders").unwrap();
        assert_eq!(waiting.join().unwrap().unwrap(), [id("n3")]);
        server
    });
    let own = server.wait_for_members(1, Duration::ZERO);
    assert_eq!(own.unwrap(), [id("n3")]);
    let error = client.wait_for_members(2, Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("1 of 2"), "{error}");

    cluster.stop("n3");
    eventually("a node that has left does not count", || {
        client.wait_for_members(1, Duration::ZERO).is_err()
    });
    cluster.stop("n1");
    assert_eq!(client.wait_for_members(1, TIMEOUT), Err(NotReady::Stopped));
}

#[test]
fn a_handler_that_refuses_is_not_overloaded() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let [threads, inline, later] = ["a", "b", "c"].map(|it| node.register(it).unwrap());
    threads.on_request(1, Request::refuse).unwrap();
    inline.on_inline_request(Request::refuse).unwrap();
    later.on_request_later(1, |_, it| it.refuse()).unwrap();

    for app in [&threads, &inline, &later] {
        assert!(
            !app.request(node.id(), "", TIMEOUT)
                .unwrap_err()
                .may_have_run()
        );
    }

    let problems = node.problems();
    assert!(
        problems.iter().all(|it| it.kind != ProblemKind::Overloaded),
        "{problems:?}"
    );
}

#[test]
fn kept_messages_are_named_as_the_cause_of_a_full_inbox_until_only_their_payloads_are_kept() {
    let cluster = Cluster::start(1);
    let node = cluster.node("n1");
    let app = node.register("rows").unwrap();
    let is_named = || {
        node.problems()
            .iter()
            .any(|it| it.message.contains("not dropped"))
    };
    let row = vec![0; 600_000];

    app.send(node.id(), row.clone(), Duration::ZERO).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| app.send(node.id(), row.clone(), TIMEOUT).unwrap());
        assert!(!is_named());

        let kept = vec![app.messages().recv().unwrap()];
        eventually("the cause is named", is_named);

        let _payloads: Vec<_> = kept.into_iter().map(|it| it.payload).collect();
        app.messages().recv_timeout(TIMEOUT).unwrap();
        assert!(!is_named());
    });
}
