//! Follows the manual's section on deploys: a client keeps calling while its replicas are replaced in turn.
//!
//! `./run released` also builds this module with earlier libraries, so it uses only the interface of 0.1.3.

mod callers;
mod replica;

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use crossbeam_channel::{Receiver, TryRecvError};
use nodosum::{App, Builder, Identity, Node, Secret};
use rustix::process::Signal;

pub use self::{
    callers::{CONFIRMED, Kind, MayHaveArrived},
    replica::serve_if_replica,
};
use crate::{
    processes::{Site, send_signal},
    wait::{TIMEOUT, eventually},
};

/// So few of these fit an inbox that the replicas are always behind, but only by a moment.
const RECORD_BYTES: usize = 100_000;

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
}

#[derive(Default)]
pub struct Report {
    pub calls: usize,
    /// The calls that have failed or have not run exactly once, and the replicas that have failed.
    pub faults: Vec<String>,
}

impl Shop {
    pub fn open(site: &Site) -> Self {
        let journal = site.path("journal");
        fs::write(&journal, "").unwrap();
        let secret = site.done(&["secret", "create", "--cluster", "shop"]);
        let client = builder(&secret, "client").start().unwrap();

        Self {
            secret,
            journal,
            app: client.register_sender("shop").unwrap(),
            client,
            replicas: VecDeque::new(),
            started: 0,
        }
    }

    pub fn client(&self) -> &Node {
        &self.client
    }

    /// Runs `command`, which must call [`serve_if_replica`].
    pub fn add_replica(&mut self, mut command: Command) {
        // Callers prefer the first name. Each new replica has a later one, so the next to stop always has the traffic.
        let name = format!("r{:02}", self.started);
        self.started += 1;

        let child = command
            .env("REPLICA_NAME", &name)
            .env("REPLICA_SECRET", &self.secret)
            .env("REPLICA_SEED", self.client.quic_addr().to_string())
            .env("REPLICA_JOURNAL", &self.journal)
            .stdout(Stdio::null())
            .spawn();
        self.replicas.push_back(Replica(child.unwrap()));
        eventually("the replica is listed", || {
            self.app.members().iter().any(|it| it.as_str() == name)
        });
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
        thread::scope(|scope| {
            // A panic drops the sender too, and so ends the callers.
            let (running, ended) = crossbeam_channel::bounded(0);
            let mut callers = Vec::new();
            for kind in kinds {
                let app = self.app.clone();
                let ended = ended.clone();
                callers.push(scope.spawn(move || keep_calling(&app, kind, &ended)));
            }

            for successor in successors {
                self.await_traffic(kinds);
                self.stop_oldest(&mut report);
                self.add_replica(successor);
            }

            drop(running);
            for caller in callers {
                calls.extend(caller.join().unwrap());
            }
        });

        while !self.replicas.is_empty() {
            self.stop_oldest(&mut report);
        }
        self.compare_with_journal(&calls, &mut report);
        report
    }

    fn await_traffic(&self, kinds: &[Kind]) {
        let before = fs::read_to_string(&self.journal).unwrap().len();
        eventually("traffic of each kind is handled", || {
            let text = fs::read_to_string(&self.journal).unwrap();
            kinds.iter().all(|(kind, _)| text[before..].contains(kind))
        });
    }

    fn stop_oldest(&mut self, report: &mut Report) {
        let mut replica = self.replicas.pop_front().unwrap();
        send_signal(&replica.0, Signal::TERM);
        eventually("the replica exits", || {
            replica.0.try_wait().unwrap().is_some()
        });

        let status = replica.0.wait().unwrap();
        if !status.success() {
            report.faults.push(format!("a replica ended with {status}"));
        }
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
                (Ok(()), 1) => {}
                (Ok(()), runs) => report.faults.push(format!("{line} ran {runs} times")),
                (Err(error), _) => report.faults.push(format!("{line} failed: {error}")),
            }
        }
        assert!(runs.is_empty(), "nobody has sent {runs:?}");
    }
}

struct Replica(Child);

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Call {
    /// What the journal gets if the work runs.
    line: String,
    result: Result<(), String>,
}

fn keep_calling(app: &App, (kind, call): &Kind, ended: &Receiver<()>) -> Vec<Call> {
    let mut calls = Vec::new();
    while ended.try_recv() == Err(TryRecvError::Empty) {
        let line = format!("{kind} {}", calls.len());
        let mut payload = format!("{line}\n").into_bytes();
        payload.resize(RECORD_BYTES, 0);
        let result = call(app, &payload).map_err(|it| it.to_string());
        calls.push(Call { line, result });
    }
    calls
}

fn builder(secret: &str, name: &str) -> Builder {
    let secret: Secret = secret.trim().parse().unwrap();
    Node::builder(Identity::from_secret(&secret, &name.parse().unwrap()).unwrap())
        .voters(["client"])
        .lease_time(Duration::from_secs(2))
}
