//! `nodosum stream` and `nodosum accept`, with each other and with a Rust program.

use std::{
    fs,
    io::{self, ErrorKind, Read as _, Write as _},
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::{Command, Output, Stdio},
    thread,
};

use nodosum::errors::StreamError;
use ring::digest::{Context, SHA256};
use rustix::process::Signal;

use crate::actions::running::{
    GATE, await_exit_of, await_file, cluster, error_of, open_gate, program, restart, with_input,
};
use kit::{
    nodes::id,
    processes::{Node, Process, Running, Site},
    wait::{TIMEOUT, eventually},
};

/// Stores its input under the name `whole` whenever that ends, even if it ends with an error.
const STORE: &str = "echo $$ > pid; cat > part; mv part whole";

fn accept(node: &Node<'_>, flags: &[&str], script: &str) -> Running {
    let args = [&["accept", "--app", "job"], flags].concat();
    Running::script(node, &args, script).ready()
}

fn stream(node: &Node<'_>, to: &str) -> Command {
    let args = ["stream", "--app", "job", "--connect-timeout", "60s"];
    node.command(&[&args[..], &["--to", to]].concat())
}

fn type_into(job: &mut Running, text: &str) {
    let input = job.child.stdin.as_mut().unwrap();
    input.write_all(text.as_bytes()).unwrap();
}

/// Runs `command` with an input that does not end.
fn with_endless_input(mut command: Command) -> Output {
    let zeros = fs::File::open("/dev/zero").unwrap();
    command.stdin(zeros).output().unwrap()
}

/// Starts an upload to [`STORE`], and waits until its beginning is stored. Returns it with the
/// process id of the script.
fn begin_upload(site: &Site, from: &Node<'_>, to: &str) -> (Running, String) {
    let mut upload = Running::job(stream(from, to));
    type_into(&mut upload, "half\n");
    await_file(site, "part");
    (upload, await_file(site, "pid"))
}

#[test]
fn bytes_flow_both_ways_at_once_and_each_direction_has_its_own_end() {
    let site = Site::new(crate::PROGRAM, "stream-duplex");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let script = "echo $NODOSUM_KIND $NODOSUM_NAME $NODOSUM_FROM; cat; echo bye";
    let _accept = accept(&n1, &[], script);

    for node in [&n1, &n2] {
        let mut talk = Running::job(stream(node, "n1"));
        assert_eq!(talk.line(), format!("stream job {}", node.name));
        type_into(&mut talk, "$(touch injected)\n");
        assert_eq!(talk.line(), "$(touch injected)");

        talk.close_stdin();
        assert_eq!(talk.line(), "bye");
        assert_eq!(talk.exit_code(), Some(0));
    }
    assert!(!site.path("injected").exists());
}

#[test]
fn the_end_of_a_programs_direction_is_passed_on_while_the_input_goes_on() {
    let site = Site::new(crate::PROGRAM, "stream-half");
    let [n1] = cluster(&site, ["n1"]);
    let server = program(&site, "server", &n1);
    let app = server.register("job").unwrap();
    n1.text(&["wait", "--app", "job"]);

    // `socat` and inetd give a program one socket for both directions.
    let (mut socket, theirs) = UnixStream::pair().unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let theirs = OwnedFd::from(theirs);
    let mut command = stream(&n1, "server");
    command.stdin(theirs.try_clone().unwrap()).stdout(theirs);
    let mut on_socket = Process(command.spawn().unwrap());
    let mut peer = app.streams().recv_timeout(TIMEOUT).unwrap();
    peer.write_all(b"hello").unwrap();
    peer.finish();

    assert_eq!(io::read_to_string(&socket).unwrap(), "hello");
    socket.write_all(b"later").unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    assert_eq!(io::read_to_string(peer).unwrap(), "later");
    assert!(on_socket.await_exit().success());

    let mut on_pipes = Running::job(stream(&n1, "server"));
    let peer = app.streams().recv_timeout(TIMEOUT).unwrap();
    peer.finish();
    let end = on_pipes.stdout.recv_timeout(TIMEOUT).unwrap_err();
    assert!(end.is_disconnected());

    // The peer leaves these bytes unread.
    type_into(&mut on_pipes, "later");
    on_pipes.close_stdin();
    assert_eq!(peer.peek(&mut [0]).unwrap(), 1);
    drop(peer);
    assert_eq!(on_pipes.exit_code(), Some(1));
}

