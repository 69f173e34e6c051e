//! Runs every command that asks a node about its cluster twice, with the same expectations: in a
//! full mesh, and in a cluster that is larger than `max_connections`.

use rustix::process::Signal;
use serde_json::{Value, json};

use kit::{
    nodes::{SMALLEST_LIMIT, bystanders_between},
    processes::{Node, Process, Site, first_line},
    wait::{TIMEOUT, eventually},
};

/// The timeout of commands that must succeed.
const LONG: [&str; 2] = ["--timeout", "60s"];

/// Starts `n1` to `n4`, and as many other members as keep these four from being each other's
/// permanent peers. `n1` to `n4` come first in the result, and the last three of them are the
/// voters.
fn start(site: &Site, max_connections: usize) -> Vec<Node<'_>> {
    let names = ["n1", "n2", "n3", "n4"].map(str::to_owned);
    let bystanders = bystanders_between(&names);

    let mut nodes: Vec<Node<'_>> = Vec::new();
    for name in bystanders.iter().chain(&names) {
        let mut node = site.node(name);
        node.add_flags(&["--max-connections", &max_connections.to_string()]);
        node.add_flags(&["--voter", "n2,n3,n4", "--lease-time", "2s"]);
        if let Some(first) = nodes.first() {
            node.add_flags(&["--seed", &first.quic]);
        }
        node.start();
        nodes.push(node);
    }

    let count = nodes.len().to_string();
    for node in &nodes {
        node.text(&[&["wait", "--members", &count, "--voting"][..], &LONG].concat());
    }
    nodes.rotate_left(bystanders.len());
    nodes
}

fn ask(node: &Node<'_>, args: &[&str]) -> Value {
    node.json(&[args, &LONG].concat())
}

fn count(list: &Value) -> usize {
    list.as_array().unwrap().len()
}

