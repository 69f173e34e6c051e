//! Runs the example on the hosts `n1` to `n5`, and records what each publishes and prints.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
};

use nodosum::crossbeam_channel::{Receiver, bounded};
use rustix::process::Signal;

use kit::{
    namespaces,
    ports::free_addr,
    processes::{Process, Site, send_signal},
    wait::{TIMEOUT, eventually, retry},
};

use super::checker::{Line, Published, Verdict, check};
use crate::netns::{Network, quic};

pub(super) const ALL: [u8; 5] = [1, 2, 3, 4, 5];

/// The subscriptions differ, so that each publisher has something to leave out.
fn topics_of(host: u8) -> &'static [&'static str] {
    match host {
        1 | 3 => &["news"],
        2 | 4 => &["news", "sport"],
        _ => &["news", "bulk"],
    }
}

pub(super) fn example() -> PathBuf {
    let binary = Path::new(crate::PROGRAM.path).with_file_name("examples/topics");
    assert!(binary.exists(), "run this first: cargo build --examples");
    binary
}

pub(super) struct Cluster<'network> {
    running: BTreeMap<u8, Running>,
    /// Has an entry for each process that a host has had.
    published: BTreeMap<u8, Vec<Published>>,
    pub(super) addresses: BTreeMap<u8, String>,
    network: Option<&'network Network>,
    pub(super) site: Site,
}

struct Running {
    child: Process,
    /// It is bounded, so the process blocks while the test does not read it.
    output: Receiver<String>,
    by_publisher: BTreeMap<u8, Vec<Line>>,
}

impl<'network> Cluster<'network> {
    /// Starts these hosts, and waits until each has heard from all. Without a network, they run on
    /// loopback.
    pub(super) fn new(name: &str, network: Option<&'network Network>, hosts: &[u8]) -> Self {
        let site = Site::new(crate::PROGRAM, &format!("topics-{name}"));
        let secret = site.done(&["secret", "create", "--cluster", "demo"]);
        fs::write(site.path("secret"), secret.trim()).unwrap();
        let addresses = ALL.map(|host| match network {
            Some(_) => (host, quic(host)),
            None => (host, free_addr().to_string()),
        });

        let mut cluster = Self {
            running: BTreeMap::new(),
            published: BTreeMap::new(),
            addresses: addresses.into(),
            network,
            site,
        };
        for host in hosts {
            cluster.start(*host);
        }
        cluster.publish_round(hosts);
        cluster.await_complete(hosts, hosts);
        cluster
    }

