//! The commands that choose among many nodes: `request` without `--to`, patterns in `--from`, and
//! `wait` for tags and applications.

use std::{collections::BTreeSet, process::Output};

use rustix::process::Signal;

use crate::actions::running::{GATE, LONG, await_file, cluster, error_of, open_gate, program};
use kit::{
    processes::{Node, Running, Site},
    wait::{TIMEOUT, eventually},
};

fn any(payload: &str) -> Vec<&str> {
    [&["request", "--app", "job", payload][..], &LONG].concat()
}

fn wait(node: &Node<'_>, conditions: &[&str], timeout: &str) -> Output {
    node.client(&[&["wait", "--timeout", timeout], conditions].concat())
}

fn await_replicas(node: &Node<'_>, count: &str) {
    error_of(&wait(node, &["--app", "job", "--count", count], "60s"), 0);
}

#[test]
fn a_request_to_any_replica_runs_once_and_its_exit_code_says_whether_it_may_have() {
    let site = Site::new(crate::PROGRAM, "any-once");
    let [n1, n2, n3] = cluster(&site, ["n1", "n2", "n3"]);
    let error = error_of(&n1.client(&any("0")), 4);
    assert!(error.contains("no member has the application"), "{error}");

    // This node has the application, but takes no requests.
    let _receive = Running::script(&n1, &["receive", "--app", "job"], "true").ready();
    error_of(&n1.client(&any("0")), 4);

    let script = "echo run >> runs; echo done; exit $(cat)";
    let _answers = [&n2, &n3].map(|it| Running::script(it, &["answer", "--app", "job"], script));
    await_replicas(&n1, "3");
    for _ in 0..3 {
        assert_eq!(n1.text(&any("0")), "done\n");
        let error = error_of(&n1.client(&any("7")), 1);
        assert!(error.contains("the command exited with 7"), "{error}");
    }
    assert_eq!(await_file(&site, "runs").lines().count(), 6);
}

#[test]
fn a_request_goes_to_a_replica_that_is_not_busy() {
    let site = Site::new(crate::PROGRAM, "any-load");
    let [n1] = cluster(&site, ["n1"]);
    let replicas = ["a", "b"].map(|name| program(&site, name, &n1));
    let (report, requests) = crossbeam_channel::unbounded();
    let _apps = replicas.each_ref().map(|replica| {
        let app = replica.register("job").unwrap();
        let report = report.clone();
        let name = replica.id().clone();
        app.on_request_later(1, move |_, responder| {
            let _ = report.send((name.clone(), responder));
        })
        .unwrap();
        app
    });
    await_replicas(&n1, "2");

    // No request is answered, so each adds to the load of its replica.
    let mut open = Vec::new();
    let mut asked = BTreeSet::new();
    while asked.len() < 2 {
        assert!(open.len() < 60, "all requests went to {asked:?}");
        let caller = Running::start(n1.command(&any("")));
        let (replica, responder) = requests.recv_timeout(TIMEOUT).unwrap();
        asked.insert(replica);
        open.push((caller, responder));
    }
}

#[test]
fn a_request_to_any_replica_is_withdrawn_with_its_caller_and_may_have_run_if_the_node_dies() {
    let site = Site::new(crate::PROGRAM, "any-withdrawn");
    let [mut n1] = cluster(&site, ["n1"]);
    let replica = program(&site, "replica", &n1);
    let app = replica.register("job").unwrap();
    let (report, requests) = crossbeam_channel::unbounded();
    app.on_request_later(1, move |request, responder| {
        let _ = report.send((request, responder));
    })
    .unwrap();
    await_replicas(&n1, "1");
    let patient = ["request", "--app", "job", "--timeout", "1h"];

    let caller = Running::start(n1.command(&patient));
    let (request, _responder) = requests.recv_timeout(TIMEOUT).unwrap();
    caller.signal(Signal::KILL);
    eventually("the request is withdrawn", || request.is_given_up());

    let mut caller = Running::start(n1.command(&patient));
    let _running = requests.recv_timeout(TIMEOUT).unwrap();
    n1.kill();
    assert_eq!(caller.exit_code(), Some(1));
    assert_eq!(n1.exit_code(&patient), 3);
}

#[test]
fn a_pattern_selects_the_senders_of_requests_messages_and_events() {
    let site = Site::new(crate::PROGRAM, "from-pattern");
    let [n1, edge] = cluster(&site, ["n1", "edge-7"]);
    let script = "echo $NODOSUM_FROM";
    let from = ["--from", "edge-*"];

    let answer = [&["answer", "--app", "job"][..], &from].concat();
    let _answer = Running::script(&n1, &answer, script).ready();
    let request = [&any("")[..], &["--to", "n1"]].concat();
    assert_eq!(n1.exit_code(&request), 1);
    assert_eq!(edge.text(&request), "edge-7\n");

    let send = [&["send", "--to", "n1", "--app", "mail"][..], &LONG].concat();
    for (listen, tell) in [
        (&["receive", "--app", "mail"][..], &send[..]),
        (&["events"], &["event", "deploy"]),
    ] {
        let listener = Running::script(&n1, &[listen, &from].concat(), script).ready();
        n1.client(tell);
        listener.await_note("refused n1");
        edge.text(tell);
        assert_eq!(listener.line(), "edge-7");
    }

    let typo = ["answer", "--app", "a", "--from", "edge-?", "--", "true"];
    assert!(error_of(&n1.client(&typo), 2).contains("is not a name"));
}

#[test]
fn wait_counts_the_members_and_guests_that_have_the_tags_and_the_application() {
    let site = Site::new(crate::PROGRAM, "wait-selected");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    n2.text(&["tags", "--set", "role=edge"]);
    let two = ["--tag", "role=edge", "--count", "2"];
    error_of(&wait(&n1, &["--tag", "role=edge"], "60s"), 0);
    let error = error_of(&wait(&n1, &two, "0s"), 4);
    assert!(error.contains("1 of 2"), "{error}");

    let flags = ["--role", "guest", "--seed", &n1.quic, "--tag", "role=edge"];
    let mut guest = site.node("job-1").flags(&flags);
    guest.start();
    error_of(&wait(&n1, &two, "60s"), 0);
    error_of(&wait(&n1, &["--app", "job"], "0s"), 4);

    let script = format!("echo > begun; {GATE}");
    let _answers =
        [&n1, &guest].map(|it| Running::script(it, &["answer", "--app", "job"], &script));
    await_replicas(&n1, "2");
    error_of(&wait(&n1, &["--app", "job", "--tag", "role=edge"], "0s"), 0);
    error_of(&wait(&n1, &[&two[..], &["--app", "job"]].concat(), "0s"), 4);
    error_of(&wait(&n1, &["--count", "2"], "0s"), 2);

    // A node that stops does not count, although it still has work.
    let request = [&any("")[..], &["--to", "job-1"]].concat();
    let _caller = Running::start(n1.command(&request));
    await_file(&site, "begun");
    guest.signal(Signal::TERM);
    eventually("the guest no longer counts", || {
        wait(&n1, &two, "0s").status.code() == Some(4)
    });
    open_gate(&site);
}
