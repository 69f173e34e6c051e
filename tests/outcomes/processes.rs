//! Brings processes of the program into each state, and runs the [`commands`] there.

use std::{
    fs::{self, File},
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::process::Signal;

use crate::{
    CALL_TIMEOUT, LEASE_TIME, PROGRAM,
    commands::{self, Ended, Line, Shows},
    parallel::{TURN, call_each, play_each, start_together},
    state::{Roles, State},
    stops,
    table::{Claim, Fate, Outcome, Table},
};
use kit::{
    processes::{Node, Process, Site},
    wait::{TIMEOUT, for_a_while, poll, retry},
};

/// Notes its input in the journal. An input that begins with `hold` keeps it busy until the state
/// ends.
const WORKER: &str = r#"
input=$(head -c 100 | tr -d '\0')
echo "$input" >>journal
while [ "$input" = hold ] && [ -e held ]; do sleep 0.5; done
"#;

/// Plays with the program `caller` on the calling node, and `others` on the rest.
pub(crate) fn play(caller: &str, others: &str) -> Table {
    // The program has no streams.
    let states = State::all().filter(|it| *it != State::StoppingWithStream);
    let mut table = play_each(states, |state| {
        let site = Site::new(PROGRAM, "outcomes");
        let mut scene = start_together(|| Scene::start(&site, state, caller, others));
        scene.enter(state);
        let mut outcomes = scene.run_all(state);
        scene.learn_fates(state, &mut outcomes);
        outcomes
    });
    table.extend(stops::of_workers::play(caller, others));
    table
}

struct Scene<'a> {
    site: &'a Site,
    roles: Roles,
    nodes: Vec<Node<'a>>,
    workers: Mutex<Vec<Process>>,
}

impl<'a> Scene<'a> {
    fn start(site: &'a Site, state: State, caller: &str, others: &str) -> Self {
        for file in ["journal", "held", "denied"] {
            fs::write(site.path(file), "").unwrap();
        }

        let roles = state.roles();
        let profile = if state.needs_verdict() {
            "local"
        } else {
            "wan"
        };
        let mut nodes: Vec<Node<'_>> = Vec::new();
        for number in 1..=roles.nodes {
            let mut node = site
                .node(&format!("n{number}"))
                .flags(&["--profile", profile, "--voter", &roles.voters.join(",")])
                .flags(&["--lease-time", &format!("{LEASE_TIME:?}")])
                .flags(&["--max-connections", &roles.max_connections.to_string()])
                .flags(&["--leave-timeout", "10m", "--denied-file", "denied"]);
            node.set_program(if node.name == roles.caller {
                caller
            } else {
                others
            });
            if let Some(first) = nodes.first() {
                node.add_flags(&["--seed", &first.quic]);
            }
            node.start();
            nodes.push(node);
        }

        let scene = Self {
            site,
            roles,
            nodes,
            workers: Mutex::default(),
        };
        scene.start_workers(state);
        scene.await_healthy(state);
        scene
    }

    fn start_workers(&self, state: State) {
        self.peer().text(&["state", "set", "plain", "value"]);
        self.spawn(self.peer(), &["state", "hold", "held", "value"]);
        if state != State::WithoutApplication {
            for words in [
                "events --event work",
                "receive --app mail",
                "receive --app news",
                "answer --app work --parallel 1",
            ] {
                self.spawn_worker(self.peer(), words);
            }
        }
        for node in &self.nodes {
            if node.name != self.roles.peer && node.name != self.roles.caller {
                self.spawn(node, &["receive", "--app", "news"]);
            }
        }
    }

    fn await_healthy(&self, state: State) {
        let members = self.roles.nodes.to_string();
        for node in &self.nodes {
            node.text(&[
                "wait",
                "--members",
                &members,
                "--connected",
                "2",
                "--voting",
                "--timeout",
                "1m",
            ]);
            if node.name != self.roles.peer && node.name != self.roles.caller {
                self.await_apps(&node.name, &["news"]);
            }
        }
        if state != State::WithoutApplication {
            self.await_apps(self.roles.peer, &["mail", "news", "work"]);
        }
        poll("the caller has the peer's state", || {
            self.caller().exit_code(&["state", "get", "held"]) == 0
        });
    }

    fn await_apps(&self, node: &str, apps: &[&str]) {
        poll("the workers are listed", || {
            let listed = self.caller().member(node)["apps"].to_string();
            apps.iter().all(|app| listed.contains(app))
        });
    }

