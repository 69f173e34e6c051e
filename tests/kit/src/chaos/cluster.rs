//! Starts, stops and watches the processes of a cluster under test.
//!
//! The first host runs the program `nodosum run`. Tests use the command line to ask this program for its state, as an
//! operator would. The other hosts run the test application in [`member`](super::member). The first two hosts are the
//! seeds of the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{BufRead, BufReader, Write as _},
    path::PathBuf,
    process::{Child, ChildStdin, ExitStatus, Stdio},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender};
use nodosum::transport::Config;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{
    ledger::{Balance, Kind, Ledger, Way},
    member,
    namespaces::command,
    network::{Network, address, name_of_host},
    process::Site,
};

/// The port for QUIC on all hosts. Gossip uses the next one.
pub const QUIC: u16 = 7_946;
pub const GOSSIP: u16 = QUIC + 1;

/// The number of the host that runs `nodosum run`.
pub const PROGRAM: usize = 0;

/// How long a process may take to start, to answer or to end on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// In a cluster of up to this size, each member sends messages to all others. In a larger cluster, it sends them only
/// to the two hosts with the next higher numbers.
const ALL_TALK: usize = 10;

/// Set when the user presses Ctrl-C. Every wait then ends with an error, so that the test can clean up.
pub static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Calls `look` again and again until it returns a value. After `limit`, returns the last error.
pub fn wait<T>(limit: Duration, look: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    wait_with_pauses(limit, Duration::from_millis(50), look)
}

fn wait_with_pauses<T>(
    limit: Duration,
    pause: Duration,
    mut look: impl FnMut() -> Result<T, String>,
) -> Result<T, String> {
    let deadline = Instant::now() + limit;
    loop {
        match look() {
            Ok(value) => return Ok(value),
            Err(why) if Instant::now() >= deadline => {
                return Err(format!("not within {}: {why}", span(limit)));
            }
            Err(_) => let_pass(pause)?,
        }
    }
}

/// Waits for this time, for example while a fault lasts. Fails if the user presses Ctrl-C.
pub fn let_pass(length: Duration) -> Result<(), String> {
    let end = Instant::now() + length;
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        if INTERRUPTED.load(Relaxed) {
            return Err("interrupted".to_owned());
        }
        thread::park_timeout(left.min(Duration::from_millis(200)));
    }
    Ok(())
}

/// Returns whether a signal has stopped the process. In `/proc/PID/stat`, the state of a process follows its name in
/// parentheses (see `proc_pid_stat(5)`).
fn is_stopped(child: &Child) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap_or_default();
    stat.rsplit(") ")
        .next()
        .is_some_and(|rest| rest.starts_with('T'))
}

/// Formats a duration for people.
pub fn span(duration: Duration) -> String {
    match duration.as_secs_f64() {
        seconds if seconds < 0.1 => format!("{:.0} ms", seconds * 1e3),
        seconds if seconds < 10.0 => format!("{seconds:.1} s"),
        seconds if seconds < 600.0 => format!("{seconds:.0} s"),
        seconds => format!("{:.0} min", seconds / 60.0),
    }
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub hosts: usize,
    pub seed: u64,
    pub profile: &'static str,
    /// The time between two messages to the same peer.
    pub pause: Duration,
    /// The maximum size of QUIC datagrams.
    pub max_datagram_bytes: usize,
    /// The nodes that vote about leases. If there are any, the members take turns with some leases.
    pub voters: &'static str,
}

impl Plan {
    pub fn new(hosts: usize, seed: u64) -> Self {
        Self {
            hosts,
            seed,
            profile: "local",
            pause: Duration::from_millis(200),
            max_datagram_bytes: Config::default().max_datagram_bytes,
            voters: "",
        }
    }
}

/// An event that a node has reported, and the time at which this test received it.
#[derive(Debug, Clone)]
pub struct Told {
    pub at: Instant,
    pub event: String,
    pub node: String,
    pub reason: String,
}

/// The members and the connections that a host sees, as JSON, and the host's clock in seconds since 1970.
type View = (Value, Value, u64);

/// The resources of a process, as the system reports them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub threads: usize,
    pub descriptors: usize,
    pub resident_bytes: u64,
}

pub struct Host {
    /// Additional arguments for the process, from its next start on.
    pub flags: Vec<String>,
    /// Environment variables for the process, from its next start on.
    pub env: Vec<(String, String)>,
    bind: String,
    life: u32,
    running: Option<Running>,
    is_paused: bool,
    told: Arc<Mutex<Vec<Told>>>,
}

