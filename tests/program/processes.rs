//! Tests the program as several processes on loopback: they form clusters, answer, leave, are
//! killed and return.

#![expect(clippy::disallowed_methods, reason = "tests measure by the real clock")]

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::{
        fd::AsRawFd as _,
        unix::{fs::PermissionsExt as _, net::UnixStream},
    },
    process::Command,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{App, Identity, NodeId, Ready, RequestError};
use rustix::process::Signal;
use serde_json::{Value, json};

use kit::{
    processes::{Node, Site, meshed, nothing_alarming, one_connection_per_pair, since},
    wait::{TIMEOUT, eventually, for_a_while, within},
};

/// If one of three members dies, the two others must know it within this time. A probe of the dead
/// member fails within 4 s. The member is then a suspect for 3 s. The news of its death needs up to
/// 0.5 s. These times apply to the profile `local`; see `src/membership/verdict.rs`.
const LOCAL_DEATH: Duration = Duration::from_millis(7_500);

/// The limit for the shutdown of a node.
const LEAVE: Duration = Duration::from_secs(5);

/// The time in which a cluster must be complete again after a node was restarted.
const REJOIN: Duration = Duration::from_secs(10);

fn keys(object: &Value) -> Vec<&str> {
    let mut keys: Vec<_> = object
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    keys.sort_unstable();
    keys
}

fn sorted<'a>(list: &'a [&str]) -> Vec<&'a str> {
    let mut list = list.to_vec();
    list.sort_unstable();
    list
}

