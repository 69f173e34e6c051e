//! Tests `nodosum lock` on real processes, and the other commands about leases.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::{fs::PermissionsExt as _, net::UnixStream},
    process::Command,
    time::Duration,
};

use rustix::{
    process::{Pid, Signal, geteuid, kill_process},
    time::{ClockId, clock_gettime},
};
use serde_json::{Value, json};

use kit::{
    processes::{Node, Running, Site, meshed},
    wait::{TIMEOUT, eventually, for_a_while},
};

/// Prints its process id, and runs until its standard input closes.
const WAITS: &str = "echo $$; exec cat";

/// Prints its process id, and runs until it gets SIGKILL.
const STUBBORN: &str = "trap : TERM; echo $$; while :; do sleep 0.02; done";

/// Prepares a node that is the only voter.
fn lone_voter(site: &Site) -> Node<'_> {
    site.node("n1")
        .flags(&["--profile", "local", "--voter", "n1"])
}

fn voting(mut node: Node<'_>) -> Node<'_> {
    node.start();
    node.text(&["wait", "--voting", "--timeout", "60s"]);
    node
}

fn lock(script: &str) -> [&str; 6] {
    ["lock", "job", "--", "sh", "-c", script]
}

/// Returns the state and the parent of a process, unless it is gone.
fn stat(pid: Pid) -> Option<(String, Pid)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let state = fields.next()?.to_owned();
    Some((state, Pid::from_raw(fields.next()?.parse().ok()?)?))
}

fn is_alive(pid: Pid) -> bool {
    stat(pid).is_some_and(|(state, _)| state != "Z")
}

fn parent_of(pid: Pid) -> Pid {
    stat(pid).unwrap().1
}

/// Waits until the node serves exactly this many admin clients.
fn await_clients(node: &Node<'_>, count: usize) {
    eventually("the clients are connected", || {
        let tasks = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
        let names = tasks.filter_map(|task| fs::read(task.ok()?.path().join("comm")).ok());
        names.filter(|name| name == b"nd-admin-client\n").count() == count
    });
}

fn is_held(node: &Node<'_>) -> bool {
    node.exit_code(&["lock", "job", "--no-wait", "--", "true"]) == 75
}

/// Returns true if this host lets the test run a program within these words.
fn is_possible(within: &[&str]) -> bool {
    let probe = Command::new(within[0])
        .args(&within[1..])
        .arg("true")
        .output();
    probe.is_ok_and(|output| output.status.success())
}

#[test]
fn the_command_runs_as_it_would_without_lock() {
    let site = Site::new(crate::PROGRAM, "lock-plain");
    let node = voting(lone_voter(&site));

    // The script has no `#!`, and leaves a process in the background.
    let script = "read line; echo \"$line $1\" >&7; (sleep 0.2; echo late >late) & exit 9\n";
    fs::write(site.path("script"), script).unwrap();
    fs::set_permissions(site.path("script"), fs::Permissions::from_mode(0o700)).unwrap();

    let shell = ["sh", "-c", "echo input | \"$@\" 7>&1", "sh"];
    let args = ["lock", "job", "--", "./script", "two words"];
    let mut job = Running::job(node.command_within(&shell, &args));
    assert_eq!(job.line(), "input two words");
    assert_eq!(job.exit_code(), Some(9));
    assert!(site.path("late").exists());

    assert_eq!(node.exit_code(&lock("kill -KILL $$")), 137);
    assert_eq!(node.exit_code(&["lock", "job", "--", "./missing"]), 127);
}

#[test]
fn a_node_without_voters_names_the_setting() {
    let site = Site::new(crate::PROGRAM, "lock-no-voters");
    let mut node = site.node("n1");
    node.start();

    let output = node.client(&lock("true"));
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(5));
    for name in ["'voters'", "--voter", "NODOSUM_VOTER"] {
        assert!(error.contains(name), "{error}");
    }
}

#[test]
fn children_that_lock_inherits_from_a_shell_are_left_alone() {
    let site = Site::new(crate::PROGRAM, "lock-foreign");
    let node = voting(lone_voter(&site));
    let script = "exec 7<&0; (read line <&7; echo survived) & exec \"$@\" </dev/null";
    let shell = ["sh", "-c", script, "sh"];

    let mut finished = Running::job(node.command_within(&shell, &lock("true")));
    assert_eq!(finished.exit_code(), Some(0));
    finished.close_stdin();
    assert_eq!(finished.line(), "survived");

    let mut killed = Running::job(node.command_within(&shell, &lock(STUBBORN)));
    let job = killed.pid_in_line();
    kill_process(parent_of(job), Signal::KILL).unwrap();
    assert_eq!(killed.exit_code(), Some(137));
    assert!(!is_alive(job));
    killed.close_stdin();
    assert_eq!(killed.line(), "survived");
}

