//! Drives the core of a node, as the reactor does: runs its timers, and executes what it asks for.

use std::time::Duration;

use nodosum::unversioned::{
    cluster::{self, Cluster},
    membership, mesh,
    wire::record::Record,
};

use super::{
    Arena, Kind,
    event::Event,
    node::{Core, QUIC_PORT, addr_of, node_at, node_named},
    streams::Payload,
};

const LOOKUP_TIME: Duration = Duration::from_millis(1);

impl Arena {
    /// For callers that know that the node runs, and is whole.
    pub(super) fn running_cluster(&mut self, node: usize) -> &mut Cluster {
        self.nodes[node].cluster_mut().expect("the node runs")
    }

    pub(super) fn handle_timer(&mut self, node: usize) {
        if self.nodes[node].timer_at == Some(self.now()) {
            self.nodes[node].timer_at = None;
            self.wake(node);
        }
    }

    pub(super) fn wake(&mut self, node: usize) {
        let now = self.clock.instant();
        if let Some(core) = &mut self.nodes[node].core
            && core.poll_timeout().is_some_and(|at| at <= now)
        {
            core.handle_timeout(now);
        }
        self.settle(node);
    }

    /// Executes all that a node asks for. This must follow each input to its core.
    pub(super) fn settle(&mut self, node: usize) {
        match self.setup.kind {
            Kind::Bare => self.drain_swim(node),
            Kind::Whole => self.drain_cluster(node),
        }
        self.arm_timer(node);
    }

    fn drain_swim(&mut self, node: usize) {
        while let Some(swim) = self.nodes[node].swim_mut() {
            if let Some(action) = swim.poll_action() {
                self.execute_swim_action(node, action);
            } else if let Some(event) = swim.poll_event() {
                self.log.record(self.clock.now(), node, &event);
            } else if let Some(transmit) = swim.poll_transmit() {
                self.send_datagram(node, transmit);
            } else if swim.poll_changed().is_none() {
                return;
            }
        }
    }

    fn drain_cluster(&mut self, node: usize) {
        let now = self.clock.instant();
        let mut is_reviewed = false;
        while let Some(cluster) = self.nodes[node].cluster_mut() {
            cluster.pass_on(now);
            if let Some(action) = cluster.poll_action() {
                self.execute_cluster_action(node, action);
            } else if let Some(event) = cluster.poll_event() {
                if let cluster::Event::Member(event) = event {
                    self.log.record(self.clock.now(), node, &event);
                }
            } else if let Some(transmit) = cluster.swim.poll_transmit() {
                self.send_datagram(node, transmit);
            } else if cluster.poll_changed().is_some() {
                continue;
            } else if is_reviewed {
                return;
            } else {
                cluster.standing(now);
                is_reviewed = true;
            }
        }
    }

    fn arm_timer(&mut self, node: usize) {
        let Some(deadline) = self.nodes[node].core.as_ref().and_then(Core::poll_timeout) else {
            return;
        };

        let at = self.clock.time_of(deadline).max(self.now());
        if self.nodes[node].timer_at.is_none_or(|armed| at < armed) {
            self.nodes[node].timer_at = Some(at);
            self.schedule_at(at, Event::Timer { node });
        }
    }

    fn execute_swim_action(&mut self, node: usize, action: membership::Action) {
        match action {
            membership::Action::Sign(record) => self.sign(node, record),
            membership::Action::Sync { with } => self.request_sync(node, node_named(with.as_str())),
            membership::Action::PingOverConnection { node: peer, seq } => {
                self.request_pong(node, node_named(peer.as_str()), seq);
            }
            membership::Action::SignForcedLeave(_)
            | membership::Action::Answered { .. }
            | membership::Action::Doubt => {}
        }
    }

    fn execute_cluster_action(&mut self, node: usize, action: cluster::Action) {
        match action {
            cluster::Action::Sign(record) => self.sign(node, record),
            cluster::Action::Mesh(action) => self.execute_mesh_action(node, action),
            cluster::Action::Tell { connection, frames } => {
                self.send_control(node, connection, Payload::Frames(frames));
            }
            cluster::Action::SendSync {
                connection,
                kind,
                entries,
            } => self.send_sync(node, connection, kind, entries),
            cluster::Action::Ping { connection } => {
                if let Some(end) = self.find_established(node, connection) {
                    self.ping(end);
                }
            }
            cluster::Action::SignForcedLeave(_) | cluster::Action::SaveRoster => {}
        }
    }

    fn execute_mesh_action(&mut self, node: usize, action: mesh::Action) {
        match action {
            mesh::Action::Resolve { seed } => {
                let seed = node_named(&seed) as u32;
                self.schedule_after(LOOKUP_TIME, Event::Resolved { node, seed });
            }
            mesh::Action::Dial {
                connection,
                node: expected,
                addr,
                ..
            } => {
                let is_seed = expected.is_none();
                self.dial(node, node_at(addr), connection, is_seed);
            }
            mesh::Action::Use { connection } => self.send_control(node, connection, Payload::Use),
            mesh::Action::Close { connection, code } => self.close(node, connection, code),
            mesh::Action::Drain { connection } => self.drain(node, connection),
            mesh::Action::MakeRoom => self.evict_oldest(node),
        }
    }

    fn sign(&mut self, node: usize, record: Record) {
        let now = self.clock.instant();
        let node = &mut self.nodes[node];
        node.incarnation = node.incarnation.max(record.incarnation);

        let signed = self.registry.sign(record);
        match &mut node.core {
            Some(Core::Bare(swim)) => swim.handle_signed(now, signed),
            Some(Core::Whole(cluster)) => cluster.handle_signed(now, signed),
            None => {}
        }
    }

    fn evict_oldest(&mut self, node: usize) {
        let now = self.clock.instant();
        let cluster = self.running_cluster(node);
        let oldest = cluster.mesh.spare().next();
        if let Some(connection) = oldest {
            cluster.evict_link(now, connection);
        }
    }

    pub(super) fn handle_resolved(&mut self, node: usize, seed: usize) {
        let now = self.clock.instant();
        let name = self.nodes[seed].name.clone();
        if let Some(cluster) = self.nodes[node].cluster_mut() {
            let addrs = vec![addr_of(seed, QUIC_PORT)];
            cluster.mesh.handle_resolved(now, name.as_str(), Ok(addrs));
            self.settle(node);
        }
    }
}
