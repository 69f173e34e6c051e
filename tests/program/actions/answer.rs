//! `nodosum answer`, and the limits within which all commands run.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, PipeReader, Write as _},
    os::unix::net::{SocketAddr, UnixListener},
    process::{Command, Output},
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::Signal,
};
use serde_json::json;

use crate::actions::running::{
    GATE, LONG, await_exit_of, await_file, cluster, error_of, open_gate, program, restart,
    with_input,
};
use kit::{
    path::Path,
    ports::free_addr,
    processes::{Node, Process, Running, Site, send_signal},
    wait::{TIMEOUT, eventually, for_a_while},
};

fn request<'a>(to: &'a str, payload: &'a str) -> Vec<&'a str> {
    [&["request", "--to", to, "--app", "job", payload][..], &LONG].concat()
}

fn ask(node: &Node<'_>, to: &str, payload: &str) -> Output {
    node.client(&request(to, payload))
}

fn answer(node: &Node<'_>, flags: &[&str], script: &str) -> Running {
    Running::script(node, &[&["answer", "--app", "job"], flags].concat(), script).ready()
}

#[test]
fn requests_and_queries_get_the_output_of_the_command() {
    let site = Site::new(crate::PROGRAM, "answer-output");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let _answer = answer(
        &n2,
        &[],
        "echo $NODOSUM_KIND $NODOSUM_NAME $NODOSUM_FROM $#; cat",
    );

    let hostile = "$(touch owned); `touch owned`";
    assert_eq!(
        n1.text(&request("n2", hostile)),
        format!("request job n1 0\n{hostile}")
    );
    assert!(!site.path("owned").exists());

    // This is more than the pipes hold, so the command writes before it has read everything.
    let large: Vec<u8> = (0..=255).cycle().take(900_000).collect();
    let output = with_input(n1.command(&request("n2", "-")), &large);
    assert!(output.stdout == [b"request job n1 0\n", &large[..]].concat());

    let query = [&["query", "--app", "job", "second line"][..], &LONG].concat();
    assert_eq!(
        n1.text(&query),
        "NODE  OUTCOME     ANSWER\n\
         n1    no handler\n\
         n2    ok          query job n1 0\n\
         n2    ok          second line\n"
    );
}

#[test]
fn a_failure_reaches_the_sender_with_the_end_of_standard_error() {
    let site = Site::new(crate::PROGRAM, "answer-failure");
    let [n1] = cluster(&site, ["n1"]);
    let script = r"seq 100000 >&2; printf 'hint: unknown variant\n\033[31mbroken\n' >&2; exit 3";
    let answer = answer(&n1, &[], script);

    let error = error_of(&ask(&n1, "n1", ""), 1);
    assert!(
        error.starts_with("error: n1 answered with an error: the command exited with 3:\n"),
        "{error}"
    );
    assert!(
        error.ends_with("\n  100000\n  hint: unknown variant\n  \\u{1b}[31mbroken\n"),
        "{error}"
    );
    assert!(error.len() < 8_000);
    answer.await_note("warning: request job from n1: the command exited with 3 (");

    let report = n1.client(&[&["query", "--app", "job", "-o", "json"][..], &LONG].concat());
    let report: serde_json::Value = serde_json::from_slice(&report.stdout).unwrap();
    let error = "the command exited with 3: \u{1b}[31mbroken";
    assert_eq!(report["refused"], json!([{"node": "n1", "error": error}]));
}