#[test]
fn a_job_outside_the_process_group_dies_with_any_process_of_lock() {
    let site = Site::new(crate::PROGRAM, "lock-killed");
    let node = voting(lone_voter(&site));

    for victim in ["group", "lock", "keeper", "guard", "guard after Ctrl-Z"] {
        let args = ["lock", "job", "--", "setsid", "sh", "-c", STUBBORN];
        let running = Running::job(node.command(&args));
        let job = running.pid_in_line();
        let keeper = parent_of(job);
        let guard = parent_of(keeper);
        let next = format!("test ! -e /proc/{job}");
        let mut next = Running::job(node.command(&lock(&next)));

        match victim {
            "group" => running.signal_group(Signal::KILL),
            "lock" => running.signal(Signal::KILL),
            "keeper" => kill_process(keeper, Signal::KILL).unwrap(),
            "guard" => kill_process(guard, Signal::KILL).unwrap(),
            _ => {
                running.signal_group(Signal::TSTP);
                eventually("the keeper stops", || stat(keeper).unwrap().0 == "T");
                kill_process(guard, Signal::KILL).unwrap();
            }
        }
        assert_eq!(next.exit_code(), Some(0), "{victim}");
    }
}

#[test]
fn ctrl_z_keeps_the_lease_and_the_job_still_ends_with_it() {
    let site = Site::new(crate::PROGRAM, "lock-ctrl-z");
    let mut node = voting(lone_voter(&site));
    let args = ["lock", "job", "--", "setsid", "sh", "-c", STUBBORN];
    let mut running = Running::job(node.command(&args));
    let job = running.pid_in_line();

    running.signal_group(Signal::TSTP);
    eventually("lock stops", || stat(running.pid()).unwrap().0 == "T");
    assert!(is_held(&node) && is_alive(job));

    node.kill();
    eventually("the job is killed", || !is_alive(job));
    running.signal_group(Signal::CONT);
    assert_eq!(running.exit_code(), Some(69));
}

#[test]
fn a_suspended_waiter_lets_others_pass_and_is_guarded_when_it_continues() {
    let site = Site::new(crate::PROGRAM, "lock-suspended");
    let node = voting(lone_voter(&site));
    let mut first = Running::job(node.command(&lock(WAITS)));
    first.line();
    let mut suspended = Running::job(node.command(&lock(STUBBORN)));
    await_clients(&node, 2);
    suspended.signal(Signal::STOP);
    assert!(is_held(&node));

    first.close_stdin();
    let mut third = Running::job(node.command(&lock("true")));
    assert_eq!(third.exit_code(), Some(0));
    assert!(suspended.stdout.is_empty());

    suspended.signal(Signal::CONT);
    let job = suspended.pid_in_line();
    node.signal(Signal::STOP);
    assert_eq!(suspended.exit_code(), Some(69));
    assert!(!is_alive(job));
}

#[test]
fn nothing_that_a_job_writes_gives_its_lease_away() {
    let site = Site::new(crate::PROGRAM, "lock-writes");
    let node = voting(lone_voter(&site));

    // The shell closes both descriptors, so that the job can reach only what `lock` has opened.
    let shell = ["bash", "-c", "exec \"$@\" 3>&- 150>&-", "bash"];
    let script = "for fd in 3 150; do echo starting >&$fd && echo $fd; done; cat";
    let args = ["lock", "job", "--", "bash", "-c", script];
    let running = Running::job(node.command_within(&shell, &args));

    assert_eq!(running.line(), "150");
    assert!(is_held(&node));
}

#[test]
fn a_job_keeps_its_lease_if_all_processes_of_lock_are_killed_at_once() {
    let site = Site::new(crate::PROGRAM, "lock-orphan");
    let node = voting(lone_voter(&site));
    let args = ["lock", "job", "--", "setsid", "sh", "-c", WAITS];
    let mut running = Running::job(node.command(&args));
    let keeper = parent_of(running.pid_in_line());
    let guard = parent_of(keeper);

    // Each is stopped first, so that none can react to the death of another.
    for pid in [running.pid(), keeper, guard] {
        kill_process(pid, Signal::STOP).unwrap();
        eventually("it stops", || stat(pid).unwrap().0 == "T");
    }
    for pid in [keeper, guard, running.pid()] {
        kill_process(pid, Signal::KILL).unwrap();
    }
    assert_eq!(running.exit_code(), None);
    assert!(is_held(&node));

    running.close_stdin();
    assert_eq!(node.exit_code(&lock("true")), 0);
}

