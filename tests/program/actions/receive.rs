//! `nodosum receive`, and `nodosum events` with a command.

use std::{fs, io::Write as _, os::unix::net::UnixListener, process::Command, time::Duration};

use nodosum::SendErrorKind;
use rustix::process::Signal;
use serde_json::json;

use crate::actions::running::{GATE, LONG, cluster, open_gate, program, restart, with_input};
use kit::{
    processes::{Node, Running, Site},
    wait::{TIMEOUT, eventually, for_a_while},
};

fn send(from: &Node<'_>, payload: &[u8]) {
    let args = [&["send", "--to", "n1", "--app", "mail", "-"][..], &LONG].concat();
    let output = with_input(from.command(&args), payload);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn messages_are_printed_as_a_table_or_as_json() {
    let site = Site::new(crate::PROGRAM, "receive-print");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);

    let mut table =
        Running::start(n1.command(&["receive", "--app", "mail", "--from", "n2"])).ready();
    send(&n2, b"red\x1b[31m\n");
    assert_eq!(table.line(), "FROM          PAYLOAD");
    assert_eq!(table.line(), "n2            red\\u{1b}[31m");
    assert_eq!(table.stop(), Some(0));

    let lines = Running::start(n1.command(&["receive", "--app", "mail", "-o", "jsonl"])).ready();
    send(&n2, &[0, 255]);
    assert_eq!(
        lines.json(),
        json!({"schema": 1, "from": "n2", "payload": null, "payload_hex": "00ff"})
    );
}

#[test]
fn each_whole_message_is_printed_at_once_wherever_the_stream_pauses() {
    let site = Site::new(crate::PROGRAM, "receive-pauses");
    let mock = site.node("mock");
    let listener = UnixListener::bind(site.short_path("mock.sock")).unwrap();
    let receive = Running::start(mock.command(&["receive", "--app", "mail", "-o", "jsonl"]));
    let (mut stream, _) = listener.accept().unwrap();
    writeln!(stream, "{}", json!({"reply": "done"})).unwrap();

    let message = |payload: &str| {
        let line = json!({"reply": "message", "from": "n2", "payload_bytes": payload.len()});
        format!("{line}\n{payload}")
    };
    let refusal = format!("{}\n", json!({"reply": "refused", "from": "n3"}));
    // A payload can look like a reply.
    let inner = message("inner");
    let last = message(&inner);
    for cut in 0..last.len() {
        let (begun, rest) = last.split_at(cut);
        let burst = [&message("a"), &refusal, &message(""), &message("b"), begun].concat();
        stream.write_all(burst.as_bytes()).unwrap();
        for payload in ["a", "", "b"] {
            assert_eq!(receive.json()["payload"], payload);
        }
        receive.await_note("refused n3");

        stream.write_all(rest.as_bytes()).unwrap();
        assert_eq!(receive.json()["payload"], inner);
    }
}

#[test]
fn a_stop_prints_all_of_a_flood_that_the_node_has_confirmed() {
    let site = Site::new(crate::PROGRAM, "receive-flood");
    let [n1] = cluster(&site, ["n1"]);
    let args = ["receive", "--app=mail", "--no-header", "--stop-timeout=1m"];
    let mut receive = Running::start(n1.command(&args)).ready();
    let sender = program(&site, "sender", &n1);
    let mail = sender.client("mail").unwrap();
    let to = "n1".parse().unwrap();

    for number in 0..5_000 {
        mail.send(&to, number.to_string(), TIMEOUT).unwrap();
    }
    mail.send_confirmed(&to, "5000", TIMEOUT).unwrap();

    assert_eq!(receive.stop(), Some(0));
    let expected = (0..=5_000).map(|number| format!("sender        {number}"));
    assert!(expected.eq(receive.rest()));
}

#[test]
fn a_sender_that_is_not_allowed_gets_an_error_until_it_is() {
    let site = Site::new(crate::PROGRAM, "receive-from");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let args = ["receive", "--app=mail", "--from=n2", "--from-tag=role=ci"];
    let mut receive = Running::script(&n1, &args, "cat").ready();
    n1.text(&["tags", "--set", "role=ci"]);

    for node in [&n1, &n2] {
        let args = ["send", "--to", "n1", "--app", "mail", "refused\n"];
        assert_eq!(node.exit_code(&[&args[..], &LONG].concat()), 1);
        receive.await_note(&format!("refused {}", node.name));
    }

    n2.text(&["tags", "--set", "role=ci"]);
    eventually("the tag is seen", || {
        n1.member("n2")["tags"]["role"] == "ci"
    });
    send(&n2, b"allowed\n");
    assert_eq!(receive.stop(), Some(0));
    assert_eq!(receive.rest(), ["allowed"]);
}

