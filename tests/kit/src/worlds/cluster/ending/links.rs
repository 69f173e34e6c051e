//! Checks connections on demand, and that a large cluster stays in one piece when it loses members.

use std::time::Duration;

use crate::{
    sim::network::Hosts,
    worlds::cluster::{
        node::{Fate, name_of},
        script::Memory,
        simulation::Simulation,
    },
};

/// How long a node waits for the connections that it asks for.
const DEMAND: Duration = Duration::from_secs(5);

/// This long after a demand has ended, nobody may dial any more.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// How long a node waits for a connection to a host that is gone.
const HOPELESS_DEMAND: Duration = Duration::from_secs(1);

/// How long after a change of its members a large cluster must be linked by connections again.
const RELINKED: Duration = Duration::from_secs(10);

/// The further time for a node that has lost all its neighbours at once. It covers a suspicion in
/// the profile `wan`.
const RELINKED_AFTER_SUSPICION: Duration = Duration::from_secs(60);

impl Simulation {
    pub(super) fn exercise_links(&mut self, core: &[usize]) {
        let Some((&caller, others)) = core.split_first() else {
            return;
        };
        self.connect_to_all(caller, others);
        self.run_for(QUIET_AFTER);
        self.check_nobody_dials(core);

        if core.len() > self.config.mesh.max_connections {
            self.lose_and_regain_members(core);
        }
    }

    /// Lets a node ask for a connection to each of the others. It must get them at once, one after
    /// the other if necessary.
    fn connect_to_all(&mut self, caller: usize, others: &[usize]) {
        let process = self.process_mut(caller).expect("the core runs");
        process.observer.peers.connected.clear();
        let mut wanted = others.to_vec();
        wanted.retain(|other| process.cluster.mesh.links(&name_of(*other)).is_empty());

        self.demand(caller, &wanted, DEMAND);
        self.run_for(DEMAND);

        let connected = &self
            .process(caller)
            .expect("the core runs")
            .observer
            .peers
            .connected;
        if let Some(&other) = wanted.iter().find(|other| !connected.contains(other)) {
            self.violate(
                caller,
                &format!("asked for {}, and got no connection", name_of(other)),
            );
        }
    }

    fn demand(&mut self, caller: usize, peers: &[usize], timeout: Duration) {
        let now = self.local_now(caller);
        let cluster = self.cluster_mut(caller).expect("the core runs");
        for &peer in peers {
            cluster.mesh.ask(now, &name_of(peer), now + timeout);
        }
        self.settle(caller);
    }

    fn check_nobody_dials(&mut self, core: &[usize]) {
        let needless = self.connections.dials().find(|dial| {
            let target = dial
                .expected
                .as_ref()
                .and_then(|name| self.node_named(name));
            target.is_some_and(|target| core.contains(&target))
        });
        if let Some(dial) = needless {
            self.violate(dial.dialer.node, "still dials, although nobody needs it");
        }
    }

    /// Lets every fourth node crash, and later start again. The host of the first one is silent,
    /// and a node asks for a connection to it. This demand must end with its time.
    fn lose_and_regain_members(&mut self, core: &[usize]) {
        let (lost, living): (Vec<usize>, Vec<usize>) = core.iter().partition(|node| *node % 4 == 1);
        let (Some(&silent), Some(&caller)) = (lost.first(), living.last()) else {
            return;
        };
        self.tally.count("large_losses");

        for &node in &lost {
            self.kill(node);
            self.nodes[node].fate = Fate::Crashed;
            self.nodes[node].is_host_up = node != silent;
        }
        self.demand(caller, &[silent], HOPELESS_DEMAND);
        self.expect_linked(&living, "a loss");

        // With one ring, the caller may have asked again, to bridge another member that is lost.
        if !self.config.has_one_ring() && self.dials_on_demand(caller, silent) {
            self.violate(caller, "still dials for a demand that has ended");
        }

        for &node in &lost {
            self.start(node, Hosts::of([caller]), Memory::Kept);
        }
        self.expect_linked(core, "a return");
    }

    /// Returns whether a node dials a peer that it does not keep, or plans to.
    fn dials_on_demand(&self, node: usize, peer: usize) -> bool {
        let name = name_of(peer);
        let Some(view) = self
            .cluster(node)
            .and_then(|cluster| cluster.mesh.peer(&name))
        else {
            return false;
        };

        let is_dialling = self
            .connections
            .dials()
            .any(|dial| dial.dialer.node == node && dial.expected.as_ref() == Some(&name));
        !view.is_kept && (is_dialling || view.next_dial.is_some())
    }

    fn expect_linked(&mut self, nodes: &[usize], change: &str) {
        let mut time = RELINKED;
        if !self.config.has_one_ring()
            && !nodes.iter().all(|node| self.has_running_neighbour(*node))
        {
            time += RELINKED_AFTER_SUSPICION;
        }

        self.run_for(time);
        if let Err(why) = self.check_linked(nodes) {
            self.fail(format!("{} s after {change}: {why}", time.as_secs()));
        }
    }

    /// If all neighbours of a node with several rings have crashed, it chooses new ones only when
    /// it has declared them dead. Its other connections can be evicted meanwhile.
    fn has_running_neighbour(&self, node: usize) -> bool {
        let mesh = &self.cluster(node).expect("the core runs").mesh;
        mesh.connected().any(|(name, _)| {
            let is_running = self
                .node_named(name)
                .is_some_and(|peer| self.process(peer).is_some());
            is_running && mesh.peer(name).is_some_and(|view| view.is_kept)
        })
    }
}
