//! Talks to a running node through the command line, as an operator does, or on its admin socket.

use std::{
    iter,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use serde_json::{Value, json};

use super::{Node, Socket};
use crate::wait::{TIMEOUT, eventually, retry};

impl Node<'_> {
    /// Prepares a command that talks to this node.
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_within(&[], args)
    }

    /// Prepares a command that talks to this node, with words such as `nohup` before the program's
    /// name.
    pub fn command_within(&self, within: &[&str], args: &[&str]) -> Command {
        let mut command = self.site.command(within, &self.program, args);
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
        self.command(args).stdout(Stdio::piped()).spawn().unwrap()
    }

    pub fn exit_code(&self, args: &[&str]) -> i32 {
        self.client(args).status.code().unwrap()
    }

    /// Runs a command that must succeed. Returns its output.
    pub fn text(&self, args: &[&str]) -> String {
        let output = self.client(args);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{} {args:?}: {stderr}", self.name);
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.text(&[args, &["-o", "json"]].concat())).unwrap()
    }

    /// Sends a request to the admin socket.
    pub fn socket(&self, request: Value, payload: &[u8]) -> Socket {
        Socket::open(&self.site.short_path(&self.file("sock")), request, payload)
    }

    /// Returns the reply to a command of the admin socket that has no keys.
    fn look_up(&self, command: &str) -> Value {
        let (_, object) = self.socket(json!({"command": command}), b"").reply();
        object
    }

    pub fn status(&self) -> Value {
        self.look_up("status")
    }

    /// Returns what this node knows about a member, or `null`.
    pub fn member(&self, node: &str) -> Value {
        let members = self.look_up("members");
        let rows = members["members"].as_array().unwrap();
        let row = rows.iter().find(|row| row["node"] == node);
        row.cloned().unwrap_or_default()
    }

    pub fn status_of(&self, node: &str) -> String {
        let row = self.member(node);
        row["status"].as_str().unwrap_or("unknown").to_owned()
    }

    pub fn conns(&self) -> Vec<Value> {
        self.look_up("conns")["connections"]
            .as_array()
            .unwrap()
            .clone()
    }

    /// Fails if the node has a problem, other than one that a busy host can cause at any time.
    pub fn assert_no_problems(&self) {
        self.check_no_problems().unwrap();
    }

    /// Like [`assert_no_problems`](Self::assert_no_problems), for a node that may still be joining,
    /// or fetching the state.
    pub fn await_no_problems(&self) {
        retry(TIMEOUT, || self.check_no_problems()).unwrap();
    }

    fn check_no_problems(&self) -> Result<(), Value> {
        let status = self.status();
        let mut problems = status["problems"].as_array().unwrap().iter();
        match problems.find(|problem| problem["kind"] != "scheduling_lag") {
            Some(problem) => Err(problem.clone()),
            None => Ok(()),
        }
    }

    /// Returns the events since the node's last start.
    pub fn events(&self) -> Vec<Value> {
        let mut socket = self.socket(json!({"command": "events"}), b"");
        iter::repeat_with(|| socket.reply())
            .take_while(|(kind, _)| kind != "end")
            .map(|(_, event)| event)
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
        let output = self
            .command(&["wait"])
            .args(["--members", &members.to_string()])
            .args(["--connected", &connected.to_string()])
            .args(["--timeout", &format!("{}ms", timeout.as_millis())])
            .output()
            .unwrap();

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
        let output = self.client(&["request", "--to", to, "--app", "echo", &payload]);
        if !output.status.success() {
            return false;
        }

        assert_eq!(output.stdout, payload.as_bytes());
        true
    }
}
