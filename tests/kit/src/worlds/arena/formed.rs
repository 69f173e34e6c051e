//! Builds a cluster that has run for a long time, without playing that time.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::unversioned::{
    ConnectionId,
    cluster::Cluster,
    wire::{control::Handshake, record::VerifiedRecord},
};

use super::{
    Arena, Kind, Setup,
    certificates::Certificates,
    connection::{EndId, Phase},
    streams::alive,
};

/// The time in which the nodes of a large cluster dial their neighbours, and their first syncs die
/// down.
const SETTLING_TIME: Duration = Duration::from_secs(60);

impl Arena {
    /// All nodes know each other, and no update is left to spread. Whole nodes have their
    /// connections.
    pub(crate) fn formed(setup: Setup) -> Self {
        let nodes = setup.nodes;
        Self::formed_of(nodes, setup)
    }

    /// The same for the first `nodes`. The others do not run.
    pub(crate) fn formed_of(nodes: usize, setup: Setup) -> Self {
        let is_large = nodes > setup.mesh.max_connections;
        let mut arena = Self::new(setup);
        for node in 0..nodes {
            arena.boot(node);
        }

        let records: Vec<_> = arena.swims().map(|swim| Arc::clone(swim.me())).collect();
        match arena.setup.kind {
            Kind::Bare => arena.introduce_all(&records),
            Kind::Whole if is_large => arena.start_acquainted(&records),
            Kind::Whole => arena.connect_all(&records),
        }

        for node in 0..nodes {
            if let Some(cluster) = arena.nodes[node].cluster_mut() {
                cluster.assume_formed();
            }
            arena.settle(node);
        }
        if is_large {
            arena.run_for(SETTLING_TIME);
        }
        arena
    }

    /// Starts whole nodes that know each other, and have yet to connect.
    fn start_acquainted(&mut self, records: &[Arc<VerifiedRecord>]) {
        let now = self.clock.instant();
        for (node, own) in records.iter().enumerate() {
            self.nodes[node].certificates = Certificates::of(0..records.len());
            let cluster = self.running_cluster(node);
            cluster.start(now, Vec::new());

            let entries = records.iter().cloned().map(alive).collect();
            cluster.swim.handle_sync(now, &own.record.node, entries);
            cluster.swim.forget_news();
        }
    }

    fn introduce_all(&mut self, records: &[Arc<VerifiedRecord>]) {
        let now = self.clock.instant();
        for node in &mut self.nodes {
            let name = node.name.clone();
            let others = records
                .iter()
                .filter(|record| record.record.node != name)
                .map(|record| alive(Arc::clone(record)))
                .collect();

            let swim = node.swim_mut().expect("all nodes run");
            swim.handle_sync(now, &name, others);
            swim.forget_news();
            while swim.poll_event().is_some() || swim.poll_action().is_some() {}
            while swim.poll_changed().is_some() {}
        }
    }

    fn connect_all(&mut self, records: &[Arc<VerifiedRecord>]) {
        let now = self.clock.instant();
        let nodes = records.len();
        for node in 0..nodes {
            self.running_cluster(node).start(now, Vec::new());
            self.nodes[node].certificates = Certificates::of(0..nodes);
        }

        for one in 0..nodes {
            for other in one + 1..nodes {
                // The lower name dials. Names are compared as text.
                if self.nodes[one].name < self.nodes[other].name {
                    self.connect(one, other, records);
                } else {
                    self.connect(other, one, records);
                }
            }
        }

        for node in 0..nodes {
            let cluster = self.running_cluster(node);
            discard_output(cluster, now);
            while cluster.swim.poll_transmit().is_some() {}
            cluster.swim.forget_news();
        }
    }

    fn connect(&mut self, dialer: usize, acceptor: usize, records: &[Arc<VerifiedRecord>]) {
        let now = self.clock.instant();
        let dialing_end = self.ends.add_pair(dialer, acceptor);
        let accepted = self.establish(dialing_end.peer(), &records[dialer]);
        self.establish(dialing_end, &records[acceptor]);
        self.running_cluster(acceptor)
            .mesh
            .handle_used(now, accepted);

        discard_output(self.running_cluster(dialer), now);
        discard_output(self.running_cluster(acceptor), now);
    }

    /// Brings one end up without a handshake.
    fn establish(&mut self, end: EndId, peer: &Arc<VerifiedRecord>) -> ConnectionId {
        let now = self.clock.instant();
        let handshake = Handshake {
            node: peer.record.node.clone(),
            boot: peer.record.boot,
            role: peer.record.role(),
            side: end.side(),
            addr: peer.record.quic_addr,
        };

        let cluster = self.running_cluster(self.ends[end].node);
        let id = cluster.mesh.allocate();
        cluster.handle_up(now, id, &handshake, false);
        cluster.handle_record(now, id, Arc::clone(peer));

        self.open(end, id, Phase::Up);
        id
    }
}

fn discard_output(cluster: &mut Cluster, now: Instant) {
    cluster.pass_on(now);
    while cluster.poll_action().is_some() {}
    while cluster.poll_event().is_some() {}
    while cluster.poll_changed().is_some() {}
}