#[test]
fn a_query_fails_with_a_node_that_is_named_or_that_strict_demands() {
    let site = Site::new(crate::PROGRAM, "answer-strict");
    let [ci, mut web1, web2] = cluster(&site, ["ci", "web1", "web2"]);
    let _good = answer(&web1, &[], "cat");
    let _picky = answer(&web2, &[], "grep good");
    for node in [&web1, &web2] {
        node.text(&["tags", "--set", "role=web"]);
    }
    eventually("ci knows the tags", || {
        let names = ci.client(&["members", "--tag", "role=web", "-o", "name"]);
        names.stdout == b"web1\nweb2\n"
    });
    let query = |words: &[&str]| ci.client(&[&["query", "--app", "job"], words, &LONG].concat());

    // `ci` does not have the application.
    assert!(query(&["good"]).status.success());
    let error = error_of(&query(&["bad"]), 1);
    assert_eq!(error, "error: the query failed on web2\n");
    assert!(
        query(&["good", "--tag=role=web", "--strict"])
            .status
            .success()
    );
    for flags in [
        ["--node=web1", "--node=web2"],
        ["--tag=role=web", "--strict"],
    ] {
        let error = error_of(&query(&[&["bad"], &flags[..]].concat()), 1);
        assert_eq!(error, "error: the query failed on web2\n");
    }
    error_of(&query(&["bad", "--node=web2"]), 4);

    // A reader such as `head` that has left does not turn a failure into a success.
    let unread: [&[&str]; 2] = [
        &["query", "--app", "job", "bad", "--strict"],
        &["send", "--app", "nobody", "--to", "web1"],
    ];
    for args in unread {
        let (_, output) = io::pipe().unwrap();
        let mut command = ci.command(&[args, &LONG].concat());
        error_of(&command.stdout(output).output().unwrap(), 1);
    }

    web1.kill();
    ci.await_event("member_dead", "web1", 1);
    assert!(query(&["good", "--tag=role=web"]).status.success());
    let error = error_of(&query(&["good", "--tag=role=web", "--strict"]), 1);
    assert_eq!(error, "error: the query failed on web1\n");
}

#[test]
fn a_handler_that_declines_fails_no_query_but_one_that_panics_does() {
    let site = Site::new(crate::PROGRAM, "answer-declines");
    let [n1] = cluster(&site, ["n1"]);
    let _answer = answer(&n1, &[], "cat");
    let later = program(&site, "later", &n1);
    let _handler = later
        .on_query_later("job", |query, _responder| {
            assert!(query.payload != b"poison", "on purpose");
        })
        .unwrap();
    let rust = program(&site, "rust", &n1);
    rust.on_query("job", |query| {
        assert!(query.payload != b"poison", "on purpose");
        None
    })
    .unwrap();
    n1.wait(3, 2, TIMEOUT);
    let query = |words: &[&str]| n1.client(&[&["query", "--app", "job"], words, &LONG].concat());

    let declined = query(&[]);
    assert!(String::from_utf8_lossy(&declined.stdout).contains("later  no answer"));
    error_of(&declined, 0);
    for words in ["--strict", "poison"] {
        let error = error_of(&query(&[words]), 1);
        assert_eq!(error, "error: the query failed on later, rust\n");
    }
}

#[test]
fn the_error_of_a_handler_fails_a_query_whatever_its_text() {
    let site = Site::new(crate::PROGRAM, "answer-texts");
    let [n1] = cluster(&site, ["n1"]);
    let _answer = answer(&n1, &[], "cat");
    let rust = program(&site, "rust", &n1);
    let _handler = rust
        .on_query_later("job", |query, responder| {
            responder.reply(Err(String::from_utf8(query.payload).unwrap()));
        })
        .unwrap();
    n1.wait(2, 1, TIMEOUT);

    for text in [
        "stopping",
        "no handler",
        "no answer",
        "the command was not run, because nodosum is stopping",
    ] {
        for flags in [&[][..], &["--strict"]] {
            let query = n1.client(&[&["query", "--app", "job", text], flags, &LONG].concat());
            assert_eq!(error_of(&query, 1), "error: the query failed on rust\n");
            assert!(String::from_utf8_lossy(&query.stdout).contains(text));
        }
    }
}

#[test]
fn a_query_fails_if_its_worker_is_killed_in_the_middle() {
    let site = Site::new(crate::PROGRAM, "answer-query-killed");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let _good = answer(&n1, &[], "true");
    let doomed = answer(&n2, &[], &format!("echo $$ > pid; {GATE}"));
    let mut query = Running::start(n1.command(&[&["query", "--app", "job"][..], &LONG].concat()));
    let pid = await_file(&site, "pid");

    doomed.signal(Signal::KILL);

    assert_eq!(query.exit_code(), Some(1));
    let table = query.rest().join("\n");
    assert!(table.contains("the application gave no reply"), "{table}");
    open_gate(&site);
    await_exit_of(&pid);
}