#[test]
fn each_signal_reaches_the_job_once() {
    let site = Site::new(crate::PROGRAM, "lock-signals");
    let node = voting(lone_voter(&site));
    let script = "for s in HUP INT USR1 USR2 TERM WINCH; do trap \"echo $s\" $s; done; \
                  echo ready; while :; do sleep 0.02; done";
    let signals = [
        (Signal::HUP, "HUP"),
        (Signal::INT, "INT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
        (Signal::TERM, "TERM"),
    ];

    // With `env` the job stays in the process group, and with `setsid` it leaves.
    for prefix in ["env", "setsid"] {
        // A test that runs in the background inherits ignored signals.
        let defaults = ["env", "--default-signal"];
        let args = ["lock", "job", "--", prefix, "sh", "-c", script];
        let running = Running::job(node.command_within(&defaults, &args));
        assert_eq!(running.line(), "ready");

        for (signal, name) in signals {
            for send in [Running::signal, Running::signal_group] {
                send(&running, signal);
                assert_eq!(running.line(), name, "{prefix}");
                // A second copy would arrive before this signal does.
                running.signal(Signal::WINCH);
                assert_eq!(running.line(), "WINCH", "{prefix} {name}");
            }
        }
    }
}

#[test]
fn sigterm_also_ends_what_a_shell_leaves_behind() {
    let site = Site::new(crate::PROGRAM, "lock-term");
    let node = voting(lone_voter(&site));
    let mut running = Running::job(node.command(&lock("sleep 1000 & echo $!; wait")));
    let orphan = running.pid_in_line();

    running.signal(Signal::TERM);
    assert_eq!(running.exit_code(), Some(143));
    assert!(!is_alive(orphan));
}

#[test]
fn a_job_that_a_signal_cuts_short_after_its_command_is_no_success() {
    let site = Site::new(crate::PROGRAM, "lock-late-signal");
    let node = voting(lone_voter(&site));
    for send in [Running::signal, Running::signal_group] {
        let mut running = Running::job(node.command(&lock("sleep 600 & echo $$")));
        let command = running.pid_in_line();
        eventually("the command is reaped", || stat(command).is_none());
        send(&running, Signal::TERM);
        assert_eq!(running.exit_code(), Some(143));
    }

    // A command may kill its own helpers.
    assert_eq!(node.exit_code(&lock("sleep 600 & kill $!")), 0);
}

#[test]
fn a_waiter_whose_node_stops_exits_with_3() {
    let site = Site::new(crate::PROGRAM, "lock-stopped");
    let mut node = lone_voter(&site).flags(&["--lease-time", "10m"]);
    node.start();
    let mut waiter = Running::job(node.command(&lock("true")));
    await_clients(&node, 1);
    node.signal(Signal::TERM);
    assert_eq!(waiter.exit_code(), Some(3));
}

/// Starts the only voter, and a second node with this leave timeout.
fn voter_and_holder<'site>(site: &'site Site, leave_timeout: &str) -> [Node<'site>; 2] {
    let voter = voting(lone_voter(site));
    let flags = ["--profile", "local", "--voter", "n1", "--seed", &voter.quic];
    let mut holder = site.node("n2").flags(&flags);
    holder.add_flags(&["--leave-timeout", leave_timeout]);
    holder.start();
    let nodes = [voter, holder];
    meshed(&nodes, TIMEOUT);
    nodes
}

/// Reports each SIGTERM, and exits with 7 when its standard input closes.
const DRAINS: &str = "trap 'echo TERM; t=1' TERM; trap 'echo WINCH; t=1' WINCH; echo ready; \
                      t=1; while [ $t ]; do t=; read line; done; exit 7";

