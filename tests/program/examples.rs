//! Runs the programs in `examples` as several processes, and kills some of them.

#![expect(
    clippy::disallowed_methods,
    reason = "tests wait against the real clock"
)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write as _,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use nodosum::{
    App, Identity, Node, Request,
    crossbeam_channel::{Receiver, bounded},
};
use rustix::process::Signal;

use kit::{
    ports::free_addr,
    processes::{Process, Site, lines_of, send_signal},
    wait::{TIMEOUT, eventually, for_a_while},
};

struct Program {
    child: Process,
    lines: Receiver<String>,
}

impl Program {
    /// Starts the example as the node `node`, and returns it with its address. The node uses a
    /// secret, unless the test has made a certificate for it.
    fn start(site: &Site, example: &str, node: &str, seed: Option<&str>) -> (Self, String) {
        Self::start_with(site, example, node, seed, &[])
    }

    fn start_with(
        site: &Site,
        example: &str,
        node: &str,
        seed: Option<&str>,
        environment: &[(&str, &str)],
    ) -> (Self, String) {
        let secret = site.path("secret");
        if !secret.exists() {
            fs::write(
                &secret,
                site.done(&["secret", "create", "--cluster", "demo"]),
            )
            .unwrap();
        }

        let built = Path::new(env!("CARGO_BIN_EXE_nodosum"));
        let binary = built.with_file_name("examples").join(example);
        assert!(binary.exists(), "run this first: cargo build --examples");
        let addr = free_addr().to_string();
        let mut command = Command::new(binary);
        if site.path(node).exists() {
            command.env("TLS_DIR", site.path(node));
        }
        let mut child = command
            .env("NODOSUM_SECRET", fs::read_to_string(secret).unwrap().trim())
            .env("TMPDIR", site.path(""))
            .envs(environment.iter().copied())
            .arg(node)
            .arg(&addr)
            .args(seed)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(Process)
            .unwrap();
        let lines = lines_of(child.stdout.take().unwrap());
        let program = Self { child, lines };
        assert_eq!(program.line(), format!("{node} at {addr}"));
        (program, addr)
    }

    fn three(site: &Site, example: &str) -> [Self; 3] {
        let (first, seed) = Self::start(site, example, "n1", None);
        let [second, third] =
            ["n2", "n3"].map(|node| Self::start(site, example, node, Some(&seed)).0);
        [first, second, third]
    }

