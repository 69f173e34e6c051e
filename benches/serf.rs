//! Compares real nodes with real agents of HashiCorp's Serf: `./run bench serf`.
//!
//! Both clusters run on loopback, one after the other, with encrypted gossip and the profile `lan`. Each time runs from
//! the start of a command, or from a signal, until the last process has printed a line about it.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

use std::{
    error::Error,
    fs,
    io::{BufRead as _, BufReader},
    net::{TcpListener, UdpSocket},
    ops::Range,
    path::PathBuf,
    process::{Child, Command, ExitCode, Stdio},
    sync::mpsc::{self, Receiver, Sender},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

const USAGE: &str =
    "usage: ./run bench serf [--nodes N]    (10 to 200, default 30; needs Debian's package serf)";

const NODOSUM: &str = env!("CARGO_BIN_EXE_nodosum");

/// An event must reach all nodes in this share of Serf's time.
const MAX_EVENT_RATIO: f64 = 0.1;

const EVENTS: usize = 9;
/// How many nodes change their tags, how many are killed, and how many are frozen.
const REPEATS: usize = 3;

/// The longest wait for all processes to report something. Serf's slowest verdict takes half a minute.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The pause between two measurements, in which the gossip about the first ends.
const PAUSE: Duration = Duration::from_millis(1_500);
/// The pause after a cluster has formed.
const SETTLE: Duration = Duration::from_secs(5);

/// Below the range from which the kernel picks ports, so that no node takes one before its owner has started.
const PORTS: Range<u16> = 21_000..30_000;

type Outcome<T> = Result<T, Box<dyn Error>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum System {
    Nodosum,
    Serf,
}

/// A line that a process has printed about the node `node`.
struct Line {
    node: usize,
    at: Instant,
    text: String,
}

/// The medians of one system, in seconds.
struct Times {
    event: f64,
    tags: f64,
    killed: f64,
    frozen: f64,
}

struct Cluster {
    system: System,
    dir: PathBuf,
    /// The first of each node's two ports.
    ports: Vec<u16>,
    /// The nodes in order, and after them the commands that follow their events.
    children: Vec<Child>,
    /// The nodes below this index are still running.
    running: usize,
    sender: Sender<Line>,
    lines: Receiver<Line>,
}

impl Cluster {
    fn start(system: System, nodes: usize) -> Outcome<Self> {
        let (sender, lines) = mpsc::channel();
        let mut cluster = Self {
            system,
            dir: std::env::temp_dir().join(format!("nodosum-serf-{}", std::process::id())),
            ports: free_ports(nodes)?,
            children: Vec::new(),
            running: nodes,
            sender,
            lines,
        };
        fs::create_dir(&cluster.dir)?;

        match system {
            System::Nodosum => cluster.start_nodes()?,
            System::Serf => cluster.start_agents()?,
        }
        thread::sleep(SETTLE);
        Ok(cluster)
    }

    fn start_nodes(&mut self) -> Outcome<()> {
        run(self.command(NODOSUM, "tls ca create --cluster bench --out ca"))?;
        for node in 0..self.running {
            run(self.command(
                NODOSUM,
                &format!("tls cert create --ca ca --node n{node} --out n{node}"),
            ))?;
        }

        for node in 0..self.running {
            let arguments = format!(
                "run --tls-dir n{node} --admin n{node}.sock --bind 127.0.0.1:{} --seed 127.0.0.1:{}",
                self.ports[node], self.ports[0]
            );
            self.spawn(node, self.command(NODOSUM, &arguments))?;
        }
        self.await_lines(&["member up"], self.running - 1)?;

        for node in 0..self.running {
            let arguments = format!("events --follow -o jsonl --admin n{node}.sock");
            self.spawn(node, self.command(NODOSUM, &arguments))?;
        }
        Ok(())
    }

    fn start_agents(&mut self) -> Outcome<()> {
        let key = run(self.command("serf", "keygen"))?;
        for node in 0..self.running {
            let port = self.ports[node];
            let arguments = format!(
                "agent -node=n{node} -bind=127.0.0.1:{port} -rpc-addr=127.0.0.1:{} -encrypt={key} \
                 -retry-join=127.0.0.1:{} -retry-interval=1s",
                port + 1,
                self.ports[0]
            );
            self.spawn(node, self.command("serf", &arguments))?;
        }
        // An agent also reports its own join.
        self.await_lines(&["EventMemberJoin"], self.running)?;
        Ok(())
    }

    fn command(&self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command
            .args(arguments.split_whitespace())
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        command
    }

    /// Starts a process, and a thread that notes when each of its lines arrives.
    fn spawn(&mut self, node: usize, mut command: Command) -> Outcome<()> {
        let (reader, writer) = std::io::pipe()?;
        self.children
            .push(command.stdout(writer.try_clone()?).stderr(writer).spawn()?);

        let sender = self.sender.clone();
        thread::spawn(move || {
            for text in BufReader::new(reader).lines().map_while(Result::ok) {
                let _ = sender.send(Line {
                    node,
                    at: Instant::now(),
                    text: text + " ",
                });
            }
        });
        Ok(())
    }

    /// Waits until each running node has printed `count` lines with all of `parts`. Returns the time of the last.
    fn await_lines(&self, parts: &[&str], count: usize) -> Outcome<Instant> {
        let deadline = Instant::now() + TIMEOUT;
        let mut missing = vec![count; self.running];
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.lines.recv_timeout(left) else {
                return Err(
                    format!("lines with {parts:?} are missing, by node: {missing:?}").into(),
                );
            };

            if parts.iter().all(|part| line.text.contains(part))
                && let Some(missing) = missing.get_mut(line.node)
            {
                *missing = missing.saturating_sub(1);
            }
            if missing.iter().all(|missing| *missing == 0) {
                return Ok(line.at);
            }
        }
    }

    /// Returns the seconds from `action` until each running node has printed a line with all of `parts`.
    fn time(&self, parts: &[&str], action: impl FnOnce() -> Outcome<()>) -> Outcome<f64> {
        thread::sleep(PAUSE);
        while self.lines.try_recv().is_ok() {}

        let began = Instant::now();
        action()?;
        Ok((self.await_lines(parts, 1)? - began).as_secs_f64())
    }

    fn time_event(&self, node: usize) -> Outcome<f64> {
        let (command, line) = match self.system {
            System::Nodosum => (
                self.command(NODOSUM, &format!("event e{node} --admin n{node}.sock")),
                format!("\"e{node}\""),
            ),
            System::Serf => (
                self.command(
                    "serf",
                    &format!("event -coalesce=false {} e{node}", self.rpc_flag(node)),
                ),
                format!("user-event: e{node} "),
            ),
        };
        self.time(&[&line], || run(command).map(drop))
    }

    fn time_tags(&self, node: usize) -> Outcome<f64> {
        let (command, line) = match self.system {
            System::Nodosum => (
                self.command(
                    NODOSUM,
                    &format!("tags --set changed=yes --admin n{node}.sock"),
                ),
                format!("\"member_updated\",\"node\":\"n{node}\""),
            ),
            System::Serf => (
                self.command(
                    "serf",
                    &format!("tags {} -set changed=yes", self.rpc_flag(node)),
                ),
                format!("EventMemberUpdate: n{node} "),
            ),
        };
        // A node of nodosum does not report its own change, so it counts as informed from the start.
        self.time(&[&line], || {
            let _ = self.sender.send(Line {
                node,
                at: Instant::now(),
                text: line.clone(),
            });
            run(command).map(drop)
        })
    }

    /// Sends a signal to the last running node, and measures the time until the others have declared it dead.
    fn time_failure(&mut self, signal: Signal) -> Outcome<f64> {
        self.running -= 1;
        let victim = self.running;
        let line = match self.system {
            System::Nodosum => format!("\"member_dead\",\"node\":\"n{victim}\""),
            System::Serf => format!("EventMemberFailed: n{victim} "),
        };
        let pid = Pid::from_child(&self.children[victim]);
        self.time(&[&line], || Ok(kill_process(pid, signal)?))
    }

    fn rpc_flag(&self, node: usize) -> String {
        format!("-rpc-addr=127.0.0.1:{}", self.ports[node] + 1)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Returns `count` ports that are free for UDP and TCP, as is the port after each.
fn free_ports(count: usize) -> Outcome<Vec<u16>> {
    let ports: Vec<u16> = PORTS
        .step_by(2)
        .filter(|port| is_free(*port) && is_free(port + 1))
        .take(count)
        .collect();
    if ports.len() < count {
        return Err("too few ports are free".into());
    }
    Ok(ports)
}

fn is_free(port: u16) -> bool {
    UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok()
}

/// Runs a command to its end, and returns its output.
fn run(mut command: Command) -> Outcome<String> {
    let output = command
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn median_of(count: usize, measure: impl FnMut(usize) -> Outcome<f64>) -> Outcome<f64> {
    let mut times = (0..count).map(measure).collect::<Outcome<Vec<f64>>>()?;
    times.sort_by(f64::total_cmp);
    Ok(times[count / 2])
}

fn measure(system: System, nodes: usize) -> Outcome<Times> {
    let mut cluster = Cluster::start(system, nodes)?;
    Ok(Times {
        event: median_of(EVENTS, |node| cluster.time_event(node))?,
        tags: median_of(REPEATS, |node| cluster.time_tags(node))?,
        killed: median_of(REPEATS, |_| cluster.time_failure(Signal::KILL))?,
        frozen: median_of(REPEATS, |_| cluster.time_failure(Signal::STOP))?,
    })
}

fn compare(nodes: usize) -> Outcome<()> {
    let mut version = Command::new("serf");
    version.arg("version");
    let version =
        run(version).map_err(|error| format!("{error}; install Debian's package serf"))?;
    eprintln!(
        "{nodes} nodes beside Serf {}; this takes two minutes",
        version.lines().next().unwrap_or_default()
    );

    let ours = measure(System::Nodosum, nodes)?;
    let theirs = measure(System::Serf, nodes)?;

    println!(
        "{:<24} {:>8} {:>8} {:>6}",
        "seconds until all know", "nodosum", "Serf", "ratio"
    );
    for (what, ours, theirs) in [
        ("an event", ours.event, theirs.event),
        ("new tags", ours.tags, theirs.tags),
        ("a killed process", ours.killed, theirs.killed),
        ("a frozen process", ours.frozen, theirs.frozen),
    ] {
        println!(
            "{what:<24} {ours:>8.3} {theirs:>8.3} {:>6.2}",
            ours / theirs
        );
    }

    if ours.event > theirs.event * MAX_EVENT_RATIO {
        return Err(format!("an event took more than {MAX_EVENT_RATIO} of Serf's time").into());
    }
    Ok(())
}

fn main() -> ExitCode {
    // `cargo bench` adds `--bench`.
    let arguments: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    let nodes = match &arguments[..] {
        [] => Some(30),
        [flag, count] if flag == "--nodes" => count.parse().ok(),
        [flag] if flag == "--help" || flag == "-h" => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        _ => None,
    };
    let Some(nodes @ 10..=200) = nodes else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };

    match compare(nodes) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