#[test]
fn lock_exits_only_when_the_voters_know_of_the_release_or_the_node_has_given_up() {
    let site = Site::new(crate::PROGRAM, "lock-release");
    let [voter, holder] = voter_and_holder(&site, "5s");
    holder.text(&lock("true"));
    assert!(!is_held(&voter));

    let mut running = Running::job(holder.command(&lock(WAITS)));
    running.pid_in_line();
    voter.signal(Signal::STOP);
    let stopped_at = uptime();
    running.close_stdin();
    let exit_code = running.exit_code();
    let waited = uptime() - stopped_at;
    voter.signal(Signal::CONT);

    assert_eq!(exit_code, Some(0));
    assert!(waited >= 1.0, "{waited} s");
    eventually("the node warns", || {
        has_logged(&holder, "release not confirmed")
    });
}

fn has_logged(node: &Node<'_>, text: &str) -> bool {
    let log = node.log();
    log.iter()
        .any(|line| line["msg"].as_str().unwrap().contains(text))
}

#[test]
fn a_node_that_stops_together_with_lock_waits_for_the_job_and_releases_its_lease() {
    let site = Site::new(crate::PROGRAM, "lock-together");
    let [_voter, mut node] = voter_and_holder(&site, "10m");
    let mut running = Running::job(node.command(&lock(DRAINS)));
    assert_eq!(running.line(), "ready");

    running.signal(Signal::TERM);
    assert_eq!(running.line(), "TERM");
    node.signal(Signal::TERM);
    // The job outlasts its lease time, and the moment at which the node asks it to exit.
    for_a_while(Duration::from_secs(3));
    running.signal(Signal::WINCH);
    assert_eq!(running.line(), "WINCH");

    running.close_stdin();
    assert_eq!(running.exit_code(), Some(7));
    assert!(node.ended(TIMEOUT).success());
    assert!(has_logged(&node, "released"));
}

#[test]
fn a_node_that_stops_alone_terminates_its_job_and_starts_no_other() {
    let site = Site::new(crate::PROGRAM, "lock-node-stops");
    let [_voter, mut node] = voter_and_holder(&site, "10m");
    let mut running = Running::job(node.command(&lock(DRAINS)));
    assert_eq!(running.line(), "ready");
    let mut waiter = Running::job(node.command(&lock("true")));
    await_clients(&node, 2);

    node.signal(Signal::TERM);
    assert_eq!(running.line(), "TERM");
    assert_eq!(waiter.exit_code(), Some(3));
    assert_eq!(node.exit_code(&["lock", "other", "--", "true"]), 3);

    // If `lock` is stopped too, the job gets no second SIGTERM.
    running.signal(Signal::TERM);
    for _ in 0..2 {
        running.signal(Signal::WINCH);
        assert_eq!(running.line(), "WINCH");
    }

    running.close_stdin();
    assert_eq!(running.exit_code(), Some(69));
    assert!(node.ended(TIMEOUT).success());
    assert!(has_logged(&node, "released"));
}

#[test]
fn a_node_does_not_release_the_lease_of_a_job_that_outlasts_the_leave_timeout() {
    let site = Site::new(crate::PROGRAM, "lock-outlasts");
    let [_voter, mut node] = voter_and_holder(&site, "500ms");
    let mut running = Running::job(node.command(&lock(STUBBORN)));
    let job = running.pid_in_line();

    node.signal(Signal::TERM);
    assert!(node.ended(TIMEOUT).success());
    assert!(has_logged(&node, "jobs still run"));
    assert!(!has_logged(&node, "released"));
    assert_eq!(running.exit_code(), Some(69));
    assert!(!is_alive(job));
}

#[test]
fn a_signal_that_nohup_ignores_stays_ignored() {
    let site = Site::new(crate::PROGRAM, "lock-nohup");
    let node = voting(lone_voter(&site));
    let mut running = Running::job(node.command_within(&["nohup"], &lock(WAITS)));
    running.line();

    running.signal_group(Signal::HUP);
    running.close_stdin();
    assert_eq!(running.exit_code(), Some(0));
}

#[test]
fn node_and_lock_need_no_common_clock() {
    let ahead = [
        "unshare",
        "--map-root-user",
        "--time",
        "--boottime",
        "100000",
    ];
    if !is_possible(&ahead) {
        kit::skip("no time namespaces; see unshare(1)");
        return;
    }
    let site = Site::new(crate::PROGRAM, "lock-clocks");

    let node = voting(lone_voter(&site));
    let mut running = Running::job(node.command_within(&ahead, &lock("sleep 0.3")));
    assert_eq!(running.exit_code(), Some(0));
    drop(node);

    let node = voting(lone_voter(&site).within(&ahead));
    let mut running = Running::job(node.command(&lock(WAITS)));
    running.line();
    node.signal(Signal::STOP);
    assert_eq!(running.exit_code(), Some(69));
}