    fn node(&self, name: &str) -> &Node<'a> {
        self.nodes.iter().find(|it| it.name == name).unwrap()
    }

    fn node_mut(&mut self, name: &str) -> &mut Node<'a> {
        self.nodes.iter_mut().find(|it| it.name == name).unwrap()
    }

    fn caller(&self) -> &Node<'a> {
        self.node(self.roles.caller)
    }

    fn peer(&self) -> &Node<'a> {
        self.node(self.roles.peer)
    }

    fn third(&self) -> &Node<'a> {
        self.node(self.roles.third)
    }

    fn spawn(&self, node: &Node<'_>, args: &[&str]) {
        let child = node
            .command(args)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        self.workers.lock().push(Process(child.unwrap()));
    }

    fn spawn_worker(&self, node: &Node<'_>, words: &str) {
        let args = Vec::from_iter(words.split(' ').chain(["--", "sh", "-c", WORKER]));
        self.spawn(node, &args);
    }

    fn enter(&mut self, state: State) {
        let Roles {
            caller,
            peer,
            third,
            ..
        } = self.roles;
        match state {
            State::Healthy | State::WithoutApplication => {}
            // These do not last, so they begin right before the commands.
            State::Paused | State::JustCrashed => {}
            State::InHandler
            | State::InThread
            | State::InMain
            | State::InMainAfterClose
            | State::InWorker => unreachable!("no command runs in this state"),
            State::StoppingWithStream => unreachable!("the program has no streams"),
            State::FullInbox => {
                self.hold("request", peer, "work");
                self.fill_inboxes();
            }
            State::StoppingWithRequest => {
                self.hold("request", peer, "work");
                self.stop_peer();
            }
            State::StoppingWithMessage => {
                self.hold("send", peer, "mail");
                self.stop_peer();
            }
            State::Left => {
                self.peer().signal(Signal::TERM);
                self.await_gone(peer);
            }
            State::Dead => {
                self.node_mut(peer).kill();
                self.await_gone(peer);
            }
            State::Restarted => {
                self.workers.lock().clear();
                self.node_mut(peer).kill();
                self.node_mut(peer).start();
                self.start_workers(state);
                self.await_healthy(state);
            }
            State::Denied => {
                fs::write(self.site.path("denied"), format!("node {peer}\n")).unwrap();
                self.caller().text(&["reload"]);
                self.third().text(&["reload"]);
                self.await_gone(peer);
                // The caller may have taken the third node's roll while that still had the peer.
                poll("the caller misses nobody", || {
                    self.caller().status()["state_incomplete"].is_null()
                });
            }
            State::Unconnected => poll("the peer is unconnected", || {
                self.caller().member(peer)["connected"] == false
            }),
            State::CallerNotJoined => {
                self.signal_others(Signal::STOP);
                self.node_mut(caller).kill();
                self.node_mut(caller).start();
            }
            State::CallerCutOff => {
                // Closed ports bring the verdict sooner than silence. For the caller, it is the
                // same verdict.
                self.node_mut(peer).kill();
                self.node_mut(third).kill();
                self.await_gone(peer);
                self.await_gone(third);
            }
            State::CallerStopping => {
                self.spawn_worker(self.caller(), "answer --app job");
                self.await_apps(caller, &["job"]);
                self.hold("request", caller, "job");
                self.caller().signal(Signal::TERM);
                poll("the stop begins", || {
                    self.caller()
                        .events()
                        .iter()
                        .any(|it| it["event"] == "leaving")
                });
            }
            State::CallerLeft => {
                self.caller().text(&["leave"]);
                poll("the connections close", || {
                    self.caller().conns().iter().all(|it| it["state"] == "down")
                });
            }
        }
    }

    /// Keeps a worker busy with a request or a message of the third node.
    fn hold(&self, command: &str, to: &str, app: &str) {
        self.spawn(
            self.third(),
            &[
                command,
                "--to",
                to,
                "--app",
                app,
                "--timeout",
                "10m",
                "hold",
            ],
        );
        poll("the worker is busy", || self.has_run("hold"));
    }

    /// Sends large messages until one is not confirmed. A worker reads a few of them ahead.
    fn fill_inboxes(&self) {
        let mut payload = b"hold".to_vec();
        payload.resize(1 << 20, 0);
        fs::write(self.site.path("large"), payload).unwrap();

        thread::scope(|scope| {
            for app in ["mail", "news"] {
                scope.spawn(move || poll("the inbox is full", || !self.send_large(app)));
            }
        });
    }

    fn send_large(&self, app: &str) -> bool {
        self.caller()
            .command(&["send", "--to", self.roles.peer, "--app", app, "-"])
            .args(["--timeout", &format!("{CALL_TIMEOUT:?}")])
            .stdin(File::open(self.site.path("large")).unwrap())
            .output()
            .is_ok_and(|it| it.status.success())
    }

    fn stop_peer(&self) {
        self.peer().signal(Signal::TERM);
        poll("the caller hears of the stop", || {
            let member = self.caller().member(self.roles.peer);
            member["apps"] == serde_json::json!([]) || member["status"] == "left"
        });
    }

    fn await_gone(&self, node: &str) {
        poll("the member is gone", || {
            let member = self.caller().member(node);
            member["status"] != "alive"
                && member["status"] != "suspect"
                && member["connected"] != true
        });
    }

    fn signal_others(&self, signal: Signal) {
        self.peer().signal(signal);
        self.third().signal(signal);
    }

    fn has_run(&self, line: &str) -> bool {
        let journal = fs::read_to_string(self.site.path("journal")).unwrap();
        journal.lines().any(|it| it == line)
    }

    fn run_all(&mut self, state: State) -> Vec<Outcome> {
        let turn = TURN.lock();
        match state {
            State::Paused => self.peer().signal(Signal::STOP),
            State::JustCrashed => self.node_mut(self.roles.peer).kill(),
            _ => {}
        }

        let mut outcomes = Vec::from_iter(commands::LISTS.iter().map(|it| self.run(it)));
        outcomes.extend(call_each(turn, commands::OTHERS, |it| self.run(it)));

        for outcome in &mut outcomes {
            outcome.has_run = self.has_run(&outcome.call);
        }
        outcomes.extend(commands::LAST.iter().map(|it| self.run(it)));
        outcomes
    }

    fn run(&self, &(line, shows): &Line) -> Outcome {
        let call = format!("nodosum {line}");
        let timeout = format!("{CALL_TIMEOUT:?}");
        let args = Vec::from_iter(line.split(' ').map(|word| match word {
            "PEER" => self.roles.peer,
            "ADDRESS" => &self.peer().quic,
            "T" => &timeout,
            "WORK" => &call,
            word => word,
        }));

        let began = Instant::now();
        let mut child = self
            .caller()
            .command(&args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        if shows == Shows::LastView {
            for_a_while(CALL_TIMEOUT);
            child.kill().unwrap();
        }
        let output = child.wait_with_output().unwrap();

        let ended = Ended {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        };
        let has_waited = args.contains(&&*timeout) && began.elapsed() >= CALL_TIMEOUT;
        Outcome {
            result: ended.result(shows, self.roles.peer),
            claim: ended.claim(line, self.roles.peer),
            detail: format!("after {:.1?} {}", began.elapsed(), ended.stderr.trim()),
            has_waited,
            // The start of a process can take any time.
            is_slow: has_waited,
            has_run: false,
            fate: Fate::Unknown,
            call,
        }
    }

    fn learn_fates(&self, state: State, outcomes: &mut [Outcome]) {
        fs::remove_file(self.site.path("held")).unwrap();
        if matches!(state, State::Paused | State::CallerNotJoined) {
            self.signal_others(Signal::CONT);
        }

        // No event says that work will not run. What was held back needs this time to begin.
        if outcomes.iter().any(|it| it.claim == Claim::DidNotRun) {
            for_a_while(CALL_TIMEOUT);
        }

        for outcome in outcomes {
            let timeout = match outcome.claim {
                Claim::Accepted => TIMEOUT / 4,
                Claim::NoWork | Claim::Unsure | Claim::DidNotRun => Duration::ZERO,
            };
            if retry(timeout, || {
                if self.has_run(&outcome.call) {
                    Ok(())
                } else {
                    Err(())
                }
            })
            .is_ok()
            {
                outcome.fate = Fate::Ran;
            }
        }
    }
}

impl Drop for Scene<'_> {
    /// The directory of a failed test stays, and its workers must not wait there for ever.
    fn drop(&mut self) {
        let _ = fs::remove_file(self.site.path("held"));
    }
}