#[test]
fn a_message_to_the_name_of_an_answer_is_refused() {
    let site = Site::new(crate::PROGRAM, "answer-message");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let mut answer = answer(&n1, &[], "cat");
    let send = [&["send", "--to", "n1", "--app", "job", "sent\n"][..], &LONG].concat();

    for node in [&n1, &n2, &n2] {
        assert_eq!(node.exit_code(&send), 1);
        assert_eq!(node.text(&request("n1", "asked")), "asked");
    }

    assert_eq!(answer.stop(), Some(0));
    let receive = Running::script(&n1, &["receive", "--app", "job"], "cat").ready();
    n2.text(&send);
    assert_eq!(receive.line(), "sent");
}

#[test]
fn a_terminal_gets_no_control_characters_of_a_reply_and_a_pipe_gets_all() {
    let site = Site::new(crate::PROGRAM, "answer-terminal");
    let [n1] = cluster(&site, ["n1"]);
    let _answer = answer(&n1, &[], r"printf 'a\tb\n\033[2Jc'");
    assert_eq!(n1.text(&request("n1", "")), "a\tb\n\x1b[2Jc");

    let line = "\"$NODOSUM\" request --admin n1.sock --to n1 --app job --timeout 60s";
    let terminal = Command::new("script")
        .args(["-qec", line, "/dev/null"])
        .env("NODOSUM", crate::PROGRAM.path)
        .current_dir(site.path("."))
        .output();
    let Ok(terminal) = terminal else {
        return kit::skip("there is no script(1) to make a terminal");
    };
    let shown = String::from_utf8_lossy(&terminal.stdout);
    assert_eq!(shown, "a\tb\r\n\\u{1b}[2Jc\r\n");
}

#[test]
fn a_filter_with_two_values_for_one_tag_is_refused() {
    let site = Site::new(crate::PROGRAM, "two-tags");
    let [n1] = cluster(&site, ["n1"]);
    n1.text(&["tags", "--set", "a=1"]);

    for command in [&["members"][..], &["owners", "key"]] {
        let output = n1.client(&[command, &["--tag=a=2", "--tag=a=1"]].concat());
        assert_eq!(error_of(&output, 2), "error: tag \"a\" is given twice\n");
        n1.text(&[command, &["--tag=a=1", "--tag=a=1"]].concat());
    }
}

#[test]
fn only_a_strict_query_waits_for_a_suspect() {
    let site = Site::new(crate::PROGRAM, "answer-suspect");
    // With this profile, a member stays suspect for much longer than the test needs.
    let mut ci = site.node("ci").flags(&["--profile", "wan"]);
    ci.start();
    let mut web = site
        .node("web")
        .flags(&["--profile", "wan", "--seed", &ci.quic]);
    web.start();
    ci.wait(2, 1, TIMEOUT);
    let _here = answer(&ci, &[], "echo > \"$(cat)\"");
    let _there = answer(&web, &[], "true");
    web.signal(Signal::STOP);
    eventually("it is suspect", || ci.status_of("web") == "suspect");

    ci.text(&[&["query", "--app", "job", "lax"][..], &LONG].concat());
    let strict = [&["query", "--app", "job", "--strict", "strict"][..], &LONG].concat();
    let mut query = Running::start(ci.command(&strict));
    await_file(&site, "strict");
    for_a_while(Duration::from_millis(500));
    web.signal(Signal::CONT);

    assert_eq!(query.exit_code(), Some(0));
}

#[test]
fn a_script_reaches_a_relative_socket_from_another_directory() {
    let site = Site::new(crate::PROGRAM, "cd");
    if SocketAddr::from_pathname(site.path("n1.sock")).is_err() {
        return kit::skip("the path of the checkout is too long for the address of a socket");
    }
    let mut n1 = site.node("n1");
    n1.add_flags(&["--profile", "local", "--voter", "n1"]);
    n1.start();
    let program = env!("CARGO_BIN_EXE_nodosum");
    let script = format!("cd ca && '{program}' members -o name");

    for args in [&["watch"][..], &["lock", "job"]] {
        let flags = ["--admin", "n1.sock", "--", "sh", "-c", &script];
        let mut command = n1.command(&[args, &flags].concat());
        command.env_remove("NODOSUM_ADMIN");
        assert_eq!(Running::start(command).line(), "n1", "{args:?}");
    }
}

