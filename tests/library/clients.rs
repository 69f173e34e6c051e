//! Tests clients, and what a node reports about the way in which a program uses its applications.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{thread, time::Duration};

use nodosum::{
    ProblemKind, RegisterError, Request, crossbeam_channel::TryRecvError, testing::Cluster,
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