fn all_ask_all(nodes: &[Node<'_>]) {
    for from in nodes {
        for to in nodes.iter().filter(|to| to.name != from.name) {
            assert!(from.asks(&to.name), "{} to {}", from.name, to.name);
        }
    }
}

#[test]
fn three_processes_are_one_cluster_within_five_seconds_and_answer_each_other() {
    let site = Site::new(crate::PROGRAM, "formation");
    let mut nodes = ["n1", "n2", "n3"].map(|name| site.node(name));
    let started = Instant::now();
    nodes[0].start();
    let seed = nodes[0].quic.clone();
    for node in &mut nodes[1..] {
        node.add_flags(&["--seed", &seed, "--tag", "role=worker"]);
        node.spawn();
    }
    for node in &nodes {
        let left = Duration::from_secs(5).saturating_sub(started.elapsed());
        node.wait(3, 2, left);
    }
    for node in &mut nodes[1..] {
        node.read_ports();
    }
    one_connection_per_pair(&nodes);
    let sides: Vec<Value> = nodes
        .iter()
        .flat_map(Node::conns)
        .map(|row| row["side"].clone())
        .collect();
    assert_eq!(sides.iter().filter(|side| **side == "dialed").count(), 3);
    assert_eq!(sides.iter().filter(|side| **side == "accepted").count(), 3);
    all_ask_all(&nodes);
    the_read_commands_tell_what_is_so(&nodes);
    the_others_carry_out_what_was_asked(&nodes);
    nothing_alarming(&nodes);
}

/// Checks the values that the commands print. `documents.rs` checks the names and types of
/// the keys.
fn the_read_commands_tell_what_is_so(nodes: &[Node<'_>; 3]) {
    let [n1, n2, n3] = nodes;
    let members = n1.json(&["members"]);
    assert_eq!(
        (&members["schema"], &members["node"], &members["cluster"]),
        (&json!(1), &json!("n1"), &json!("formation"))
    );
    let row = n1.member("n2");
    assert_eq!(row["status"], "alive");
    assert_eq!(row["quic_addr"], *n2.quic);
    assert_eq!(row["gossip_addr"], *n2.gossip);
    assert_eq!(row["tags"], json!({"role": "worker"}));
    assert_eq!(
        (&row["self"], &row["connected"]),
        (&json!(false), &json!(true))
    );
    assert!(row["rtt_seconds"].as_f64().unwrap() > 0.0);
    assert_eq!(row["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(n1.member("n1")["self"], true);
    assert_eq!(n1.text(&["members", "-o", "name"]), "n1\nn2\nn3\n");

    let row = &n3.conns()[0];
    assert!(row["received_bytes"].as_u64().unwrap() > 0);
    assert_eq!(row["next_dial_seconds"], Value::Null);

    let status = n2.status();
    assert_eq!(status["refused"]["implausible"], 0);
    assert_eq!(status["events"]["emitted"], 0);
    assert_eq!(status["pid"], n2.pid());
    assert_eq!(status["ready"], true);
    assert_eq!(
        status["members"],
        json!({"alive": 3, "suspect": 0, "dead": 0, "left": 0})
    );
    assert_eq!(status["connections"]["established"], 2);

    let events = n1.events();
    for (at, event) in events.iter().enumerate() {
        assert_eq!(event["schema"], 1);
        assert_eq!(event["seq"], at + 1, "numbers without gaps: {events:?}");
        assert!(since(SystemTime::UNIX_EPOCH, &event["at"]) > Duration::ZERO);
    }
    for name in ["n2", "n3"] {
        assert_eq!(n1.events_about("member_up", name).len(), 1);
        assert_eq!(n1.events_about("connected", name).len(), 1);
    }
    assert_eq!(events.iter().filter(|e| e["event"] == "ready").count(), 1);

    let pong = n1.json(&["ping", "n3"]);
    assert_eq!(keys(&pong), ["node", "rtt_seconds", "schema"]);
    assert!(pong["rtt_seconds"].as_f64().unwrap() > 0.0);
}

fn the_others_carry_out_what_was_asked(nodes: &[Node<'_>; 3]) {
    let [n1, n2, n3] = nodes;
    let sent = n2.json(&["send", "--to", "n1", "--to", "n3", "--app", "echo", "hi"]);
    assert_eq!(sent, json!({"schema": 1, "ok": ["n1", "n3"], "failed": []}));
    let sent = n3.json(&["broadcast", "--app", "echo", "hi"]);
    assert_eq!(sent, json!({"schema": 1, "ok": ["n1", "n2"], "failed": []}));

    let output = n1.client(&[
        "send", "--to", "n2", "--to", "n9", "--app", "echo", "-o", "json", "hi",
    ]);
    assert_eq!(output.status.code(), Some(1));
    let outcome: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(outcome["ok"], json!(["n2"]));
    assert_eq!(outcome["failed"][0]["node"], "n9");
    assert_eq!(keys(&outcome["failed"][0]), ["error", "node"]);
    assert_eq!(outcome["failed"][0]["error"], "no member \"n9\"");
    let to_itself = n1.client(&["ping", "n1"]);
    let told = String::from_utf8_lossy(&to_itself.stderr);
    assert!(told.contains("n1 is this node itself"), "{told}");

    // Each command names an application, and the node registers this name. It keeps only a limited
    // number of names. Commands with wrong names must not prevent later commands with right names.
    for name in 0..40 {
        let output = n1.client(&["send", "--to", "n2", "--app", &format!("typo{name}"), "hi"]);
        let told = String::from_utf8_lossy(&output.stdout);
        assert!(told.contains("n2 has no application"), "{told}");
    }
    assert!(n1.asks("n2"));
    assert_eq!(n1.text(&["events", "--name", "n7", "--no-header"]), "");

    assert_eq!(
        n1.exit_code(&["wait", "--members", "4", "--timeout", "50ms"]),
        4
    );
    assert_eq!(n1.exit_code(&["members", "--status", "dead"]), 4);
    assert_eq!(n1.exit_code(&["conns", "--status", "down"]), 4);
    assert_eq!(n1.exit_code(&["members", "--tag", "role=worker"]), 0);
    assert_eq!(n1.exit_code(&["force-leave", "n2"]), 4, "it is alive");
    // Each command must exit with code 4 if it names an unknown member.
    let unknown: [&[&str]; 5] = [
        &["request", "--to", "n9", "--app", "echo"],
        &["ping", "n9"],
        &["query", "--app", "echo", "--node", "n9"],
        &["members", "n9", "--explain"],
        &["force-leave", "n9"],
    ];
    for command in unknown {
        let output = n1.client(command);
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{command:?}: {told}");
        assert!(
            told.starts_with("error: no member \"n9\"\nhint: "),
            "{told}"
        );
    }
}

#[test]
fn events_queries_and_tags_reach_every_process() {
    let site = Site::new(crate::PROGRAM, "events");
    let mut nodes = ["n1", "n2", "n3"].map(|name| site.node(name).flags(&["--profile", "local"]));
    nodes[0].start();
    let seed = nodes[0].quic.clone();
    for node in &mut nodes[1..] {
        node.add_flags(&["--seed", &seed, "--tag", "role=worker"]);
        node.start();
    }
    for node in &nodes {
        node.wait(3, 2, TIMEOUT);
    }
    let [n1, n2, n3] = &nodes;

    let heard = |node: &Node<'_>| -> Vec<Value> {
        let events = node.events().into_iter();
        events
            .filter(|event| event["event"] == "user_event")
            .collect()
    };
    assert_eq!(n2.text(&["event", "deploy", "v2"]), "");
    for node in &nodes {
        node.await_event("user_event", "n2", 1);
    }
    for node in &nodes {
        let [event] = &heard(node)[..] else {
            panic!("not once");
        };
        let expected = [
            "at", "event", "lamport", "name", "node", "payload", "reason", "schema", "seq",
        ];
        assert_eq!(keys(event), expected);
        assert_eq!(
            (&event["node"], &event["name"], &event["payload"]),
            (&json!("n2"), &json!("deploy"), &json!("v2"))
        );
    }
    assert_eq!(n1.exit_code(&["event", "no spaces"]), 2);
    assert_eq!(n1.exit_code(&["event", "a", &"x".repeat(512)]), 2);

    let all = n3.json(&["query", "--app", "echo", "hi"]);
    let answer = |node: &str| json!({"node": node, "payload": "hi"});
    assert_eq!(
        all,
        json!({"schema": 1, "answers": [answer("n1"), answer("n2"), answer("n3")],
               "refused": [], "missing": []})
    );
    let some = n1.json(&["query", "--app", "echo", "hi", "--tag", "role=worker"]);
    assert_eq!(some["answers"], json!([answer("n2"), answer("n3")]));
    let one = n1.text(&[
        "query",
        "--app",
        "echo",
        "hi",
        "--node",
        "n2",
        "--no-header",
    ]);
    assert_eq!(
        one.split_whitespace().collect::<Vec<_>>(),
        ["n2", "ok", "hi"]
    );
    let nobody = n1.client(&["query", "--app", "unheard-of", "-o", "json"]);
    assert_eq!(nobody.status.code(), Some(4));
    let nobody: Value = serde_json::from_slice(&nobody.stdout).unwrap();
    assert_eq!(
        nobody["refused"][0],
        json!({"node": "n1", "error": "no handler"})
    );

    assert_eq!(n2.json(&["tags"])["tags"], json!({"role": "worker"}));
    let changed = n2.json(&["tags", "--set", "zone=a", "--delete", "role"]);
    assert_eq!(
        changed,
        json!({"schema": 1, "node": "n2", "tags": {"zone": "a"}})
    );
    for node in &nodes {
        eventually("the new tags are seen", || {
            node.member("n2")["tags"] == json!({"zone": "a"})
        });
    }
    n1.await_event("member_updated", "n2", 1);
    let large = format!("k={}", "v".repeat(600));
    assert_eq!(n2.exit_code(&["tags", "--set", &large]), 2);
    assert_eq!(n2.exit_code(&["tags", "--set", "a=1", "--delete", "a"]), 2);
    assert_eq!(n2.json(&["tags"])["tags"], json!({"zone": "a"}));
    nothing_alarming(&nodes);
}

#[test]
fn a_node_joins_leaves_and_follows_events_on_command() {
    let site = Site::new(crate::PROGRAM, "commands");
    let [n1, mut n2, n3] = ["n1", "n2", "n3"].map(|name| {
        let mut node = site.node(name).flags(&["--profile", "local"]);
        node.start();
        node
    });
    assert_eq!(n2.text(&["join", &n1.quic]), "1 of 1 seeds answered\n");
    assert_eq!(n3.text(&["join", &n2.quic]), "1 of 1 seeds answered\n");
    for node in [&n1, &n2, &n3] {
        node.wait(3, 2, TIMEOUT);
    }

    // The command first prints the earlier events and then the new ones.
    let mut following = n1.follow(&["events", "-f", "-o", "jsonl"]);
    let mut lines = BufReader::new(following.stdout.take().unwrap()).lines();
    let told = n3.text(&["leave"]);
    assert_eq!(told, "left; 2 members confirmed it\n");
    let mut next = || -> Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    let mut seq = 0;
    loop {
        let event = next();
        seq += 1;
        assert_eq!(event["seq"], seq);
        if event["event"] == "member_left" {
            assert_eq!(
                (&event["node"], &event["reason"]),
                (&json!("n3"), &json!("left"))
            );
            break;
        }
    }
    following.kill().unwrap();
    following.wait().unwrap();
    assert_eq!(n1.status_of("n3"), "left");
    n2.await_event("member_left", "n3", 1);
    eventually("n3 goes on alone", || {
        n3.status()["connections"]["established"] == 0
    });
    let alone = n3.status();
    assert_eq!(
        (&alone["ready"], &alone["leaving"]),
        (&json!(false), &json!(true))
    );
    assert!(
        n3.text(&["status"])
            .contains("no, it has left the cluster\n")
    );

    // USR1 writes the status to the log, and HUP reloads the configuration. The process must
    // continue.
    n1.signal(Signal::USR1);
    n1.signal(Signal::HUP);
    let told = |line: &Value, start: &str| line["msg"].as_str().unwrap().starts_with(start);
    eventually("both answers in the log", || {
        let log = n1.log();
        log.iter()
            .any(|line| told(line, "status") && line["left"] == 1)
            && log.iter().any(|line| told(line, "reloaded"))
    });

    // An operator removes the dead member with a command at one node.
    n2.kill();
    let dead = n1.await_event("member_dead", "n2", 1);
    assert!(dead["reason"].as_str().unwrap().contains("n1"));
    n1.text(&["force-leave", "n2"]);
    n1.await_event("member_left", "n2", 1);
    assert_eq!(n1.status_of("n2"), "left");
    assert_eq!(n2.exit_code(&["status"]), 3, "nobody is there any more");
}

#[test]
fn events_are_followed_without_a_gap_through_restarts_and_readers_may_die() {
    let site = Site::new(crate::PROGRAM, "following");
    let mut n1 = site.node("n1").flags(&["--profile", "local"]);
    n1.start();
    let mut n2 = site
        .node("n2")
        .flags(&["--profile", "local", "--seed", &n1.quic]);
    n2.start();
    n2.keep_ports();
    n1.wait(2, 1, TIMEOUT);

    let follow = || n1.follow(&["events", "-f", "-o", "jsonl"]);
    let mut following = follow();
    let (mut killed, mut unread) = (follow(), follow());
    for reader in [&mut killed, &mut unread] {
        assert!(kit::processes::first_line(reader).contains("\"seq\":1,"));
    }
    killed.kill().unwrap();
    killed.wait().unwrap();
    // Closes the pipe, as `head -1` does. The command must then end, even if there is no new event
    // to print.
    drop(unread.stdout.take());
    let mut status = None;
    eventually("a command that nobody reads ends", || {
        status = unread.try_wait().unwrap();
        status.is_some()
    });
    assert_eq!(status.unwrap().code(), Some(0));

    // Restarts n2 only after n1 has noticed that n2 ended. If n2 came back earlier, n1 would only
    // replace the connection and report no event.
    for (restart, signal) in [Signal::KILL, Signal::TERM, Signal::TERM]
        .into_iter()
        .enumerate()
    {
        n2.signal(signal);
        n2.ended(TIMEOUT);
        eventually("n2 is missed", || {
            ["dead", "left"].contains(&n1.status_of("n2").as_str())
        });
        n1.await_event("disconnected", "n2", restart + 1);
        n2.start();
        n1.await_event("connected", "n2", restart + 2);
    }
    let mut told: Vec<String> = Vec::new();
    let lines = BufReader::new(following.stdout.take().unwrap()).lines();
    for (line, seq) in lines.zip(1..) {
        let event: Value = serde_json::from_str(&line.unwrap()).unwrap();
        assert_eq!(event["seq"], seq, "{event}");
        told.push(event["event"].as_str().unwrap().to_owned());
        if told.iter().filter(|event| *event == "connected").count() == 4 {
            break;
        }
    }
    let count = |name: &str| told.iter().filter(|event| *event == name).count();
    let counts = ["disconnected", "member_dead", "member_left", "lagged"].map(count);
    assert_eq!(counts, [3, 1, 2, 0], "{told:?}");
    following.kill().unwrap();
    following.wait().unwrap();

    // Many terminals can follow events. At some point the node refuses more, so that other commands
    // still work.
    let dir = fs::File::open(site.path("")).unwrap();
    let socket = format!("/proc/self/fd/{}/n1.sock", dir.as_raw_fd());
    let follow = || {
        let mut stream = BufReader::new(UnixStream::connect(&socket).unwrap());
        let request = b"{\"version\":1,\"command\":\"events\",\"follow\":true}\n";
        stream.get_mut().write_all(request).unwrap();
        let mut line = String::new();
        stream.read_line(&mut line).unwrap();
        (stream, line.contains("too many"))
    };
    let followers: Vec<_> = (0..70).map(|_| follow()).collect();
    assert_eq!([16, 69].map(|at| followers[at].1), [false, true]);
    n1.text(&["status"]);
    drop(followers);

    // Afterwards, no thread for these terminals may remain in the node.
    eventually("the threads for readers end", || {
        let tasks = fs::read_dir(format!("/proc/{}/task", n1.pid())).unwrap();
        let mut names = tasks
            .flatten()
            .map(|task| fs::read_to_string(task.path().join("comm")));
        !names.any(|name| name.is_ok_and(|name| name.starts_with("nd-admin-client")))
    });

    // The node rightly warns if its only peer takes more than 2 s to come back from the kill, as on
    // a busy host.
    let mut alarms = n1.log();
    alarms.retain(|line| line["level"] == "WARN" || line["level"] == "ERROR");
    match &alarms[..] {
        [] => {}
        [alarm] => assert_eq!(alarm["msg"], "out of contact with the cluster"),
        _ => panic!("{alarms:#?}"),
    }
}

#[test]
fn a_command_from_another_container_is_answered() {
    // Starts the node in its own PID namespace, as in a container. So the node cannot see the
    // processes of its clients.
    let within = [
        "unshare",
        "--map-root-user",
        "--pid",
        "--fork",
        "--kill-child",
    ];
    let probe = Command::new(within[0])
        .args(&within[1..])
        .arg("true")
        .status();
    if !probe.is_ok_and(|status| status.success()) {
        kit::skip("no process ids of its own for a node; see unshare(1)");
        return;
    }
    let site = Site::new(crate::PROGRAM, "container");
    let mut n1 = site.node("n1").within(&within);
    n1.spawn();
    n1.text(&["wait", "--ready", "--timeout", "60s"]);
}

/// Sends requests until one fails. Returns the number of answers and the error.
fn ask_until_it_fails(app: &App, to: &NodeId, begun: &AtomicUsize) -> (usize, RequestError) {
    let payload = vec![7; 16 << 10];
    for answered in 0.. {
        match app.request(to, &payload, TIMEOUT) {
            Ok(reply) => {
                assert_eq!(reply, payload);
                begun.fetch_add(usize::from(answered == 0), Relaxed);
            }
            Err(error) => return (answered, error),
        }
    }
    unreachable!("the loop has no end")
}

#[test]
fn a_node_that_is_ended_under_load_leaves_in_time_and_every_request_has_an_outcome() {
    const ASKING: usize = 16;
    let site = Site::new(crate::PROGRAM, "load");
    let [n1, mut n2, n3] = site.three("lan");
    site.certify("n4");
    // These requests use the library, because its errors have types. The command line only prints
    // text.
    let n4 = nodosum::Node::builder(Identity::from_dir(site.path("n4")).unwrap())
        .seed(&n1.quic)
        .start()
        .unwrap();
    n4.wait_ready(Ready::Peers(3), TIMEOUT).unwrap();
    let app = n4.register("echo").unwrap();
    let to: NodeId = "n2".parse().unwrap();
    let begun = AtomicUsize::new(0);
    let (outcomes, took) = thread::scope(|scope| {
        let asking: Vec<_> = (0..ASKING)
            .map(|_| scope.spawn(|| ask_until_it_fails(&app, &to, &begun)))
            .collect();
        // Meanwhile, a script sends requests through the node that is about to end.
        let script = scope.spawn(|| while n2_asks(&site) {});
        eventually("all are at it", || begun.load(Relaxed) == ASKING);
        assert!(!script.is_finished());
        for_a_while(Duration::from_millis(300));
        let asked = Instant::now();
        n2.signal(Signal::TERM);
        assert_eq!(n2.ended(TIMEOUT).code(), Some(0));
        let took = asked.elapsed();
        let outcomes = asking.into_iter().map(|asking| asking.join().unwrap());
        let outcomes: Vec<_> = outcomes.collect();
        script.join().unwrap();
        assert!(asked.elapsed() < LEAVE, "{:?}", asked.elapsed());
        (outcomes, took)
    });
    assert!(took < LEAVE, "{took:?}");
    for (answered, error) in outcomes {
        assert!(answered > 0);
        let is_told = matches!(
            error,
            RequestError::Disconnected { .. } | RequestError::NotConnected(_)
        );
        assert!(is_told, "{error:?}");
    }
    for node in [&n1, &n3] {
        assert_eq!(node.await_event("member_left", "n2", 1)["reason"], "left");
        assert!(node.events_about("member_dead", "n2").is_empty());
    }
    n4.shutdown(TIMEOUT);
    nothing_alarming(&[n1, n2, n3]);
}

/// Sends a request through `n2` and returns whether it succeeded. If `n2` has ended, the command
/// must print an error.
fn n2_asks(site: &Site) -> bool {
    let args = [
        "request", "--to", "n3", "--app", "echo", "hi", "--admin", "n2.sock",
    ];
    let output = site.run(&args);
    let told = String::from_utf8_lossy(&output.stderr);
    match output.status.code() {
        Some(0) => assert_eq!(output.stdout, b"hi"),
        Some(1 | 3) => assert!(told.starts_with("error: "), "{told}"),
        code => panic!("{code:?}: {told}"),
    }
    output.status.success()
}

#[test]
fn a_leave_names_who_did_not_confirm_it() {
    let site = Site::new(crate::PROGRAM, "silent");
    let [n1, n2, n3] = site.three("lan");
    n2.signal(Signal::STOP);
    let told = n1.text(&["leave", "--timeout", "3s"]);
    n2.signal(Signal::CONT);
    assert_eq!(told, "left; 1 member confirmed it, not n2\n");
    for node in [&n2, &n3] {
        let left = node.await_event("member_left", "n1", 1);
        assert_eq!(left["reason"], "left");
    }
}

#[test]
fn a_node_that_cannot_serve_refuses_to_start_and_says_why() {
    let site = Site::new(crate::PROGRAM, "refusals");
    site.certify("n1");
    let valid_for = Duration::from_secs(1);
    site.done(&[
        "tls",
        "cert",
        "create",
        "--ca",
        "ca",
        "--node",
        "old",
        "--out",
        "old",
        "--valid-for",
        "1s",
    ]);
    let certified = SystemTime::now();
    let refused = |flags: &[&str], why: &str| {
        let bind = ["run", "--bind", "127.0.0.1:0", "--admin", "refused.sock"];
        let output = site.run(&[&bind, flags].concat());
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(5), "{flags:?}: {told}");
        assert!(told.contains(why), "{flags:?}: {told}");
        assert!(!site.path("refused.sock").exists());
    };
    refused(&[], "a node needs a certificate");
    refused(&["--tls-dir", "nowhere"], "nowhere");
    refused(&["--tls-dir", "n1", "--cluster", "other"], "other");
    refused(&["--tls-dir", "n1", "--node", "n2"], "n2");
    let key = site.path("n1/node.key");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    refused(&["--tls-dir", "n1"], "can be read by others");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    fs::remove_file(site.path("n1/node.pem")).unwrap();
    refused(&["--tls-dir", "n1"], "node.pem");

    // This certificate is from another authority than `ca.pem`.
    let other = Site::new(crate::PROGRAM, "refusals-other");
    other.certify("n1");
    fs::copy(other.path("n1/node.pem"), site.path("n1/node.pem")).unwrap();
    fs::copy(other.path("n1/node.key"), &key).unwrap();
    refused(&["--tls-dir", "n1"], "does not lead to the given CA");

    // Waits until the certificate has expired, and one more second to be sure.
    eventually("the certificate ends", || {
        SystemTime::now() > certified + valid_for + Duration::from_secs(1)
    });
    refused(&["--tls-dir", "old"], "expired");
}

#[test]
fn a_signal_leaves_gracefully_and_a_second_one_ends_at_once() {
    let site = Site::new(crate::PROGRAM, "signals");
    let [n1, mut n2, mut n3] = site.three("lan");
    for (node, signal) in [(&mut n3, Signal::TERM), (&mut n2, Signal::INT)] {
        let asked = Instant::now();
        node.signal(signal);
        let status = node.ended(TIMEOUT);
        let took = asked.elapsed();
        assert_eq!(status.code(), Some(0), "{status}");
        assert!(took < LEAVE, "{took:?}");
        let left = n1.await_event("member_left", &node.name, 1);
        assert_eq!(left["reason"], "left");
        assert_eq!(n1.departures(&node.name), 1);
        assert_eq!(n1.exit_code(&["wait", "--ready", "--timeout", "1s"]), 0);
    }
    for node in [&n1, &n2, &n3] {
        nothing_alarming(std::slice::from_ref(node));
    }

    // n2 and n3 start again and leave again, one after the other. This time n1 is paused, so it
    // does not confirm the leave, and the leaving node waits. A second signal must end that node at
    // once.
    for (node, signal, code) in [(&mut n2, Signal::TERM, 143), (&mut n3, Signal::INT, 130)] {
        node.start();
        node.wait(2, 1, TIMEOUT);
        n1.signal(Signal::STOP);
        node.signal(signal);
        let leaving = |node: &Node<'_>| {
            let lines = node.log();
            let asked = lines
                .iter()
                .rev()
                .take_while(|line| line["msg"] != "running");
            asked.into_iter().any(|line| line["msg"] == "leaving")
        };
        eventually("the leave begins", || leaving(node));
        node.signal(signal);
        let status = node.ended(TIMEOUT);
        assert_eq!(status.code(), Some(code), "{status}");
        let log = node.log();
        let has_waited = log
            .iter()
            .any(|line| line["msg"] == "left without a confirmation");
        assert!(!has_waited, "{log:#?}");
        n1.signal(Signal::CONT);
    }
}

/// Checks what `members --explain` prints about a member that was just killed.
fn explains_a_death(node: &Node<'_>, dead: &str) {
    let explained = node.json(&["members", dead, "--explain"]);
    let expected = [
        "schema",
        "node",
        "member",
        "status",
        "since",
        "incarnation",
        "health_score",
        "evidence",
        "dead_at",
        "case",
        "last_death",
        "connection",
        "on_demand",
        "when_suspected",
        "when_dead",
    ];
    assert_eq!(keys(&explained), sorted(&expected));
    assert_eq!(explained["status"], "dead");
    let case = &explained["case"];
    assert_eq!(case["verdict"]["ending"], "dead", "{explained:#}");
    assert!(!case["accusations"].as_array().unwrap().is_empty());
    let probes = case["probes"].as_array().unwrap();
    assert!(probes.iter().any(|probe| probe["answered"] == false));
    let [suspected, died] = [&explained["when_suspected"], &explained["when_dead"]];
    for moment in [suspected, died] {
        assert!(moment["connection"]["state"].is_string(), "{moment}");
    }
    let story = node.text(&["members", dead, "--explain"]);
    assert!(
        story.starts_with(&format!("{dead} is dead since ")),
        "{story}"
    );
    assert!(story.contains("this node's probe failed"), "{story}");
    assert_eq!(node.exit_code(&["members", "nobody", "--explain"]), 4);
    assert_eq!(node.exit_code(&["members", "--explain"]), 2);
}

#[test]
fn a_killed_node_is_dead_within_the_bound_and_comes_back_on_other_ports() {
    let site = Site::new(crate::PROGRAM, "death");
    let mut nodes = site.three("local");
    nodes[2].kill();
    let killed = SystemTime::now();
    for node in &nodes[..2] {
        let dead = node.await_event("member_dead", "n3", 1);
        let took = since(killed, &dead["at"]);
        assert!(took <= LOCAL_DEATH, "{}: {took:?}", node.name);
    }
    explains_a_death(&nodes[0], "n3");
    let before = nodes[0].member("n3");
    let started = Instant::now();
    nodes[2].start();
    let left = REJOIN.saturating_sub(started.elapsed());
    meshed(&nodes, left);
    assert_ne!(before["quic_addr"], *nodes[2].quic);
    eventually("the new address is known", || {
        nodes[..2].iter().all(|node| {
            let after = node.member("n3");
            after["quic_addr"] == *nodes[2].quic
                && after["incarnation"].as_u64() > before["incarnation"].as_u64()
        })
    });
    one_connection_per_pair(&nodes);
    all_ask_all(&nodes);
    nothing_alarming(&nodes);
    for node in &nodes[..2] {
        logged_one_death(node, "n3");
    }
}

/// Checks that the log reports the death of `dead` once at INFO, and the loss of its connection at
/// most once.
fn logged_one_death(node: &Node<'_>, dead: &str) {
    let mut lines = node.log();
    lines.retain(|line| line["msg"] == "member dead" && line["node"] == dead);
    assert_eq!(lines.len(), 1, "{}: {lines:?}", node.name);
    assert_eq!(lines[0]["level"], "INFO");
    assert!(node.departures(dead) <= 2, "{}", node.name);
}

#[test]
fn twenty_kills_and_restarts_in_a_row_leave_one_connection_per_pair_and_a_quiet_log() {
    const ROUNDS: usize = 20;
    let site = Site::new(crate::PROGRAM, "restarts");
    let mut nodes = site.three("lan");
    for node in &mut nodes {
        node.keep_ports();
    }
    for round in 0..ROUNDS {
        let victim = round % nodes.len();
        let killed = Instant::now();
        nodes[victim].kill();
        nodes[victim].spawn();
        let left = || REJOIN.saturating_sub(killed.elapsed());
        nodes[victim].wait(3, 2, left());
        // The other nodes may not have noticed the kill yet, so they still show the old connection.
        // Only an answer proves that they reach the new process.
        for other in (0..nodes.len()).filter(|other| *other != victim) {
            let (other, victim) = (&nodes[other], &nodes[victim]);
            let what = format!("round {round}: {} and {}", other.name, victim.name);
            within(left(), &what, || {
                other.asks(&victim.name) && victim.asks(&other.name)
            });
            other.wait(3, 2, left());
        }
        eprintln!(
            "round {round}: {} is back after {:?}",
            nodes[victim].name,
            killed.elapsed()
        );
    }
    one_connection_per_pair(&nodes);
    all_ask_all(&nodes);
    nothing_alarming(&nodes);
    for node in &nodes {
        for (at, peer) in nodes.iter().enumerate() {
            let kills = (0..ROUNDS).filter(|round| round % 3 == at).count();
            // If a restart is slow, the death has a line of its own, after that of the connection.
            let mut deaths = node.log();
            deaths.retain(|line| line["msg"] == "member dead" && line["node"] == peer.name);
            assert!(deaths.len() <= kills, "{}: {deaths:?}", node.name);
            let told = node.departures(&peer.name) - deaths.len();
            assert!(told <= kills, "{}: {told} of {}", node.name, peer.name);
        }
    }
}

#[test]
fn a_node_that_stands_still_is_spared_for_a_while_and_recovers_by_itself() {
    let site = Site::new(crate::PROGRAM, "standstill");
    let nodes = site.three("lan");
    // n2 stops for only 2 s. It stays a member, because a suspect has at least 4 s to answer.
    nodes[1].signal(Signal::STOP);
    for_a_while(Duration::from_secs(2));
    nodes[1].signal(Signal::CONT);
    meshed(&nodes, REJOIN);
    all_ask_all(&nodes);

    // n3 stops for 11 s. The others declare it dead, because this takes them at most 8.5 s.
    nodes[2].signal(Signal::STOP);
    for_a_while(Duration::from_secs(11));
    for node in &nodes[..2] {
        node.await_event("member_dead", "n3", 1);
    }
    nodes[2].signal(Signal::CONT);
    meshed(&nodes, REJOIN);
    all_ask_all(&nodes);
    one_connection_per_pair(&nodes);
    nothing_alarming(&nodes);
    let deaths = |node: &Node<'_>| {
        let mut events = node.events();
        events.retain(|event| event["event"] == "member_dead");
        events.len()
    };
    assert_eq!(nodes.each_ref().map(deaths), [1, 1, 0]);
    for node in &nodes[..2] {
        logged_one_death(node, "n3");
    }
}

/// Returns the names of the node's gossip keys, the newest first.
fn key_names(node: &Node<'_>) -> Vec<String> {
    let list = node.json(&["keys", "list"]);
    let keys = list["keys"].as_array().unwrap();
    let name = |key: &Value| key["key"].as_str().unwrap().to_owned();
    keys.iter().map(name).collect()
}

/// Introduces a new gossip key and returns it when all nodes use it.
fn rotate(node: &Node<'_>) -> String {
    let text = node.text(&["keys", "rotate", "--timeout", "60s"]);
    let (key, rest) = text.split_once(' ').unwrap();
    assert!(rest.starts_with("is in use; "), "{text}");
    key.to_owned()
}

#[test]
fn keys_rotate_while_the_nodes_talk_and_a_node_that_stood_still_meanwhile_recovers() {
    let site = Site::new(crate::PROGRAM, "keys");
    let nodes = site.three("local");
    let list = nodes[0].json(&["keys", "list"]);
    assert_eq!(
        keys(&list),
        sorted(&[
            "cluster",
            "fixed",
            "keys",
            "members",
            "node",
            "removal_unconfirmed",
            "schema"
        ])
    );
    let expected = [
        "key",
        "generation",
        "seals",
        "confirmed",
        "members",
        "missing",
    ];
    assert_eq!(keys(&list["keys"][0]), sorted(&expected));
    let first = key_names(&nodes[0]).remove(0);
    assert_eq!(nodes[0].exit_code(&["keys", "remove", &first]), 4, "in use");
    let unknown = ["keys", "remove", "0123456789abcdef"];
    assert_eq!(nodes[0].exit_code(&unknown), 4);
    assert_eq!(nodes[0].exit_code(&["keys", "remove", "first"]), 2);

    // During the rotation, every request must be answered, and no node may be declared dead.
    thread::scope(|scope| {
        let talking = scope.spawn(|| {
            for _ in 0..20 {
                all_ask_all(&nodes);
            }
        });
        while !talking.is_finished() {
            rotate(&nodes[0]);
        }
        talking.join().unwrap();
    });
    for node in &nodes {
        let is_loss = |event: &&Value| event["event"] == "member_dead";
        assert_eq!(node.events().iter().filter(is_loss).count(), 0);
    }

    // Pauses n3, and waits until it is considered dead. The other nodes then no longer need its
    // confirmation for a new key. They replace all keys that n3 knows. Afterwards, n3 must be able
    // to come back.
    nodes[2].signal(Signal::STOP);
    nodes[1].await_event("member_dead", "n3", 1);
    let mut newest = String::new();
    for _ in 0..4 {
        let before = key_names(&nodes[0]).remove(0);
        newest = rotate(&nodes[0]);
        within(TIMEOUT, "n2 seals with it too", || {
            nodes[1].json(&["keys", "list"])["keys"][0]["seals"] == true
        });
        nodes[1].text(&["keys", "remove", &before]);
        eventually("the old key is gone", || {
            nodes[..2]
                .iter()
                .all(|node| key_names(node) == [newest.as_str()])
        });
    }
    nodes[2].signal(Signal::CONT);
    meshed(&nodes, REJOIN);
    eventually("all hold the newest key and nothing else", || {
        nodes.iter().all(|node| {
            let list = node.json(&["keys", "list"]);
            key_names(node) == [newest.as_str()] && list["keys"][0]["confirmed"] == 3
        })
    });
    all_ask_all(&nodes);
    nothing_alarming(&nodes);
}