#[test]
fn a_command_that_hangs_is_killed_with_its_children() {
    let site = Site::new(crate::PROGRAM, "answer-hangs");
    let [n1] = cluster(&site, ["n1"]);
    let script = "trap '' TERM; sleep 600 & echo $! > child; wait";
    let _answer = answer(&n1, &["--timeout", "5s"], script);

    let error = error_of(&ask(&n1, "n1", ""), 1);
    assert!(
        error.contains("the command timed out after 5.0 s"),
        "{error}"
    );
    await_exit_of(&await_file(&site, "child"));
}

#[test]
fn a_command_that_floods_ignores_its_input_or_waits_harms_no_other() {
    let site = Site::new(crate::PROGRAM, "answer-harm");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!(
        "read -r what; case $what in
            flood) exec yes ;;
            wait) echo > waiting; {GATE} ;;
            server) ({GATE}; echo > served) >/dev/null & ;;
        esac; echo $what"
    );
    let _answer = answer(&n1, &["--max-output", "1024"], &script);
    let waiter = Running::start(n1.command(&request("n1", "wait")));
    await_file(&site, "waiting");

    let error = error_of(&ask(&n1, "n1", "flood"), 1);
    assert!(error.contains("the command wrote more than 1"), "{error}");
    let unread = [&b"deaf\n"[..], &[0; 500_000]].concat();
    assert_eq!(
        with_input(n1.command(&request("n1", "-")), &unread).stdout,
        b"deaf\n"
    );
    // The server keeps standard error open, but neither prevents the reply nor is ended by it.
    assert_eq!(n1.text(&request("n1", "server")), "server\n");

    open_gate(&site);
    assert_eq!(waiter.line(), "wait");
    await_file(&site, "served");
}

/// Starts `answer` with a log that is full, and that nobody reads.
fn answer_with_full_log(n1: &Node<'_>) -> (Process, BufReader<PipeReader>) {
    let (reader, writer) = io::pipe().unwrap();
    let filler = writer.try_clone().unwrap();
    let mut command = n1.command(&["answer", "--app", "job", "--", "true"]);
    let answer = Process(command.stderr(writer).spawn().unwrap());

    let mut log = BufReader::new(reader);
    let mut ready = String::new();
    log.read_line(&mut ready).unwrap();
    assert!(ready.starts_with("ready"), "{ready}");

    let mut fds = [PollFd::new(&filler, PollFlags::OUT)];
    while poll(&mut fds, Some(&Timespec::default())) == Ok(1) {
        (&filler).write_all(&[b'\n'; 4096]).unwrap();
    }
    (answer, log)
}

#[test]
fn a_log_that_nobody_reads_holds_up_neither_silent_runs_nor_the_stop() {
    let site = Site::new(crate::PROGRAM, "answer-unread-log");
    let [n1] = cluster(&site, ["n1"]);
    let (mut answer, _log) = answer_with_full_log(&n1);

    for _ in 0..3 {
        n1.text(&["request", "--to", "n1", "--app", "job", ""]);
    }
    send_signal(&answer, Signal::TERM);
    assert!(answer.await_exit().success());
}

#[test]
fn a_run_that_succeeds_in_silence_is_logged_only_on_request() {
    let site = Site::new(crate::PROGRAM, "answer-silent-runs");
    let [n1] = cluster(&site, ["n1"]);

    for (app, flags, first_line_ends) in [
        ("job", &[][..], "the disk is nearly full"),
        ("audited", &["--verbose"], "0 B in, 0 B out)"),
    ] {
        let args = [&["answer", "--app", app], flags].concat();
        let answer = Running::script(&n1, &args, "cat >&2").ready();
        for payload in ["", "the disk is nearly full"] {
            n1.text(&["request", "--to", "n1", "--app", app, payload]);
        }

        let line = answer.await_note("from n1: ok");
        assert!(line.ends_with(first_line_ends), "{line}");
    }
}

