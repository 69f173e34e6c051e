//! Runs the real shared state on the simulated nodes, above their real membership.
//! `check::completeness` and `check::progress` have the rules.
//!
//! A few nodes of each cluster write: most of them before their start, and then now and then until
//! the faults end. Every node has a watcher.

use std::{sync::Arc, time::Instant};

use nodosum::{
    BootId, Bytes, Incomplete, NodeId,
    unversioned::{
        ConnectionId,
        cluster::Cluster,
        state::{Map, Members, Replica, Replicator, Signer, head},
        wire::{control::Control, record::Signed, state::StateFrame},
    },
};

use super::{
    check::Expectations, connections::Payload, node::index_of, simulation::Simulation,
    watcher::Watcher,
};
use crate::sim::network::chance;

/// The number of nodes that write. Each map costs every node of the cluster a fetch.
const WRITERS: usize = 4;

/// A writer writes at this percentage of its pings.
const WRITE_PERCENT: u64 = 10;

/// This percentage of the writers' processes begins without a map.
const EMPTY_START_PERCENT: u64 = 20;

/// The shared state of one process.
pub(super) struct Sharing {
    pub(super) core: Replicator,
    pub(super) own: Map,
    pub(super) watcher: Watcher,
    /// What the process last said about its view.
    pub(super) incomplete: Option<Incomplete>,
    pub(super) has_joined: bool,
    is_in_contact: bool,
    /// How often the process has gained contact, however briefly.
    pub(super) contacts_gained: u32,
    missing: usize,
    /// True if a further member has gone missing without contact, however briefly. The check that
    /// reads this resets it.
    pub(super) has_lost_another: bool,
    pub(super) expected: Expectations,
}

impl Sharing {
    pub(super) fn new(now: Instant, me: NodeId, seed: u64) -> Self {
        Self {
            core: Replicator::new(now, me, usize::MAX / 2, seed),
            own: Map::default(),
            watcher: Watcher::new(),
            incomplete: Some(Incomplete::NoContact(nodosum::NoContact::Joining)),
            has_joined: false,
            is_in_contact: false,
            contacts_gained: 0,
            missing: 0,
            has_lost_another: false,
            expected: Expectations::default(),
        }
    }

    pub(super) fn handle_up(&mut self, cluster: &Cluster, connection: ConnectionId, peer: &NodeId) {
        if let Some(peer) = index_of(peer) {
            self.expected.note_answered(peer);
        }
        self.core.handle_up(connection, peer.clone());
        self.core.handle_kept(connection, is_kept(cluster, peer));
    }

    pub(super) fn handle_down(&mut self, now: Instant, cluster: &Cluster, id: ConnectionId) {
        self.core.handle_down(now, &Table(cluster), id);
    }

    pub(super) fn handle_frame(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        connection: ConnectionId,
        frame: StateFrame,
    ) {
        self.core
            .handle_frame(now, &mut Table(cluster), connection, frame);
    }

    /// Does what the reactor does after the cluster has reported the `changed` members.
    pub(super) fn review(&mut self, now: Instant, cluster: &mut Cluster, changed: &[NodeId]) {
        for node in changed {
            for connection in cluster.mesh.links(node) {
                self.core.handle_kept(*connection, is_kept(cluster, node));
            }
            self.core.handle_member(now, &Table(cluster), node);
            if cluster.swim.member(node).is_none() {
                self.core.forget(node);
            }
        }

        self.core.set_large(cluster.swim.is_large());
        self.core.handle_timeout(now, &Table(cluster));
        let standing = cluster.standing(now);
        self.has_joined = standing.has_joined;
        if standing.contact.is_ok() && !self.is_in_contact {
            self.contacts_gained += 1;
        }
        self.is_in_contact = standing.contact.is_ok();

        let missing = cluster.missing().count();
        self.has_lost_another |= missing > self.missing && !self.is_in_contact;
        self.missing = missing;

        self.incomplete = self.core.incomplete(standing.incomplete());
        while let Some((node, _)) = self.core.poll_changed() {
            self.watcher.show(&node, self.core.replica(&node));
            if let (Some(member), Some(replica)) = (index_of(&node), self.core.replica(&node)) {
                self.expected.note_held(member, replica.boot);
            }
        }
        self.watcher
            .review(now, |node| cluster.fate(node, self.core.awaits_map(node)));
    }
}

fn is_kept(cluster: &Cluster, node: &NodeId) -> bool {
    cluster.mesh.peer(node).is_some_and(|peer| peer.is_kept)
}

/// The members of a node, as shared state sees them. The world `state` plays false signatures.
struct Table<'a>(&'a Cluster);

impl Members for Table<'_> {
    fn living(&self, node: &NodeId) -> Option<BootId> {
        self.0.living_process(node)
    }

    fn is_known(&self, node: &NodeId) -> bool {
        self.0.swim.member(node).is_some()
    }

    fn announced(&self, node: &NodeId) -> u64 {
        self.0.announced_state(node)
    }

    fn verify(&mut self, _: &NodeId, _: &Signed) -> Option<Signer> {
        Some(Signer::default())
    }
}

impl Simulation {
    /// The writers are the first seed, and nodes spread over the rest.
    pub(super) fn is_writer(&self, node: usize) -> bool {
        let step = self.script.nodes.div_ceil(WRITERS);
        node.is_multiple_of(step)
    }

    /// Lets a new process write, unless it is one of those that begin without a map.
    pub(super) fn write_before_start(&mut self, node: usize) {
        if self.is_writer(self.identity(node)) && !chance(&mut self.rng, EMPTY_START_PERCENT) {
            self.write(node);
        }
    }

    pub(super) fn write_now_and_then(&mut self, node: usize) {
        let has_faults = self.now() < self.script.faults_end;
        if has_faults && self.is_writer(self.identity(node)) && chance(&mut self.rng, WRITE_PERCENT)
        {
            self.write(node);
            self.settle(node);
        }
    }

    fn write(&mut self, node: usize) {
        let value = Bytes::from(self.now().as_nanos().to_string());
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if process.is_stopping() || process.cluster.swim.is_guest() {
            return;
        }

        let own = &mut process.state.own;
        // Every other write withdraws the service.
        let service = own.get("service").is_none().then(Bytes::new);
        let changes = [
            ("written at".to_owned(), Some(value)),
            ("service".to_owned(), service),
        ];
        let edit = own.prepare(changes.into());
        own.commit(edit.expect("a small entry"));

        let boot = process.boot;
        let head = Signed {
            payload: head(&process.cluster.swim.me().record.node, boot, own),
            signature: Vec::new(),
        };
        let map = Arc::new(own.clone());
        process.cluster.handle_state_published(map.version());
        process.state.core.publish(Replica { boot, map, head });
        self.tally.count("state_writes");
    }

    /// Sends the next frame of shared state. Returns false if there is none.
    pub(super) fn send_state(&mut self, node: usize) -> bool {
        let Some(process) = self.process_mut(node) else {
            return false;
        };
        let Some((connection, frame)) = process.state.core.poll_transmit() else {
            return false;
        };

        let frames = vec![Control::State(Box::new(frame))];
        self.send_message(node, connection, Payload::Frames(frames));
        true
    }
}