    fn line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).unwrap()
    }

    /// Skips lines until one begins with `prefix`, and returns it.
    fn await_line(&self, prefix: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let line = self.lines.recv_deadline(deadline).expect(prefix);
            if line.starts_with(prefix) {
                return line;
            }
        }
    }

    fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    fn write(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Types Ctrl-D.
    fn close_input(&mut self) {
        self.child.stdin = None;
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Ends the program as a service manager does. It must end without an error.
    fn end(mut self) {
        self.signal(Signal::TERM);
        let status = self.child.await_exit();
        assert!(status.success(), "{status:?}");
    }
}

/// Starts a node in this process, which joins an example and answers the requests to its
/// application.
fn helper(
    site: &Site,
    name: &str,
    seed: &str,
    app: &str,
    handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
) -> (Node, App) {
    let secret = fs::read_to_string(site.path("secret")).unwrap();
    let identity = Identity::from_secret(&secret.trim().parse().unwrap(), &name.parse().unwrap());
    let builder = Node::builder(identity.unwrap()).seed(seed);
    let app = builder.register(app).unwrap();
    app.on_request(1, handler).unwrap();
    (builder.start().unwrap(), app)
}

#[test]
fn the_time_for_a_request_does_not_shrink_in_a_cluster_of_eight() {
    let site = Site::new(crate::PROGRAM, "eight");
    for (example, app, timeout) in [
        ("service", "greeter", Duration::from_secs(2)),
        ("greeter", "greeter", Duration::from_secs(6)),
        ("work_queue", "jobs", Duration::from_secs(60)),
    ] {
        let (mut caller, seed) = Program::start(&site, example, "n8", None);
        let helpers: Vec<(Node, App)> = (1..8)
            .map(|number| {
                helper(&site, &format!("n{number}"), &seed, app, move |request| {
                    let is_enough = request.deadline() > Instant::now() + timeout / 4;
                    Ok(format!("enough time: {is_enough}").into_bytes())
                })
            })
            .collect();
        for (_, app) in &helpers {
            app.wait_for_members(8, TIMEOUT).unwrap();
        }

        // The service asks by itself, and may have done so while the cluster was small.
        caller.lines.try_iter().for_each(drop);
        eventually(&format!("{example} leaves a handler enough time"), || {
            caller.write("15");
            caller.line().contains("enough time: true")
        });
    }
}

#[test]
fn a_service_reloads_its_certificate_and_leaves_gracefully() {
    let site = Site::new(crate::PROGRAM, "service");
    site.certify("n1");
    site.certify("n2");
    let (first, seed) = Program::start(&site, "service", "n1", None);
    let (second, _) = Program::start(&site, "service", "n2", Some(&seed));
    first.await_line("n2: hello n1");

    let certificate = site.path("n1").join("node.pem");
    let valid = fs::read(&certificate).unwrap();
    fs::write(&certificate, "not a certificate").unwrap();
    first.signal(Signal::HUP);
    let line = first.await_line("certificate ");
    assert!(line.starts_with("certificate not reloaded"), "{line}");

    fs::write(&certificate, valid).unwrap();
    first.signal(Signal::HUP);
    assert_eq!(first.await_line("certificate "), "certificate reloaded");
    first.await_line("n2: hello n1");

    second.end();
    first.await_line("n2 has left");
    first.end();
}

#[test]
fn a_service_fails_if_its_stop_gives_up_work() {
    let site = Site::new(crate::PROGRAM, "service-unfinished");
    let (mut service, seed) = Program::start(&site, "service", "n1", None);
    let (_node, app) = helper(&site, "n2", &seed, "greeter", |_| Ok(Vec::new()));
    let members = app.wait_for_members(2, TIMEOUT).unwrap();
    app.send_confirmed(&members[0], "nobody reads this", TIMEOUT)
        .unwrap();

    service.signal(Signal::TERM);
    assert_eq!(service.child.await_exit().code(), Some(1));
}

#[test]
fn the_other_examples_start_with_a_secret_and_meet() {
    let site = Site::new(crate::PROGRAM, "secret-examples");
    for (example, input, output) in [
        ("service", "", "n2: hello n1"),
        ("chat", "/me at lunch", "* n2 is at lunch"),
        (
            "registry",
            "add orders 10.0.0.7:80",
            "orders: [10.0.0.7:80]",
        ),
        ("shards", "", "working on shard-"),
    ] {
        let (mut first, seed) = Program::start(&site, example, "n1", None);
        let (mut second, _) = Program::start(&site, example, "n2", Some(&seed));
        second.write(input);
        first.await_line(output);
        first.kill();
        second.kill();
    }
}

#[test]
fn a_setting_that_was_not_changed_fails_the_program() {
    let site = Site::new(crate::PROGRAM, "setting");
    let (mut first, seed) = Program::start(&site, "setting", "n1", None);
    let (mut second, _) = Program::start(&site, "setting", "n2", Some(&seed));

    second.write(&"x".repeat(nodosum::MAX_STATE_BYTES));
    second.write("blue");
    first.await_line("n2 has set \"blue\"");

    second.close_input();
    assert!(!second.child.await_exit().success());
    first.close_input();
    assert!(first.child.await_exit().success());
}

/// Starts the example as `n1` and `n2`. The second gets `line` and the end of its input before its
/// seed can answer.
fn type_before_the_join(site: &Site, example: &str, line: &str) -> [Program; 2] {
    let (first, seed) = Program::start(site, example, "n1", None);
    first.signal(Signal::STOP);
    let (mut second, _) = Program::start(site, example, "n2", Some(&seed));
    second.write(line);
    second.close_input();
    for_a_while(Duration::from_millis(300));
    first.signal(Signal::CONT);
    [first, second]
}

#[test]
fn the_first_line_of_a_chat_reaches_the_others() {
    let site = Site::new(crate::PROGRAM, "chat");
    let [first, mut second] = type_before_the_join(&site, "chat", "hello");
    first.await_line("n2: hello");
    assert!(second.child.await_exit().success());
}

#[test]
fn the_first_write_to_a_cache_reaches_both_owners() {
    let site = Site::new(crate::PROGRAM, "cache-start");
    let [_first, second] = type_before_the_join(&site, "sharded_cache", "colour=red");
    assert_eq!(second.line(), "colour: 2 copies");
}

#[test]
fn a_cached_value_expires() {
    let site = Site::new(crate::PROGRAM, "cache-expiry");
    let environment = [("MAX_AGE_SECONDS", "1")];
    let (mut cache, _) = Program::start_with(&site, "sharded_cache", "n1", None, &environment);
    cache.write("colour=red");
    assert_eq!(cache.line(), "colour: 1 copies");
    eventually("the value expires", || {
        cache.write("colour");
        cache.line().starts_with("colour: not found")
    });
}

#[test]
fn a_feed_ends_cleanly_when_its_node_stops() {
    let site = Site::new(crate::PROGRAM, "feed");
    let (first, seed) = Program::start(&site, "feed", "n1", None);
    let (second, _) = Program::start(&site, "feed", "n2", Some(&seed));
    first.await_line("n2: tick");
    second.await_line("n1: tick");

    second.end();

    assert_eq!(first.await_line("n2: the feed"), "n2: the feed has ended");
    first.end();
}

#[test]
fn the_example_of_an_upload_stores_its_file() {
    let site = Site::new(crate::PROGRAM, "upload");
    fs::write(site.path("letter"), "Dear store").unwrap();

    let example = Path::new(crate::PROGRAM.path).with_file_name("examples/upload");
    let mut upload = Command::new(example);
    upload.arg(site.path("letter")).arg(site.path(""));
    assert!(upload.output().unwrap().status.success());
    assert_eq!(fs::read(site.path("client")).unwrap(), b"Dear store");
}

#[test]
fn the_manual_shows_the_code_of_the_example_for_tokio() {
    let manual = include_str!("../../docs/CALLS.md");
    let (_, rest) = manual.split_once("```rust\nasync fn").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    assert!(include_str!("../../examples/tokio/src/main.rs").contains(code));
}

const TUTORIAL: &str = include_str!("../../docs/TUTORIAL.md");

#[test]
fn the_tutorial_shows_the_whole_code_of_the_greeter() {
    let (_, rest) = TUTORIAL.split_once("```rust\n").unwrap();
    let (shown, _) = rest.split_once("```").unwrap();
    let example = include_str!("../../examples/greeter.rs");
    let (_, code) = example.split_once(")]\n\n").unwrap();
    assert_eq!(shown, code);
}

/// Plays each `console` block in the terminal that the text before it names.
#[test]
fn the_terminals_of_the_tutorial_show_what_it_says() {
    let site = Site::new(crate::PROGRAM, "tutorial");
    let greeter = Path::new(crate::PROGRAM.path).with_file_name("examples/greeter");
    let secret = Command::new(greeter)
        .arg("secret")
        .output()
        .expect("run this first: cargo build --examples");
    fs::write(site.path("secret"), secret.stdout).unwrap();

    let mut terminals = BTreeMap::new();
    // Free ports stand in for those of the tutorial.
    let mut addresses: BTreeMap<&str, String> = BTreeMap::new();
    let mut rest = TUTORIAL;
    while let Some((text, after)) = rest.split_once("```console\n") {
        let (_, name) = text.rsplit_once("**terminal ").unwrap();
        let (terminal, _) = name.split_once("**").unwrap();
        let (block, after) = after.split_once("```").unwrap();
        rest = after;

        let mut lines = block.lines().filter(|line| !line.starts_with("$ export"));
        if block.starts_with('$') {
            let args = lines.next().unwrap().strip_prefix("$ cargo run -q -- ");
            let args: Vec<&str> = args.unwrap().split(' ').collect();
            assert_eq!(lines.next().unwrap(), format!("{} at {}", args[0], args[1]));
            let seed = args.get(2).map(|seed| addresses[seed].as_str());
            let (program, address) = Program::start(&site, "greeter", args[0], seed);
            addresses.insert(args[1], address);
            terminals.insert(terminal, program);
        }
        play(terminals.get_mut(terminal).unwrap(), lines);
    }

    assert_eq!(terminals.len(), 3);
    for terminal in ["2", "3"] {
        assert!(
            terminals
                .get_mut(terminal)
                .unwrap()
                .child
                .await_exit()
                .success()
        );
    }
}

/// Types the input among `lines`, and expects the others as output.
fn play<'a>(program: &mut Program, lines: impl Iterator<Item = &'a str>) {
    let mut shown = Vec::new();
    let mut printed = Vec::new();
    for line in lines {
        if let Some(input) = line.strip_suffix("← you type this") {
            program.write(input.trim_end());
        } else if line == "^C" {
            // Tests that a shell runs in the background would ignore SIGINT, and so would their
            // children.
            program.kill();
        } else {
            shown.push(line);
            printed.push(program.line());
        }
    }

    // A node can learn of two members in either order.
    shown.sort_unstable();
    printed.sort_unstable();
    assert_eq!(printed, shown);
}

