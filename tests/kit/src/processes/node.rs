//! Starts and stops the process of one node, and reads its log.

use std::{
    fs,
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;

use super::{Process, Site, send_signal};
use crate::{
    ports::free_addr,
    wait::{eventually, retry},
};

/// A node in its own process. Dropping it kills the process.
pub struct Node<'site> {
    pub(super) site: &'site Site,
    pub name: String,
    pub(super) program: String,
    /// False if the flags give the node its identity.
    pub(super) has_certificate: bool,
    /// The words before the program's name in the command, such as `ip netns exec NAME`.
    within: Vec<String>,
    /// The address for QUIC. `None` means a new port at each start.
    bind: Option<String>,
    gossip_bind: Option<String>,
    flags: Vec<String>,
    filter: Option<String>,
    child: Option<Process>,
    pub quic: String,
    pub gossip: String,
}

impl<'site> Node<'site> {
    pub(super) fn new(site: &'site Site, name: &str) -> Self {
        Self {
            site,
            name: name.to_owned(),
            program: site.program.path.to_owned(),
            has_certificate: false,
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

    /// Uses another build for the next start, and for commands.
    pub fn set_program(&mut self, path: &str) {
        self.program = path.to_owned();
    }

    /// Sets the filter for the log, in the syntax of `RUST_LOG`.
    pub fn filter(mut self, filter: &str) -> Self {
        self.filter = Some(filter.to_owned());
        self
    }

    /// Sets the value of `--bind`. An empty value omits the flag, so that a configuration file can
    /// name the address.
    pub fn bind(&mut self, bind: &str) {
        self.bind = Some(bind.to_owned());
        self.gossip_bind = None;
    }

    /// Starts the process and does not wait for it.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let _ = fs::remove_file(self.site.path(&self.file("ports")));

        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.site.path(&self.file("log")))
            .unwrap();
        let child = self.run_command().stdout(Stdio::null()).stderr(log).spawn();
        self.child = Some(Process(child.unwrap()));
    }

    fn run_command(&self) -> Command {
        let within: Vec<&str> = self.within.iter().map(String::as_str).collect();
        let mut command = self.site.command(&within, &self.program, &["run"]);
        if self.has_certificate {
            command.args(["--tls-dir", &self.name]);
        }

        let bind = self.bind.clone().unwrap_or_else(|| free_addr().to_string());
        if !bind.is_empty() {
            command.args(["--bind", &bind]);
        }
        if let Some(bind) = &self.gossip_bind {
            command.args(["--gossip-bind", bind]);
        }
        if let Some(filter) = &self.filter {
            command.env("RUST_LOG", filter);
        }

        command
            .args(["--admin", &self.file("sock")])
            .args(["--ports-file", &self.file("ports")])
            .args(["--log-format", "json"])
            .args(&self.flags);
        command
    }

    /// Starts the process and waits until it has opened its ports.
    pub fn start(&mut self) {
        self.spawn();

        let ports = self.site.path(&self.file("ports"));
        eventually(&format!("{} writes its ports file", self.name), || {
            if ports.exists() {
                return true;
            }
            let status = self.exit_status();
            assert_eq!(status, None, "{} exited: {}", self.name, self.log_text());
            false
        });
        self.read_ports();
    }

    /// Reads the addresses that a running node has written to its ports file.
    pub fn read_ports(&mut self) {
        let bytes = fs::read(self.site.path(&self.file("ports"))).unwrap();
        let ports: Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(ports["schema"], 1);
        assert_eq!(ports["node"], self.name);
        assert_eq!(ports["pid"], self.pid());

        self.quic = ports["quic"].as_str().unwrap().to_owned();
        self.gossip = ports["gossip"].as_str().unwrap().to_owned();
    }

    /// Makes the node use its current ports for all further starts.
    pub fn keep_ports(&mut self) {
        self.bind = Some(self.quic.clone());
        self.gossip_bind = Some(self.gossip.clone());
    }

    /// Returns the name of one of this node's files in the site.
    pub(super) fn file(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.name)
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    pub fn signal(&self, signal: Signal) {
        send_signal(self.child.as_ref().unwrap(), signal);
    }

    /// Kills the process and waits until it has exited.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Waits until the process exits by itself.
    pub fn ended(&mut self, timeout: Duration) -> ExitStatus {
        let Ok(status) = retry(timeout, || self.exit_status().ok_or(())) else {
            panic!("{} still runs: {}", self.name, self.log_text());
        };
        self.child = None;
        status
    }

    fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().unwrap().try_wait().unwrap()
    }

    pub(super) fn log_text(&self) -> String {
        fs::read_to_string(self.site.path(&self.file("log"))).unwrap_or_default()
    }

    /// Returns the lines of the log since the node's first start.
    pub fn log(&self) -> Vec<Value> {
        let mut lines = Vec::new();
        for line in self.log_text().lines() {
            match serde_json::from_str(line) {
                Ok(parsed) => lines.push(parsed),
                Err(error) => panic!("{}: {error}: {line}", self.name),
            }
        }
        lines
    }

    /// Returns how often the log reports at level INFO or higher that `peer` is gone.
    pub fn departures(&self, peer: &str) -> usize {
        let messages = ["disconnected", "member dead", "member left"];
        self.log()
            .iter()
            .filter(|line| messages.iter().any(|&message| line["msg"] == message))
            .filter(|line| line["peer"] == peer || line["node"] == peer)
            .filter(|line| line["level"] != "DEBUG")
            .count()
    }
}