#[test]
fn a_job_that_cannot_be_signalled_is_reported() {
    let without_kill = ["setpriv", "--bounding-set=-kill", "--inh-caps=-kill"];
    let as_nobody = ["setpriv", "--reuid=65534"];
    if !geteuid().is_root() || !is_possible(&[&without_kill[..], &as_nobody].concat()) {
        kit::skip("only root can run a job as another user");
        return;
    }
    let site = Site::new(crate::PROGRAM, "lock-user");
    let mut node = voting(lone_voter(&site));
    let args = [&["lock", "job", "--"], &as_nobody[..], &["sh", "-c", WAITS]].concat();
    let mut running = Running::job(node.command_within(&without_kill, &args));
    let job = running.pid_in_line();

    node.kill();
    let warning = running.stderr.recv_timeout(TIMEOUT).unwrap();
    let expected = format!("warning: cannot signal process {job} ");
    assert!(warning.starts_with(&expected), "{warning}");

    running.close_stdin();
    assert_eq!(running.exit_code(), Some(69));
}

#[test]
fn seventy_waiters_all_get_their_turn_and_shut_nobody_out() {
    let site = Site::new(crate::PROGRAM, "lock-many");
    let node = voting(lone_voter(&site).flags(&["--lease-time", "4s"]));
    let mut first = Running::job(node.command(&lock(WAITS)));
    first.line();

    let mut waiters = Vec::new();
    for _ in 0..70 {
        let alone = lock("mkdir busy && rmdir busy");
        waiters.push(Running::job(node.command(&alone)));
    }
    await_clients(&node, 71);
    node.text(&["status"]);

    first.close_stdin();
    for mut waiter in waiters {
        assert_eq!(waiter.exit_code(), Some(0));
    }
}

#[test]
fn a_waiter_keeps_its_place_however_long_it_waits() {
    let site = Site::new(crate::PROGRAM, "lock-queue");
    let node = voting(lone_voter(&site));
    let mut first = Running::job(node.command(&lock(WAITS)));
    first.line();

    // The waits span several lease times, so that claims are renewed in between.
    let mut waiters = Vec::new();
    for name in ["second", "third"] {
        let script = format!("echo {name} >>order");
        waiters.push(Running::job(node.command(&lock(&script))));
        await_clients(&node, 1 + waiters.len());
        for_a_while(Duration::from_millis(5_500));
    }

    first.close_stdin();
    for mut waiter in waiters {
        assert_eq!(waiter.exit_code(), Some(0));
    }
    let order = fs::read_to_string(site.path("order")).unwrap();
    assert_eq!(order, "second\nthird\n");
}

/// Runs `script` in a shell on a terminal. `$NODOSUM` is the program.
fn on_a_terminal(node: &Node<'_>, script: &str) -> Running {
    let terminal =
        "NODOSUM=$1 SHELL=/bin/bash exec script --quiet --return --command \"$2\" /dev/null";
    let shell = ["env", "--default-signal", "sh", "-c", terminal, "sh"];
    Running::job(node.command_within(&shell, &[script]))
}

#[test]
fn a_terminal_is_told_what_lock_waits_for() {
    let site = Site::new(crate::PROGRAM, "lock-terminal");
    let mut node = lone_voter(&site).flags(&["--lease-time", "10m"]);
    node.start();
    let line = on_a_terminal(&node, "\"$NODOSUM\" lock job -- true").line();
    assert!(line.starts_with("waiting for job: "), "{line}");
    assert!(line.contains("n1: it has just started"), "{line}");
    drop(node);

    let node = voting(lone_voter(&site));
    let holder = Running::job(node.command(&lock(WAITS)));
    holder.line();
    let mut quiet = Running::job(node.command(&lock("true")));
    let line = on_a_terminal(&node, "\"$NODOSUM\" lock job -- true").line();
    assert_eq!(line.trim_end(), "waiting for job: n1 holds the lease");

    drop(holder);
    assert_eq!(quiet.exit_code(), Some(0));
    assert_eq!(quiet.stderr.iter().next(), None);
}

#[test]
fn ctrl_c_ends_the_script_around_lock() {
    let site = Site::new(crate::PROGRAM, "lock-ctrl-c");
    let node = voting(lone_voter(&site));
    let script = "\"$NODOSUM\" lock job -- sh -c 'echo ready; exec sleep 1000'; exit 0";
    let mut terminal = on_a_terminal(&node, script);
    while terminal.line().trim_end() != "ready" {}

    let keyboard = terminal.child.stdin.as_mut().unwrap();
    keyboard.write_all(b"\x03").unwrap();
    assert_eq!(terminal.exit_code(), Some(130));
}

