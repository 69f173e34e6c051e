//! The state of one run, and its passage through time.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use nodosum::{
    NodeId,
    unversioned::{Rng, cluster::Cluster, membership, mesh},
};

use super::{
    applications::EventLoss,
    check::Truth,
    conditions::Conditions,
    connections::Connections,
    datagrams::Datagram,
    event::Event,
    node::{Address, Drift, Node, Process, index_of},
    overlap::spare_slots,
    script::{Profile, Role, Script},
    trace::Trace,
};
use crate::sim::{
    self, Clock, Network, Outcome, Recovery, Tally,
    network::{FaultId, Jitter},
    signatures::Registry,
};

/// The maximum number of events in one run. Normal runs need a tenth of this number. If a run
/// reaches the maximum, something repeats for ever. A run gets this many for each 100 nodes.
const MAX_EVENTS: u64 = 5_000_000;

/// The settings that all nodes have.
pub(super) struct Config {
    pub(super) swim: membership::Config,
    pub(super) mesh: mesh::Config,
    pub(super) voters: Vec<NodeId>,
}

impl Config {
    fn of(script: &Script) -> Self {
        let max_connections = script.max_connections();
        let profile = match script.profile {
            Profile::Lan => membership::Config::lan(),
            Profile::Local => membership::Config::local(),
            Profile::Wan => membership::Config::wan(),
        };

        Self {
            swim: membership::Config {
                tombstone: script.tombstone,
                max_connections,
                ..profile
            },
            mesh: mesh::Config {
                max_connections,
                max_guests: max_connections,
                remember_for: script.remember_for,
                give_up_after: script.give_up_after(),
                ..mesh::Config::default()
            },
            voters: Vec::new(),
        }
    }

    /// Makes a cluster of `nodes` too large for a full mesh: with the default of `max_connections`
    /// if that is low enough, and otherwise with `limit`.
    pub(super) fn make_large(&mut self, nodes: usize, limit: usize) {
        let default = mesh::Config::default().max_connections;
        let max_connections = if nodes > default { default } else { limit };
        self.swim.max_connections = max_connections;
        self.mesh.max_connections = max_connections;
    }

    /// Returns true if the nodes have only two neighbours each, and so dial the members behind a
    /// silent one.
    pub(super) fn has_one_ring(&self) -> bool {
        self.mesh.max_connections < 6
    }
}

pub(super) struct Simulation {
    pub(super) script: Script,
    /// False if the rules for guests need no check.
    pub(super) has_guests: bool,
    pub(super) config: Config,
    pub(super) clock: Clock<Event>,
    pub(super) rng: Rng,

    /// The nodes of the script, and behind them a spare slot for each overlap.
    pub(super) nodes: Vec<Node>,
    /// The node that has or had each [`Address`]. If a node moves, nobody gets its old address.
    pub(super) address_owners: Vec<usize>,
    pub(super) connections: Connections,
    pub(super) registry: Registry,
    pub(super) keys_created: u32,
    /// The number of events that applications have sent.
    pub(super) emissions: u64,

    pub(super) network: Network,
    /// The active faults of `network`, by the act that began them.
    pub(super) network_faults: BTreeMap<usize, FaultId>,
    /// The datagrams that each clog holds back.
    pub(super) clogged: BTreeMap<FaultId, Vec<Datagram>>,
    pub(super) conditions: Conditions,
    pub(super) event_loss: Option<EventLoss>,
    /// The datagrams that an attacker has recorded.
    pub(super) recorded: Vec<Datagram>,

    pub(super) truth: Truth,
    pub(super) tally: Tally,
    /// Changes too often for the tally.
    pub(super) datagrams_sent: u64,
    pub(super) trace: Trace,
    /// The first rule that was broken, with the details.
    violation: Option<String>,
    verbose: bool,
}

impl Simulation {
    pub(super) fn new(script: Script, verbose: bool) -> Self {
        let mut rng = Rng::new(script.seed);
        let mut clock = Clock::shuffled(rng.u64());
        schedule_acts(&mut clock, &script);

        let slots = script.nodes + spare_slots(&script.acts);
        let mut nodes = Vec::new();
        for index in 0..slots {
            let ppm = rng.below(2 * script.clocks_ppm + 1) as i64 - script.clocks_ppm as i64;
            let slept = Duration::ZERO;
            nodes.push(Node::new(index, Drift { ppm, slept }));
        }

        for guest in script.guests.iter() {
            nodes[guest].role = Role::Guest;
        }

        Self {
            has_guests: script.has_guests(),
            config: Config::of(&script),
            clock,
            rng,
            nodes,
            address_owners: (0..slots).collect(),
            connections: Connections::default(),
            registry: Registry::default(),
            keys_created: 0,
            emissions: 0,
            network: Network::new(
                script.latency,
                Jitter::Exponential {
                    mean: script.jitter,
                },
            ),
            network_faults: BTreeMap::new(),
            clogged: BTreeMap::new(),
            conditions: Conditions::default(),
            event_loss: None,
            recorded: Vec::new(),
            truth: Truth::default(),
            tally: Tally::default(),
            datagrams_sent: 0,
            trace: Trace::new(),
            violation: None,
            verbose,
            script,
        }
    }

