//! Follows the manual's section on deploys: a client keeps calling while its replicas are replaced
//! in turn.
//!
//! `./run released` also builds this module with the last release, so it uses only the interface
//! that both have.

mod callers;
mod replica;

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    io::{Read as _, Write as _},
    path::PathBuf,
    process::{Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use crossbeam_channel::{Receiver, TryRecvError};
use nodosum::{App, Builder, Identity, Node, NodeId, Ready, Secret};
use rustix::process::Signal;

pub use self::{
    callers::{CONFIRMED, Caller, Kind, TRUSTING},
    replica::serve_if_replica,
};
use crate::{
    path::Path,
    ports::free_addr,
    processes::{Process, Site, send_signal},
    wait::{TIMEOUT, eventually},
};

/// So few of these fit an inbox that the replicas are always behind, but only by a moment.
const RECORD_BYTES: usize = 100_000;

#[derive(Debug, Clone, Copy, Default)]
pub struct Network {
    /// In each direction of each connection.
    pub delay: Duration,
    /// Further members. With any, all nodes have the lowest `max_connections`.
    pub bystanders: usize,
}

/// A client in this process, and its replicas.
pub struct Shop {
    secret: String,
    /// The file in which all replicas note their work.
    journal: PathBuf,
    client: Node,
    app: App,
    /// The oldest comes first.
    replicas: VecDeque<Replica>,
    started: usize,
    network: Network,
    _bystanders: Vec<Node>,
    _paths: Vec<Path>,
}

#[derive(Default)]
pub struct Report {
    pub calls: usize,
    /// The calls that have failed or have not run exactly once, and the replicas that have failed.
    pub faults: Vec<String>,
}

impl Shop {
    pub fn open(site: &Site, network: Network) -> Self {
        let journal = site.path("journal");
        fs::write(&journal, "").unwrap();
        let secret = site.done(&["secret", "create", "--cluster", "shop"]);
        let (client, path) = builder(&secret, "client", network);
        let client = client.start().unwrap();

        let mut paths = Vec::from_iter(path);
        let mut bystanders = Vec::new();
        for number in 0..network.bystanders {
            let (builder, path) = builder(&secret, &format!("x{number}"), network);
            bystanders.push(
                builder
                    .seed(client.quic_addr().to_string())
                    .start()
                    .unwrap(),
            );
            paths.extend(path);
        }
        client
            .wait_ready(Ready::Members(1 + bystanders.len()), TIMEOUT)
            .unwrap();

        Self {
            secret,
            journal,
            app: client.client("shop").unwrap(),
            client,
            replicas: VecDeque::new(),
            started: 0,
            network,
            _bystanders: bystanders,
            _paths: paths,
        }
    }

    pub fn client(&self) -> &Node {
        &self.client
    }

    /// Runs `command`, which must call [`serve_if_replica`].
    pub fn add_replica(&mut self, mut command: Command) {
        // Callers prefer the first name. Each new replica has a later one, so the next to stop
        // always has the traffic.
        let name = format!("r{:02}", self.started);
        self.started += 1;

        let child = command
            .env("REPLICA_NAME", &name)
            .env("REPLICA_SECRET", &self.secret)
            .env("REPLICA_SEED", self.client.quic_addr().to_string())
            .env("REPLICA_JOURNAL", &self.journal)
            .env(
                "REPLICA_DELAY_MS",
                self.network.delay.as_millis().to_string(),
            )
            .env("REPLICA_BYSTANDERS", self.network.bystanders.to_string())
            .stdout(Stdio::null())
            .spawn();
        let replica = Replica {
            name: name.parse().unwrap(),
            child: Process(child.unwrap()),
        };
        eventually("the replica is listed", || {
            self.app.members().contains(&replica.name)
        });
        self.replicas.push_back(replica);
    }

    /// Replaces the oldest replica by each of the `successors` under traffic, and then stops all.
    pub fn deploy(
        mut self,
        kinds: &[Kind],
        successors: impl IntoIterator<Item = Command>,
    ) -> Report {
        self.client.wait_voting(TIMEOUT).unwrap();

        let mut report = Report::default();
        let mut calls = Vec::new();
        let progress = Vec::from_iter(kinds.iter().map(|_| AtomicUsize::new(0)));
        thread::scope(|scope| {
            // A panic drops the sender too, and so ends the callers.
            let (running, ended) = crossbeam_channel::bounded(0);
            let mut callers = Vec::new();
            for (kind, count) in kinds.iter().zip(&progress) {
                let caller = Caller::new(&self.client, &self.app);
                let ended = ended.clone();
                callers.push(scope.spawn(move || keep_calling(caller, kind, count, &ended)));
            }

            for (number, successor) in successors.into_iter().enumerate() {
                await_calls(&progress);
                let oldest = self.replicas.pop_front().unwrap();
                if number % 2 == 0 {
                    send_signal(&oldest.child, Signal::TERM);
                } else {
                    self.stop_slowly(&oldest, &progress);
                }
                oldest.await_exit(&mut report);
                self.add_replica(successor);
            }

            drop(running);
            for caller in callers {
                calls.extend(caller.join().unwrap());
            }
        });

        for replica in self.replicas.drain(..) {
            send_signal(&replica.child, Signal::TERM);
            replica.await_exit(&mut report);
        }
        self.compare_with_journal(&calls, &mut report);
        report
    }

    /// Keeps the replica stopping until each caller has gone on. If one waits for the replica
    /// instead, that gives its stream up in the end, and reports it as unfinished.
    fn stop_slowly(&self, replica: &Replica, progress: &[AtomicUsize]) {
        let sessions = self.client.client("session").unwrap();
        let mut session = sessions.open_stream(&replica.name, TIMEOUT).unwrap();
        session.write_all(b"?").unwrap();
        session.read_exact(&mut [0]).unwrap();

        send_signal(&replica.child, Signal::TERM);
        eventually("the replica drops out", || {
            !self.app.members().contains(&replica.name)
        });
        await_calls(progress);
    }

    fn compare_with_journal(&self, calls: &[Call], report: &mut Report) {
        let text = fs::read_to_string(&self.journal).unwrap();
        let mut runs: BTreeMap<&str, usize> = BTreeMap::new();
        for line in text.lines() {
            *runs.entry(line).or_default() += 1;
        }

        report.calls = calls.len();
        for Call { line, result } in calls {
            match (result, runs.remove(line.as_str()).unwrap_or(0)) {
                (Ok(expected), runs) if runs == *expected => {}
                (Ok(expected), runs) => report
                    .faults
                    .push(format!("{line} ran {runs} times, not {expected}")),
                (Err(error), _) => report.faults.push(format!("{line} failed: {error}")),
            }
        }
        assert!(runs.is_empty(), "nobody has sent {runs:?}");
    }
}

struct Replica {
    name: NodeId,
    child: Process,
}

impl Replica {
    fn await_exit(mut self, report: &mut Report) {
        let status = self.child.await_exit();
        if !status.success() {
            report
                .faults
                .push(format!("{} ended with {status}", self.name));
        }
    }
}

struct Call {
    /// What the journal gets if the work runs.
    line: String,
    result: Result<usize, String>,
}

/// Waits until each caller has begun and ended another call.
fn await_calls(progress: &[AtomicUsize]) {
    let before = Vec::from_iter(progress.iter().map(|count| count.load(Relaxed)));
    eventually("each caller goes on", || {
        progress
            .iter()
            .zip(&before)
            .all(|(count, before)| count.load(Relaxed) >= before + 2)
    });
}

fn keep_calling(
    mut caller: Caller,
    (kind, call): &Kind,
    count: &AtomicUsize,
    ended: &Receiver<()>,
) -> Vec<Call> {
    let mut calls = Vec::new();
    while ended.try_recv() == Err(TryRecvError::Empty) {
        let line = format!("{kind} {}", calls.len());
        let mut payload = format!("{line}\n").into_bytes();
        payload.resize(RECORD_BYTES, 0);
        let result = call(&mut caller, &payload).map_err(|it| it.to_string());
        calls.push(Call { line, result });
        count.fetch_add(1, Relaxed);
    }
    calls
}

/// Also returns the path in front of the node, if the network has a delay.
fn builder(secret: &str, name: &str, network: Network) -> (Builder, Option<Path>) {
    let secret: Secret = secret.trim().parse().unwrap();
    let mut builder =
        Node::builder(Identity::from_secret(&secret, &name.parse().unwrap()).unwrap())
            .voters(["client"])
            .lease_time(Duration::from_secs(2));
    if network.bystanders > 0 {
        builder = builder.max_connections(3);
    }
    if network.delay.is_zero() {
        return (builder, None);
    }

    let path = Path::to(free_addr());
    path.set_delay(network.delay);
    let gossip = free_addr();
    let builder = builder
        .bind(path.target)
        .advertise(path.addr)
        .gossip_bind(gossip)
        .gossip_advertise(gossip);
    (builder, Some(path))
}