/// Runs a program as process 1 of a PID namespace, as a container engine does.
const CONTAINER: [&str; 4] = ["unshare", "--pid", "--kill-child", "--mount-proc"];

fn children_of(pid: Pid) -> Vec<Pid> {
    let listed = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    listed
        .split_whitespace()
        .map(|id| Pid::from_raw(id.parse().unwrap()).unwrap())
        .collect()
}

fn process_1_of(container: &Running) -> Pid {
    children_of(container.pid())[0]
}

#[test]
fn as_process_1_every_command_that_waits_exits_at_sigterm() {
    if !is_possible(&CONTAINER) {
        return kit::skip("this host allows no PID namespace");
    }
    let site = Site::new(crate::PROGRAM, "init-term");
    let node = voting(lone_voter(&site));
    let leader = Running::job(node.command(&lock(WAITS)));
    leader.line();

    let commands: [&[&str]; 5] = [
        &["lock", "job", "--", "true"],
        &["wait", "--members", "9", "--timeout", "1h"],
        &["events", "--follow"],
        &["leases", "job", "--follow"],
        &["state", "list", "--follow"],
    ];
    for args in commands {
        await_clients(&node, 1);
        let mut container = Running::job(node.command_within(&CONTAINER, args));
        await_clients(&node, 2);
        kill_process(process_1_of(&container), Signal::TERM).unwrap();
        assert_eq!(container.exit_code(), Some(143), "{args:?}");
    }
}

#[test]
fn a_job_logs_through_process_1_and_finds_no_secret_there() {
    let within = [
        &CONTAINER[..],
        &["setpriv", "--bounding-set=-sys_ptrace", "--inh-caps=-all"],
    ]
    .concat();
    if !is_possible(&within) {
        return kit::skip("this host allows no PID namespace");
    }
    let site = Site::new(crate::PROGRAM, "init-log");
    let node = voting(lone_voter(&site));

    let script = r"tr '\0' '\n' < /proc/1/environ | grep ^NODOSUM_SECRET > /proc/1/fd/1";
    let mut command = node.command_within(&within, &lock(script));
    command.env("NODOSUM_SECRET", "hidden");
    assert_eq!(Running::job(command).line().trim_end(), "NODOSUM_SECRET=");
}

#[test]
fn a_sigterm_for_each_process_of_a_container_counts_once_and_a_further_one_counts() {
    if !is_possible(&CONTAINER) {
        return kit::skip("this host allows no PID namespace");
    }
    let site = Site::new(crate::PROGRAM, "init-twice");
    let mut node = lone_voter(&site)
        .within(&CONTAINER)
        .flags(&["--leave-timeout", "5m"]);
    node.spawn();
    node.text(&["wait", "--voting", "--timeout", "60s"]);
    let job = Running::job(node.command(&lock(DRAINS)));
    assert_eq!(job.line(), "ready");

    let first = children_of(Pid::from_raw(node.pid().cast_signed()).unwrap())[0];
    kill_process(children_of(first)[0], Signal::TERM).unwrap();
    // The kernel merges signals that come at once.
    for_a_while(Duration::from_millis(50));
    kill_process(first, Signal::TERM).unwrap();
    assert_eq!(job.line(), "TERM");
    assert_eq!(node.exit_code(&["status"]), 0, "it waits for the job");

    kill_process(first, Signal::TERM).unwrap();
    assert_eq!(node.ended(TIMEOUT).code(), Some(143));
}

#[test]
fn a_scheduled_job_waits_for_voters_that_start_but_not_for_dead_ones() {
    const SCHEDULED: [&str; 6] = ["lock", "job", "--skip-if-held", "--", "echo", "ran"];
    let site = Site::new(crate::PROGRAM, "lock-boot");
    let mut node = site
        .node("n2")
        .flags(&["--profile", "local", "--voter", "n1"]);
    node.start();
    let mut early = Running::job(node.command(&SCHEDULED));
    assert_eq!(
        node.exit_code(&[
            "lock",
            "job",
            "--skip-if-held",
            "--timeout",
            "3s",
            "--",
            "true"
        ]),
        69
    );

    let mut voter = lone_voter(&site).flags(&["--seed", &node.quic]);
    voter.start();
    assert_eq!(early.line(), "ran");
    assert_eq!(early.exit_code(), Some(0));

    voter.kill();
    assert_eq!(Running::job(node.command(&SCHEDULED)).exit_code(), Some(69));
}