    pub(super) fn start(&mut self, host: u8) {
        let name = format!("n{host}");
        let mut command = Command::new(example());
        if let Some(network) = self.network {
            command = namespaces::command("ip");
            let namespace = network.namespace(&name);
            command.args(["netns", "exec", &namespace]).arg(example());
        }
        let secret = fs::read_to_string(self.site.path("secret")).unwrap();
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(host));
        let mut child = command
            .args([&name, &self.addresses[&host]])
            .args(self.running.keys().map(|seed| &self.addresses[seed]))
            .env("NODOSUM_SECRET", secret)
            .env("TOPICS", topics_of(host).join(","))
            .env("RUST_LOG", "info")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log.unwrap())
            .spawn()
            .map(Process)
            .unwrap();

        let (sender, output) = bounded(1_024);
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        let greeting = output.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(greeting, format!("{name} at {}", self.addresses[&host]));

        self.published.entry(host).or_default().push(Vec::new());
        let running = Running {
            child,
            output,
            by_publisher: BTreeMap::new(),
        };
        self.running.insert(host, running);
    }

    /// Types `count` messages, each with `padding` bytes more than it needs.
    pub(super) fn publish(&mut self, host: u8, topic: &'static str, count: usize, padding: usize) {
        let processes = self.published.get_mut(&host).unwrap();
        let process = processes.len() - 1;
        let published = &mut processes[process];
        let padding = "x".repeat(padding);

        let mut input = String::new();
        for _ in 0..count {
            input += &format!("{topic} {process} {} {padding}\n", published.len());
            published.push(topic);
        }
        let stdin = self.running.get_mut(&host).unwrap().child.stdin.as_mut();
        stdin.unwrap().write_all(input.as_bytes()).unwrap();
    }

    /// Ends with a topic that all hosts want, so its arrival shows that all lines were published.
    pub(super) fn publish_round(&mut self, hosts: &[u8]) {
        for host in hosts {
            for topic in ["news", "sport", "news"] {
                self.publish(*host, topic, 3, 0);
            }
        }
    }

    /// Waits until the checker is content with these subscribers. It reads no other's output.
    #[track_caller]
    pub(super) fn await_complete(&mut self, subscribers: &[u8], publishers: &[u8]) {
        // After a partition, a dead member is dialled again only within about 40 s.
        let outcome = retry(2 * TIMEOUT, || {
            let mut behind = Vec::new();
            for subscriber in subscribers {
                self.running.get_mut(subscriber).unwrap().read_output();
                for publisher in publishers {
                    let lines = self.lines(*subscriber, *publisher);
                    match check(&self.published[publisher], topics_of(*subscriber), lines) {
                        Verdict::Complete => {}
                        Verdict::Behind => behind.push(format!("n{subscriber} of n{publisher}")),
                        Verdict::Wrong(why) => panic!("n{subscriber} of n{publisher}: {why}"),
                    }
                }
            }
            if behind.is_empty() {
                Ok(())
            } else {
                Err(behind)
            }
        });
        assert_eq!(outcome, Ok(()), "these have not caught up");
    }

    pub(super) fn lines(&self, subscriber: u8, publisher: u8) -> &[Line] {
        let lines = self.running[&subscriber].by_publisher.get(&publisher);
        lines.map_or(&[], Vec::as_slice)
    }

    /// Returns the gaps and restarts that the subscriber has reported about the publisher.
    pub(super) fn notices(&self, subscriber: u8, publisher: u8) -> Vec<Line> {
        let mut lines = self.lines(subscriber, publisher).to_vec();
        lines.retain(|line| !matches!(line, Line::Message { .. }));
        lines
    }

    /// Waits until each host has each message of all, without a gap or a restart.
    #[track_caller]
    pub(super) fn await_all_without_loss(&mut self) {
        self.await_complete(&ALL, &ALL);
        for subscriber in ALL {
            for publisher in ALL {
                let notices = self.notices(subscriber, publisher);
                assert_eq!(notices, [], "n{subscriber} of n{publisher}");
            }
        }
    }

    /// Returns how often the text is in the log of the host.
    pub(super) fn logged(&self, host: u8, text: &str) -> usize {
        let log = fs::read_to_string(self.log_path(host)).unwrap();
        log.matches(text).count()
    }

    fn log_path(&self, host: u8) -> PathBuf {
        self.site.path(&format!("n{host}.log"))
    }

    pub(super) fn signal(&self, host: u8, signal: Signal) {
        send_signal(&self.running[&host].child, signal);
    }

    /// Sends SIGKILL.
    pub(super) fn kill(&mut self, host: u8) {
        self.running.remove(&host).unwrap();
    }

    #[track_caller]
    pub(super) fn await_clean_exit(&mut self, host: u8) {
        let status = self.await_exit(host);
        assert!(status.success(), "n{host}: {status}");
    }

    #[track_caller]
    pub(super) fn await_exit(&mut self, host: u8) -> ExitStatus {
        let mut running = self.running.remove(&host).unwrap();
        eventually("the process exits", || {
            running.read_output();
            running.child.try_wait().unwrap().is_some()
        });
        running.child.wait().unwrap()
    }

    /// Stops all hosts at the same time.
    #[track_caller]
    pub(super) fn stop(mut self) {
        let hosts: Vec<u8> = self.running.keys().copied().collect();
        for host in &hosts {
            self.signal(*host, Signal::TERM);
        }
        for host in hosts {
            self.await_clean_exit(host);
        }
    }
}

impl Running {
    fn read_output(&mut self) {
        for line in self.output.try_iter() {
            let (from, rest) = line.strip_prefix('n').unwrap().split_once(' ').unwrap();
            let lines = self.by_publisher.entry(from.parse().unwrap()).or_default();
            lines.push(Line::parse(rest));
        }
    }
}