#[test]
fn only_the_allowed_nodes_make_the_command_run() {
    let site = Site::new(crate::PROGRAM, "answer-from");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let flags = ["--from", "n2", "--from-tag", "role=ci"];
    let answer = answer(&n1, &flags, "echo $NODOSUM_FROM >> runs");
    n1.text(&["tags", "--set", "role=ci"]);

    for node in [&n1, &n2] {
        let error = error_of(&ask(node, "n1", ""), 1);
        assert!(error.contains("is not allowed to ask \"job\""), "{error}");
        answer.await_note(&format!("refused {}", node.name));
    }
    assert_eq!(
        n2.exit_code(&[&["query", "--app", "job"][..], &LONG].concat()),
        4
    );

    n2.text(&["tags", "--set", "role=ci"]);
    eventually("the tag is seen", || {
        n1.member("n2")["tags"]["role"] == "ci"
    });
    n2.text(&request("n1", ""));
    assert_eq!(await_file(&site, "runs"), "n2");
}

#[test]
fn a_request_that_a_replica_does_not_allow_has_not_run_and_goes_to_the_next() {
    let site = Site::new(crate::PROGRAM, "answer-from-any");
    let [n1, n2, n3] = cluster(&site, ["n1", "n2", "n3"]);
    let wait_for =
        |count| n1.text(&[&["wait", "--app", "job", "--count", count][..], &LONG].concat());
    let request = |payload| n1.client(&[&["request", "--app", "job", payload][..], &LONG].concat());

    let _closed = answer(&n2, &["--from", "ci"], "true");
    wait_for("1");
    let error = error_of(&request("0"), 4);
    assert!(error.contains("is not allowed to ask \"job\""), "{error}");

    let _open = answer(&n3, &[], "exit $(cat)");
    wait_for("2");
    for _ in 0..5 {
        error_of(&request("0"), 0);
    }
    error_of(&request("3"), 1);
}

#[test]
fn a_request_that_expires_in_the_queue_is_never_run() {
    let site = Site::new(crate::PROGRAM, "answer-expires");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("echo $(cat) >> runs; {GATE}");
    let _answer = answer(&n1, &["--parallel", "1"], &script);
    let mut first = Running::start(n1.command(&request("n1", "first")));
    await_file(&site, "runs");

    let impatient = [
        "request",
        "--to",
        "n1",
        "--app",
        "job",
        "--timeout",
        "200ms",
        "second",
    ];
    assert_eq!(n1.exit_code(&impatient), 1);
    // Nothing shows that the command has learned of the expiry, so this leaves it ample time.
    for_a_while(Duration::from_secs(5));

    open_gate(&site);
    assert_eq!(first.exit_code(), Some(0));
    n1.text(&request("n1", "third"));
    assert_eq!(await_file(&site, "runs"), "first\nthird");
}

#[test]
fn an_expired_request_is_not_run_even_before_the_node_cancels_it() {
    let site = Site::new(crate::PROGRAM, "answer-late");
    let mock = site.node("mock");
    let listener = UnixListener::bind(site.short_path("mock.sock")).unwrap();
    let _answer = Running::script(
        &mock,
        &["answer", "--app", "job", "--parallel", "1"],
        "true",
    );
    let (mut stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("register"));

    writeln!(stream, "{}", json!({"reply": "done"})).unwrap();
    for (id, seconds) in [(1, 0), (2, 600)] {
        let call = json!({"reply": "request", "id": id, "from": "n1", "timeout_seconds": seconds, "payload_bytes": 0});
        writeln!(stream, "{call}").unwrap();
    }
    let reply: serde_json::Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(reply["id"], 2);
}

#[test]
fn a_callback_can_answer_a_query_of_its_own_node() {
    let site = Site::new(crate::PROGRAM, "answer-own");
    let [n1] = cluster(&site, ["n1"]);
    let node = program(&site, "rust", &n1);
    let echo = node.register("echo").unwrap();
    let peer = "n1".parse().unwrap();
    let _handler = node
        .on_query_later("job", move |_, responder| {
            echo.request_then(&peer, "hello", TIMEOUT, move |reply| {
                responder.reply(Ok(reply.unwrap()))
            })
            .unwrap();
        })
        .unwrap();

    let filter = nodosum::QueryFilter::all().node(node.id().clone());
    let mut answers = node.query("job", Vec::new(), filter, TIMEOUT).unwrap();
    assert_eq!(answers.next().unwrap().1, b"hello");
}

