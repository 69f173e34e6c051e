//! Starts, stops and watches the processes of a cluster under test.
//!
//! The first host runs the program `nodosum run`. Tests use the command line to ask this program
//! for its state, as an operator would. The other hosts run the test application in
//! [`member`](super::member). The first two hosts are the seeds of the cluster.

mod convergence;
mod events;
mod launch;
mod output;
mod plan;
mod process;
mod usage;
mod view;

use std::{
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    process::ExitStatus,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::Signal;

pub use self::plan::Plan;
pub(super) use self::{events::Death, usage::Usage};
use self::{
    events::Event,
    process::{Process, State},
};
use super::{
    Outcome,
    books::{Balance, Books},
    network::{Network, address, name_of_host},
    switch::Switch,
    trial::Settings,
};
use crate::processes::{Program, Site};

/// The ports of all hosts.
pub(super) const QUIC_PORT: u16 = 7_946;
pub(super) const GOSSIP_PORT: u16 = QUIC_PORT + 1;

/// The number of the host that runs `nodosum run`.
pub(super) const PROGRAM_HOST: usize = 0;

/// How long a process may take to start, to answer or to exit on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// In a cluster of up to this size, each member sends messages to all others. In a larger cluster,
/// it sends them only to the two hosts with the next higher numbers.
const MAX_ALL_TO_ALL: usize = 10;

/// The traffic has stopped if no acknowledgement has arrived for this time.
const QUIET_TIME: Duration = Duration::from_millis(500);

/// Marks the lines of a log that need a person's attention.
const ALARM_SIGNS: &[&str] = &[" WARN ", " ERROR ", "\"WARN\"", "\"ERROR\"", "panicked at"];

/// Changes of `ip`, `flags` and `env` take effect at the next start.
pub(super) struct Host {
    pub(super) ip: Ipv4Addr,
    /// Additional arguments for the process.
    pub(super) flags: Vec<String>,
    pub(super) env: Vec<(&'static str, String)>,
    /// How many processes the host has started.
    life: u32,
    process: Option<Process>,
    /// What all processes of the host have reported.
    events: Arc<Mutex<Vec<Event>>>,
}

pub(super) struct Cluster {
    pub(super) network: Network,
    pub(super) hosts: Vec<Host>,
    books: Arc<Mutex<Books>>,
    plan: Plan,
    program: Program,
    /// `None` once [`Self::explain`] has kept the directory.
    site: Option<Site>,
}

impl Cluster {
    /// Creates the hosts and their certificates, but starts no process yet.
    pub(super) fn prepare(plan: Plan, settings: Settings) -> Outcome<Self> {
        let size = settings.hosts.unwrap_or(plan.hosts);
        let network = Network::new(size, settings.seed)?;
        let site = Site::new(settings.program, network.name());

        let mut hosts = Vec::new();
        for host in 0..size {
            site.certify(&name_of_host(host));
            hosts.push(Host {
                ip: address(host),
                flags: Vec::new(),
                env: Vec::new(),
                life: 0,
                process: None,
                events: Arc::default(),
            });
        }

        Ok(Self {
            network,
            hosts,
            books: Arc::default(),
            plan,
            program: settings.program,
            site: Some(site),
        })
    }

    /// Starts the processes one after the other, and waits until the cluster has converged.
    pub(super) fn form(&mut self) -> Outcome<()> {
        for host in 0..self.size() {
            self.spawn(host)?;
        }
        self.converge(3 * TIMEOUT)?;
        Ok(())
    }

    pub(super) fn size(&self) -> usize {
        self.hosts.len()
    }

    pub(super) fn last_host(&self) -> usize {
        self.size() - 1
    }

    pub(super) fn switch(&self) -> &Switch {
        self.network.switch()
    }

    pub(super) fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock()
    }

    fn site(&self) -> &Site {
        self.site.as_ref().expect("the site is there until the end")
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.site().path(name)
    }

    /// Returns the hosts to which this host sends requests and messages.
    fn peers(&self, host: usize) -> Vec<usize> {
        let size = self.size();
        if size <= MAX_ALL_TO_ALL {
            (0..size).filter(|peer| *peer != host).collect()
        } else {
            vec![(host + 1) % size, (host + 2) % size]
        }
    }

    fn is_running(&self, host: usize) -> bool {
        let process = self.hosts[host].process.as_ref();
        process.is_some_and(|process| process.state == State::Running)
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.size())
            .filter(|host| self.is_running(*host))
            .collect()
    }

    pub(super) fn running_except(&self, excepted: usize) -> Vec<usize> {
        let mut hosts = self.running();
        hosts.retain(|host| *host != excepted);
        hosts
    }

    pub(super) fn pid(&self, host: usize) -> u32 {
        let process = self.hosts[host].process.as_ref();
        process.expect("the host has a process").pid()
    }

    fn signal(&self, host: usize, signal: Signal) {
        if let Some(process) = &self.hosts[host].process {
            process.signal(signal);
        }
    }

    fn set_state(&mut self, host: usize, state: State) {
        if let Some(process) = &mut self.hosts[host].process {
            process.state = state;
        }
    }

    pub(super) fn pause(&mut self, host: usize) {
        self.signal(host, Signal::STOP);
        self.set_state(host, State::Paused);
    }

    pub(super) fn resume(&mut self, host: usize) {
        self.signal(host, Signal::CONT);
        self.set_state(host, State::Running);
    }

    pub(super) fn kill(&mut self, host: usize) {
        self.signal(host, Signal::KILL);
        let _ = self.reap(host);
    }

    /// Kills all processes at the same time.
    pub(super) fn kill_all(&mut self) {
        for host in 0..self.size() {
            self.signal(host, Signal::KILL);
        }
        for host in 0..self.size() {
            let _ = self.reap(host);
        }
    }

    /// Kills the process of a host and starts another at once. Does not wait for the cluster.
    pub(super) fn kill_and_spawn(&mut self, host: usize) -> Outcome<()> {
        self.kill(host);
        self.spawn(host)
    }

    /// Tells a process to leave the cluster. Returns how long it took to exit.
    pub(super) fn leave(&mut self, host: usize) -> Outcome<Duration> {
        let asked = Instant::now();
        self.signal(host, Signal::TERM);
        let status = self.reap(host)?;

        if !status.success() {
            return Err(format!("{} ended with {status}", name_of_host(host)));
        }
        Ok(asked.elapsed())
    }

    /// Waits until a process has exited, and reads its remaining output.
    fn reap(&mut self, host: usize) -> Outcome<ExitStatus> {
        let name = name_of_host(host);
        let Some(mut process) = self.hosts[host].process.take() else {
            return Err(format!("{name} does not run"));
        };

        let status = process.await_exit(TIMEOUT);
        self.books().record_exit(host);
        process.finish_reading();
        status.ok_or_else(|| format!("{name} did not end"))
    }

    /// Runs a `nodosum` command that asks the node on the first host. Returns the output of the
    /// command.
    pub(super) fn client(&self, args: &[&str]) -> Outcome {
        let output = self.site().node(&name_of_host(PROGRAM_HOST)).client(args);
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn log_path(&self, host: usize) -> PathBuf {
        self.path(&format!("{}.log", name_of_host(host)))
    }

    /// Returns the log of a host, including its earlier processes.
    pub(super) fn log(&self, host: usize) -> String {
        fs::read_to_string(self.log_path(host)).unwrap_or_default()
    }

    /// Returns the lines of all logs that need a person's attention.
    pub(super) fn alarms(&self) -> Vec<String> {
        (0..self.size())
            .flat_map(|host| self.alarms_of(host))
            .collect()
    }

    pub(super) fn alarms_of(&self, host: usize) -> Vec<String> {
        self.log(host)
            .lines()
            .filter(|line| ALARM_SIGNS.iter().any(|sign| line.contains(sign)))
            .map(|line| format!("{}: {line}", name_of_host(host)))
            .collect()
    }

    /// Returns whether each of the two hosts has received a reply from the other after `since`.
    /// `nodosum run` sends no requests, so it needs no reply.
    pub(super) fn have_talked(&self, one: usize, other: usize, since: Instant) -> bool {
        let books = self.books();
        (one == PROGRAM_HOST || books.has_reply(one, other, since))
            && (other == PROGRAM_HOST || books.has_reply(other, one, since))
    }

    /// Tells the members to send nothing new, waits until they have finished what they had begun,
    /// and closes the books.
    pub(super) fn balance(&mut self) -> Balance {
        for process in self
            .hosts
            .iter_mut()
            .filter_map(|host| host.process.as_mut())
        {
            process.send_command("quiet");
        }

        // An acknowledged message counts as lost until its receiver reports the arrival, so losses
        // may still vanish.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let acknowledged = self.books().balance().acknowledged;
            thread::sleep(QUIET_TIME);

            let balance = self.books().balance();
            let is_settled = balance.acknowledged == acknowledged && balance.lost.is_empty();
            if is_settled || Instant::now() >= deadline {
                return balance;
            }
        }
    }

    /// Ends all processes and keeps their logs. Returns `why` and the place of the logs.
    pub(super) fn explain(mut self, why: &str) -> String {
        self.kill_all();
        let dir = self.site.take().map(Site::keep).unwrap_or_default();
        format!("{why} (logs in {})", dir.display())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
    }
}
