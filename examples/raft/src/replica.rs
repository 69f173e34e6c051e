//! The event loop of a replica.
//!
//! Each iteration gives Raft the inputs that have arrived, and then does what Raft asks for: it
//! sends messages, applies committed entries, and saves new ones. A client gets its reply when its
//! entry is applied.

use std::{
    collections::BTreeMap,
    mem,
    num::NonZero,
    path::PathBuf,
    time::{Duration, Instant},
};

use protobuf::Message as _;
use raft::{
    RawNode, SnapshotStatus, StateRole,
    prelude::{Entry, Message, MessageType, Snapshot},
};

use crate::{
    Input, Network, ReplicaId, Result,
    protocol::{Command, MAX_REQUEST_BYTES, Reply, Request, Status, decode, encode},
    storage::Storage,
    store::Store,
};

pub struct Settings {
    pub id: ReplicaId,
    /// How many replicas there are.
    pub replicas: u64,
    /// Where the log is kept. Without a directory it is only in memory, and the replica must never
    /// restart.
    pub dir: Option<PathBuf>,
    /// The log is compacted each time it has grown by this many entries.
    pub entries_per_snapshot: NonZero<u64>,
}

/// The leader sends a heartbeat every 100 ms. After 0.5 to 1 s without one, a follower starts an
/// election.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
const HEARTBEAT_TICKS: usize = 2;
const ELECTION_TICKS: usize = 10;

/// The inputs of one iteration share a write to the disk. Further ones wait, so that replies and
/// ticks are not late.
const MAX_INPUTS_PER_ITERATION: usize = 256;

pub struct Replica<N: Network> {
    network: N,
    raft: RawNode<Storage>,
    store: Store,
    applied: u64,
    entries_per_snapshot: NonZero<u64>,
    /// The clients that wait for a commit, by the index of their entry. The network bounds the
    /// unanswered requests.
    waiting: BTreeMap<u64, N::Responder>,
    snapshots_total: u64,
    dropped_total: u64,
}

impl<N: Network> Replica<N> {
    pub fn new(settings: &Settings, network: N) -> Result<Self> {
        let storage = Storage::open(settings.dir.as_deref(), settings.replicas)?;
        let store = store_of(storage.latest_snapshot())?;
        let applied = storage.snapshot_index();

        let config = raft::Config {
            id: settings.id,
            applied,
            heartbeat_tick: HEARTBEAT_TICKS,
            election_tick: ELECTION_TICKS,
            max_size_per_msg: MAX_REQUEST_BYTES as u64,
            // A leader without a quorum steps down, and a replica that comes back does not depose a
            // working one.
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());

        Ok(Self {
            network,
            raft: RawNode::new(&config, storage, &logger)?,
            store,
            applied,
            entries_per_snapshot: settings.entries_per_snapshot,
            waiting: BTreeMap::new(),
            snapshots_total: 0,
            dropped_total: 0,
        })
    }

    /// Runs until the disk or the node fails.
    pub fn run(mut self) -> Result<()> {
        let mut tick_at = Instant::now() + TICK_INTERVAL;
        loop {
            if let Some(input) = self.network.receive(tick_at)? {
                self.handle_input(input);
            }
            for _ in 1..MAX_INPUTS_PER_ITERATION {
                let Some(input) = self.network.try_receive() else {
                    break;
                };
                self.handle_input(input);
            }

            let now = Instant::now();
            if now >= tick_at {
                self.raft.tick();
                tick_at = now + TICK_INTERVAL;
            }

            while self.raft.has_ready() {
                self.handle_ready()?;
            }
        }
    }