#[test]
fn a_work_queue_loses_no_job_with_a_worker() {
    let site = Site::new(crate::PROGRAM, "work-queue");
    let [mut first, second, mut third] = Program::three(&site, "work_queue");
    let is_by = |line: &str, node: &str| line.ends_with(node);
    // The first node has no other workers at the beginning.
    eventually("the third node works", || {
        first.write("15");
        let line = first.line();
        assert!(line.starts_with("15: 3 by "), "{line}");
        is_by(&line, "n3")
    });
    let jobs: Vec<u64> = (1_000_000_007..1_000_000_407).collect();
    for (number, job) in jobs.iter().enumerate() {
        first.write(&job.to_string());
        if number == 100 {
            third.kill();
        }
    }
    let done: BTreeSet<u64> = jobs
        .iter()
        .map(|_| first.line().split(':').next().unwrap().parse().unwrap())
        .collect();
    assert!(done.into_iter().eq(jobs), "each job has one result");
    first.end();
    second.end();
}

#[test]
fn a_work_queue_fails_if_a_job_was_not_done() {
    let site = Site::new(crate::PROGRAM, "work-undone");
    let (mut queue, seed) = Program::start(&site, "work_queue", "n1", None);
    let (sender, asked) = bounded(1);
    let _helper = helper(&site, "n2", &seed, "jobs", move |_| {
        let _ = sender.try_send(());
        Err("it has failed here too".to_owned())
    });
    eventually("a job is dispatched", || {
        queue.write("not a number");
        !asked.is_empty()
    });

    queue.signal(Signal::TERM);
    assert_eq!(queue.child.await_exit().code(), Some(1));
}