struct Running {
    child: Child,
    words: Option<ChildStdin>,
    views: Receiver<View>,
    /// Prints the events of `nodosum run`.
    follower: Option<Child>,
    readers: Vec<JoinHandle<()>>,
}

pub struct Cluster {
    pub network: Network,
    pub ledger: Arc<Ledger>,
    pub hosts: Vec<Host>,
    plan: Plan,
    lab: Option<Site>,
}

impl Cluster {
    /// Creates the hosts and their certificates, but starts no process yet.
    pub fn prepare(plan: Plan) -> Result<Self, String> {
        let network = Network::new(plan.hosts, plan.seed)?;
        let lab = Site::new(*super::PROGRAM.get().unwrap(), &network.cluster_name());
        let hosts = (0..plan.hosts).map(|host| {
            lab.certify(&name_of_host(host));
            Host {
                flags: Vec::new(),
                env: Vec::new(),
                bind: format!("{}:{QUIC}", address(host)),
                life: 0,
                running: None,
                is_paused: false,
                told: Arc::default(),
            }
        });
        let hosts = hosts.collect();
        let ledger = Arc::new(Ledger::default());
        ledger.silence(PROGRAM);
        Ok(Self {
            network,
            ledger,
            hosts,
            plan,
            lab: Some(lab),
        })
    }

    /// Creates the hosts, starts their processes and waits until the cluster is complete.
    pub fn start(plan: Plan) -> Result<Self, String> {
        let mut cluster = Self::prepare(plan)?;
        let mut hosts = 0..cluster.hosts.len();
        let started = hosts.try_for_each(|host| cluster.spawn(host));
        match started.and_then(|()| cluster.agree(3 * TIMEOUT)) {
            Ok(_) => Ok(cluster),
            Err(why) => Err(cluster.explain(&format!("the cluster did not form: {why}"))),
        }
    }

    fn lab(&self) -> &Site {
        self.lab.as_ref().expect("the lab is there until the end")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.lab().path(name)
    }

    /// Sets the address that a host uses from its next start on.
    pub fn bind(&mut self, host: usize, bind: String) {
        self.hosts[host].bind = bind;
    }

    /// Returns the hosts to which this host sends requests and messages.
    fn peers(&self, host: usize) -> Vec<usize> {
        let count = self.hosts.len();
        if count <= ALL_TALK {
            (0..count).filter(|peer| *peer != host).collect()
        } else {
            vec![(host + 1) % count, (host + 2) % count]
        }
    }

    /// Starts the process of a host and does not wait for the cluster.
    pub fn spawn(&mut self, host: usize) -> Result<(), String> {
        self.fork(host, false)?;
        self.attend(host)
    }

    /// Creates all processes first, and then lets them run at almost the same time. Returns the start time of the first
    /// process, and the delay until the start of the last process.
    pub fn spawn_all(&mut self) -> Result<(Instant, Duration), String> {
        let hosts = 0..self.hosts.len();
        for host in hosts.clone() {
            self.fork(host, true)?;
        }
        wait(TIMEOUT, || {
            let running = self.hosts.iter().filter_map(|host| host.running.as_ref());
            match running.filter(|one| !is_stopped(&one.child)).count() {
                0 => Ok(()),
                others => Err(format!("{others} processes do not wait for their start")),
            }
        })?;
        let began = Instant::now();
        for host in hosts.clone() {
            self.signal(host, Signal::CONT);
        }
        let took = began.elapsed();
        // `attend` waits until `nodosum run` has started, but does not wait for other processes. So `nodosum run` comes
        // last.
        for host in hosts.rev() {
            self.attend(host)?;
        }
        Ok((began, took))
    }

