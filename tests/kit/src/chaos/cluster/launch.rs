//! Starts the processes of the hosts in their namespaces.

use std::{
    env, fs, io,
    process::{Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    Cluster, PROGRAM_HOST, QUIC_PORT, TIMEOUT,
    output::Listener,
    process::{Process, State},
    usage::is_stopped,
};
use crate::{
    chaos::{
        Outcome,
        books::ProcessId,
        member,
        network::{address, name_of_host},
        time::retry,
    },
    namespaces,
};

const SEEDS: [usize; 2] = [PROGRAM_HOST, 1];

/// The files of `nodosum run`. The socket is where [`Site`](crate::processes::Site) expects that of
/// this node.
const ADMIN_SOCKET: &str = "n1.sock";
const PORTS_FILE: &str = "n1.ports";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    AtOnce,
    /// The process waits for SIGCONT before it runs the program.
    OnSignal,
    AsVisitor,
}

/// When the first of several processes started, and how much later the last one did.
pub(in crate::chaos) struct MassStart {
    pub(in crate::chaos) began: Instant,
    pub(in crate::chaos) spread: Duration,
}

impl Cluster {
    /// Starts the process of a host and does not wait for the cluster.
    pub(in crate::chaos) fn spawn(&mut self, host: usize) -> Outcome<()> {
        self.fork(host, Start::AtOnce)?;
        self.attach(host)
    }

    /// Lets a host join the cluster and disappear, again and again, until the test kills it. The
    /// cluster cannot converge before that, because the visits change the list of members all the
    /// time.
    pub(in crate::chaos) fn spawn_visitor(&mut self, host: usize) -> Outcome<()> {
        self.fork(host, Start::AsVisitor)?;
        self.set_state(host, State::Visiting);
        self.attach(host)
    }

    /// Creates all processes first, and then lets them run at almost the same time.
    pub(in crate::chaos) fn spawn_all(&mut self) -> Outcome<MassStart> {
        let hosts = 0..self.size();
        for host in hosts.clone() {
            self.fork(host, Start::OnSignal)?;
        }
        retry(TIMEOUT, || {
            match hosts
                .clone()
                .filter(|host| !is_stopped(self.pid(*host)))
                .count()
            {
                0 => Ok(()),
                count => Err(format!("{count} processes do not wait for their start")),
            }
        })?;

        let began = Instant::now();
        for host in hosts.clone() {
            self.signal(host, Signal::CONT);
        }
        let spread = began.elapsed();

        // `nodosum run` comes last, because it is the only one for which `attach` has to wait.
        for host in hosts.rev() {
            self.attach(host)?;
        }
        Ok(MassStart { began, spread })
    }

    fn fork(&mut self, host: usize, start: Start) -> Outcome<()> {
        self.hosts[host].life += 1;
        if host == PROGRAM_HOST {
            let _ = fs::remove_file(self.path(PORTS_FILE));
        }

        let child = self
            .command(host, start)
            .and_then(|mut command| command.spawn())
            .map_err(|error| format!("cannot start {}: {error}", name_of_host(host)))?;
        self.hosts[host].process = Some(Process::new(child));
        Ok(())
    }

    fn command(&self, host: usize, start: Start) -> io::Result<Command> {
        let mut command = self.enter_host(host)?;
        if start == Start::OnSignal {
            command.args(["sh", "-c", "kill -STOP $$; exec \"$@\"", "sh"]);
        }

        if host == PROGRAM_HOST {
            command
                .args([self.program.path, "run", "--log-format", "json"])
                .args(["--admin", ADMIN_SOCKET, "--ports-file", PORTS_FILE])
                .stdout(Stdio::null());
        } else {
            command.arg(env::current_exe()?).arg(member::FLAG);
            self.add_member_flags(&mut command, host);
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
        }

        self.add_node_flags(&mut command, host);
        if start == Start::AsVisitor {
            command.args(["--visit", &u32::MAX.to_string()]);
        }
        Ok(command)
    }

    /// Returns a command that runs its further arguments on the host, with the host's log and
    /// environment.
    fn enter_host(&self, host: usize) -> io::Result<Command> {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_path(host))?;

        // If this test is killed, `setpriv` lets the system kill its processes too. `nodosum run`
        // needs this, because only the test application exits by itself when its standard input
        // closes.
        let mut command = namespaces::command("setpriv");
        command
            .args(["--pdeathsig", "KILL", "ip", "netns", "exec"])
            .arg(self.network.namespace(host))
            .current_dir(self.path(""))
            .stderr(log);

        for (variable, _) in env::vars() {
            if variable.starts_with("NODOSUM_") || variable == "RUST_LOG" {
                command.env_remove(variable);
            }
        }
        // By default, glibc keeps separate memory for many threads and never returns it. The memory
        // would then grow for hours, whatever the program does.
        command.env("MALLOC_ARENA_MAX", "2");
        command.envs(self.hosts[host].env.iter().cloned());
        Ok(command)
    }

    /// Adds the options that `nodosum run` and the test application have in common.
    fn add_node_flags(&self, command: &mut Command, host: usize) {
        command
            .args(["--tls-dir", &name_of_host(host)])
            .args(["--bind", &format!("{}:{QUIC_PORT}", self.hosts[host].ip)])
            .args(["--profile", self.plan.profile]);

        for seed in SEEDS {
            if seed != host && seed < self.size() {
                command.args(["--seed", &format!("{}:{QUIC_PORT}", address(seed))]);
            }
        }
        if let Some(voters) = self.plan.voters {
            command.args(["--voter", voters]);
        }
        command.args(&self.hosts[host].flags);
    }

    fn add_member_flags(&self, command: &mut Command, host: usize) {
        command
            .args(["--life", &self.hosts[host].life.to_string()])
            .args(["--pause", &self.plan.pause.as_millis().to_string()]);

        if let Some(bytes) = self.plan.max_datagram_bytes {
            command.args(["--max-datagram", &bytes.to_string()]);
        }
        for peer in self.peers(host) {
            command.args(["--talk-to", &name_of_host(peer)]);
        }
    }

    /// Begins to read what the new process of a host reports.
    fn attach(&mut self, host: usize) -> Outcome<()> {
        let listener = Listener {
            process: ProcessId {
                host,
                life: self.hosts[host].life,
            },
            events: Arc::clone(&self.hosts[host].events),
            books: Arc::clone(&self.books),
        };

        if host == PROGRAM_HOST {
            return self.follow_program(listener);
        }
        self.process(host)?.read_output(listener);
        Ok(())
    }

    /// Waits until `nodosum run` has started, and asks it for its events. No earlier event is lost,
    /// because the node remembers them.
    fn follow_program(&mut self, listener: Listener) -> Outcome<()> {
        let ports_file = self.path(PORTS_FILE);
        let mut follow = self
            .site()
            .node(&name_of_host(PROGRAM_HOST))
            .command(&["events", "-f", "-o", "jsonl"]);

        let process = self.process(PROGRAM_HOST)?;
        retry(TIMEOUT, || {
            if !ports_file.exists() && process.exit_status().is_none() {
                return Err("no ports file".to_owned());
            }
            Ok(())
        })?;
        if process.exit_status().is_some() {
            // The next wait for convergence reports this.
            return Ok(());
        }

        let follower = follow
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| format!("cannot follow events: {error}"))?;
        process.read_follower(follower, listener);
        Ok(())
    }

    pub(super) fn process(&mut self, host: usize) -> Outcome<&mut Process> {
        let process = self.hosts[host].process.as_mut();
        process.ok_or_else(|| format!("{} does not run", name_of_host(host)))
    }
}
