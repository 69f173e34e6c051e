//! Runs the real program in separate processes. `nodosum tls` creates the certificates, `nodosum
//! run` starts nodes, and tests control them with the command line.
//!
//! Systems limit the length of a socket's path. So all processes run in the test's directory and
//! use short, relative paths.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant, SystemTime},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::{
    ports::free_addr,
    wait::{TIMEOUT, eventually, within},
};

/// The pause between two checks of a condition.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// Where cargo has put the program. Cargo tells this only to the tests and benchmarks of the package `nodosum`.
#[derive(Debug, Clone, Copy)]
pub struct Program {
    /// `env!("CARGO_BIN_EXE_nodosum")`
    pub path: &'static str,
    /// `env!("CARGO_TARGET_TMPDIR")`
    pub scratch: &'static str,
}

/// A directory with the certificate authority of a test's cluster. All processes of the test run
/// there.
pub struct Site {
    program: Program,
    dir: PathBuf,
    pub cluster: String,
}

impl Site {
    pub fn new(program: Program, cluster: &str) -> Self {
        // Two tests of one process may choose the same name.
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Relaxed);
        let dir =
            Path::new(program.scratch).join(format!("{cluster}-{}-{number}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .unwrap();
        let site = Self {
            program,
            dir,
            cluster: cluster.to_owned(),
        };
        site.done(&["tls", "ca", "create", "--cluster", cluster, "--out", "ca"]);
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the path relative to the working directory of the test, where it can. Sockets need a short path.
    pub fn short_path(&self, name: &str) -> PathBuf {
        let path = self.path(name);
        match path.strip_prefix(std::env::current_dir().unwrap()) {
            Ok(relative) => relative.to_owned(),
            Err(_) => path,
        }
    }

    /// Returns the directory and does not delete it, so that somebody can read its logs.
    pub fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.dir)
    }

    /// Creates a certificate for `node` in a directory with the same name.
    pub fn certify(&self, node: &str) {
        self.done(&[
            "tls", "cert", "create", "--ca", "ca", "--node", node, "--out", node,
        ]);
    }

    /// Prepares a command that runs the program with `args`. Removes environment variables that
    /// would change the program's behaviour. `within` contains words to put before the program's
    /// name, such as `ip netns exec NAME`.
    fn command(&self, within: &[String], args: &[&str]) -> Command {
        let binary = self.program.path.to_owned();
        let mut words = within.iter().chain([&binary]);
        let mut command = Command::new(words.next().unwrap());
        command
            .args(words)
            .args(args)
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        for (name, _) in std::env::vars() {
            if name.starts_with("NODOSUM_") || name == "RUST_LOG" {
                command.env_remove(name);
            }
        }
        command
    }

    pub fn run(&self, args: &[&str]) -> Output {
        self.command(&[], args).output().unwrap()
    }

    /// Runs a command that must succeed. Returns its output.
    pub fn done(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Prepares a node with a certificate, but does not start it.
    pub fn node(&self, name: &str) -> Node<'_> {
        if !self.path(name).exists() {
            self.certify(name);
        }
        Node {
            site: self,
            name: name.to_owned(),
            within: Vec::new(),
            bind: None,
            gossip_bind: None,
            flags: Vec::new(),
            filter: None,
            child: None,
            quic: String::new(),
            gossip: String::new(),
        }
    }

    /// Starts `n1` to `n3` with `n1` as the seed of the others, and waits until all are connected.
    pub fn three(&self, profile: &str) -> [Node<'_>; 3] {
        let voters = ["--voter", "n1,n2,n3"];
        let mut first = self.node("n1").flags(&["--profile", profile]);
        first.add_flags(&voters);
        first.start();
        let seed = first.quic.clone();
        let others = ["n2", "n3"].map(|name| {
            let flags = ["--profile", profile, "--seed", seed.as_str()];
            let mut node = self.node(name).flags(&flags).flags(&voters);
            node.start();
            node
        });
        let [second, third] = others;
        let nodes = [first, second, third];
        meshed(&nodes, TIMEOUT);
        nodes
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // If a test fails, its logs stay on the disk to explain the failure.
        if !thread::panicking() && !self.dir.as_os_str().is_empty() {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// A node in its own process. Dropping it kills the process.
pub struct Node<'site> {
    site: &'site Site,
    pub name: String,
    /// The words before the program's name in the command, such as `ip netns exec NAME`.
    within: Vec<String>,
    /// The address for QUIC. `None` means a new port at each start.
    bind: Option<String>,
    gossip_bind: Option<String>,
    flags: Vec<String>,
    filter: Option<String>,
    child: Option<Child>,
    pub quic: String,
    pub gossip: String,
}

impl Node<'_> {
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.add_flags(flags);
        self
    }

    pub fn add_flags(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
    }

    pub fn within(mut self, words: &[&str]) -> Self {
        self.within = words.iter().map(|&word| word.to_owned()).collect();
        self
    }

    /// Sets the filter for the log, in the syntax of `RUST_LOG`.
    pub fn filter(mut self, filter: &str) -> Self {
        self.filter = Some(filter.to_owned());
        self
    }