#[test]
fn a_program_gets_a_clean_end_only_from_a_command_that_succeeds() {
    let site = Site::new(crate::PROGRAM, "stream-program");
    let [n1] = cluster(&site, ["n1"]);
    // The output ends before the exit code is known.
    let accept = accept(&n1, &[], "exec >&-; exit $(cat)");
    let caller = program(&site, "caller", &n1);
    let jobs = caller.client("job").unwrap();
    let upload = |text: &str| {
        let mut stream = jobs.open_stream(&id("n1"), TIMEOUT).unwrap();
        stream.set_read_timeout(Some(TIMEOUT));
        stream.write_all(text.as_bytes()).unwrap();
        stream.finish_confirmed(TIMEOUT).unwrap();
        io::read_to_string(stream)
    };

    assert_eq!(upload("0").unwrap(), "");
    let error = upload("3").unwrap_err();
    let reset = StreamError::Reset { code: Some(5) };
    assert_eq!(StreamError::of(&error), Some(&reset));
    accept.await_note("stream job from caller: the command exited with 3");

    let error = error_of(&with_input(stream(&n1, "n1"), b"3"), 1);
    assert!(error.contains("has failed, or was killed"), "{error}");
}

#[test]
fn a_command_that_has_its_whole_input_goes_on_without_its_sender() {
    let site = Site::new(crate::PROGRAM, "stream-dropped");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("cat > part; {GATE}; mv part whole");
    let _accept = accept(&n1, &[], &script);
    let sender = program(&site, "sender", &n1);

    let jobs = sender.client("job").unwrap();
    let mut stream = jobs.open_stream(&id("n1"), TIMEOUT).unwrap();
    stream.write_all(b"all\n").unwrap();
    stream.finish_confirmed(TIMEOUT).unwrap();
    drop(stream);
    sender.shutdown(TIMEOUT);

    open_gate(&site);
    assert_eq!(await_file(&site, "whole"), "all");
}

#[test]
fn stream_exits_with_its_command_although_its_input_stays_open() {
    let site = Site::new(crate::PROGRAM, "stream-early");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let accept = accept(&n1, &["--verbose"], "read -r code; echo bye; exit $code");

    for node in [&n1, &n2] {
        let mut talk = Running::job(stream(node, "n1"));
        type_into(&mut talk, "0\n");
        assert_eq!(talk.line(), "bye");
        assert_eq!(talk.exit_code(), Some(0));
        let line = accept.await_note(&format!("stream job from {}: ok (", node.name));
        assert!(line.ends_with(", 2 B in, 4 B out)"), "{line}");
        let late = talk.child.stdin.as_mut().unwrap().write(b"late");
        assert_eq!(late.unwrap_err().kind(), ErrorKind::BrokenPipe);

        let mut talk = Running::job(stream(node, "n1"));
        type_into(&mut talk, "3\n");
        assert_eq!(talk.exit_code(), Some(1));
    }
}

#[test]
fn stream_fails_on_unread_input_although_its_input_stays_open() {
    let site = Site::new(crate::PROGRAM, "stream-early-unread");
    let [n1] = cluster(&site, ["n1"]);
    let server = program(&site, "server", &n1);
    let app = server.register("job").unwrap();

    let mut talk = Running::job(stream(&n1, "server"));
    type_into(&mut talk, "unread");
    let peer = app.streams().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(peer.peek(&mut [0]).unwrap(), 1);
    peer.finish();
    drop(peer);

    talk.await_note("wants no more");
    assert_eq!(talk.exit_code(), Some(1));
}

#[test]
fn without_to_stream_takes_a_node_that_has_the_application() {
    let site = Site::new(crate::PROGRAM, "stream-any");
    let [n1, n2, _n3] = cluster(&site, ["n1", "n2", "n3"]);
    let any = || with_input(n1.command(&["stream", "--app", "job"]), b"");
    eventually("nobody has it", || any().status.code() == Some(4));

    let _accept = accept(&n2, &[], "echo here");
    n1.text(&["wait", "--app", "job"]);
    for _ in 0..5 {
        assert_eq!(any().stdout, b"here\n");
    }
}