#[test]
fn a_slow_command_makes_its_own_senders_wait_and_loses_nothing() {
    let site = Site::new(crate::PROGRAM, "receive-slow");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("{GATE}; head -n 1");
    let receive = Running::script(
        &n1,
        &["receive", "--app", "mail", "--timeout", "10m"],
        &script,
    )
    .ready();
    let sender = program(&site, "sender", &n1);
    let mail = sender.register("mail").unwrap();
    let to = "n1".parse().unwrap();

    let mut sent = 0;
    let error = loop {
        let payload = format!("{sent}\n{}", "x".repeat(500_000));
        match mail.send(&to, payload, Duration::from_secs(2)) {
            Ok(()) => sent += 1,
            Err(error) => break error,
        }
        assert!(sent < 400, "nothing holds the sender back");
    };
    assert!(matches!(error.kind, SendErrorKind::Timeout(_)), "{error}");
    let echo = sender.register("echo").unwrap();
    assert_eq!(echo.request(&to, "hello", TIMEOUT).unwrap(), b"hello");

    open_gate(&site);
    for number in 0..sent {
        assert_eq!(receive.line(), number.to_string());
    }
}

#[test]
fn sigterm_waits_for_the_messages_that_the_node_has_acknowledged() {
    let site = Site::new(crate::PROGRAM, "receive-drain");
    let [n1] = cluster(&site, ["n1"]);
    let args = ["receive", "--app", "mail", "--stop-timeout", "60s"];
    let mut receive = Running::script(&n1, &args, &format!("cat; {GATE}; false")).ready();
    let numbers: Vec<String> = (0..10).map(|number| number.to_string()).collect();
    for number in &numbers {
        send(&n1, format!("{number}\n").as_bytes());
    }
    assert_eq!(receive.line(), "0");

    receive.signal(Signal::TERM);
    receive.await_note("stopping: waiting up to 1m 00s for 1 command");
    open_gate(&site);
    receive.await_note("warning: message mail from n1: the command exited with 1");
    assert_eq!(receive.exit_code(), Some(0));
    assert_eq!(receive.rest(), numbers[1..]);
}

#[test]
fn it_reconnects_during_a_run_and_drains_the_new_connection() {
    let site = Site::new(crate::PROGRAM, "receive-reconnect");
    let [mut n1] = cluster(&site, ["n1"]);
    let args = [
        "receive",
        "--app",
        "mail",
        "--timeout",
        "10m",
        "--stop-timeout",
        "10m",
    ];
    let mut receive = Running::script(&n1, &args, &format!("cat; {GATE}")).ready();
    send(&n1, b"before\n");
    assert_eq!(receive.line(), "before");

    n1.kill();
    receive.await_note("trying again");
    // The outage lasts for many attempts.
    for_a_while(Duration::from_secs(2));
    n1.start();
    receive.await_note("connected to the node");
    send(&n1, b"after\n");

    receive.signal(Signal::TERM);
    receive.await_note("stopping: waiting");
    open_gate(&site);
    assert_eq!(receive.exit_code(), Some(0));
    assert_eq!(receive.rest(), ["after"]);
}

#[test]
fn an_earlier_refusal_does_not_fail_the_next_message() {
    let site = Site::new(crate::PROGRAM, "receive-returns");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let early = [&["send", "--to", "n1", "--app", "mail", "early"][..], &LONG].concat();
    assert_ne!(n2.exit_code(&early), 0);

    let receive = Running::script(&n1, &["receive", "--app", "mail"], "cat").ready();
    send(&n2, b"hello\n");
    assert_eq!(receive.line(), "hello");
}

#[test]
fn messages_that_are_left_at_the_stop_timeout_are_a_failure() {
    let site = Site::new(crate::PROGRAM, "receive-abandon");
    let [n1] = cluster(&site, ["n1"]);
    let args = ["receive", "--app", "mail", "--stop-timeout", "100ms"];
    let mut receive = Running::script(&n1, &args, "cat; exec sleep 600").ready();
    send(&n1, b"first\n");
    send(&n1, b"second\n");
    assert_eq!(receive.line(), "first");

    assert_eq!(receive.stop(), Some(1));
    receive.await_note("error: stopped before all messages were handled");
}

