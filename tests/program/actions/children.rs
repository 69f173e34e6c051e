//! The input, the output and the exit code of the programs that the commands start.

use std::{fs, process};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::actions::running::{
    GATE, LONG, await_exit_of, await_file, cluster, error_of, open_gate, program, with_input,
};
use kit::{
    nodes::id,
    processes::{Node, Running, Site},
    wait::{TIMEOUT, eventually},
};

fn request(node: &Node<'_>) -> process::Command {
    node.command(&[&["request", "--to", "n1", "--app", "job", "-"][..], &LONG].concat())
}

#[test]
fn a_command_gets_its_whole_input_although_its_client_is_killed() {
    let site = Site::new(crate::PROGRAM, "input-killed");
    let [n1] = cluster(&site, ["n1"]);

    // The sizes lie around that of a pipe, and at the limit of a message.
    for size in [0, 65_536, 65_537, 16 << 20] {
        let script = format!("test -p /dev/stdin && echo $$; {GATE}; cat > stored");
        let mut receive = Running::script(&n1, &["receive", "--app", "mail"], &script).ready();
        let payload: Vec<u8> = (0..251).cycle().take(size).collect();
        let send = [&["send", "--to", "n1", "--app", "mail", "-"][..], &LONG].concat();
        error_of(&with_input(n1.command(&send), &payload), 0);
        let pid = receive.line();

        receive.signal(Signal::KILL);
        assert_eq!(receive.exit_code(), None);
        open_gate(&site);

        await_exit_of(&pid);
        assert!(fs::read(site.path("stored")).unwrap() == payload, "{size}");
        fs::remove_file(site.path("gate")).unwrap();
    }
}

/// Returns the id of the process that writes the large input of the client's only run.
fn feeder_of(client: &Running) -> Option<String> {
    let threads = fs::read_dir(format!("/proc/{}/task", client.child.id())).unwrap();
    let children: String = threads
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("children")).ok())
        .collect();
    children
        .split_whitespace()
        .find(|pid| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|it| it == b"nd-feeder\n"))
        .map(str::to_owned)
}

#[test]
fn the_feeder_of_an_input_outlives_sigterm_and_its_death_is_a_failure() {
    if fs::metadata("/proc/thread-self/children").is_err() {
        return kit::skip("this system does not list the children of a process");
    }

    let site = Site::new(crate::PROGRAM, "input-feeder");
    let [n1] = cluster(&site, ["n1"]);
    let caller = program(&site, "caller", &n1);
    let jobs = caller.client("job").unwrap();

    for (signal, expected) in [(Signal::TERM, Some("1000000")), (Signal::KILL, None)] {
        let script = format!("echo > begun; {GATE}; wc -c");
        let answer = Running::script(&n1, &["answer", "--app", "job"], &script).ready();
        let reply = jobs.request_async(&id("n1"), vec![0; 1_000_000], TIMEOUT);
        await_file(&site, "begun");
        let feeder = feeder_of(&answer).unwrap();

        kill_process(Pid::from_raw(feeder.parse().unwrap()).unwrap(), signal).unwrap();
        if signal == Signal::KILL {
            await_exit_of(&feeder);
        }
        open_gate(&site);

        let reply = reply.unwrap().wait().map(String::from_utf8);
        let reply = reply.ok().map(Result::unwrap);
        assert_eq!(reply.as_deref().map(str::trim), expected);
        await_exit_of(&feeder);
        for file in ["begun", "gate"] {
            fs::remove_file(site.path(file)).unwrap();
        }
    }
}