#[test]
fn without_to_a_refused_stream_goes_to_the_next_replica_with_all_its_bytes() {
    let site = Site::new(crate::PROGRAM, "stream-next");
    let [n1, n2, n3] = cluster(&site, ["n1", "n2", "n3"]);
    let any = |input: &[u8]| with_input(n1.command(&["stream", "--app", "job"]), input);

    // One replica is busy, and the caller's own node does not allow it.
    let busy = accept(&n2, &["--parallel", "1", "--when-busy", "refuse"], STORE);
    let _upload = begin_upload(&site, &n3, "n2");
    let _closed = accept(&n1, &["--from", "nobody"], "echo wrong");
    n1.text(&["wait", "--app", "job", "--count", "2"]);
    error_of(&any(b"lost"), 4);
    busy.await_note("leaves no place");

    let _open = accept(&n3, &[], "exec cat");
    n1.text(&["wait", "--app", "job", "--count", "3"]);
    let large: Vec<u8> = (0..251).cycle().take(6 << 20).collect();
    for size in [0, 1, 100 << 10, large.len()].repeat(3) {
        fs::write(site.path("input"), &large[..size]).unwrap();
        let input = fs::File::open(site.path("input")).unwrap();
        let mut command = n1.command(&["stream", "--app", "job"]);
        let output = command.stdin(input).output().unwrap();
        error_of(&output, 0);
        assert!(output.stdout == large[..size]);
    }
}

#[test]
fn without_to_a_stream_that_waits_goes_on_when_its_replica_stops() {
    let site = Site::new(crate::PROGRAM, "stream-next-late");
    let [n1, n2, n3] = cluster(&site, ["n1", "n2", "n3"]);
    let mut replicas = [&n2, &n3].map(|node| {
        let accept = accept(node, &["--parallel", "1"], "echo begun; exec cat");
        let blocker = Running::job(stream(&n1, &node.name));
        assert_eq!(blocker.line(), "begun");
        (accept, blocker)
    });
    n1.text(&["wait", "--app", "job", "--count", "2"]);

    // The input fills the window and the send queue, while the stream waits for a place.
    let large: Vec<u8> = (b'a'..=b'z').cycle().take(6 << 20).collect();
    fs::write(site.path("input"), &large).unwrap();
    let mut command = n1.command(&["stream", "--app", "job"]);
    command.stdin(fs::File::open(site.path("input")).unwrap());
    command.stdout(fs::File::create(site.path("output")).unwrap());
    let mut waiting = Process(command.spawn().unwrap());
    let has_it = |node: &Node<'_>| node.text(&["status", "-o", "json"]).contains("overloaded");
    eventually("the stream waits", || has_it(&n2) || has_it(&n3));

    if has_it(&n3) {
        replicas.reverse();
    }
    let [(first, _), (_, blocker_of_second)] = &mut replicas;
    first.signal(Signal::TERM);
    blocker_of_second.close_stdin();
    assert!(waiting.await_exit().success());
    assert!(fs::read(site.path("output")).unwrap() == [b"begun\n", &large[..]].concat());
}

#[test]
fn without_to_a_stream_whose_command_has_failed_is_not_repeated() {
    let site = Site::new(crate::PROGRAM, "stream-once");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let _accepts = [&n1, &n2].map(|node| accept(node, &[], "echo run >> runs; exit 3"));
    n1.text(&["wait", "--app", "job", "--count", "2"]);

    error_of(&with_input(n1.command(&["stream", "--app", "job"]), b""), 1);
    assert_eq!(await_file(&site, "runs"), "run");
}

/// A line of shell that waits until nobody reads its output. It reads no input.
const AWAIT_CLOSED_OUTPUT: &str =
    "python3 -c 'import select; p = select.poll(); p.register(1, 0); p.poll(300000)'";

#[test]
fn the_first_write_after_the_sender_has_gone_fails_and_the_whole_input_stays() {
    if kit::tools::find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "stream-gone");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("{AWAIT_CLOSED_OUTPUT}; wc -c > size; echo result && touch removed");
    let accept = accept(&n1, &[], &script);

    // The sizes end in the command's pipe, in the socket before it, and in the node.
    for size in [10, 300 << 10, 900 << 10] {
        let sender = program(&site, &format!("sender-{size}"), &n1);
        let jobs = sender.client("job").unwrap();
        let mut stream = jobs.open_stream(&id("n1"), TIMEOUT).unwrap();
        stream.write_all(&vec![0; size]).unwrap();
        drop(stream);
        assert_eq!(sender.shutdown(TIMEOUT).streams_lost, 0);

        let line = accept.await_note("got SIGPIPE");
        assert!(line.starts_with("warning"), "{line}");
        assert_eq!(await_file(&site, "size").trim(), size.to_string());
        assert!(!site.path("removed").exists());
    }
}