/// Creates the program `handle`, which prints its input.
fn install_script(site: &Site) {
    // A file that this process has written could still be open in a child of another test.
    let install = "printf '#!/bin/sh\\ncat\\n' > new && chmod +x new && mv new handle";
    let mut command = Command::new("sh");
    command.args(["-c", install]).current_dir(site.path(""));
    assert!(command.status().unwrap().success());
}

/// Starts `nodosum ARGS -- ./handle`, and then removes that script.
fn start_without_script(site: &Site, node: &Node<'_>, args: &[&str]) -> Running {
    install_script(site);
    let running = Running::start(node.command(&[args, &["--", "./handle"]].concat())).ready();
    fs::remove_file(site.path("handle")).unwrap();
    running
}

#[test]
fn messages_wait_in_order_for_a_command_that_cannot_start() {
    let site = Site::new(crate::PROGRAM, "receive-unstarted");
    let [n1] = cluster(&site, ["n1"]);
    let mut receive = start_without_script(&site, &n1, &["receive", "--app", "mail"]);
    for number in 0..5 {
        send(&n1, format!("{number}\n").as_bytes());
    }
    receive.await_note("warning: the command cannot be run");

    // The outage lasts for several attempts.
    for_a_while(Duration::from_millis(600));
    install_script(&site);
    for number in 0..5 {
        assert_eq!(receive.line(), number.to_string());
    }

    assert_eq!(receive.stop(), Some(0));
    assert_eq!(receive.rest(), [""; 0]);
    let notes: Vec<String> = receive.stderr.iter().collect();
    assert!(!notes.concat().contains("warning"), "{notes:?}");
}

#[test]
fn a_stop_fails_if_a_command_has_not_started_by_its_timeout() {
    let site = Site::new(crate::PROGRAM, "receive-unstarted-stop");
    let [mut n1] = cluster(&site, ["n1"]);
    let args = ["receive", "--app", "mail", "--stop-timeout", "100ms"];

    // Without its node, the command has no rest to fetch, and only its own message is left.
    for has_node in [true, false] {
        let mut receive = start_without_script(&site, &n1, &args);
        send(&n1, b"first\n");
        receive.await_note("cannot be run");
        if !has_node {
            n1.kill();
        }

        assert_eq!(receive.stop(), Some(1));
        receive.await_note("error: stopped before all messages were handled");
    }
}

#[test]
fn a_stop_still_handles_the_messages_if_their_command_can_start_in_time() {
    let site = Site::new(crate::PROGRAM, "receive-unstarted-drain");
    let [n1] = cluster(&site, ["n1"]);
    let args = [
        "receive",
        "--app",
        "mail",
        "--parallel",
        "2",
        "--stop-timeout",
        "60s",
    ];
    let mut receive = start_without_script(&site, &n1, &args);
    for _ in 0..3 {
        send(&n1, b"order\n");
    }
    receive.await_note("cannot be run");

    receive.signal(Signal::TERM);
    receive.await_note("stopping: waiting");
    install_script(&site);
    assert_eq!(receive.exit_code(), Some(0));
    assert_eq!(receive.rest(), ["order"; 3]);
}

#[test]
fn events_wait_for_a_command_that_cannot_start_also_during_a_stop() {
    let site = Site::new(crate::PROGRAM, "events-unstarted");
    let [n1] = cluster(&site, ["n1"]);
    let mut events = start_without_script(&site, &n1, &["events", "--stop-timeout", "10m"]);
    n1.text(&["event", "deploy", "first\n"]);
    n1.text(&["event", "deploy", "second\n"]);
    events.await_note("cannot be run");
    install_script(&site);
    assert_eq!([events.line(), events.line()], ["first", "second"]);

    fs::remove_file(site.path("handle")).unwrap();
    n1.text(&["event", "deploy", "third\n"]);
    events.await_note("cannot be run");
    events.signal(Signal::TERM);
    events.await_note("stopping: waiting");
    install_script(&site);
    assert_eq!(events.exit_code(), Some(0));
    assert_eq!(events.rest(), ["third"]);
}

