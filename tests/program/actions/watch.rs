//! `nodosum watch`.

use std::{
    io::{BufRead as _, BufReader},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::actions::running::{GATE, LONG, await_file, cluster, open_gate, program, restart};
use kit::{
    processes::{Running, Site},
    wait::{eventually, for_a_while},
};

fn names(view: &Value) -> Vec<&str> {
    let members = view["members"].as_array().unwrap();
    members
        .iter()
        .map(|it| it["node"].as_str().unwrap())
        .collect()
}

#[test]
fn the_command_gets_the_matching_members_at_the_start_and_after_each_change() {
    let site = Site::new(crate::PROGRAM, "watch-members");
    let [n1, mut n2] = cluster(&site, ["n1", "n2"]);
    let mut watch = Running::script(&n1, &["watch", "--tag", "role=web"], "cat");
    assert_eq!(
        watch.json(),
        json!({"schema": 1, "node": "n1", "cluster": site.cluster, "incomplete": null, "members": []})
    );

    n1.text(&["tags", "--set", "role=web"]);
    assert_eq!(
        watch.json()["members"],
        json!([{
            "node": "n1", "status": "alive", "quic_addr": n1.quic, "gossip_addr": n1.gossip,
            "tags": {"role": "web"}, "self": true, "version": env!("CARGO_PKG_VERSION"),
            "stopping": false, "guest": false,
        }])
    );

    // The first change does not concern this watch, so it runs nothing.
    n2.text(&["tags", "--set", "role=db"]);
    eventually("the tag is seen", || {
        n1.member("n2")["tags"]["role"] == "db"
    });
    n2.text(&["tags", "--set", "role=web"]);
    assert_eq!(names(&watch.json()), ["n1", "n2"]);

    n2.kill();
    watch.await_json(|view| names(view) == ["n1"]);
    assert_eq!(watch.stop(), Some(0));
}

#[test]
fn a_burst_of_200_changes_ends_with_the_right_view_after_a_few_runs() {
    let site = Site::new(crate::PROGRAM, "watch-burst");
    let [n1] = cluster(&site, ["n1"]);
    let writer = program(&site, "writer", &n1);
    let script = format!("mkdir running || echo overlap; cat; {GATE}; rmdir running");
    let watch = Running::script(&n1, &["watch", "--state", "burst/"], &script);
    assert_eq!(watch.json()["entries"], json!([]));

    for number in 0..200 {
        writer.state().set(&format!("burst/{number}"), "x").unwrap();
    }
    eventually("the node has all changes", || {
        let keys = n1.client(&["state", "list", "-o", "name"]).stdout;
        keys.lines().count() == 200
    });
    open_gate(&site);

    let mut runs = 2;
    while watch.json()["entries"].as_array().unwrap().len() < 200 {
        runs += 1;
    }
    assert!(runs <= 10, "{runs} runs");
}

#[test]
fn runs_are_at_least_the_debounce_time_apart() {
    let site = Site::new(crate::PROGRAM, "watch-debounce");
    let [n1] = cluster(&site, ["n1"]);
    let watch = Running::script(&n1, &["watch", "--state", "", "--debounce", "2s"], "cat");
    assert_eq!(watch.json()["entries"], json!([]));

    let started_at = Instant::now();
    for number in 1..=10 {
        n1.text(&["state", "set", "key", &number.to_string()]);
    }
    let mut runs = 1;
    while watch.json()["entries"][0]["value"] != "10" {
        runs += 1;
    }
    let elapsed = started_at.elapsed();
    assert!(2 * runs <= elapsed.as_secs(), "{runs} runs in {elapsed:?}");
}

#[test]
fn a_failed_run_is_repeated_with_backoff_until_it_succeeds() {
    let site = Site::new(crate::PROGRAM, "watch-retry");
    let [n1] = cluster(&site, ["n1"]);
    let watch = Running::script(&n1, &["watch"], "test -e gate && cat");
    watch.await_note("warning: the command exited with 1; running it again in 250 ms");
    watch.await_note("again in 500 ms");

    open_gate(&site);
    assert_eq!(names(&watch.json()), ["n1"]);
}

#[test]
fn a_restart_of_the_node_never_shows_a_view_without_the_others() {
    let site = Site::new(crate::PROGRAM, "watch-restart");
    let [n1, mut n2] = cluster(&site, ["n1", "n2"]);
    n1.text(&["state", "set", "key", "old"]);
    eventually("n2 has the entry", || {
        n2.exit_code(&["state", "get", "key"]) == 0
    });
    let members = Running::start(n2.command(&["watch", "--debounce", "0s", "--name", "n1"]));
    let state = Running::start(n2.command(&["watch", "--debounce", "0s", "--state", ""]));
    assert_eq!(names(&members.json()), ["n1"]);
    assert_eq!(state.json()["entries"][0]["value"], "old");

    restart(&mut n2);
    members.await_note("connected to the node");
    state.await_note("connected to the node");
    n1.text(&["tags", "--set", "new=yes"]);
    n1.text(&["state", "set", "key", "new"]);

    members.await_json(|view| {
        assert_eq!(names(view), ["n1"]);
        view["members"][0]["tags"]["new"] == "yes"
    });
    assert_eq!(state.json()["entries"][0]["value"], "new");
}

#[test]
fn a_node_that_has_left_gives_no_further_view() {
    let site = Site::new(crate::PROGRAM, "watch-left");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    n1.text(&["state", "set", "key", "value"]);
    eventually("n2 has the entry", || {
        n2.exit_code(&["state", "get", "key"]) == 0
    });
    let mut state = Running::start(n2.command(&["watch", "--state", ""]));
    let members = Running::start(n2.command(&["watch"]));
    state.json();
    members.json();

    n2.text(&["leave"]);
    members.await_note("the node has left the cluster");
    for_a_while(Duration::from_secs(1));
    assert_eq!(state.stop(), Some(0));
    assert_eq!(state.rest(), [""; 0]);
    assert_eq!(n2.exit_code(&["state", "set", "key", "value"]), 3);
}

#[test]
fn a_lease_is_unknown_while_its_node_hangs_or_is_gone() {
    let site = Site::new(crate::PROGRAM, "watch-lease");
    let mut n1 = site
        .node("n1")
        .flags(&["--voter", "n1", "--lease-time", "5s"]);
    n1.start();
    n1.text(&[&["wait", "--voting"][..], &LONG].concat());
    let watch = Running::script(&n1, &["watch", "--lease", "job"], "cat");
    watch.await_json(|view| view["state"] == "free");

    let _holder = Running::script(&n1, &["lock", "job"], &format!("echo > held; {GATE}"));
    await_file(&site, "held");
    watch.await_json(|view| view["holder"] == "n1");
    open_gate(&site);
    watch.await_json(|view| view["state"] == "free");

    n1.signal(Signal::STOP);
    watch.await_json(|view| view["state"] == "unknown");
    n1.signal(Signal::CONT);
    watch.await_json(|view| view["state"] == "free");
    n1.kill();
    watch.await_json(|view| view["state"] == "unknown");
}

#[test]
fn printing_ends_when_nobody_reads() {
    let site = Site::new(crate::PROGRAM, "watch-head");
    let [n1] = cluster(&site, ["n1"]);
    let mut watch = n1.follow(&["watch"]);
    let mut reader = BufReader::new(watch.stdout.take().unwrap());
    reader.read_line(&mut String::new()).unwrap();
    drop(reader);

    eventually("watch exits", || watch.try_wait().unwrap().is_some());
    assert!(watch.wait().unwrap().success());
}