#[test]
fn a_sharded_cache_keeps_every_value_when_a_node_dies() {
    let site = Site::new(crate::PROGRAM, "sharded-cache");
    // No value expires, even on a busy host.
    let environment = [("MAX_AGE_SECONDS", "3600")];
    let (mut first, seed) = Program::start_with(&site, "sharded_cache", "n1", None, &environment);
    let [mut second, mut third] = ["n2", "n3"]
        .map(|node| Program::start_with(&site, "sharded_cache", node, Some(&seed), &environment).0);
    let mut owners = BTreeSet::new();
    eventually("all three keep values", || {
        for key in 0..20 {
            first.write(&format!("probe{key}=x"));
            first.line();
            first.write(&format!("probe{key}"));
            // The value is not found if two other owners have joined meanwhile.
            if let Some((_, owner)) = first.line().split_once(" from ") {
                owners.insert(owner.to_owned());
            }
        }
        owners.len() == 3
    });
    for key in 0..200 {
        first.write(&format!("key{key}=value {key}"));
        assert_eq!(first.line(), format!("key{key}: 2 copies"));
    }
    third.kill();
    for key in 0..200 {
        second.write(&format!("key{key}"));
        let line = second.line();
        assert!(
            line.starts_with(&format!("key{key}=value {key} from n")),
            "{line}"
        );
    }
    first.end();
    second.end();
}