/// Starts `events` with a command that waits at the gate, and gives it five events.
fn five_waiting_events(node: &Node<'_>, stop_timeout: &str) -> Running {
    let args = ["events", "--from", "n1", "--stop-timeout", stop_timeout];
    let events = Running::script(node, &args, &format!("cat; {GATE}")).ready();
    for number in 0..5 {
        node.text(&["event", "job", &format!("{number}\n")]);
    }
    assert_eq!(events.line(), "0");
    events
}

#[test]
fn a_stop_handles_the_events_that_wait_and_takes_no_new_ones() {
    let site = Site::new(crate::PROGRAM, "events-drain");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let mut events = five_waiting_events(&n1, "10m");
    // The warning shows that the earlier events have arrived.
    n2.text(&["event", "job"]);
    events.await_note("refused n2");

    events.signal(Signal::TERM);
    events.await_note("stopping: waiting");
    n1.text(&["event", "job", "late\n"]);
    open_gate(&site);

    assert_eq!(events.exit_code(), Some(0));
    assert_eq!(events.rest(), ["1", "2", "3", "4"]);
}

#[test]
fn events_that_are_left_at_the_stop_timeout_are_a_failure() {
    let site = Site::new(crate::PROGRAM, "events-abandon");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let mut events = five_waiting_events(&n1, "100ms");
    n2.text(&["event", "job"]);
    events.await_note("refused n2");

    assert_eq!(events.stop(), Some(1));
    events.await_note("error: stopped with 5 unhandled events");

    let mut idle = Running::script(&n1, &["events", "--stop-timeout", "0s"], "true").ready();
    assert_eq!(idle.stop(), Some(0));
}

#[test]
fn a_stop_fails_if_it_terminates_the_command_for_the_last_message() {
    let site = Site::new(crate::PROGRAM, "receive-terminated");
    let [n1] = cluster(&site, ["n1"]);
    let args = [
        "receive",
        "--app",
        "mail",
        "--parallel=2",
        "--stop-timeout=1s",
    ];
    let mut receive = Running::script(&n1, &args, "cat; exec sleep 600").ready();
    send(&n1, b"only\n");
    assert_eq!(receive.line(), "only");

    assert_eq!(receive.stop(), Some(1));
    receive.await_note("error: stopped before all messages were handled");
}

#[test]
fn a_command_runs_once_for_each_new_user_event_and_never_for_an_old_one() {
    let site = Site::new(crate::PROGRAM, "events-run");
    let [n1, mut n2] = cluster(&site, ["n1", "n2"]);
    n1.text(&["event", "deploy", "old"]);
    n2.await_event("user_event", "n1", 1);

    let script = "echo $NODOSUM_KIND $NODOSUM_NAME $NODOSUM_FROM $(od -An -tx1)";
    let args = ["events", "--event", "deploy", "--from", "n1"];
    let mut events = Running::script(&n2, &args, script).ready();
    n2.text(&["event", "deploy", "not allowed"]);
    events.await_note("refused n2");
    n1.text(&["event", "other"]);
    with_input(n1.command(&["event", "deploy", "-"]), &[0, 255]);
    assert_eq!(events.line(), "event deploy n1 00 ff");

    restart(&mut n2);
    events.await_note("ready for");
    n1.wait(2, 1, TIMEOUT);
    n2.wait(2, 1, TIMEOUT);
    n1.text(&["event", "deploy", "A"]);
    assert_eq!(events.line(), "event deploy n1 41");
    assert_eq!(events.stop(), Some(0));
    assert_eq!(events.rest(), [""; 0]);
}

#[test]
fn events_of_other_names_take_no_room_from_a_slow_command() {
    let site = Site::new(crate::PROGRAM, "events-filter");
    let [n1] = cluster(&site, ["n1"]);
    let args = ["events", "--event", "deploy", "--timeout", "10m"];
    let events = Running::script(&n1, &args, &format!("cat; echo; {GATE}")).ready();
    let witness = Running::start(n1.command(&["events", "--follow", "--event", "last"]));
    n1.text(&["event", "deploy", "first"]);
    assert_eq!(events.line(), "first");

    // More than the node and the socket can hold together. One sender alone may not send so many at
    // once.
    for name in ["s1", "s2", "s3"] {
        let sender = program(&site, name, &n1);
        for _ in 0..600 {
            sender.emit_event("noise", [b'x'; 400]).unwrap();
        }
        sender.emit_event("last", "").unwrap();
        while !witness.line().contains("last") {}
        sender.abort();
    }
    n1.text(&["event", "deploy", "second"]);

    open_gate(&site);
    assert_eq!(events.line(), "second");
}
