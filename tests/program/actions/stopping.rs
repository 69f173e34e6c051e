//! What becomes of the work of `answer` and `receive` when their node gets SIGTERM.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::net::UnixStream,
    process::{self, Command},
    time::Duration,
};

use nodosum::RequestError;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::actions::running::{GATE, await_file, error_of, open_gate, program};
use kit::{
    nodes::id,
    processes::{Node, Running, Site},
    wait::{TIMEOUT, eventually, for_a_while},
    web,
};

const PROGRAM: &str = crate::PROGRAM.path;

fn start<'site>(site: &'site Site, flags: &[&str]) -> Node<'site> {
    let mut node = site.node("n1").flags(flags);
    node.start();
    node
}

fn terminate(node: &Node<'_>) {
    node.signal(Signal::TERM);
    eventually("it is stopping", || node.status()["leaving"] == true);
}

/// Returns a script that leaves one file when it begins, and another when it gets SIGTERM.
fn job(name: &str) -> String {
    format!("trap 'echo > {name}-ended; exit' TERM; echo > {name}; {GATE}")
}

#[test]
fn leave_ends_the_jobs_before_it_returns() {
    let site = Site::new(crate::PROGRAM, "leave-jobs");
    let n1 = start(&site, &["--voter", "n1", "--lease-time", "6s"]);
    let script = format!("trap 'sleep 1; echo > ended; exit' TERM; echo > begun; {GATE}");
    let _leader = Running::script(&n1, &["lock", "leader"], &script);
    await_file(&site, "begun");

    n1.text(&["leave", "--timeout", "1m"]);

    assert!(site.path("ended").exists());
}

#[test]
fn leave_spares_the_jobs_that_have_called_it_and_no_other() {
    let site = Site::new(crate::PROGRAM, "leave-in-job");
    let n1 = start(&site, &["--voter", "n1", "--lease-time", "15s"]);
    let _other = Running::script(&n1, &["lock", "backup"], &job("backup"));
    await_file(&site, "backup");

    let locks = ["lock", "outer", "--", PROGRAM, "lock", "inner", "--"];
    let leave = [PROGRAM, "leave", "--timeout", "10m"];
    let output = n1.text(&[&locks[..], &leave].concat());

    assert!(output.starts_with("left"), "{output}");
    assert!(site.path("backup-ended").exists());
}

#[test]
fn a_leave_of_unknown_origin_spares_the_jobs_until_sigterm() {
    let site = Site::new(crate::PROGRAM, "leave-unknown");
    let flags = [
        "--leave-timeout",
        "1m",
        "--voter",
        "n1",
        "--lease-time",
        "20s",
    ];
    let mut n1 = start(&site, &flags);
    let _backup = Running::script(&n1, &["lock", "backup"], &job("backup"));
    await_file(&site, "backup");

    // An older program names no ancestors.
    let mut client = UnixStream::connect(site.path("n1.sock")).unwrap();
    let request = r#"{"version": 1, "command": "leave", "timeout_seconds": 60}"#;
    writeln!(client, "{request}").unwrap();
    let reply = io::read_to_string(client).unwrap();
    assert!(reply.contains("unconfirmed"), "{reply}");
    assert!(!site.path("backup-ended").exists());

    n1.signal(Signal::TERM);
    assert!(n1.ended(TIMEOUT).success());
    assert!(site.path("backup-ended").exists());
}