#[test]
fn an_interrupted_follower_frees_the_place_of_its_quiet_command() {
    if kit::tools::find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "stream-follower");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let script = format!("cat; echo begun; {AWAIT_CLOSED_OUTPUT}");
    let _accept = accept(&n1, &["--parallel", "1"], &script);

    for node in [&n1, &n2, &n1] {
        let mut follower = Running::job(stream(node, "n1"));
        follower.close_stdin();
        assert_eq!(follower.line(), "begun");
    }
}

#[test]
fn a_command_that_is_not_reading_is_terminated_when_its_input_is_cut() {
    for victim in ["stream", "sender", "receiver"] {
        let site = Site::new(crate::PROGRAM, &format!("stream-stuck-{victim}"));
        let [mut n1, mut n2] = cluster(&site, ["n1", "n2"]);
        let _accept = accept(&n1, &[], &format!("echo $$ > pid; {GATE}"));
        let mut upload = Running::job(stream(&n2, "n1"));
        let script = await_file(&site, "pid");
        // This is more than the pipes and sockets on the way hold.
        type_into(&mut upload, &"x".repeat(1_400 << 10));

        match victim {
            "stream" => upload.signal(Signal::KILL),
            "sender" => n2.kill(),
            _ => n1.kill(),
        }
        await_exit_of(&script);
    }
}

#[test]
fn the_hanging_streams_of_one_sender_leave_a_place_and_are_reported() {
    let site = Site::new(crate::PROGRAM, "stream-fair");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let _accept = accept(&n1, &["--parallel", "4"], "exec cat");
    let greedy = program(&site, "greedy", &n1);
    let jobs = greedy.client("job").unwrap();
    let hanging = Vec::from_iter((0..300).map(|_| jobs.open_stream(&id("n1"), TIMEOUT).unwrap()));

    eventually("the node reports it", || {
        n1.text(&["status", "-o", "json"])
            .contains("\"overloaded\"")
    });
    assert_eq!(with_input(stream(&n2, "n1"), b"mine").stdout, b"mine");
    hanging.iter().for_each(|stream| stream.reset(0));
}

#[test]
fn a_lone_sender_gets_both_of_two_places_and_a_free_one_goes_to_another_sender_first() {
    let site = Site::new(crate::PROGRAM, "stream-two");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let flags = ["--parallel", "2", "--from", "n2,other"];
    let accept = accept(&n1, &flags, "echo begun; exec cat");
    let mut both = [(); 2].map(|()| Running::job(stream(&n2, "n1")));
    for talk in &both {
        assert_eq!(talk.line(), "begun");
    }

    let other = program(&site, "other", &n1);
    let _third = Running::job(stream(&n2, "n1"));
    let jobs = other.client("job").unwrap();
    eventually("the third stream waits", || {
        n1.text(&["status", "-o", "json"]).contains("overloaded")
    });
    let mut later = jobs.open_stream(&id("n1"), TIMEOUT).unwrap();
    later.set_read_timeout(Some(TIMEOUT));
    // The offers keep their order, so this one has arrived when a later stream is refused.
    other.ping(&id("n1"), TIMEOUT).unwrap();
    error_of(&with_input(stream(&n1, "n1"), b""), 1);
    accept.await_note("refused n1");

    both[0].close_stdin();
    later.read_exact(&mut [0; 6]).unwrap();
}

#[test]
fn a_job_in_the_background_gets_the_whole_stream() {
    let site = Site::new(crate::PROGRAM, "stream-background");
    let [n1] = cluster(&site, ["n1"]);
    let script = "exec 3<&0; (cat > part; mv part whole) <&3 >/dev/null & echo $$ > pid";
    let _accept = accept(&n1, &[], script);

    let (mut upload, script) = begin_upload(&site, &n1, "n1");
    await_exit_of(&script);
    type_into(&mut upload, "rest\n");
    upload.close_stdin();

    assert_eq!(upload.exit_code(), Some(0));
    assert_eq!(await_file(&site, "whole"), "half\nrest");
}