    pub(super) fn into_outcome(self, recovery: Option<Recovery>) -> Outcome {
        Outcome {
            events: self.clock.played(),
            node_time: Duration::from_secs(self.process_count() as u64 * self.now().as_secs()),
            trace: self.trace.value(),
            violation: self.violation,
            tally: self.tally,
            recovery,
        }
    }

    // ---- time

    /// Returns the true time since the start.
    pub(super) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the time that a node's clock shows now.
    pub(super) fn local_now(&self, node: usize) -> Instant {
        self.clock
            .instant_at(self.nodes[node].drift.to_local(self.now()))
    }

    /// Plays all events up to the time `limit`. Stops early if a rule is broken.
    pub(super) fn run_until(&mut self, limit: Duration) {
        let max_events = MAX_EVENTS * self.script.nodes.div_ceil(100) as u64;
        while !self.has_failed()
            && let Some(event) = self.clock.next_until(limit)
        {
            if self.clock.played() > max_events {
                self.fail("goes in circles".to_owned());
            }
            self.handle(event);
        }
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        self.run_until(self.now() + time);
    }

    /// Runs in steps while `condition` holds, until `timeout` is over.
    pub(super) fn run_while(
        &mut self,
        step: Duration,
        timeout: Duration,
        condition: impl Fn(&Self) -> bool,
    ) {
        let deadline = self.now() + timeout;
        while !self.has_failed() && self.now() < deadline && condition(self) {
            self.run_for(step);
        }
    }

    // ---- results

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        if self.verbose {
            sim::log(self.now(), &line());
        }
    }

    pub(super) fn log_roll(&mut self, node: usize) {
        if !self.verbose {
            return;
        }
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let roll = process.cluster.describe_roll();
        if std::mem::replace(&mut process.logged_roll, roll.clone()) != roll {
            self.log(|| {
                format!(
                    "{} counts {}",
                    self.nodes[node].name,
                    roll.unwrap_or_default()
                )
            });
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.violation.is_some()
    }

    /// Notes that the cluster as a whole has broken a rule.
    pub(super) fn fail(&mut self, why: String) {
        self.violation.get_or_insert(why);
    }

    /// Notes that a node has broken a rule.
    pub(super) fn violate(&mut self, node: usize, why: &str) {
        let name = &self.nodes[node].name;
        self.fail(format!("{name} at {:.6}: {why}", self.now().as_secs_f64()));
    }

    // ---- looking things up

    pub(super) fn process(&self, node: usize) -> Option<&Process> {
        self.nodes.get(node)?.process.as_ref()
    }

    pub(super) fn process_mut(&mut self, node: usize) -> Option<&mut Process> {
        self.nodes[node].process.as_mut()
    }

    pub(super) fn process_count(&self) -> usize {
        self.nodes
            .iter()
            .filter(|node| node.process.is_some())
            .count()
    }

    pub(super) fn life(&self, node: usize) -> Option<u32> {
        self.process(node).map(|process| process.life)
    }

    pub(super) fn cluster(&self, node: usize) -> Option<&Cluster> {
        self.process(node).map(|process| &*process.cluster)
    }

    pub(super) fn cluster_mut(&mut self, node: usize) -> Option<&mut Cluster> {
        self.process_mut(node).map(|process| &mut *process.cluster)
    }

    pub(super) fn runs_as_guest(&self, node: usize) -> bool {
        self.cluster(node).is_some_and(|it| it.swim.is_guest())
    }

    /// Returns whether a node has a process that is not frozen.
    pub(super) fn is_awake(&self, node: usize) -> bool {
        self.process(node)
            .is_some_and(|process| !process.is_frozen())
    }

    /// Returns whether a node has a process that neither leaves nor exits.
    pub(super) fn is_running(&self, node: usize) -> bool {
        self.process(node)
            .is_some_and(|process| !process.is_stopping())
    }

    /// Returns whether `node` refuses the certificate of `owner` from a third party, because it has
    /// expired.
    pub(super) fn refuses_certificate(&self, node: usize, owner: usize) -> bool {
        let is_known = self
            .process(node)
            .is_some_and(|process| process.certificates.knows(owner));
        self.script.certificates_expire && self.process(owner).is_none() && !is_known
    }

    /// Returns the index that belongs to a name, if the run has such a node.
    pub(super) fn node_named(&self, name: &NodeId) -> Option<usize> {
        index_of(name).filter(|index| *index < self.nodes.len())
    }

    /// Returns the node that has or had this address, even if it does not run.
    pub(super) fn owner_of(&self, addr: SocketAddr) -> Option<usize> {
        self.address_owners.get(Address::of(addr)?.0).copied()
    }

    /// Returns the node that has a process at this address now.
    pub(super) fn listener_at(&self, addr: SocketAddr) -> Option<usize> {
        let owner = self.owner_of(addr)?;
        let node = &self.nodes[owner];
        if node.process.is_none() || Address::of(addr) != Some(node.address) {
            return None;
        }
        Some(owner)
    }
}

fn schedule_acts(clock: &mut Clock<Event>, script: &Script) {
    for (index, act) in script.acts.iter().enumerate() {
        clock.schedule_at(act.at, Event::BeginAct(index));
        if let Some(until) = act.until
            && act.kind.lasts()
        {
            clock.schedule_at(until, Event::EndAct(index));
        }
    }
}