    /// Sets the value of `--bind`. An empty value omits the flag, so that a configuration file can name the address.
    pub fn bind(&mut self, bind: &str) {
        self.bind = Some(bind.to_owned());
        self.gossip_bind = None;
    }

    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let ports = self.file("ports");
        let _ = fs::remove_file(self.site.path(&ports));
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.site.path(&self.file("log")))
            .unwrap();
        let admin = self.file("sock");
        let free = free_addr().to_string();
        let bind = self.bind.as_ref().unwrap_or(&free);
        let mut args = vec!["run", "--tls-dir", &self.name];
        if !bind.is_empty() {
            args.extend(["--bind", bind]);
        }
        args.extend(["--admin", &admin, "--ports-file", &ports]);
        args.extend(["--log-format", "json"]);
        if let Some(bind) = &self.gossip_bind {
            args.extend(["--gossip-bind", bind]);
        }
        args.extend(self.flags.iter().map(String::as_str));
        let mut command = self.site.command(&self.within, &args);
        if let Some(filter) = &self.filter {
            command.env("RUST_LOG", filter);
        }
        self.child = Some(command.stdout(Stdio::null()).stderr(log).spawn().unwrap());
    }

    /// Starts the process and waits until it has opened its ports.
    pub fn start(&mut self) {
        self.spawn();
        let ports = self.site.path(&self.file("ports"));
        let name = self.name.clone();
        let deadline = Instant::now() + TIMEOUT;
        while !ports.exists() {
            let ended = self.child.as_mut().unwrap().try_wait().unwrap();
            assert_eq!(ended, None, "{name} ended: {}", self.log_text());
            assert!(Instant::now() < deadline, "{name} wrote no ports file");
            thread::park_timeout(LOOK_AGAIN);
        }
        self.read_ports();
    }

    /// Reads the addresses that a running node has written to its ports file.
    pub fn read_ports(&mut self) {
        let ports = fs::read(self.site.path(&self.file("ports"))).unwrap();
        let ports: Value = serde_json::from_slice(&ports).unwrap();
        assert_eq!(
            (&ports["schema"], &ports["node"], &ports["pid"]),
            (&1.into(), &self.name.clone().into(), &self.pid().into())
        );
        ports["quic"].as_str().unwrap().clone_into(&mut self.quic);
        ports["gossip"]
            .as_str()
            .unwrap()
            .clone_into(&mut self.gossip);
    }

    /// Makes the node use its current ports for all further starts.
    pub fn keep_ports(&mut self) {
        self.bind = Some(self.quic.clone());
        self.gossip_bind = Some(self.gossip.clone());
    }

    fn file(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.name)
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(self.child.as_ref().unwrap());
        kill_process(pid, signal).unwrap();
    }

    /// Kills the process and waits until it has ended.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Waits until the process ends by itself.
    pub fn ended(&mut self, timeout: Duration) -> ExitStatus {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.child.as_mut().unwrap().try_wait().unwrap() {
                self.child = None;
                return status;
            }
            let late = Instant::now() >= deadline;
            assert!(!late, "{} goes on: {}", self.name, self.log_text());
            thread::park_timeout(LOOK_AGAIN);
        }
    }

    /// Prepares a command that talks to this node.
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_within(&[], args)
    }

    /// Prepares a command that talks to this node, with words such as `nohup` before the program's name.
    pub fn command_within(&self, within: &[&str], args: &[&str]) -> Command {
        let within: Vec<String> = within.iter().map(|&word| word.to_owned()).collect();
        let mut command = self.site.command(&within, args);
        command.env("NODOSUM_ADMIN", self.file("sock"));
        command
    }

    /// Runs a command that talks to this node.
    pub fn client(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Starts a command that runs until it is stopped, such as `events -f`. Its output can be read
    /// meanwhile.
    pub fn follow(&self, args: &[&str]) -> Child {
        let mut command = self.command(args);
        command.stdout(Stdio::piped()).spawn().unwrap()
    }

    pub fn exit_code(&self, args: &[&str]) -> i32 {
        self.client(args).status.code().unwrap()
    }

    /// Runs a command that must succeed. Returns its output.
    pub fn text(&self, args: &[&str]) -> String {
        let output = self.client(args);
        let told = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{} {args:?}: {told}", self.name);
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.text(&[args, &["-o", "json"]].concat())).unwrap()
    }

    /// Returns what this node knows about a member, as JSON.
    pub fn member(&self, node: &str) -> Value {
        let members = self.json(&["members"]);
        let rows = members["members"].as_array().unwrap();
        let row = rows.iter().find(|row| row["node"] == node);
        row.cloned().unwrap_or_default()
    }

    pub fn status_of(&self, node: &str) -> String {
        let row = self.member(node);
        row["status"].as_str().unwrap_or("unknown").to_owned()
    }

    pub fn conns(&self) -> Vec<Value> {
        self.json(&["conns"])["connections"]
            .as_array()
            .unwrap()
            .clone()
    }

    /// Returns the events since the node's last start.
    pub fn events(&self) -> Vec<Value> {
        let text = self.text(&["events", "-o", "jsonl"]);
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Returns the events of one kind about one node.
    pub fn events_about(&self, event: &str, node: &str) -> Vec<Value> {
        let mut events = self.events();
        events.retain(|found| found["event"] == event && found["node"] == node);
        events
    }

    /// Waits until this node has reported `count` events of this kind about `node`. Returns the
    /// last one.
    pub fn await_event(&self, event: &str, node: &str, count: usize) -> Value {
        let mut found = Vec::new();
        eventually(&format!("{event} of {node} at {}", self.name), || {
            found = self.events_about(event, node);
            found.len() >= count
        });
        assert_eq!(found.len(), count, "{found:?}");
        found.pop().unwrap()
    }

    /// Waits until at least `members` members are alive and `connected` peers are connected. After
    /// the timeout, panics with the node's members, connections and log.
    pub fn wait(&self, members: usize, connected: usize, timeout: Duration) {
        let (members, connected) = (members.to_string(), connected.to_string());
        let timeout = format!("{}ms", timeout.as_millis());
        let mut args = vec!["wait", "--members", &members, "--connected", &connected];
        args.extend(["--timeout", &timeout]);
        let output = self.client(&args);
        assert!(
            output.status.success(),
            "{}: {}{}{}{}",
            self.name,
            String::from_utf8_lossy(&output.stderr),
            String::from_utf8_lossy(&self.client(&["members"]).stdout),
            String::from_utf8_lossy(&self.client(&["conns", "-o", "wide"]).stdout),
            self.log_text()
        );
    }

    /// Returns whether `to` answers a request of this node.
    pub fn asks(&self, to: &str) -> bool {
        let payload = format!("from {} to {to}", self.name);
        let args = ["request", "--to", to, "--app", "echo", &payload];
        let output = self.client(&args);
        let is_answered = output.status.success();
        assert!(!is_answered || output.stdout == payload.as_bytes());
        is_answered
    }

    fn log_text(&self) -> String {
        fs::read_to_string(self.site.path(&self.file("log"))).unwrap_or_default()
    }

    /// Returns the lines of the log since the node's first start.
    pub fn log(&self) -> Vec<Value> {
        let text = self.log_text();
        let parsed = text.lines().map(|line| {
            serde_json::from_str(line)
                .unwrap_or_else(|error| panic!("{}: {error}: {line}", self.name))
        });
        parsed.collect()
    }

    /// Returns how often the log reports at level INFO or higher that `peer` is gone.
    pub fn departures(&self, peer: &str) -> usize {
        let goodbyes = ["disconnected", "member dead", "member left"];
        let lines = self.log();
        let told = lines.iter().filter(|line| {
            goodbyes.iter().any(|goodbye| line["msg"] == *goodbye)
                && (line["peer"] == peer || line["node"] == peer)
                && line["level"] != "DEBUG"
        });
        told.count()
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub fn first_line(child: &mut Child) -> String {
    let mut line = String::new();
    let output = child.stdout.as_mut().unwrap();
    BufReader::new(output).read_line(&mut line).unwrap();
    line
}

/// Waits until all nodes are connected to each other.
pub fn meshed(nodes: &[Node<'_>], timeout: Duration) {
    let deadline = Instant::now() + timeout;
    for node in nodes {
        let left = deadline.saturating_duration_since(Instant::now());
        node.wait(nodes.len(), nodes.len() - 1, left);
    }
}

/// Waits until each pair of nodes has exactly one connection and both nodes use the same one.
pub fn one_connection_per_pair(nodes: &[Node<'_>]) {
    eventually("one connection per pair", || {
        let conns: Vec<Vec<Value>> = nodes.iter().map(Node::conns).collect();
        let end = |from: usize, to: usize| {
            let mut rows = conns[from]
                .iter()
                .filter(|row| row["peer"] == *nodes[to].name);
            match (rows.next(), rows.next()) {
                (Some(row), None) if row["state"] == "established" => {
                    Some(row["side"].as_str().unwrap().to_owned())
                }
                _ => None,
            }
        };
        (0..nodes.len()).all(|here| {
            conns[here].len() == nodes.len() - 1
                && (0..here).all(|there| {
                    matches!(
                        (end(here, there).as_deref(), end(there, here).as_deref()),
                        (Some("dialed"), Some("accepted")) | (Some("accepted"), Some("dialed"))
                    )
                })
        })
    });
}

/// Checks that no log contains a warning or an error.
pub fn nothing_alarming(nodes: &[Node<'_>]) {
    for node in nodes {
        let mut lines = node.log();
        lines.retain(|line| line["level"] == "WARN" || line["level"] == "ERROR");
        assert!(lines.is_empty(), "{}: {lines:#?}", node.name);
    }
}

/// Reads the time in a line of the log or in an event.
pub fn time(field: &Value) -> SystemTime {
    let stamp: jiff::Timestamp = field.as_str().unwrap().parse().unwrap();
    stamp.into()
}

/// Returns the time from `start` to the time in `field`.
pub fn since(start: SystemTime, field: &Value) -> Duration {
    time(field).duration_since(start).unwrap_or_default()
}