#[test]
fn no_file_is_stored_if_any_of_the_four_processes_is_killed() {
    for victim in ["stream", "sender", "receiver", "accept"] {
        let site = Site::new(crate::PROGRAM, &format!("stream-kill-{victim}"));
        let [mut n1, mut n2] = cluster(&site, ["n1", "n2"]);
        let accept = accept(&n1, &[], STORE);
        let (mut upload, script) = begin_upload(&site, &n2, "n1");

        match victim {
            "stream" => upload.signal(Signal::KILL),
            "sender" => n2.kill(),
            "receiver" => n1.kill(),
            _ => accept.signal(Signal::KILL),
        }

        assert_ne!(upload.exit_code(), Some(0), "{victim}");
        await_exit_of(&script);
        assert!(!site.path("whole").exists(), "{victim}");
    }
}

#[test]
fn a_reader_that_survives_sigterm_or_leaves_the_group_sees_no_end_either() {
    if !kit::namespaces::has("setsid") {
        return kit::skip("setsid is not installed");
    }

    for victim in ["stream", "accept"] {
        let site = Site::new(crate::PROGRAM, &format!("stream-escape-{victim}"));
        let [n1] = cluster(&site, ["n1"]);
        // The first reader outlives the group, and reports how its wait has ended: 124 is a
        // timeout.
        let escaped = format!("echo > escaped; {GATE}; timeout 1 cat; echo $? > verdict");
        let script = format!("exec 3<&0; setsid sh -c '{escaped}' <&3 & trap '' TERM; {STORE}");
        let accept = accept(&n1, &[], &script);
        let (upload, script) = begin_upload(&site, &n1, "n1");
        await_file(&site, "escaped");

        match victim {
            "stream" => upload.signal(Signal::KILL),
            _ => accept.signal(Signal::KILL),
        }

        await_exit_of(&script);
        open_gate(&site);
        assert_eq!(await_file(&site, "verdict"), "124", "{victim}");
        assert!(!site.path("whole").exists(), "{victim}");
    }
}

#[test]
fn an_input_that_cannot_be_read_is_no_end() {
    let site = Site::new(crate::PROGRAM, "stream-unreadable");
    let [n1] = cluster(&site, ["n1"]);
    let accept = accept(&n1, &[], STORE);

    let directory = fs::File::open(site.path("")).unwrap();
    let error = error_of(&stream(&n1, "n1").stdin(directory).output().unwrap(), 1);
    assert!(error.contains("cannot read standard input"), "{error}");

    let line = accept.await_note("the peer reset the stream");
    assert!(!line.contains("warning"), "{line}");
    assert!(!site.path("whole").exists());
}

#[test]
fn a_timeout_or_a_stop_cuts_the_stream_although_the_command_then_exits_with_0() {
    let site = Site::new(crate::PROGRAM, "stream-stop");
    let [n1] = cluster(&site, ["n1"]);
    let script = format!("trap 'exit 0' TERM; cat; echo begun; {GATE}");

    let mut impatient = accept(&n1, &["--timeout", "1s"], &script);
    error_of(&with_input(stream(&n1, "n1"), b""), 1);
    impatient.await_note("the command timed out");
    assert_eq!(impatient.stop(), Some(0));

    let mut stopping = accept(&n1, &["--stop-timeout", "0s"], &script);
    let mut talk = Running::start(stream(&n1, "n1"));
    assert_eq!(talk.line(), "begun");
    assert_eq!(stopping.stop(), Some(0));
    assert_eq!(talk.exit_code(), Some(1));
}

#[test]
fn a_stop_lets_open_streams_finish_and_refuses_the_others() {
    let site = Site::new(crate::PROGRAM, "stream-drain");
    let [n1] = cluster(&site, ["n1"]);
    let mut accept = accept(&n1, &["--parallel", "1", "--stop-timeout", "5m"], STORE);
    let (mut upload, _) = begin_upload(&site, &n1, "n1");
    let mut waiting = Running::job(stream(&n1, "n1"));

    accept.signal(Signal::TERM);
    assert_eq!(waiting.exit_code(), Some(1));
    upload.close_stdin();

    assert_eq!(upload.exit_code(), Some(0));
    assert_eq!(accept.exit_code(), Some(0));
    assert_eq!(await_file(&site, "whole"), "half");
}

