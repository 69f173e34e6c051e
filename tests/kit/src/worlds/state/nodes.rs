//! The processes: a real replicator, what it believes about the members, and what its application
//! sees.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    sync::Arc,
    time::Duration,
};

use nodosum::{
    BootId, NodeId,
    unversioned::{
        Rng,
        state::{Map, Members, Replicator, Signer},
        wire::record::Signed,
    },
};

use super::{Event, Simulation, Topology, Verdict};

/// Membership tells a node of a change within this time.
const GOSSIP_TIME: Duration = Duration::from_secs(2);

pub(super) struct Host {
    pub(super) name: NodeId,
    pub(super) capacity_bytes: usize,
    pub(super) process: Option<Process>,
}

impl Host {
    pub(super) fn new(number: usize, capacity_bytes: usize) -> Self {
        Self {
            name: NodeId::new(&format!("n{number}")).expect("a valid name"),
            capacity_bytes,
            process: None,
        }
    }

    pub(super) fn running(&self) -> &Process {
        self.process.as_ref().expect("it runs")
    }

    pub(super) fn running_mut(&mut self) -> &mut Process {
        self.process.as_mut().expect("it runs")
    }
}

pub(super) struct Process {
    pub(super) boot: BootId,
    pub(super) core: Replicator,
    pub(super) own: Map,
    pub(super) view: View,
    /// What the application sees of other nodes.
    pub(super) shown: BTreeMap<NodeId, Arc<Map>>,
    /// The last version that the application has seen of each node.
    pub(super) seen: BTreeMap<NodeId, Seen>,
    pub(super) frozen_until: Duration,
    timer_at: Option<Duration>,
}

#[derive(Clone, Copy)]
pub(super) struct Seen {
    pub(super) boot: BootId,
    pub(super) version: u64,
}

/// What one process believes about the members.
#[derive(Default)]
pub(super) struct View {
    /// `None` for a member that is dead.
    pub(super) members: BTreeMap<NodeId, Option<BootId>>,
    /// The members whose certificates this process lacks.
    pub(super) strangers: BTreeSet<NodeId>,
}

impl Members for View {
    fn living(&self, node: &NodeId) -> Option<BootId> {
        self.members.get(node).copied().flatten()
    }

    fn is_known(&self, node: &NodeId) -> bool {
        self.members.contains_key(node)
    }

    fn announced(&self, _: &NodeId) -> u64 {
        0
    }

    fn verify(&mut self, node: &NodeId, head: &Signed) -> Option<Signer> {
        if self.strangers.contains(node) || head.signature != signature(&head.payload) {
            return None;
        }
        Some(Signer::default())
    }
}

/// Stands in for a signature, which only the owner calls for. It is short, and depends on every
/// byte.
pub(super) fn signature(payload: &[u8]) -> Vec<u8> {
    let mut hash = 0_u64;
    for byte in payload {
        hash = Rng::new(hash ^ u64::from(*byte)).u64();
    }
    hash.to_be_bytes().to_vec()
}

impl Simulation {
    pub(super) fn start(&mut self, host: usize) {
        if self.hosts[host].process.is_some() {
            return;
        }
        self.log(format_args!("n{host} starts"));

        let boot = BootId(u128::from(self.rng.u64()).to_be_bytes());
        let name = self.hosts[host].name.clone();
        let capacity_bytes = self.hosts[host].capacity_bytes;
        let mut core = Replicator::new(self.clock.instant(), name, capacity_bytes, self.rng.u64());
        core.set_large(self.topology == Topology::Large);

        self.hosts[host].process = Some(Process {
            boot,
            core,
            own: Map::default(),
            view: View::default(),
            shown: BTreeMap::new(),
            seen: BTreeMap::new(),
            frozen_until: Duration::ZERO,
            timer_at: None,
        });
        self.gossip_about(host);
    }

    /// Lets `host` and all others learn the truth about each other, and dial each other.
    pub(super) fn gossip_about(&mut self, host: usize) {
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.learn_within(GOSSIP_TIME, other, host);
            self.learn_within(GOSSIP_TIME, host, other);

            let low = host.min(other);
            let high = host.max(other);
            self.schedule_within(GOSSIP_TIME, Event::Dial { low, high });
        }
    }

    pub(super) fn learn_within(&mut self, span: Duration, observer: usize, host: usize) {
        self.schedule_within(span, Event::Learn { observer, host });
    }

    pub(super) fn reaches(&self, one: usize, other: usize) -> bool {
        self.hosts[one].process.is_some()
            && self.hosts[other].process.is_some()
            && !self.network.is_blocked(one, other)
    }

    pub(super) fn learn(&mut self, observer: usize, host: usize) -> Verdict {
        let name = self.hosts[host].name.clone();
        let truth = if self.reaches(observer, host) {
            Some(self.hosts[host].running().boot)
        } else {
            None
        };

        let Some(process) = &mut self.hosts[observer].process else {
            return Ok(());
        };
        process.view.strangers.remove(&name);
        // Like membership, this reports only changes. So it cannot stand in for a retry that the
        // core has forgotten.
        if process.view.members.insert(name.clone(), truth) != Some(truth) {
            process
                .core
                .handle_member(self.clock.instant(), &process.view, &name);
        }
        self.drive(observer)
    }

    pub(super) fn fire_timer(&mut self, host: usize) -> Verdict {
        let now = self.clock.now();
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };
        if process.timer_at.is_none_or(|at| now < at) {
            return Ok(());
        }
        if now < process.frozen_until {
            self.clock
                .schedule_at(process.frozen_until, Event::Timer(host));
            return Ok(());
        }

        process.timer_at = None;
        self.drive(host)
    }

    /// Does what the reactor does at the end of an iteration.
    pub(super) fn drive(&mut self, host: usize) -> Verdict {
        let process = self.hosts[host].running_mut();
        process
            .core
            .handle_timeout(self.clock.instant(), &process.view);
        let changed: Vec<_> = iter::from_fn(|| process.core.poll_changed()).collect();
        let frames: Vec<_> = iter::from_fn(|| process.core.poll_transmit()).collect();
        self.set_timer(host)?;

        for (node, map) in changed {
            self.show(host, node, map)?;
        }
        self.check_shown(host)?;

        for (id, frame) in frames {
            let from = self.connections[&id].end_of(host);
            self.check_window(id, from, &frame)?;
            self.send(id, 1 - from, frame);
        }
        Ok(())
    }

    fn set_timer(&mut self, host: usize) -> Verdict {
        let process = self.hosts[host].running_mut();
        let Some(deadline) = process.core.poll_timeout() else {
            return Ok(());
        };
        if deadline <= self.clock.instant() {
            return Err(format!("n{host} would never sleep"));
        }

        let at = self.clock.time_of(deadline);
        if process.timer_at.is_none_or(|scheduled| at < scheduled) {
            process.timer_at = Some(at);
            self.clock.schedule_at(at, Event::Timer(host));
        }
        Ok(())
    }

    /// Shows the application on `host` that the map of `node` has changed, or is gone.
    fn show(&mut self, host: usize, node: NodeId, map: Option<Arc<Map>>) -> Verdict {
        self.outcome.tally.count("versions_seen");
        let Some(map) = map else {
            self.hosts[host].running_mut().shown.remove(&node);
            return Ok(());
        };

        let seen = self.check_version(host, &node, &map)?;
        let process = self.hosts[host].running_mut();
        process.seen.insert(node.clone(), seen);
        process.shown.insert(node, map);
        Ok(())
    }
}