#[test]
fn as_process_1_a_command_leaves_no_zombies() {
    if !is_possible(&CONTAINER) {
        return kit::skip("this host allows no PID namespace");
    }
    let site = Site::new(crate::PROGRAM, "init-zombies");
    let mut node = site.node("n1");
    node.start();

    // The inner shell exits at once, and leaves an orphan.
    let script = "sh -c 'sleep 600 &'; echo ready";
    let args = ["watch", "--", "sh", "-c", script];
    let mut container = Running::job(node.command_within(&CONTAINER, &args));
    assert_eq!(container.line(), "ready");

    let first = process_1_of(&container);
    let mut orphan = None;
    eventually("process 1 adopts the orphan", || {
        orphan = children_of(first).into_iter().find(|child| {
            fs::read(format!("/proc/{child}/comm")).is_ok_and(|name| name == b"sleep\n")
        });
        orphan.is_some()
    });
    let orphan = orphan.unwrap();
    kill_process(orphan, Signal::KILL).unwrap();
    eventually("the orphan is reaped", || stat(orphan).is_none());

    kill_process(first, Signal::TERM).unwrap();
    assert_eq!(container.exit_code(), Some(0));
}

#[test]
fn as_process_1_lock_passes_on_input_signals_and_the_exit_code() {
    if !is_possible(&CONTAINER) {
        return kit::skip("this host allows no PID namespace");
    }
    let site = Site::new(crate::PROGRAM, "init-job");
    let node = voting(lone_voter(&site));
    let mut container = Running::job(node.command_within(&CONTAINER, &lock(DRAINS)));
    assert_eq!(container.line(), "ready");

    for (signal, name) in [(Signal::TERM, "TERM"), (Signal::WINCH, "WINCH")] {
        kill_process(process_1_of(&container), signal).unwrap();
        assert_eq!(container.line(), name);
    }
    container.close_stdin();
    assert_eq!(container.exit_code(), Some(7));
}

#[test]
fn as_process_1_on_a_terminal_a_command_reads_it_and_gets_ctrl_c_once() {
    if !is_possible(&CONTAINER) {
        return kit::skip("this host allows no PID namespace");
    }
    let site = Site::new(crate::PROGRAM, "init-terminal");
    let mut node = site.node("n1");
    node.start();

    // A second signal would end the wait for this script, and terminate it.
    let script = "echo ready; sleep 2; echo finished";
    let container = CONTAINER.join(" ");
    let line = format!(
        "trap : INT; {container} \"$NODOSUM\" state set typed -; \
         {container} \"$NODOSUM\" watch --stop-timeout 60s -- sh -c '{script}'"
    );
    let mut terminal = on_a_terminal(&node, &line);
    let mut keyboard = terminal.child.stdin.take().unwrap();
    keyboard.write_all(b"word\n\x04").unwrap();
    while terminal.line().trim_end() != "ready" {}
    assert_eq!(node.text(&["state", "get", "typed", "--node=n1"]), "word\n");

    keyboard.write_all(b"\x03").unwrap();
    while !terminal.line().contains("finished") {}
}

#[test]
fn skip_if_held_hides_nothing_but_a_lease_that_is_held() {
    let site = Site::new(crate::PROGRAM, "lock-skip");
    let skip = ["lock", "job", "--skip-if-held", "--", "sh", "-c", "exit 75"];
    let mut node = lone_voter(&site).flags(&["--lease-time", "10m"]);
    node.start();
    let at_once = ["lock", "job", "--skip-if-held", "--no-wait", "--", "true"];
    assert_eq!(node.exit_code(&at_once), 69);
    // Without `--no-wait`, it gives up on the starting voter after five minutes.
    if std::env::var_os("NODOSUM_FULL").is_some() {
        assert_eq!(node.exit_code(&skip), 69);
    } else {
        kit::skip("the wait for a voter takes five minutes; `./run endurance` runs it");
    }
    drop(node);

    let node = voting(lone_voter(&site));
    assert_eq!(node.exit_code(&skip), 75);
    let holder = Running::job(node.command(&lock(WAITS)));
    holder.line();
    let output = node.client(&skip);
    assert!(output.status.success(), "{output:?}");
    assert!(output.stdout.is_empty() && output.stderr.is_empty());
}