#[test]
fn sigterm_frees_the_name_and_lets_a_running_command_finish() {
    let site = Site::new(crate::PROGRAM, "answer-term");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("echo > started; {GATE}; echo old");
    let mut old = answer(&n1, &["--stop-timeout", "60s"], &script);
    let caller = Running::start(n1.command(&request("n1", "")));
    await_file(&site, "started");

    let taken = n1.client(&["answer", "--app", "job", "--", "true"]);
    assert!(error_of(&taken, 5).contains("already registered"));

    old.signal(Signal::TERM);
    eventually("the name is free", || {
        n1.member("n1")["apps"] == json!(["echo"])
    });
    let _new = answer(&n1, &[], "echo new");
    assert_eq!(n1.text(&request("n1", "")), "new\n");

    open_gate(&site);
    assert_eq!(caller.line(), "old");
    assert_eq!(old.exit_code(), Some(0));
}

#[test]
fn the_stop_timeout_ends_a_running_command_and_tells_its_sender() {
    let site = Site::new(crate::PROGRAM, "answer-overdue");
    let [n1] = cluster(&site, ["n1"]);
    let mut answer = answer(
        &n1,
        &["--stop-timeout", "100ms"],
        "echo $$ > pid; exec sleep 600",
    );
    let caller = Running::start(n1.command(&request("n1", "")));
    let pid = await_file(&site, "pid");

    assert_eq!(answer.stop(), Some(0));
    caller.await_note("the command was terminated, because nodosum is stopping");
    await_exit_of(&pid);
}

#[test]
fn a_killed_client_leaves_nothing_registered() {
    let site = Site::new(crate::PROGRAM, "answer-killed");
    let [n1] = cluster(&site, ["n1"]);
    let answer = answer(&n1, &[], &format!("echo $$ > pid; {GATE}"));
    let caller = Running::start(n1.command(&request("n1", "")));
    let pid = await_file(&site, "pid");

    answer.signal(Signal::KILL);
    caller.await_note("the application gave no reply");
    open_gate(&site);
    await_exit_of(&pid);
    eventually("the application and the query are gone", || {
        let query = n1.client(&["query", "--app", "job"]).stdout;
        n1.member("n1")["apps"] == json!(["echo"])
            && String::from_utf8_lossy(&query).contains("no handler")
    });
}

#[test]
fn it_waits_for_the_node_and_outlives_its_restarts() {
    let site = Site::new(crate::PROGRAM, "answer-restart");
    let mut n1 = site.node("n1");
    let answer = Running::script(&n1, &["answer", "--app", "job"], "cat");
    answer.await_note("warning: cannot reach a node at n1.sock: not found; trying again");

    n1.start();
    answer.await_note("ready for");
    assert_eq!(n1.text(&request("n1", "one")), "one");

    restart(&mut n1);
    answer.await_note("ready for");
    assert_eq!(n1.text(&request("n1", "two")), "two");

    n1.kill();
    n1.start();
    answer.await_note("ready for");
    assert_eq!(n1.text(&request("n1", "three")), "three");
}

#[test]
fn each_request_runs_once_on_a_path_with_loss_and_delay() {
    let site = Site::new(crate::PROGRAM, "answer-loss");
    let addr = free_addr();
    let path = Path::to(addr);
    let mut n1 = site
        .node("n1")
        .flags(&["--advertise", &path.addr.to_string()]);
    n1.add_flags(&[
        "--gossip-advertise",
        &format!("{}:{}", addr.ip(), addr.port() + 1),
    ]);
    n1.bind(&addr.to_string());
    n1.start();
    n1.quic = path.addr.to_string();
    let _answer = answer(&n1, &[], "echo >> runs; cat");
    let caller = program(&site, "caller", &n1);
    let app = caller.register("job").unwrap();

    path.set_delay(Duration::from_millis(20));
    path.set_loss(10);
    path.take_largest();
    let to = "n1".parse().unwrap();
    let pending: Vec<_> = (0..20)
        .map(|byte| app.request_async(&to, [byte; 10_000], TIMEOUT).unwrap())
        .collect();
    for (byte, reply) in (0..).zip(pending) {
        assert!(reply.wait().unwrap() == [byte; 10_000]);
    }
    assert!(path.take_largest() > 1_000, "the requests took the path");
    assert_eq!(fs::read(site.path("runs")).unwrap().len(), 20);
}