    /// Creates the process of a host. If `held` is set, the process waits for the signal CONT before it runs the
    /// program.
    fn fork(&mut self, host: usize, held: bool) -> Result<(), String> {
        let name = name_of_host(host);
        let failed = |error: std::io::Error| format!("cannot start {name}: {error}");
        let is_program = host == PROGRAM;
        let binary = if is_program {
            PathBuf::from(super::PROGRAM.get().unwrap().path)
        } else {
            std::env::current_exe().map_err(failed)?
        };
        let ports = self.path(&format!("{name}.ports"));
        let _ = fs::remove_file(&ports);
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.path(&format!("{name}.log")))
            .map_err(failed)?;
        // If this test is killed, its processes must end too. `setpriv` lets the system kill them. `nodosum run` needs
        // this, because only the test application ends by itself when its standard input closes.
        let mut command = command("setpriv");
        command
            .args(["--pdeathsig", "KILL", "ip", "netns", "exec"])
            .arg(self.network.namespace(host));
        if held {
            command.args(["sh", "-c", "kill -STOP $$; exec \"$@\"", "sh"]);
        }
        command
            .arg(binary)
            .arg(if is_program { "run" } else { member::FLAG })
            .args(["--tls-dir", &name, "--bind", &self.hosts[host].bind])
            .args(["--profile", self.plan.profile])
            .current_dir(self.path(""))
            .stderr(log);
        for (variable, _) in std::env::vars() {
            if variable.starts_with("NODOSUM_") || variable == "RUST_LOG" {
                command.env_remove(variable);
            }
        }
        // By default, glibc keeps separate memory for many threads and never returns it. The memory would then grow for
        // hours, whatever the program does.
        command.env("MALLOC_ARENA_MAX", "2");
        for seed in [PROGRAM, 1].into_iter().filter(|seed| *seed != host) {
            if seed < self.hosts.len() {
                command.args(["--seed", &format!("{}:{QUIC}", address(seed))]);
            }
        }
        if !self.plan.voters.is_empty() {
            command.args(["--voter", self.plan.voters]);
        }
        let here = &mut self.hosts[host];
        here.life += 1;
        let life = here.life;
        if is_program {
            command
                .args(["--admin", "n1.sock", "--log-format", "json"])
                .args(["--ports-file", "n1.ports"])
                .stdout(Stdio::null());
        } else {
            command
                .args(["--life", &life.to_string()])
                .args(["--pause", &self.plan.pause.as_millis().to_string()])
                .args(["--max-datagram", &self.plan.max_datagram_bytes.to_string()])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            for peer in self.peers(host) {
                command.args(["--talk-to", &name_of_host(peer)]);
            }
        }
        let here = &mut self.hosts[host];
        command.args(&here.flags).envs(here.env.iter().cloned());
        let mut child = command.spawn().map_err(failed)?;
        here.is_paused = false;
        here.running = Some(Running {
            words: child.stdin.take(),
            child,
            views: crossbeam_channel::never(),
            follower: None,
            readers: Vec::new(),
        });
        Ok(())
    }

    /// Begins to read what a process prints.
    fn attend(&mut self, host: usize) -> Result<(), String> {
        let ports = self.path(&format!("{}.ports", name_of_host(host)));
        let place = self.path("");
        let here = &mut self.hosts[host];
        let Some(running) = &mut here.running else {
            return Err(format!("{} does not run", name_of_host(host)));
        };
        let (sender, views) = crossbeam_channel::bounded(1);
        running.views = views;
        let listener = Listener {
            host,
            life: here.life,
            told: Arc::clone(&here.told),
            ledger: Arc::clone(&self.ledger),
            views: sender,
        };
        let output = if host == PROGRAM {
            // The node writes its ports file when it has started. Only then can `nodosum events` ask it for events. No
            // earlier event is lost, because the node remembers them.
            let child = &mut running.child;
            let started = wait(TIMEOUT, || match child.try_wait() {
                Ok(None) if ports.exists() => Ok(true),
                Ok(None) => Err("no ports file".to_owned()),
                ended => Ok(!matches!(ended, Ok(Some(_)))),
            });
            if started? {
                let mut command = command(super::PROGRAM.get().unwrap().path);
                let command = command
                    .args(["events", "-f", "-o", "jsonl", "--admin", "n1.sock"])
                    .current_dir(place)
                    .stderr(Stdio::null())
                    .stdout(Stdio::piped());
                let failed = |error| format!("cannot follow events: {error}");
                running.follower = Some(command.spawn().map_err(failed)?);
            }
            let follower = running.follower.as_mut();
            follower.and_then(|child| child.stdout.take())
        } else {
            running.child.stdout.take()
        };
        if let Some(output) = output {
            let reader = thread::spawn(move || listener.listen(BufReader::new(output)));
            running.readers.push(reader);
        }
        Ok(())
    }

    pub fn is_running(&self, host: usize) -> bool {
        self.hosts[host].running.is_some() && !self.hosts[host].is_paused
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|host| self.is_running(*host))
            .collect()
    }

    pub fn pid(&self, host: usize) -> u32 {
        self.hosts[host]
            .running
            .as_ref()
            .map_or(0, |running| running.child.id())
    }

    pub fn signal(&self, host: usize, signal: Signal) {
        if let Some(running) = &self.hosts[host].running {
            let _ = kill_process(Pid::from_child(&running.child), signal);
        }
    }

    pub fn pause(&mut self, host: usize) {
        self.signal(host, Signal::STOP);
        self.hosts[host].is_paused = true;
    }

    pub fn resume(&mut self, host: usize) {
        self.signal(host, Signal::CONT);
        self.hosts[host].is_paused = false;
    }

    /// Lets a host join the cluster and disappear, again and again, until the test kills it. Kill the host before you
    /// call `agree`, because its visits change the list of members all the time.
    pub fn visit(&mut self, host: usize) -> Result<(), String> {
        let flags = ["--visit".to_owned(), u32::MAX.to_string()];
        let before = std::mem::replace(&mut self.hosts[host].flags, flags.to_vec());
        let started = self.spawn(host);
        self.hosts[host].flags = before;
        self.hosts[host].is_paused = true;
        started
    }

    pub fn kill(&mut self, host: usize) {
        self.signal(host, Signal::KILL);
        let _ = self.ended(host);
    }

    /// Kills all processes at the same time.
    pub fn kill_all(&mut self) {
        for host in 0..self.hosts.len() {
            self.signal(host, Signal::KILL);
        }
        for host in 0..self.hosts.len() {
            let _ = self.ended(host);
        }
    }

    /// Tells a process to leave the cluster. Returns how long this took.
    pub fn leave(&mut self, host: usize) -> Result<Duration, String> {
        let asked = Instant::now();
        self.signal(host, Signal::TERM);
        let status = self.ended(host)?;
        let took = asked.elapsed();
        match status.success() {
            true => Ok(took),
            false => Err(format!("{} ended with {status}", name_of_host(host))),
        }
    }

    /// Waits until a process has ended and reads its remaining output.
    fn ended(&mut self, host: usize) -> Result<ExitStatus, String> {
        let Some(mut running) = self.hosts[host].running.take() else {
            return Err(format!("{} does not run", name_of_host(host)));
        };
        let deadline = Instant::now() + TIMEOUT;
        let status = loop {
            match running.child.try_wait() {
                Ok(Some(status)) => break Ok(status),
                Ok(None) if Instant::now() < deadline => {
                    thread::park_timeout(Duration::from_millis(5));
                }
                _ => {
                    let _ = running.child.kill();
                    let _ = running.child.wait();
                    break Err(format!("{} did not end", name_of_host(host)));
                }
            }
        };
        self.ledger.end(host);
        running.put_away();
        status
    }

    /// Looks for a process that has ended by itself. Returns a message about this process, or `None`.
    pub fn find_ended(&mut self) -> Option<String> {
        for (host, here) in self.hosts.iter_mut().enumerate() {
            if let Some(running) = &mut here.running
                && let Ok(Some(status)) = running.child.try_wait()
            {
                return Some(format!("{} ended by itself: {status}", name_of_host(host)));
            }
        }
        None
    }

    /// Runs a `nodosum` command that asks the node on the first host. Returns the output of the command.
    pub fn client(&self, args: &[&str]) -> Result<String, String> {
        let output = self.lab().run(&[args, &["--admin", "n1.sock"]].concat());
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// Returns the members and connections that a host sees now.
    pub fn view(&mut self, host: usize) -> Result<View, String> {
        let name = name_of_host(host);
        let wrong = |error: serde_json::Error| format!("{name}: {error}");
        if host == PROGRAM {
            let members = self.client(&["members", "-o", "json"])?;
            let conns = self.client(&["conns", "-o", "json"])?;
            return Ok((
                serde_json::from_str(&members).map_err(wrong)?,
                serde_json::from_str(&conns).map_err(wrong)?,
                member::time_of_day(),
            ));
        }
        let running = self.hosts[host].running.as_mut();
        let running = running.ok_or_else(|| format!("{name} does not run"))?;
        while running.views.try_recv().is_ok() {}
        running.say("view");
        running
            .views
            .recv_timeout(Duration::from_secs(5))
            .map_err(|_| format!("{name} does not answer"))
    }

    /// Returns the status of `other` in the member list of `host`, such as `alive` or `dead`.
    pub fn status_of(&mut self, host: usize, other: usize) -> Result<String, String> {
        let (members, ..) = self.view(host)?;
        let name = name_of_host(other);
        let row = rows(&members["members"]).find(|row| row["node"] == name);
        Ok(row.map_or_else(|| "unknown".to_owned(), |row| text(&row["status"])))
    }

    /// Waits until the cluster is complete, and returns how long this took. All running hosts must see each other as
    /// alive. Each pair must have exactly one connection. Each test application must have received new replies from all
    /// hosts to which it sends requests.
    pub fn agree(&mut self, limit: Duration) -> Result<Duration, String> {
        let began = Instant::now();
        // Asking for views takes CPU time from the nodes, so larger clusters are asked less often.
        let pause = Duration::from_millis(10) * self.hosts.len() as u32;
        wait_with_pauses(limit, pause, || {
            if let Some(ended) = self.find_ended() {
                return Err(ended);
            }
            self.differences(began)
        })?;
        let took = began.elapsed();
        for to in self.running().into_iter().filter(|to| *to != PROGRAM) {
            if self.is_running(PROGRAM) {
                let name = name_of_host(to);
                self.client(&["request", "--to", &name, "--app", "echo", "hello"])?;
            }
        }
        Ok(took)
    }

    fn differences(&mut self, since: Instant) -> Result<(), String> {
        let running = self.running();
        let names: BTreeSet<String> = running.iter().map(|host| name_of_host(*host)).collect();
        let mut sides = BTreeMap::new();
        for &host in &running {
            let name = name_of_host(host);
            let (members, conns, _) = self.view(host)?;
            let present = rows(&members["members"]).filter(|row| {
                // Ignores members that are dead or have left. Keeps suspected members, because the cluster is not
                // complete while a host suspects another host.
                row["status"] == "alive" || row["status"] == "suspect"
            });
            let seen: BTreeSet<String> = present
                .map(|row| match text(&row["status"]).as_str() {
                    "alive" => text(&row["node"]),
                    status => format!("{} ({status})", text(&row["node"])),
                })
                .collect();
            if seen != names {
                return Err(format!("{name} sees {}", join(&seen)));
            }
            for peer in names.iter().filter(|peer| **peer != name) {
                let side = only_connection(&conns["connections"], peer);
                let side = side.map_err(|why| format!("{name} to {peer}: {why}"))?;
                sides.insert((name.clone(), peer.clone()), side);
            }
        }
        for ((from, to), side) in &sides {
            if sides.get(&(to.clone(), from.clone())) == Some(side) {
                return Err(format!("{from} and {to} use different connections"));
            }
        }
        for &from in running.iter().filter(|from| **from != PROGRAM) {
            for to in self
                .peers(from)
                .into_iter()
                .filter(|to| running.contains(to))
            {
                if self.ledger.last_reply(from, to).is_none_or(|at| at < since) {
                    let (from, to) = (name_of_host(from), name_of_host(to));
                    return Err(format!("{from} has no reply of {to}"));
                }
            }
        }
        Ok(())
    }

    /// Returns the events with the name `event` that `host` has reported about the host `about` after `since`.
    pub fn told(&self, host: usize, event: &str, about: usize, since: Instant) -> Vec<Told> {
        let about = name_of_host(about);
        let told = self.hosts[host].told.lock();
        let told = told
            .iter()
            .filter(|told| told.at >= since && told.event == event && told.node == about);
        told.cloned().collect()
    }

    /// Returns how many reports of new connections are missing. After `since`, each host must report a connection to
    /// every other host.
    pub fn unconnected(&self, since: Instant) -> usize {
        let connected = self.hosts.iter().map(|host| {
            let told = host.told.lock();
            let connected = told
                .iter()
                .filter(|told| told.at >= since && told.event == "connected");
            connected
                .map(|told| told.node.as_str())
                .collect::<BTreeSet<_>>()
                .len()
        });
        self.hosts.len() * (self.hosts.len() - 1) - connected.sum::<usize>()
    }

    /// Waits until each of `hosts` has reported `event` about the host `about`. Returns the time from `since` to the
    /// last of these reports.
    pub fn all_tell(
        &self,
        hosts: &[usize],
        event: &str,
        about: usize,
        since: Instant,
        limit: Duration,
    ) -> Result<Duration, String> {
        let limit = limit.saturating_sub(since.elapsed());
        let mut last = since;
        for &host in hosts {
            let told = wait(limit, || {
                let told = self.told(host, event, about, since);
                told.into_iter().next().ok_or_else(|| {
                    let (host, about) = (name_of_host(host), name_of_host(about));
                    format!("{host} told no {event} of {about}")
                })
            })?;
            last = last.max(told.at);
        }
        Ok(last - since)
    }

    /// Returns which members were declared dead after `since`, and by which host.
    pub fn deaths(&self, since: Instant) -> Vec<String> {
        let mut deaths = Vec::new();
        for host in 0..self.hosts.len() {
            for told in self.hosts[host].told.lock().iter() {
                if told.at >= since && told.event == "member_dead" {
                    deaths.push(format!("{} by {}", told.node, name_of_host(host)));
                }
            }
        }
        deaths
    }

    /// Counts how often each host has reported the same event about the same other host after `since`. Returns the
    /// largest of these counts.
    pub fn most_told(&self, events: &[&str], since: Instant) -> usize {
        let mut most = 0;
        for host in &self.hosts {
            let mut counts: BTreeMap<(String, String), usize> = BTreeMap::new();
            for told in host.told.lock().iter() {
                if told.at >= since && events.contains(&told.event.as_str()) {
                    let key = (told.event.clone(), told.node.clone());
                    *counts.entry(key).or_default() += 1;
                }
            }
            most = most.max(counts.into_values().max().unwrap_or_default());
        }
        most
    }

    /// Returns the log of a host, including its earlier processes.
    pub fn log(&self, host: usize) -> String {
        let path = self.path(&format!("{}.log", name_of_host(host)));
        fs::read_to_string(path).unwrap_or_default()
    }

    /// Returns the lines of all logs that need a person's attention.
    pub fn alarms(&self) -> Vec<String> {
        const SIGNS: &[&str] = &[" WARN ", " ERROR ", "\"WARN\"", "\"ERROR\"", "panicked at"];
        let mut alarms = Vec::new();
        for host in 0..self.hosts.len() {
            let (name, log) = (name_of_host(host), self.log(host));
            let lines = log.lines();
            let lines = lines.filter(|line| SIGNS.iter().any(|sign| line.contains(sign)));
            alarms.extend(lines.map(|line| format!("{name}: {line}")));
        }
        alarms
    }

    pub fn usage(&self, host: usize) -> Usage {
        let pid = self.pid(host);
        let count =
            |what: &str| fs::read_dir(format!("/proc/{pid}/{what}")).map_or(0, Iterator::count);
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = resident.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        Usage {
            threads: count("task"),
            descriptors: count("fd"),
            resident_bytes: kib.unwrap_or_default() * 1_024,
        }
    }

    /// Returns the CPU time that a process has used so far.
    pub fn computed(&self, host: usize) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid(host))).unwrap_or_default();
        let fields = stat.rsplit(')').next().unwrap_or_default();
        // The time in user mode and in the kernel, in hundredths of a second.
        let fields = fields.split_whitespace().skip(11).take(2);
        let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
        Duration::from_millis(10 * ticks)
    }

    /// Returns true if each of the two hosts has received a reply from the other after `since`. The host `PROGRAM`
    /// sends no requests, so it needs no reply.
    pub fn talk_since(&self, one: usize, other: usize, since: Instant) -> bool {
        let has = |from, to| {
            self.ledger
                .last_reply(from, to)
                .is_some_and(|at| at > since)
        };
        (one == PROGRAM || has(one, other)) && (other == PROGRAM || has(other, one))
    }

    /// Tells the members to send nothing new, and waits until they have finished what they had begun. Then returns how
    /// many requests and messages were acknowledged, and which ones were lost.
    pub fn balance(&mut self) -> Balance {
        for host in &mut self.hosts {
            if let Some(running) = &mut host.running {
                running.say("quiet");
            }
        }
        let mut balance = self.ledger.balance();
        let mut before = u64::MAX;
        let deadline = Instant::now() + TIMEOUT;
        // An acknowledged message counts as lost until its receiver reports the arrival. So this loop waits until
        // nothing counts as lost, and no acknowledgement has arrived for half a second. A broken cluster may never
        // reach this state, so the wait has a deadline.
        while (balance.acknowledged != before || !balance.lost.is_empty())
            && Instant::now() < deadline
        {
            before = balance.acknowledged;
            thread::park_timeout(Duration::from_millis(500));
            balance = self.ledger.balance();
        }
        balance
    }

    /// Ends all processes and keeps their logs. Returns `why` and the place of the logs.
    pub fn explain(mut self, why: &str) -> String {
        self.stop();
        let lab = self.lab.take().map(Site::keep).unwrap_or_default();
        format!("{why} (logs in {})", lab.display())
    }

    fn stop(&mut self) {
        for host in 0..self.hosts.len() {
            if self.hosts[host].running.is_some() {
                self.kill(host);
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop();
    }
}

fn join(names: &BTreeSet<String>) -> String {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    names.join(", ")
}

/// Finds the connection to `peer` in `conns`, the list of one host's connections. Returns `dialed` if this host opened
/// the connection, and `accepted` if the peer opened it. Fails if there is not exactly one connection, or if it is not
/// established.
fn only_connection(conns: &Value, peer: &str) -> Result<String, String> {
    let mut rows = rows(conns).filter(|row| row["peer"] == peer);
    let row = rows.next().ok_or("no connection")?;
    if rows.next().is_some() {
        return Err("more than one connection".to_owned());
    }
    match &row["side"] {
        Value::String(side) if row["state"] == "established" => Ok(side.clone()),
        _ => Err(format!(
            "{} {}",
            text(&row["state"]),
            text(&row["last_error"])
        )),
    }
}

pub fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl Running {
    fn say(&mut self, word: &str) {
        if let Some(words) = &mut self.words {
            // Ignores errors: if the process has ended, the next call of `view` notices.
            let _ = writeln!(words, "{word}");
        }
    }

    fn put_away(mut self) {
        if let Some(mut follower) = self.follower.take() {
            let _ = follower.kill();
            let _ = follower.wait();
        }
        for reader in self.readers {
            let _ = reader.join();
        }
    }
}

/// Reads what one process of a host prints.
struct Listener {
    host: usize,
    life: u32,
    told: Arc<Mutex<Vec<Told>>>,
    ledger: Arc<Ledger>,
    views: Sender<View>,
}

impl Listener {
    fn listen(&self, output: impl BufRead) {
        for line in output.lines().map_while(Result::ok) {
            let is_known = match line.as_bytes().first() {
                Some(b'{') => self.event(&line),
                Some(b'=') => self.view(&line[1..]),
                _ => self.account(&line),
            };
            if is_known.is_none() {
                let host = name_of_host(self.host);
                self.ledger.call_wrong(format!("{host} says {line:?}"));
            }
        }
    }

    fn event(&self, line: &str) -> Option<()> {
        let event: Value = serde_json::from_str(line).ok()?;
        self.told.lock().push(Told {
            at: Instant::now(),
            event: text(&event["event"]),
            node: text(&event["node"]),
            reason: text(&event["reason"]),
        });
        Some(())
    }

    fn view(&self, line: &str) -> Option<()> {
        let view = serde_json::from_str(line).ok()?;
        // If nobody waits for a view any more, the channel is full and this view is dropped.
        let _ = self.views.try_send(view);
        Some(())
    }

    fn account(&self, line: &str) -> Option<()> {
        let words: Vec<&str> = line.split(' ').collect();
        let host = |name: &str| {
            name.strip_prefix('n')?
                .parse::<usize>()
                .ok()?
                .checked_sub(1)
        };
        let kind = |word: &str| match word {
            "request" => Some(Kind::Request),
            "message" => Some(Kind::Message),
            _ => None,
        };
        match words[..] {
            ["acknowledged", what, to, number] => {
                let way = Way {
                    from: self.host,
                    life: self.life,
                    to: host(to)?,
                    kind: kind(what)?,
                };
                self.ledger.acknowledge(way, number.parse().ok()?);
            }
            ["took", microseconds] => {
                let time = Duration::from_micros(microseconds.parse().ok()?);
                self.ledger.took(time);
            }
            ["held", lease, fence, at] => {
                let holder = (self.host, self.life);
                let (fence, at) = (fence.parse().ok()?, at.parse().ok()?);
                self.ledger.hold(holder, lease, fence, at);
            }
            ["got", what, from, life, number] => {
                let way = Way {
                    from: host(from)?,
                    life: life.parse().ok()?,
                    to: self.host,
                    kind: kind(what)?,
                };
                self.ledger.arrive(way, number.parse().ok()?);
            }
            _ => return None,
        }
        Some(())
    }
}