    fn handle_input(&mut self, input: Input<N::Responder>) {
        match input {
            Input::Message { from, payload } => {
                if let Err(error) = self.step(from, &payload) {
                    log::warn!("dropped a message of replica {from}: {error}");
                }
            }
            Input::Request { payload, responder } => self.handle_request(&payload, responder),
            Input::SnapshotSent { to, has_arrived } => {
                let status = if has_arrived {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.raft.report_snapshot(to, status);
            }
        }
    }

    fn step(&mut self, from: ReplicaId, payload: &[u8]) -> Result<()> {
        let message = Message::parse_from_bytes(payload)?;
        if message.from != from {
            return Err(format!("it claims to be from replica {}", message.from).into());
        }
        Ok(self.raft.step(message)?)
    }

    fn handle_request(&mut self, payload: &[u8], responder: N::Responder) {
        if payload.len() > MAX_REQUEST_BYTES {
            let reason = format!("a request can have at most {MAX_REQUEST_BYTES} bytes");
            return self.reply(responder, &Reply::Refused { reason });
        }

        match decode(payload) {
            Ok(Request::Command(command)) => self.propose(&command, responder),
            Ok(Request::Status) => self.reply(responder, &Reply::Status(self.status())),
            Err(error) => {
                let reason = error.to_string();
                self.reply(responder, &Reply::Refused { reason });
            }
        }
    }

    fn propose(&mut self, command: &Command, responder: N::Responder) {
        // Raft would forward a follower's proposal, but the follower would not learn its index.
        if !self.is_leader() || self.raft.propose(Vec::new(), encode(command)).is_err() {
            return self.redirect(responder);
        }
        let index = self.raft.raft.raft_log.last_index();
        self.waiting.insert(index, responder);
    }

    /// Follows the order of steps that the documentation of raft-rs prescribes.
    fn handle_ready(&mut self) -> Result<()> {
        // Another leader may put other commands at the indexes for which these clients wait.
        if !self.is_leader() {
            for responder in mem::take(&mut self.waiting).into_values() {
                self.redirect(responder);
            }
        }

        let mut ready = self.raft.ready();
        if let Some(state) = ready.ss() {
            log::info!("this replica is now {:?}", state.raft_state);
        }

        // A leader sends before it saves, so that all disks work at the same time.
        self.send(ready.take_messages())?;
        if !ready.snapshot().is_empty() {
            self.install(ready.snapshot())?;
        }
        self.apply(ready.take_committed_entries())?;

        // Votes and acknowledgements are promises, so they leave only after the write.
        self.raft.mut_store().save(&ready)?;
        self.send(ready.take_persisted_messages())?;

        let mut rest = self.raft.advance(ready);
        self.send(rest.take_messages())?;
        self.apply(rest.take_committed_entries())?;
        self.raft.advance_apply();

        let storage = self.raft.mut_store();
        if self.applied - storage.snapshot_index() >= self.entries_per_snapshot.get() {
            storage.compact(self.applied, encode(&self.store))?;
        }
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) -> Result<()> {
        for message in messages {
            let payload = message.write_to_bytes()?;
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.network.send_snapshot(message.to, payload);
            } else if !self.network.send(message.to, payload) {
                // Raft then sends this peer one append at a time, until it answers.
                self.raft.report_unreachable(message.to);
                self.dropped_total += 1;
            }
        }
        Ok(())
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<()> {
        self.store = store_of(snapshot)?;
        self.applied = snapshot.get_metadata().index;
        self.snapshots_total += 1;
        log::info!("installed a snapshot up to entry {}", self.applied);
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        for entry in entries {
            self.applied = entry.index;
            // A new leader begins with an empty entry.
            if entry.data.is_empty() {
                continue;
            }

            let reply = self.store.apply(decode(&entry.data)?);
            if let Some(responder) = self.waiting.remove(&entry.index) {
                self.reply(responder, &reply);
            }
        }
        Ok(())
    }

    fn redirect(&self, responder: N::Responder) {
        let leader = self.leader();
        self.reply(responder, &Reply::NotLeader { leader });
    }

    fn reply(&self, responder: N::Responder, reply: &Reply) {
        self.network.reply(responder, encode(reply));
    }

    fn status(&self) -> Status {
        Status {
            leader: self.leader(),
            applied: self.applied,
            snapshots_total: self.snapshots_total,
            dropped_total: self.dropped_total,
        }
    }

    fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    fn leader(&self) -> Option<ReplicaId> {
        match self.raft.raft.leader_id {
            raft::INVALID_ID => None,
            id => Some(id),
        }
    }
}

fn store_of(snapshot: &Snapshot) -> Result<Store> {
    if snapshot.is_empty() {
        return Ok(Store::default());
    }
    decode(&snapshot.data)
}