#[test]
fn a_background_job_gets_the_whole_input_after_its_run_is_over() {
    let site = Site::new(crate::PROGRAM, "input-background");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("exec 3<&0; ({GATE}; wc -c >> sizes) <&3 >/dev/null 2>&1 &");
    let args = ["answer", "--app", "job", "--timeout", "1h", "--parallel=1"];
    let mut answer = Running::script(&n1, &args, &script).ready();

    // The second reply shows that the first job holds no place.
    for _ in 0..2 {
        error_of(&with_input(request(&n1), &vec![0; 1_000_000]), 0);
    }
    assert_eq!(answer.stop(), Some(0));
    open_gate(&site);

    let mut sizes = String::new();
    eventually("both jobs have read their input", || {
        sizes = fs::read_to_string(site.path("sizes")).unwrap_or_default();
        sizes.lines().count() == 2
    });
    assert_eq!(Vec::from_iter(sizes.split_whitespace()), ["1000000"; 2]);
}

#[test]
fn the_feeder_of_a_server_that_never_reads_ends_at_the_timeout_with_a_warning() {
    if fs::metadata("/proc/thread-self/children").is_err() {
        return kit::skip("this system does not list the children of a process");
    }

    let site = Site::new(crate::PROGRAM, "input-server");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("exec 3<&0; ({GATE}; echo > ended) <&3 >/dev/null 2>&1 &");
    let args = ["answer", "--app", "job", "--timeout", "5s"];
    let answer = Running::script(&n1, &args, &script).ready();

    error_of(&with_input(request(&n1), &vec![0; 1_000_000]), 0);
    answer.await_note("has not read the command's input");
    assert_eq!(feeder_of(&answer), None);

    open_gate(&site);
    await_file(&site, "ended");
}

#[test]
fn a_feeder_does_not_hold_the_log_of_its_client_open() {
    if fs::metadata("/proc/thread-self/children").is_err() {
        return kit::skip("this system does not list the children of a process");
    }

    let site = Site::new(crate::PROGRAM, "input-log");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("exec 3<&0; ({GATE}; echo > ended) <&3 >/dev/null 2>&1 &");
    let answer = Running::script(&n1, &["answer", "--app", "job"], &script).ready();
    error_of(&with_input(request(&n1), &vec![0; 1_000_000]), 0);

    let feeder = feeder_of(&answer).expect("the server has not read its input");
    let stderr = fs::read_link(format!("/proc/{feeder}/fd/2")).unwrap();
    assert_eq!(stderr.to_str(), Some("/dev/null"));

    open_gate(&site);
    await_file(&site, "ended");
}

#[test]
fn a_reply_includes_what_a_filter_writes_after_the_command_has_exited() {
    let site = Site::new(crate::PROGRAM, "output-filter");
    let [n1] = cluster(&site, ["n1"]);
    // `sort` writes only when its input ends, which is at the exit of the script.
    let script = "exec > >(sort); echo b; echo a";
    let answer = n1.command(&["answer", "--app", "job", "--", "bash", "-c", script]);
    let _answer = Running::start(answer).ready();

    for _ in 0..10 {
        assert_eq!(with_input(request(&n1), b"").stdout, b"a\nb\n");
    }
}

#[test]
fn a_reply_waits_for_a_filter_that_pauses() {
    let site = Site::new(crate::PROGRAM, "output-pause");
    let [n1] = cluster(&site, ["n1"]);
    let script = "exec > >(read -r line; echo $line; sleep 2; cat); echo a; echo b";
    let answer = n1.command(&["answer", "--app", "job", "--", "bash", "-c", script]);
    let _answer = Running::start(answer).ready();

    let reply = with_input(request(&n1), b"");
    error_of(&reply, 0);
    assert_eq!(reply.stdout, b"a\nb\n");
}

#[test]
fn only_a_server_that_keeps_the_output_open_fails_the_request_and_none_is_ended() {
    let site = Site::new(crate::PROGRAM, "output-server");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!(
        "read -r how; case $how in
            redirected) ({GATE}; echo > $how) >/dev/null & ;;
            inherited) ({GATE}; echo > $how) & ;;
        esac; echo $how"
    );
    let args = ["answer", "--app", "job", "--timeout", "5s"];
    let _answer = Running::script(&n1, &args, &script).ready();

    let reply = with_input(request(&n1), b"redirected\n");
    assert_eq!(reply.stdout, b"redirected\n");
    let error = error_of(&with_input(request(&n1), b"inherited\n"), 1);
    assert!(error.contains("still has its output open"), "{error}");

    open_gate(&site);
    await_file(&site, "redirected");
    await_file(&site, "inherited");
}