#[test]
fn a_side_that_reads_no_more_stops_the_writer_and_frees_the_command() {
    let site = Site::new(crate::PROGRAM, "stream-unread");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let flags = ["--parallel", "1"];

    let mut deaf = accept(&n1, &flags, "echo enough");
    for _ in 0..2 {
        let output = with_endless_input(stream(&n2, "n1"));
        assert!(error_of(&output, 1).contains("wants no more"));
        assert_eq!(output.stdout, b"enough\n");
    }
    assert_eq!(
        n2.text(&["stream", "--to", "n1", "--app", "job"]),
        "enough\n"
    );
    assert_eq!(deaf.stop(), Some(0));

    // `yes` never reads, so the news of the cut cannot reach it behind the input.
    let _endless = accept(&n1, &flags, "exec yes");
    for _ in 0..2 {
        let mut command = stream(&n2, "n1");
        command.stdin(fs::File::open("/dev/zero").unwrap());
        let mut talk = Process(command.stdout(Stdio::piped()).spawn().unwrap());
        talk.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        assert_eq!(talk.await_exit().code(), Some(1));
    }
}

#[test]
fn streams_beyond_parallel_wait_or_are_refused() {
    let site = Site::new(crate::PROGRAM, "stream-busy");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let script = "echo begun; cat";

    let mut refusing = accept(&n1, &["--parallel", "1", "--when-busy", "refuse"], script);
    let mut first = Running::job(stream(&n2, "n1"));
    assert_eq!(first.line(), "begun");
    for node in [&n1, &n2] {
        let error = error_of(&with_input(stream(node, "n1"), b""), 1);
        assert!(error.contains("is overloaded"), "{error}");
    }
    first.close_stdin();
    assert_eq!(first.exit_code(), Some(0));
    assert_eq!(refusing.stop(), Some(0));

    let _waiting = accept(&n1, &["--parallel", "3"], "exec cat");
    let caller = program(&site, "caller", &n1);
    let jobs = caller.client("job").unwrap();
    let streams = Vec::from_iter((0..300).map(|number| {
        let mut stream = jobs.open_stream(&id("n1"), TIMEOUT).unwrap();
        stream.set_read_timeout(Some(5 * TIMEOUT));
        write!(stream, "{number}").unwrap();
        stream.finish();
        // Streams can arrive in any order, and each keeps its turn until it is read.
        thread::spawn(move || io::read_to_string(stream).unwrap())
    }));
    for (number, reply) in streams.into_iter().enumerate() {
        assert_eq!(reply.join().unwrap(), number.to_string());
    }
}

#[test]
fn a_stream_that_nobody_may_take_is_refused_and_does_not_wait() {
    let site = Site::new(crate::PROGRAM, "stream-refused");
    let [n1, ops] = cluster(&site, ["n1", "ops-7"]);
    let is_refused = |node: &Node<'_>| {
        let error = error_of(&with_input(stream(node, "n1"), b""), 1);
        assert!(error.contains("has no application \"job\""), "{error}");
    };
    is_refused(&ops);

    let mut answer = Running::script(&n1, &["answer", "--app", "job"], "true").ready();
    is_refused(&ops);
    assert_eq!(answer.stop(), Some(0));

    let accept = accept(&n1, &["--from", "ci,ops-*"], "echo $NODOSUM_FROM >> runs");
    is_refused(&n1);
    accept.await_note("refused n1");
    error_of(&with_input(stream(&ops, "n1"), b""), 0);
    assert_eq!(await_file(&site, "runs"), "ops-7");
}

#[test]
fn the_built_in_echo_refuses_a_stream_instead_of_leaving_it_waiting() {
    let site = Site::new(crate::PROGRAM, "stream-echo");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);

    for node in [&n1, &n2] {
        let args = [
            "stream",
            "--app",
            "echo",
            "--to",
            "n1",
            "--connect-timeout",
            "60s",
        ];
        let mut stream = Running::job(node.command(&args));
        stream.await_note("has no application \"echo\" that takes this stream");
        assert_eq!(stream.exit_code(), Some(1));
    }
}