fn uptime() -> f64 {
    let uptime = Duration::try_from(clock_gettime(ClockId::Boottime));
    uptime.unwrap().as_secs_f64()
}

fn read_json(reader: &mut BufReader<&UnixStream>) -> Value {
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap()
}

#[test]
fn leases_prints_the_holder_and_follows_it() {
    let site = Site::new(crate::PROGRAM, "lock-holder");
    let [n1, mut n2, mut n3] = site.three("local").map(|node| {
        node.text(&["wait", "--voting"]);
        node
    });
    let free = n1.client(&["leases", "job"]);
    assert_eq!((free.status.code(), free.stdout.len()), (Some(4), 0));
    let mut follower = Running::job(n1.command(&["leases", "job", "--follow"]));
    assert_eq!(follower.line(), "-");

    let mut holder = Running::job(n2.command(&lock("echo $NODOSUM_FENCE; cat")));
    let fence: u64 = holder.line().parse().unwrap();
    assert_eq!(follower.line(), "n2");
    assert_eq!(n1.text(&["leases", "job"]), "n2\n");
    assert_eq!(n1.json(&["leases", "job"])["fence"], fence);
    holder.close_stdin();
    assert_eq!(follower.line(), "-");

    n1.signal(Signal::STOP);
    assert_eq!(follower.line(), "?");
    n1.signal(Signal::CONT);
    assert_eq!(follower.line(), "-");

    n2.kill();
    n3.kill();
    assert_eq!(follower.line(), "?");
    assert_eq!(n1.exit_code(&["leases", "job"]), 69);
    drop(n1);
    assert_eq!(follower.exit_code(), Some(3));
}

#[test]
fn the_log_has_the_gain_of_a_lease_and_the_reason_for_its_loss() {
    let site = Site::new(crate::PROGRAM, "lock-log");
    let [n1, mut n2, mut n3] = site.three("local");

    // `nodosum lock` would end its job and release the lease before that expires. This client keeps
    // it.
    let mut stream = UnixStream::connect(site.short_path("n1.sock")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = json!({
        "version": 1, "command": "lock", "name": "job", "timeout_seconds": 60
    });
    writeln!(stream, "{request}").unwrap();
    let mut reader = BufReader::new(&stream);
    while read_json(&mut reader)["reply"] != "offer" {}
    writeln!(&stream, "{}", json!({ "request": "accept" })).unwrap();
    n2.kill();
    n3.kill();

    let find = |message: &str| n1.log().into_iter().find(|line| line["msg"] == message);
    eventually("the loss is logged", || find("lease lost").is_some());
    let gain = find("lease gained").unwrap();
    let loss = find("lease lost").unwrap();
    assert_eq!(gain["lease"], "job");
    assert_eq!(loss["fence"], gain["fence"]);
    assert!(loss["reason"].as_str().unwrap().contains("n2"), "{loss}");
}

#[test]
fn wait_voting_returns_when_a_voter_votes_and_at_once_on_other_nodes() {
    let site = Site::new(crate::PROGRAM, "lock-voting");
    let mut starting = lone_voter(&site).flags(&["--lease-time", "10m"]);
    starting.start();
    let output = starting.client(&["wait", "--voting", "--timeout", "100ms"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{error}");
    assert!(error.contains("not voting: it has just started"), "{error}");
    drop(starting);

    voting(
        site.node("n2")
            .flags(&["--voter", "n1", "--lease-time", "10m"]),
    );
    let node = voting(lone_voter(&site));
    node.text(&["lock", "job", "--no-wait", "--", "true"]);
}

#[test]
fn doctor_warns_of_two_voters_and_of_lists_that_differ() {
    let site = Site::new(crate::PROGRAM, "lock-doctor");
    let first = voting(lone_voter(&site));
    let flags = [
        "--profile",
        "local",
        "--voter",
        "n2,n3",
        "--seed",
        &first.quic,
    ];
    let second = voting(site.node("n2").flags(&flags));
    let nodes = [first, second];
    meshed(&nodes, TIMEOUT);

    for (node, expected) in nodes.iter().zip(["n2", "two voters"]) {
        eventually(expected, || {
            let report = node.client(&["doctor", "-o", "json"]).stdout;
            let report: Value = serde_json::from_slice(&report).unwrap();
            report["findings"].as_array().unwrap().iter().any(|it| {
                let text = it["told"].as_str().unwrap().to_lowercase();
                it["subject"] == "leases" && it["level"] == "warn" && text.contains(expected)
            })
        });
    }
}
