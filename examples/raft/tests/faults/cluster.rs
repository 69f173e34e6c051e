//! Starts, kills and pauses the processes of the replicas.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, UdpSocket},
    path::{Path, PathBuf},
    process::{self, Child, Command},
};

use nodosum::{Identity, Node, Secret};
use nodosum_raft::{
    Client, ReplicaId, Result, Status,
    on_nodosum::{APP, Replicas},
};

use crate::eventually;

pub(crate) const IDS: [ReplicaId; 3] = [1, 2, 3];
pub(crate) const ENTRIES_PER_SNAPSHOT: usize = 200;

pub(crate) struct Cluster {
    dir: PathBuf,
    secret: Secret,
    addrs: Vec<String>,
    processes: BTreeMap<ReplicaId, Child>,
    /// All clients of the test share this node.
    _node: Node,
    replicas: Replicas,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        let mut cluster = Self::new().expect("the node of the clients starts");
        for id in IDS {
            cluster.restart(id);
        }
        cluster
    }

    fn new() -> Result<Self> {
        let secret = Secret::generate(&"raft".parse()?)?;
        let addrs = free_addrs();
        let identity = Identity::from_secret(&secret, &"test".parse()?)?;
        let node = Node::builder(identity).seeds(&addrs).start()?;

        let name = format!("raft-{}", process::id());
        Ok(Self {
            dir: Path::new(env!("CARGO_TARGET_TMPDIR")).join(name),
            secret,
            addrs,
            processes: BTreeMap::new(),
            replicas: Replicas::new(node.register(APP)?, IDS.len() as u64)?,
            _node: node,
        })
    }

    pub(crate) fn client(&self) -> Client<Replicas> {
        Client::new(self.replicas.clone(), IDS.len() as u64)
    }

    pub(crate) fn restart(&mut self, id: ReplicaId) {
        let process = Command::new(env!("CARGO_BIN_EXE_nodosum-raft"))
            .args(["serve", &id.to_string()])
            .arg(self.dir.join(id.to_string()))
            .env("NODOSUM_SECRET", self.secret.expose())
            .env("REPLICAS", self.addrs.join(","))
            .env("ENTRIES_PER_SNAPSHOT", ENTRIES_PER_SNAPSHOT.to_string())
            .spawn()
            .expect("the replica starts");
        assert!(self.processes.insert(id, process).is_none());
    }

    /// Sends SIGKILL, and waits for the exit.
    pub(crate) fn kill(&mut self, id: ReplicaId) {
        let mut process = self.processes.remove(&id).expect("the replica was started");
        process.kill().expect("the replica can be killed");
        let status = process.wait().expect("the replica exits");
        assert_eq!(status.code(), None, "replica {id} has exited by itself");
    }

    pub(crate) fn signal(&self, id: ReplicaId, signal: &str) {
        let command = format!("kill -{signal} {}", self.processes[&id].id());
        let status = Command::new("sh").args(["-c", &command]).status();
        assert!(status.expect("there is a shell").success(), "{command}");
    }

    /// Waits until all running replicas name the same leader, which is one of them.
    pub(crate) fn leader(&self) -> ReplicaId {
        eventually("the replicas agree on a leader", || {
            let statuses = self.statuses()?;
            let leader = statuses[0].leader?;
            let agree = statuses.iter().all(|status| status.leader == Some(leader));
            (agree && self.processes.contains_key(&leader)).then_some(leader)
        })
    }

    pub(crate) fn follower(&self) -> ReplicaId {
        after(self.leader())
    }

    /// Makes `id` the only running replica with the latest entry, so that no other can win the
    /// election.
    pub(crate) fn make_leader(&mut self, id: ReplicaId) {
        let behind = after(id);
        let ahead = after(behind);

        self.kill(behind);
        let written = self.client().put("election", "");
        written.expect("two replicas are a quorum");
        self.kill(ahead);
        self.restart(behind);
        assert_eq!(self.leader(), id);

        self.restart(ahead);
        self.await_caught_up();
    }

    pub(crate) fn await_snapshot(&self, id: ReplicaId) {
        eventually("the replica installs a snapshot", || {
            let status = self.client().status(id).ok()?;
            (status.snapshots_total > 0).then_some(())
        });
    }

    /// Waits until every replica has applied what any of them has applied now.
    pub(crate) fn await_caught_up(&self) {
        let applied = eventually("all replicas answer", || {
            self.statuses()?.iter().map(|status| status.applied).max()
        });
        eventually("all replicas catch up", || {
            let slowest = self.statuses()?.iter().map(|status| status.applied).min()?;
            (slowest >= applied).then_some(())
        });
    }

    fn statuses(&self) -> Option<Vec<Status>> {
        self.processes
            .keys()
            .map(|id| self.client().status(*id).ok())
            .collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Ignores errors, because the test may already be failing.
        for process in self.processes.values_mut() {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn after(id: ReplicaId) -> ReplicaId {
    id % IDS.len() as u64 + 1
}

/// Returns an address for each replica, whose next port is free too, for gossip. The ports are
/// below those that the system hands out, so that no socket gets one by chance while its replica is
/// down.
fn free_addrs() -> Vec<String> {
    let first = 20_000 + (process::id() % 1_000) as u16 * 10;
    (first..32_000)
        .step_by(2)
        .filter(|port| is_free(*port) && is_free(port + 1))
        .take(IDS.len())
        .map(|port| format!("127.0.0.1:{port}"))
        .collect()
}

fn is_free(port: u16) -> bool {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}