#[test]
fn accept_outlives_a_restart_of_its_node() {
    let site = Site::new(crate::PROGRAM, "stream-restart");
    let [mut n1] = cluster(&site, ["n1"]);
    let accept = accept(&n1, &[], STORE);
    let (mut upload, script) = begin_upload(&site, &n1, "n1");

    restart(&mut n1);
    assert_ne!(upload.exit_code(), Some(0));
    await_exit_of(&script);
    assert!(!site.path("whole").exists());

    accept.await_note("ready for streams");
    error_of(&with_input(stream(&n1, "n1"), b"all\n"), 0);
    assert_eq!(await_file(&site, "whole"), "all");
}

#[test]
fn a_paused_reader_stops_its_writer_and_delays_nobody_else() {
    let site = Site::new(crate::PROGRAM, "stream-paused");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let script = format!("read -r how; [ $how = fast ] || {{ {GATE}; }}; wc -c");
    let _accept = accept(&n1, &[], &script);

    let mut paused = Running::job(stream(&n2, "n1"));
    type_into(&mut paused, "slow\n");
    let input = paused.child.stdin.as_mut().unwrap();
    rustix::io::ioctl_fionbio(&*input, true).unwrap();
    let mut written = 0;
    // A whole stream beside it gives the bytes time to move on, if there is room for them.
    loop {
        let before = written;
        loop {
            match input.write(&[0; 64 << 10]) {
                Ok(count) => written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => panic!("{error}"),
            }
            assert!(written < 64 << 20, "nothing holds the writer back");
        }
        let beside = with_input(stream(&n2, "n1"), b"fast\nabc");
        assert_eq!(beside.stdout.trim_ascii(), b"3");
        if written == before {
            break;
        }
    }
    assert!(n2.asks("n1"));

    open_gate(&site);
    paused.close_stdin();
    assert_eq!(paused.line().trim(), written.to_string());
    assert_eq!(paused.exit_code(), Some(0));
}

fn peak_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|it| it.starts_with("VmHWM:")).unwrap();
    let kibibytes: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kibibytes << 10
}

#[test]
fn a_gigabyte_arrives_whole_within_64_mib_for_each_process() {
    if fs::metadata("/proc/self/status").is_err() {
        return kit::skip("this system does not report the memory of a process");
    }

    let site = Site::new(crate::PROGRAM, "stream-gigabyte");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let accept = accept(&n1, &[], "sha256sum");
    let mut upload = Running::job(stream(&n2, "n1"));

    let mut hash = Context::new(&SHA256);
    let mut block: Vec<u8> = (0..251).cycle().take(1 << 20).collect();
    for number in 0..1_024_u32 {
        block[..4].copy_from_slice(&number.to_le_bytes());
        hash.update(&block);
        let input = upload.child.stdin.as_mut().unwrap();
        input.write_all(&block).unwrap();
    }
    let mut peaks = vec![("stream", peak_bytes(upload.child.id()))];
    upload.close_stdin();

    let expected = data_encoding::HEXLOWER.encode(hash.finish().as_ref());
    assert_eq!(upload.line(), format!("{expected}  -"));
    assert_eq!(upload.exit_code(), Some(0));

    peaks.push(("sender", peak_bytes(n2.pid())));
    peaks.push(("receiver", peak_bytes(n1.pid())));
    peaks.push(("accept", peak_bytes(accept.child.id())));
    assert!(peaks.iter().all(|(_, peak)| *peak < 64 << 20), "{peaks:?}");
}

#[test]
fn runs_leave_no_process_behind_however_they_end() {
    if fs::metadata("/proc/thread-self/children").is_err() {
        return kit::skip("this system does not list the children of a process");
    }

    let site = Site::new(crate::PROGRAM, "stream-leaks");
    let [n1] = cluster(&site, ["n1"]);
    let accept = accept(&n1, &[], "echo begun; read -r code; exit $code");
    let count = |what: &str| {
        let dir = format!("/proc/{}/{what}", accept.child.id());
        fs::read_dir(dir).unwrap().count()
    };
    let before = (count("task"), count("fd"));

    for (line, code) in [("0\n", 0), ("1\n", 1)] {
        error_of(&with_input(stream(&n1, "n1"), line.as_bytes()), code);
    }
    let cut = Running::job(stream(&n1, "n1"));
    assert_eq!(cut.line(), "begun");
    drop(cut);

    // The thread of a run ends only when it has reaped the command and its sentry.
    eventually("all is freed", || (count("task"), count("fd")) == before);
}
