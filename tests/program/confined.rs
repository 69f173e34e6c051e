//! Tests nodes that their service manager confines.

#![cfg(target_os = "linux")]

use std::{
    fs,
    process::{self, Command},
};

use kit::{
    processes::{Node, Running, Site},
    wait::eventually,
};
use rustix::process::{Resource, geteuid, getrlimit};

/// Returns true if these words can run a program on this host.
fn can_run(within: &[&str]) -> bool {
    let output = Command::new(within[0])
        .args(&within[1..])
        .arg("true")
        .output();
    output.is_ok_and(|it| it.status.success())
}

/// Returns what the doctor says about the buffers and the offloads of a node.
fn findings_about_udp(node: &Node<'_>) -> Vec<String> {
    let findings = String::from_utf8(node.client(&["doctor"]).stdout).unwrap();
    findings
        .lines()
        .filter(|line| line.contains("mem_max") || line.contains("GSO"))
        .map(str::to_owned)
        .collect()
}

#[test]
fn a_node_that_sees_only_processes_in_proc_uses_gso_and_knows_its_buffers() {
    let hide = r#"mount -t proc -o subset=pid proc /proc && exec "$@""#;
    let within = ["unshare", "--mount", "sh", "-c", hide, "sh"];
    if !can_run(&within) {
        return kit::skip("this host does not let a test hide /proc");
    }

    let site = Site::new(crate::PROGRAM, "proc-subset");
    let mut free = site.node("n1");
    let mut confined = site.node("n2").within(&within);
    free.start();
    confined.start();

    let expected = findings_about_udp(&free);
    assert!(expected.len() >= 3, "{expected:?}");
    assert_eq!(findings_about_udp(&confined), expected);
}

#[test]
fn a_node_that_cannot_start_a_thread_for_a_client_warns_and_recovers() {
    if kit::tools::find("prlimit").is_none() {
        return;
    }
    // The limit on threads does not apply to root. The other user must still reach root's files.
    let as_user = if geteuid().is_root() {
        vec![
            "setpriv",
            "--reuid=65534",
            "--inh-caps=+dac_override",
            "--ambient-caps=+dac_override",
        ]
    } else {
        vec!["env"]
    };
    if !can_run(&as_user) {
        return kit::skip("cannot run the program as another user");
    }

    let site = Site::new(crate::PROGRAM, "no-threads");
    let mut node = site.node("n1").within(&as_user);
    node.start();

    limit_threads(&as_user, node.pid(), Some(0));
    let mut clients = 0;
    eventually("it warns, but not of each client", || {
        assert_ne!(node.exit_code(&["status"]), 0);
        clients += 1;
        let warnings = node
            .log()
            .iter()
            .filter(|line| {
                line.to_string()
                    .contains("cannot start a thread for a client")
            })
            .count();
        warnings > 0 && warnings < clients - 1
    });

    limit_threads(&as_user, node.pid(), getrlimit(Resource::Nproc).current);
    assert_eq!(node.exit_code(&["status"]), 0);
}

#[test]
fn a_message_waits_while_the_limit_on_threads_leaves_no_room_for_its_command() {
    if kit::tools::find("prlimit").is_none() {
        return;
    }
    // The limit counts all threads of a user, so this needs one that nobody else has.
    let user = format!("--reuid={}", 8_000_000 + process::id());
    let as_user = [
        "setpriv",
        &user,
        "--inh-caps=+dac_override",
        "--ambient-caps=+dac_override",
    ];
    if !can_run(&as_user) {
        return kit::skip("cannot run the program as another user");
    }

    let site = Site::new(crate::PROGRAM, "no-processes");
    let mut node = site.node("n1");
    node.start();

    // A run takes two threads and a process, and each of them can be the one too many.
    for room in 0..3 {
        let command = node.command_within(&as_user, &["receive", "--app", "mail", "--", "cat"]);
        let mut receive = Running::start(command).ready();
        let pid = receive.child.id();
        let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().count();

        limit_threads(&as_user, pid, Some(threads as u64 + room));
        node.text(&["send", "--to", "n1", "--app", "mail", "order\n"]);
        receive.await_note("trying again");

        limit_threads(&as_user, pid, getrlimit(Resource::Nproc).current);
        assert_eq!(receive.stop(), Some(0));
        assert_eq!(receive.rest(), ["order"]);
    }
}

fn limit_threads(as_user: &[&str], pid: u32, limit: Option<u64>) {
    let limit = limit.map_or_else(|| "unlimited".to_owned(), |it| it.to_string());
    let status = Command::new(as_user[0])
        .args(&as_user[1..])
        .arg("prlimit")
        .arg(format!("--pid={pid}"))
        .arg(format!("--nproc={limit}:"))
        .status();
    assert!(status.unwrap().success());
}