#[test]
fn no_child_gets_the_secrets_of_the_cluster() {
    let site = Site::new(crate::PROGRAM, "secrets");
    let mut n1 = site
        .node("n1")
        .flags(&["--voter", "n1", "--lease-time", "5s"]);
    n1.start();
    n1.text(&[&["wait", "--voting"][..], &LONG].concat());

    let commands: [&[&str]; 6] = [
        &["lock", "job"],
        &["watch"],
        &["state", "hold", "key", "value"],
        &["answer", "--app", "job"],
        &["receive", "--app", "mail"],
        &["events"],
    ];
    let mut running = Vec::new();
    for args in commands {
        let script = format!("env > {0}.new; mv {0}.new {0}.env", args[0]);
        let mut command = n1.command(&[args, &["--", "sh", "-c", &script]].concat());
        for name in [
            "NODOSUM_SECRET",
            "NODOSUM_SECRET_FILE",
            "NODOSUM_TOKEN",
            "NODOSUM_TOKENS",
        ] {
            command.env(name, "hush");
        }
        command.env("NODOSUM_OTHER", "kept");
        running.push(Running::start(command));
    }
    for waiting in &running[3..] {
        waiting.await_note("ready for");
    }
    n1.text(&request("n1", ""));
    n1.text(&[&["send", "--to", "n1", "--app", "mail"][..], &LONG].concat());
    n1.text(&["event", "anything"]);

    for args in commands {
        let environment = await_file(&site, &format!("{}.env", args[0]));
        assert!(environment.contains("NODOSUM_OTHER=kept"), "{args:?}");
        assert!(!environment.contains("=hush"), "{args:?}");
    }
}

#[test]
fn what_can_never_work_fails_at_once() {
    let site = Site::new(crate::PROGRAM, "answer-refused");
    let [n1] = cluster(&site, ["n1"]);
    let cases: [(&[&str], i32, &str); 9] = [
        (
            &["watch", "--timeout", "0s", "--", "true"],
            2,
            "more than 0",
        ),
        (&["events", "--event", "a b"], 2, "1 to 64 letters"),
        (
            &["answer", "--app", "job", "--", "no-such-program"],
            127,
            "not found in PATH",
        ),
        (
            &["watch", "--", "./n1/ca.pem"],
            127,
            "cannot run ./n1/ca.pem",
        ),
        (
            &["answer", "--app", "a b", "--", "true"],
            2,
            "is not an application name",
        ),
        (
            &["answer", "--app", "clock", "--", "true"],
            5,
            "already registered",
        ),
        (&["watch", "--lease", "job"], 5, "voter"),
        (&["state", "hold", "a\nb", "value"], 2, "key"),
        (&["events", "--from", "n1"], 2, "COMMAND"),
    ];
    for (args, code, text) in cases {
        let mut command = Running::start(n1.command(args));
        command.await_note(text);
        assert_eq!(command.exit_code(), Some(code), "{args:?}");
    }
}

#[test]
fn a_node_that_is_too_old_is_named_as_the_cause() {
    let site = Site::new(crate::PROGRAM, "answer-old");
    let old = site.node("old");
    let listener = UnixListener::bind(site.short_path("old.sock")).unwrap();
    let commands: [&[&str]; 7] = [
        &["watch"],
        &["answer", "--app", "job", "--", "true"],
        &["receive", "--app", "mail"],
        &["events", "--", "true"],
        &["state", "list"],
        &["state", "delete", "key"],
        &["state", "hold", "key", "value"],
    ];
    for args in commands {
        let mut command = Running::start(old.command(args));
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream)
            .read_line(&mut String::new())
            .unwrap();
        let message = "request: unknown variant `x`, expected one of `members`";
        let reply = json!({"reply": "error", "exit": "usage", "message": message, "hint": null});
        writeln!(stream, "{reply}").unwrap();

        command.await_note("the node has an earlier version");
        assert_eq!(command.exit_code(), Some(2), "{args:?}");
    }
}