#[test]
fn a_worker_has_a_full_member_until_it_has_answered() {
    let site = Site::new(crate::PROGRAM, "stopping-answer");
    let mut n1 = start(
        &site,
        &[
            "--leave-timeout",
            "2m",
            "--voter",
            "n1",
            "--lease-time",
            "3s",
        ],
    );
    // The first lock is known by its ancestors. The second has lost them, and is known by its
    // environment.
    let lock = format!("'{PROGRAM}' lock account --");
    let orphan = format!("( (sleep 1; {lock} echo done) & ) | cat");
    let script = format!("echo begun > begun; {GATE}; NODOSUM_WORKER_PID= {lock} true && {orphan}");
    let _answer = Running::script(
        &n1,
        &["answer", "--app", "job", "--timeout", "10m"],
        &script,
    )
    .ready();
    let caller = program(&site, "caller", &n1);
    let jobs = caller.client("job").unwrap();
    let reply = jobs.request_async(&id("n1"), "", TIMEOUT).unwrap();
    await_file(&site, "begun");

    terminate(&n1);

    assert_eq!(
        jobs.request(&id("n1"), "", TIMEOUT),
        Err(RequestError::NotConnected(id("n1")))
    );
    n1.text(&["state", "set", "last", "order"]);
    assert_eq!(n1.exit_code(&["lock", "cron", "--", "true"]), 3);
    open_gate(&site);
    assert_eq!(reply.wait().unwrap(), b"done\n");
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_busy_node_fails_its_probe_and_ends_only_the_jobs_that_are_not_its_workers() {
    let site = Site::new(crate::PROGRAM, "stopping-jobs");
    let flags = [
        "--leave-timeout",
        "10m",
        "--voter",
        "n1",
        "--lease-time",
        "6s",
    ];
    let mut n1 = start(&site, &flags);
    fs::write(site.path("job"), job("mailbox")).unwrap();
    let script = format!("'{PROGRAM}' lock mailbox -- sh job");
    let _receive = Running::script(
        &n1,
        &["receive", "--app", "mail", "--timeout", "10m"],
        &script,
    )
    .ready();
    let _standalone = Running::script(&n1, &["lock", "backup"], &job("backup"));
    await_file(&site, "backup");
    n1.text(&["send", "--to", "n1", "--app", "mail", "hello"]);
    await_file(&site, "mailbox");
    assert_eq!(n1.exit_code(&["members", "--status", "stopping"]), 4);
    let too_few = n1.client(&["wait", "--members", "2", "--timeout", "100ms"]);
    assert!(!error_of(&too_few, 4).contains("stopping"));

    terminate(&n1);

    await_file(&site, "backup-ended");
    let probe = n1.client(&["wait", "--joined", "--timeout", "500ms"]);
    assert!(error_of(&probe, 4).contains("is stopping"));
    let too_few = n1.client(&["wait", "--members", "1", "--timeout", "100ms"]);
    assert!(error_of(&too_few, 4).contains("n1 is stopping"));
    for status in ["stopping", "alive"] {
        assert_eq!(n1.exit_code(&["members", "--status", status]), 0);
    }
    assert!(!site.path("mailbox-ended").exists());
    open_gate(&site);
    assert!(n1.ended(TIMEOUT).success());
}

/// Starts a voter that waits for its work for as long as a test does.
fn patient_voter(site: &Site) -> Node<'_> {
    let flags = [
        "--leave-timeout",
        "10m",
        "--voter",
        "n1",
        "--lease-time",
        "6s",
    ];
    start(site, &flags)
}

/// Gives the node work that lasts until the gate opens, and then runs `script`.
fn keep_busy(site: &Site, node: &Node<'_>, script: &str) -> Running {
    let script = format!("echo > busy; {GATE}; {script}");
    let receive = Running::script(
        node,
        &["receive", "--app", "mail", "--timeout", "10m"],
        &script,
    )
    .ready();
    node.text(&["send", "--to", "n1", "--app", "mail", "hello"]);
    await_file(site, "busy");
    receive
}