#[test]
fn the_error_of_a_command_does_not_wait_for_its_server_but_its_filter_finishes() {
    let site = Site::new(crate::PROGRAM, "output-failure");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!(
        "({GATE}; echo > ended) &
        exec > >(sort && echo > logged); echo line; echo bad >&2; exit 2"
    );
    let args = ["answer", "--app", "job", "--timeout", "1h", "--"];
    let answer = n1.command(&[&args[..], &["bash", "-c", &script]].concat());
    let _answer = Running::start(answer).ready();

    let error = error_of(&with_input(request(&n1), b""), 1);
    assert!(error.contains("exited with 2: bad"), "{error}");

    await_file(&site, "logged");
    open_gate(&site);
    await_file(&site, "ended");
}

#[test]
fn a_stop_ends_the_wait_for_the_output_of_a_server() {
    let site = Site::new(crate::PROGRAM, "output-stop");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("({GATE}; echo > ended) & echo $$ > pid");
    let args = ["answer", "--app", "job", "--timeout", "1h"];
    let args = [&args[..], &["--stop-timeout", "0s"]].concat();
    let mut answer = Running::script(&n1, &args, &script).ready();
    let mut caller = Running::start(request(&n1));
    await_exit_of(&await_file(&site, "pid"));

    assert_eq!(answer.stop(), Some(0));
    assert_eq!(caller.exit_code(), Some(1));

    open_gate(&site);
    await_file(&site, "ended");
}

#[test]
fn exit_codes_are_known_although_the_supervisor_ignores_sigchld() {
    let site = Site::new(crate::PROGRAM, "sigchld");
    let [n1] = cluster(&site, ["n1"]);
    let supervisor = ["bash", "-c", "trap '' CHLD; exec \"$@\"", "bash"];
    let args = ["answer", "--app", "job", "--", "sh", "-c", "exit $(cat)"];
    let _answer = Running::start(n1.command_within(&supervisor, &args)).ready();

    error_of(&with_input(request(&n1), b"0"), 0);
    let error = error_of(&with_input(request(&n1), b"3"), 1);
    assert!(error.contains("the command exited with 3"), "{error}");
}

#[test]
fn parallel_runs_take_turns_at_a_limit_on_tasks() {
    // The limit counts the tasks of the real user, and does not bind a process that has one of
    // these capabilities. The effective user stays, and with it the access to the files.
    let user = format!("--ruid={}", 1_000_000 + process::id());
    let limited = [
        "prlimit",
        "--nproc=8",
        "setpriv",
        &user,
        "--bounding-set=-sys_admin,-sys_resource",
    ];
    let probe = process::Command::new(limited[0])
        .args(&limited[1..])
        .arg("true")
        .status();
    if !geteuid().is_root() || !probe.is_ok_and(|it| it.success()) {
        return kit::skip("only root can become a user without other processes");
    }

    let site = Site::new(crate::PROGRAM, "task-limit");
    let [n1] = cluster(&site, ["n1"]);
    let args = ["receive", "--app", "mail", "--parallel", "16", "--", "cat"];
    let receive = Running::start(n1.command_within(&limited, &args)).ready();
    let sender = program(&site, "sender", &n1);
    let mail = sender.client("mail").unwrap();
    for number in 0..100 {
        mail.send(&id("n1"), format!("{number}\n"), TIMEOUT)
            .unwrap();
    }

    receive.await_note("the command cannot be run");
    let mut handled = Vec::new();
    eventually("all are handled", || {
        handled.extend(
            receive
                .stdout
                .try_iter()
                .map(|it| it.parse::<u32>().unwrap()),
        );
        handled.len() >= 100
    });
    handled.sort();
    assert_eq!(handled, Vec::from_iter(0..100));
}