#[test]
fn a_sharded_cache_hands_its_values_to_a_node_that_has_joined_since() {
    let site = Site::new(crate::PROGRAM, "cache-handover");
    let environment = [("MAX_AGE_SECONDS", "3600")];
    let (mut first, seed) = Program::start_with(&site, "sharded_cache", "n1", None, &environment);
    for key in 0..200 {
        first.write(&format!("key{key}=value {key}"));
        assert_eq!(first.line(), format!("key{key}: 1 copies"));
    }
    let (mut second, _) =
        Program::start_with(&site, "sharded_cache", "n2", Some(&seed), &environment);
    eventually("both keep values", || {
        first.write("probe=x");
        first.line() == "probe: 2 copies"
    });

    first.end();

    for key in 0..200 {
        second.write(&format!("key{key}"));
        assert_eq!(second.line(), format!("key{key}=value {key} from n2"));
    }
}

#[test]
fn a_timetable_goes_on_without_the_node_that_was_responsible() {
    let site = Site::new(crate::PROGRAM, "timetable");
    let mut programs = Program::three(&site, "timetable");
    let runs = |program: &Program| program.lines.try_iter().any(|line| line == "report");
    // The nodes first have to meet.
    let mut responsible = 3;
    eventually("one node is responsible", || {
        programs
            .iter()
            .for_each(|it| it.lines.try_iter().for_each(drop));
        for_a_while(Duration::from_secs(3));
        let all: Vec<usize> = (0..3).filter(|i| runs(&programs[*i])).collect();
        responsible = all.first().copied().unwrap_or(3);
        all.len() == 1
    });
    programs[responsible].kill();
    let mut others: Vec<Program> = programs.into_iter().collect();
    others.remove(responsible);
    eventually("another node takes over", || others.iter().any(runs));
    others.into_iter().for_each(Program::end);
}

#[test]
fn one_leader_at_a_time_counts_and_another_one_goes_on_when_it_stops() {
    let site = Site::new(crate::PROGRAM, "leader");
    let mut programs = Vec::from(Program::three(&site, "leader"));
    let mut counts = BTreeSet::new();
    // Returns the program that leads next.
    let mut next_leader = |programs: &[Program]| {
        let mut leader = None;
        eventually("one node leads", || {
            for (index, program) in programs.iter().enumerate() {
                for line in program.lines.try_iter() {
                    match line.parse::<u64>() {
                        Ok(count) => assert!(counts.insert(count), "{count} twice"),
                        Err(_) => leader = Some(index),
                    }
                }
            }
            leader.is_some()
        });
        leader.unwrap()
    };
    let first = next_leader(&programs);
    // The followers get their numbers from the leader.
    for program in &programs {
        while program.line().parse::<u64>().is_err() {}
    }
    programs[first].signal(Signal::STOP);
    let second = next_leader(&programs);
    assert_ne!(first, second);
    programs[first].signal(Signal::CONT);
    programs.remove(second).kill();
    next_leader(&programs);
    programs.into_iter().for_each(Program::end);
}