#[test]
fn a_running_job_counts_as_a_workers_by_the_time_of_its_call_and_not_by_its_ancestors() {
    let site = Site::new(crate::PROGRAM, "stopping-service");
    let mut n1 = patient_voter(&site);
    fs::write(site.path("job"), job("service")).unwrap();
    // The service asks for its lock when the request that has started it is over.
    let wait = GATE.replace("gate", "answered");
    let script =
        format!("({wait}; '{PROGRAM}' lock service -- sh job) </dev/null >/dev/null 2>&1 &");
    let _answer = Running::script(&n1, &["answer", "--app", "deploy"], "setsid sh deploy").ready();
    fs::write(site.path("deploy"), script).unwrap();
    n1.text(&[
        "request",
        "--to",
        "n1",
        "--app",
        "deploy",
        "--timeout",
        "1m",
        "",
    ]);
    fs::write(site.path("answered"), "").unwrap();
    await_file(&site, "service");

    // A worker can hand its locking to a process that does not descend from it.
    let _receive = keep_busy(&site, &n1, "true");
    let _helper = Running::script(&n1, &["lock", "helper"], &job("helper"));
    await_file(&site, "helper");

    terminate(&n1);

    await_file(&site, "service-ended");
    for_a_while(Duration::from_millis(500));
    assert!(!site.path("helper-ended").exists());
    open_gate(&site);
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_stopping_node_passes_the_checks_of_its_workers() {
    let site = Site::new(crate::PROGRAM, "stopping-wait");
    let mut n1 = patient_voter(&site);
    n1.text(&["wait", "--voting", "--timeout", "1m"]);
    let check = "wait --in-contact --joined --quorum --voting --members 1 --timeout 5s";
    let receive = keep_busy(&site, &n1, &format!("'{PROGRAM}' {check}; echo $?"));

    terminate(&n1);

    assert_eq!(
        n1.exit_code(&["wait", "--in-contact", "--timeout", "100ms"]),
        4
    );
    open_gate(&site);
    assert_eq!(receive.line(), "0");
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_stopping_node_passes_the_checks_of_a_worker_without_proc() {
    let hide = "mount -t tmpfs none /proc";
    let probe = Command::new("unshare")
        .args(["--mount", "sh", "-c", hide])
        .output();
    if !probe.is_ok_and(|it| it.status.success()) {
        return kit::skip("this host does not let a test hide /proc");
    }

    let site = Site::new(crate::PROGRAM, "stopping-no-proc");
    let mut n1 = patient_voter(&site);
    n1.text(&["wait", "--voting", "--timeout", "1m"]);
    let check = format!(
        "unshare --mount sh -c '{hide} && \"$@\"' sh '{PROGRAM}' wait --voting --timeout 5s"
    );
    let receive = keep_busy(&site, &n1, &format!("{check}; echo $?"));

    terminate(&n1);

    open_gate(&site);
    assert_eq!(receive.line(), "0");
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_stopping_node_with_a_busy_worker_passes_the_wait_of_a_client_that_names_no_ancestors() {
    let site = Site::new(crate::PROGRAM, "stopping-unnamed");
    let mut n1 = patient_voter(&site);
    n1.text(&["wait", "--voting", "--timeout", "1m"]);
    let _receive = keep_busy(&site, &n1, "true");

    terminate(&n1);

    let mut client = UnixStream::connect(site.short_path("n1.sock")).unwrap();
    let request = json!({
        "version": 1, "command": "wait", "timeout_seconds": 5,
        "ready": false, "voting": true, "in_contact": false, "joined": false, "quorum": false
    });
    writeln!(client, "{request}").unwrap();
    let reply = io::read_to_string(client).unwrap();
    assert!(!reply.is_empty() && !reply.contains("error"), "{reply}");
    open_gate(&site);
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_stopping_node_fails_the_wait_of_a_client_whose_ancestors_it_cannot_know() {
    let site = Site::new(crate::PROGRAM, "stopping-stranger");
    let mut n1 = patient_voter(&site);
    n1.text(&["wait", "--voting", "--timeout", "1m"]);
    let _receive = keep_busy(&site, &n1, "true");

    terminate(&n1);

    // These are the process ids of another container.
    let mut client = UnixStream::connect(site.path("n1.sock")).unwrap();
    let request = json!({
        "version": 1, "command": "wait", "timeout_seconds": 0.1, "lineage": [0],
        "ready": false, "voting": true, "in_contact": false, "joined": false, "quorum": false
    });
    writeln!(client, "{request}").unwrap();
    let reply = io::read_to_string(client).unwrap();
    assert!(reply.contains("this node is stopping"), "{reply}");
    open_gate(&site);
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_stopping_node_knows_its_workers_although_proc_hides_their_ancestors() {
    // Without that capability, a process sees none that has it.
    let hide = "mount -t proc -o hidepid=ptraceable proc /proc && exec setpriv --bounding-set -sys_ptrace \"$@\"";
    let hidden = ["unshare", "--mount", "sh", "-c", hide, "sh"];
    let probe = Command::new(hidden[0])
        .args(&hidden[1..])
        .args(["test", "!", "-e", &format!("/proc/{}/stat", process::id())])
        .output();
    if !probe.is_ok_and(|it| it.status.success()) {
        return kit::skip("this host does not let a test hide processes");
    }

    let site = Site::new(crate::PROGRAM, "stopping-hidden");
    let mut n1 = patient_voter(&site);
    n1.text(&["wait", "--voting", "--timeout", "1m"]);
    let lock = format!("unshare --mount sh -c '{hide}' sh '{PROGRAM}' lock mailbox -- true");
    let receive = keep_busy(&site, &n1, &format!("{lock}; echo $?"));

    terminate(&n1);

    let mut cron = n1.command_within(&hidden, &["lock", "cron", "--", "true"]);
    assert_eq!(cron.output().unwrap().status.code(), Some(3));
    open_gate(&site);
    assert_eq!(receive.line(), "0");
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn accepted_work_withdraws_held_keys_and_a_job_does_not() {
    for has_work in [true, false] {
        let site = Site::new(crate::PROGRAM, "stopping-keys");
        let mut n1 = patient_voter(&site);
        let _hold = Running::start(n1.command(&["state", "hold", "web", "8080"]));
        eventually("the key is held", || {
            n1.exit_code(&["state", "get", "web"]) == 0
        });
        let script = format!("trap '' TERM; echo > scheduler; {GATE}");
        let _scheduler = Running::script(&n1, &["lock", "scheduler"], &script);
        await_file(&site, "scheduler");
        let _receive = has_work.then(|| keep_busy(&site, &n1, "true"));

        terminate(&n1);

        let code = n1.exit_code(&["state", "get", "web"]);
        assert_eq!(code, if has_work { 4 } else { 0 });
        open_gate(&site);
        assert!(n1.ended(TIMEOUT).success());
    }
}

#[test]
fn a_node_stays_until_the_command_for_its_last_message_has_exited() {
    let site = Site::new(crate::PROGRAM, "stopping-command");
    let mut n1 = start(&site, &["--leave-timeout", "2m"]);
    let _receive =
        Running::script(&n1, &["receive", "--app", "mail", "--timeout", "10m"], GATE).ready();
    n1.text(&["send", "--to", "n1", "--app", "mail", "hello"]);

    terminate(&n1);
    for_a_while(Duration::from_millis(500));

    n1.text(&["state", "set", "last", "mail"]);
    open_gate(&site);
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_slow_worker_gets_all_confirmed_messages_or_the_node_fails_and_counts_them() {
    for has_time in [true, false] {
        let site = Site::new(crate::PROGRAM, "stopping-receive");
        let mut n1 = start(
            &site,
            &["--leave-timeout", if has_time { "2m" } else { "1s" }],
        );
        let script = format!("{GATE}; head -n 1");
        let receive = Running::script(
            &n1,
            &["receive", "--app", "mail", "--timeout", "10m"],
            &script,
        )
        .ready();
        let sender = program(&site, "sender", &n1);
        let mail = sender.client("mail").unwrap();
        for number in 0..14 {
            let payload = format!("{number}\n{}", "x".repeat(100_000));
            mail.send_confirmed(&id("n1"), payload, TIMEOUT).unwrap();
        }

        n1.signal(Signal::TERM);
        if has_time {
            for_a_while(Duration::from_secs(2));
            open_gate(&site);
            for number in 0..14 {
                assert_eq!(receive.line(), number.to_string());
            }
        }

        let code = n1.ended(TIMEOUT).code();
        assert_eq!(code, Some(if has_time { 0 } else { 6 }));
        open_gate(&site);
        let mut warnings = n1.log();
        warnings.retain(|it| it["level"] == "WARN" && it.to_string().contains("messages"));
        let counts = Vec::from_iter(warnings.iter().map(|it| it["unhandled_messages"].as_u64()));
        assert_eq!(counts, if has_time { vec![] } else { vec![Some(14)] });
    }
}

#[test]
fn systemd_does_not_restart_a_node_that_has_left_messages_unhandled() {
    let unit = include_str!("../../../docs/deployment/nodosum.service");
    assert!(unit.contains("\nRestartPreventExitStatus=6\n"));
}

#[test]
fn leave_fails_while_messages_are_unhandled_and_their_worker_goes_on() {
    let site = Site::new(crate::PROGRAM, "leave-unhandled");
    let mut n1 = start(&site, &["--leave-timeout", "2m"]);
    let receive = keep_busy(&site, &n1, "echo handled");

    let left = n1.client(&["leave", "--timeout", "1s"]);
    assert!(left.stdout.starts_with(b"left"), "{left:?}");
    let error = error_of(&left, 6);
    assert!(error.contains("left with 1 unhandled message"), "{error}");

    open_gate(&site);
    assert_eq!(receive.line(), "handled");
    n1.signal(Signal::TERM);
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn the_messages_of_a_worker_that_was_killed_earlier_do_not_fail_a_stop() {
    let site = Site::new(crate::PROGRAM, "stopping-earlier");
    let mut n1 = start(&site, &[]);
    let receive = Running::script(&n1, &["receive", "--app", "mail"], "true").ready();
    receive.signal(Signal::STOP);
    // This is more than the socket holds, so some stay in the inbox.
    let letter = "x".repeat(100_000);
    for _ in 0..8 {
        n1.text(&["send", "--to", "n1", "--app", "mail", &letter]);
    }
    receive.signal(Signal::KILL);
    eventually("the node has dropped the messages", || {
        let is_loss = |line: &Value| line.to_string().contains("unread messages are dropped");
        n1.log().iter().any(is_loss)
    });

    n1.signal(Signal::TERM);
    assert!(n1.ended(TIMEOUT).success());
}

#[test]
fn a_worker_that_stops_with_its_node_confirms_the_late_message_that_it_handles() {
    let site = Site::new(crate::PROGRAM, "stopping-both");
    let mut n1 = start(&site, &["--leave-timeout", "10m", "--http", "127.0.0.1:0"]);
    let http = n1.status()["http"].as_str().unwrap().to_owned();
    let first_gate = GATE.replace("gate", "first");
    let script = format!("read id; if [ $id -lt 3 ]; then {first_gate}; else {GATE}; fi; echo $id");
    let flags = [
        "receive",
        "--app",
        "mail",
        "--timeout",
        "10m",
        "--stop-timeout",
        "10m",
    ];
    let receive = Running::script(&n1, &flags, &script).ready();

    // The last message finds room only when the first ones are handled, and then waits behind the
    // others.
    let sender = program(&site, "sender", &n1);
    let mail = sender.client("mail").unwrap();
    let letter = |number: usize, bytes: usize| format!("{number}\n{}", "x".repeat(bytes));
    for number in 0..14 {
        mail.send_confirmed(&id("n1"), letter(number, 100_000), TIMEOUT)
            .unwrap();
    }
    let receipt = mail
        .send_async(&id("n1"), letter(14, 250_000), TIMEOUT)
        .unwrap();

    terminate(&n1);
    fs::write(site.path("first"), "").unwrap();
    eventually("the last message is in the inbox", || {
        let metrics = web::get(http.parse().unwrap(), "/metrics").body;
        metrics.contains("nodosum_messages_received_total{app=\"mail\"} 15")
    });
    receive.signal(Signal::TERM);
    receive.await_note("stopping");
    open_gate(&site);

    assert_eq!(receipt.wait(TIMEOUT), Ok(()));
    for number in 0..15 {
        assert_eq!(receive.line(), number.to_string());
    }
    assert!(n1.ended(TIMEOUT).success());
}