fn every_member_is_listed(nodes: &[Node<'_>]) {
    let here = &nodes[0];
    let names = |args: &[&str]| here.text(&[args, &["-o", "name"]].concat());

    assert_eq!(names(&["members"]).lines().count(), nodes.len());
    eventually("every member runs echo", || {
        names(&["members", "--app", "echo"]).lines().count() == nodes.len()
    });
    assert_eq!(here.json(&["status"])["members"]["alive"], nodes.len());
    eventually("no connection is missed", || {
        here.exit_code(&["conns", "--status", "down"]) == 4
    });
    assert_eq!(here.exit_code(&["members", "n2", "--explain"]), 0);

    let top = here.text(&["top", "-b", "-n", "1", "-d", "0.1"]);
    assert!(
        top.contains(&format!("members {} alive", nodes.len())),
        "{top}"
    );

    let owners = |node: &Node<'_>| node.text(&["owners", "key", "-o", "name"]);
    assert!(nodes.iter().all(|node| owners(node) == owners(here)));
}

fn every_member_is_reached(nodes: &[Node<'_>]) {
    let here = &nodes[0];
    for other in &nodes[1..] {
        let pong = ask(here, &["ping", &other.name]);
        assert!(pong["rtt_seconds"].as_f64().unwrap() > 0.0);
    }
    for other in &nodes[1..] {
        let request = ["request", "--to", &other.name, "--app", "echo", "hi"];
        assert_eq!(here.text(&[&request[..], &LONG].concat()).trim(), "hi");
    }

    let sent = ask(
        here,
        &["send", "--to", "n2", "--to", "n3", "--app", "echo", "hi"],
    );
    assert_eq!(sent, json!({"schema": 1, "ok": ["n2", "n3"], "failed": []}));
    let sent = ask(here, &["broadcast", "--app", "echo", "hi"]);
    assert_eq!(count(&sent["ok"]), nodes.len() - 1, "{sent}");

    let answers = ask(here, &["query", "--app", "echo", "hi"]);
    assert_eq!(count(&answers["answers"]), nodes.len(), "{answers}");

    here.text(&["event", "deploy", "v2"]);
    here.text(&["tags", "--set", "zone=a"]);
    for node in nodes {
        node.await_event("user_event", "n1", 1);
        eventually("the tag is seen", || {
            node.member("n1")["tags"]["zone"] == "a"
        });
    }
}

fn every_member_can_act(nodes: &[Node<'_>]) {
    let (here, there) = (&nodes[0], &nodes[3]);
    let _answer = Process(there.follow(&[
        "answer",
        "--app",
        "job",
        "--from-tag",
        "zone=a",
        "--",
        "cat",
    ]));
    let _hold = Process(there.follow(&["state", "hold", "services/job", "up"]));

    for node in nodes {
        eventually("the entry is seen", || {
            node.client(&["state", "get", "services/job"]).stdout == b"up\n"
        });
    }
    let request = [&["request", "--to", "n4", "--app", "job", "hi"][..], &LONG].concat();
    eventually("the command answers", || {
        here.client(&request).stdout == b"hi"
    });
    assert_eq!(
        ask(here, &["query", "--app", "job", "hi"])["answers"],
        json!([{"node": "n4", "payload": "hi"}])
    );

    let mut watch = Process(here.follow(&["watch"]));
    let view: Value = serde_json::from_str(&first_line(&mut watch)).unwrap();
    assert_eq!(count(&view["members"]), nodes.len());
}

fn every_voter_counts(nodes: &[Node<'_>]) {
    let here = &nodes[0];
    assert_eq!(here.text(&["lock", "job", "--", "echo", "done"]), "done\n");

    eventually("all voters vote", || {
        let voters = &here.json(&["leases"])["voters"];
        let mut voters = voters.as_array().unwrap().iter();
        voters.len() == 3 && voters.all(|voter| voter["problem"].is_null())
    });
    let doctor = here.client(&["doctor"]);
    let findings = String::from_utf8_lossy(&doctor.stdout);
    assert!(!findings.contains("[fail]"), "{findings}");
    assert_eq!(here.json(&["members"])["members"][1]["protocol"], 7);
}

fn every_member_confirms_a_key(nodes: &[Node<'_>]) {
    let here = &nodes[0];
    let rotated = here.text(&[&["keys", "rotate"][..], &LONG].concat());
    assert!(
        rotated.contains(&format!("{0} of {0}", nodes.len())),
        "{rotated}"
    );

    let list = here.json(&["keys", "list"]);
    let old_key = list["keys"][1]["key"].as_str().unwrap();
    here.text(&["keys", "remove", old_key]);
    eventually("the removal is confirmed", || {
        here.json(&["keys", "list"])["removal_unconfirmed"] == json!([])
    });
    for node in nodes {
        assert_eq!(count(&node.json(&["keys", "list"])["keys"]), 1);
    }

    nodes[1].signal(Signal::STOP);
    let output = here.client(&["keys", "rotate", "--timeout", "500ms"]);
    nodes[1].signal(Signal::CONT);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("n2"),
        "{output:?}"
    );
}

/// `n1` and `n3` have no other reason to connect in a large cluster.
fn a_member_that_missed_a_broadcast_is_told(nodes: &[Node<'_>]) {
    let (absent, sender) = (&nodes[0], &nodes[2]);
    absent.signal(Signal::STOP);
    // A broadcast also goes to a dead member, as long as its connection is open.
    eventually("n1 is dead", || {
        sender.status_of("n1") == "dead" && sender.member("n1")["connected"] == false
    });
    ask(sender, &["broadcast", "--app", "echo", "hi"]);
    absent.signal(Signal::CONT);

    eventually("n1 is told", || {
        !absent.events_about("messages_missed", "n3").is_empty()
    });
    for node in nodes {
        let count = nodes.len().to_string();
        node.text(&[&["wait", "--members", &count][..], &LONG].concat());
    }
}

fn members_that_go_are_noticed(nodes: &mut [Node<'_>]) {
    nodes[2].text(&["leave"]);
    nodes[3].kill();
    let here = &nodes[0];
    eventually("n3 has left, and n4 is dead", || {
        here.status_of("n3") == "left" && here.status_of("n4") == "dead"
    });

    let sent = ask(here, &["broadcast", "--app", "echo", "hi"]);
    assert_eq!(count(&sent["ok"]), nodes.len() - 3, "{sent}");
    assert_eq!(here.exit_code(&["ping", "n4"]), 1);

    here.text(&["force-leave", "n4"]);
    eventually("n4 is forced out", || nodes[1].status_of("n4") == "left");
}

fn try_every_command(nodes: &mut [Node<'_>]) {
    every_member_is_listed(nodes);
    a_member_that_missed_a_broadcast_is_told(nodes);
    every_member_is_reached(nodes);
    every_member_can_act(nodes);
    every_voter_counts(nodes);
    every_member_confirms_a_key(nodes);
    members_that_go_are_noticed(nodes);
}

#[test]
fn the_commands_are_right_in_a_full_mesh() {
    let site = Site::new(crate::PROGRAM, "commands-small");
    let mut nodes = start(&site, 256);
    kit::processes::meshed(&nodes, TIMEOUT);
    try_every_command(&mut nodes);
}

#[test]
fn the_commands_are_right_beyond_max_connections() {
    let site = Site::new(crate::PROGRAM, "commands-large");
    let mut nodes = start(&site, SMALLEST_LIMIT);
    let here = &nodes[0];
    for other in ["n2", "n3", "n4"] {
        assert_eq!(here.member(other)["on_demand"], true);
    }

    let others = (nodes.len() - 1).to_string();
    let output = here.client(&["wait", "--connected", &others, "--timeout", "100ms"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{error}");
    assert!(error.contains("larger than max_connections"), "{error}");

    try_every_command(&mut nodes);
}

#[test]
fn owners_across_a_tag_are_in_different_zones() {
    let site = Site::new(crate::PROGRAM, "owners-across");
    let mut nodes: Vec<Node<'_>> = Vec::new();
    for (name, zone) in [
        ("n1", "zone=east"),
        ("n2", "zone=east"),
        ("n3", "zone=west"),
    ] {
        let mut node = site.node(name).flags(&["--tag", zone]);
        if let Some(first) = nodes.first() {
            node.add_flags(&["--seed", &first.quic]);
        }
        node.start();
        nodes.push(node);
    }
    nodes[0].wait(3, 2, TIMEOUT);

    let is_in_both = |key: usize, flags: &[&str]| {
        let key = key.to_string();
        let args = [&["owners", &key, "--count", "2", "-o", "name"], flags].concat();
        nodes[0].text(&args).contains("n3")
    };
    assert!(!(0..12).all(|key| is_in_both(key, &[])));
    assert!((0..12).all(|key| is_in_both(key, &["--across", "zone"])));
}
