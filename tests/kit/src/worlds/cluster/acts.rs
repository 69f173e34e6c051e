//! Plays the acts of a script, and knows which nodes they disturb.

use std::{collections::BTreeMap, time::Duration};

use super::{
    freeze::Scope,
    node::{Fate, name_of},
    script::{Kind, LinkFault, Memory, Noise},
    simulation::Simulation,
};
use crate::sim::network::{Effect, Hosts, Links};

impl Simulation {
    pub(super) fn begin_act(&mut self, act: usize) {
        let kind = self.script.acts[act].kind.clone();
        self.tally.act(kind.name());
        self.log(|| format!("begin {kind}"));
        self.begin_disturbance(&kind);

        match kind {
            Kind::Start { node, via } => self.start(node, via, Memory::Lost),
            Kind::Role { node, role } => self.nodes[node].role = role,
            Kind::Overlap { node } => self.start_twin(act, node),
            // The overlap ends this process.
            Kind::Crash { node, .. } | Kind::Leave { node, .. } | Kind::Stop { node, .. }
                if self.nodes[node].twin.is_some() => {}
            Kind::Crash { node, host, .. } => self.begin_crash(act, node, host),
            Kind::Leave { node, .. } => self.begin_leave(act, node),
            Kind::Stop { node, .. } => self.begin_stop(act, node),

            Kind::Pause { node } | Kind::Sleep { node } => self.freeze(node, act, Scope::Process),
            Kind::Stall { node } => self.freeze(node, act, Scope::Reactor),
            Kind::Stress { .. } | Kind::Busy { .. } => self.on_freeze(act),

            Kind::Link { from, to, fault } => {
                self.begin_network_fault(
                    act,
                    Links::OneWay { from, to },
                    effect_of_link_fault(fault),
                );
            }
            Kind::Noise { noise, percent } => {
                self.begin_network_fault(act, Links::All, effect_of_noise(noise, percent))
            }
            Kind::Sever { a, b } => self.sever(a, b),

            Kind::Wear { node } => self.replace_connections(node),
            Kind::Join { node, via } => self.join_again(node, &via),
            Kind::Tags { node, value } => self.set_tags(node, value),
            Kind::Emit { node, count, bytes } => self.emit_burst(node, count, bytes),
            Kind::ForceLeave { by, node } => self.force_leave(by, node),

            Kind::Full { .. } | Kind::Unsigned { .. } | Kind::NoNames => {
                self.conditions.begin(act, kind)
            }
            Kind::Hostile(_) => {
                self.conditions.begin(act, kind);
                self.attack(act);
            }
        }
    }

    pub(super) fn end_act(&mut self, act: usize) {
        let kind = self.script.acts[act].kind.clone();
        self.log(|| format!("end   {kind}"));
        self.end_disturbance(&kind);

        match kind {
            Kind::Crash {
                node,
                memory,
                moved,
                ..
            } => self.restart(act, node, memory, moved),
            Kind::Leave { node, memory } | Kind::Stop { node, memory } => {
                self.restart(act, node, memory, false)
            }
            Kind::Overlap { node } => self.end_overlap(act, node),
            Kind::Sleep { node } => self.wake_host(node, act),
            Kind::Pause { node }
            | Kind::Stall { node }
            | Kind::Stress { node, .. }
            | Kind::Busy { node, .. } => {
                self.thaw(node, act);
            }
            Kind::Link { .. } | Kind::Noise { .. } => self.end_network_fault(act),
            Kind::Full { .. } | Kind::Unsigned { .. } | Kind::NoNames | Kind::Hostile(_) => {
                self.conditions.end(act)
            }

            // These take no time.
            Kind::Start { .. }
            | Kind::Role { .. }
            | Kind::Sever { .. }
            | Kind::Wear { .. }
            | Kind::Join { .. }
            | Kind::Tags { .. }
            | Kind::Emit { .. }
            | Kind::ForceLeave { .. } => {}
        }
    }

    // ---- processes

    fn begin_crash(&mut self, act: usize, node: usize, with_host: bool) {
        if self.nodes[node].process.is_some() {
            self.kill(node);
            self.nodes[node].fate = Fate::Crashed;
            self.nodes[node].is_host_up = !with_host;
            self.nodes[node].ended_by = Some(act);
            self.tally.count("crashes");
        }
    }

    fn begin_leave(&mut self, act: usize, node: usize) {
        if self.is_running(node) {
            self.nodes[node].ended_by = Some(act);
            self.leave(node);
        }
    }

    fn begin_stop(&mut self, act: usize, node: usize) {
        if self.is_running(node) {
            self.nodes[node].fate = Fate::Stopped;
            self.nodes[node].ended_by = Some(act);
            self.tally.count("stops");
            self.begin_exit(node);
        }
    }

    fn restart(&mut self, act: usize, node: usize, memory: Memory, moved: bool) {
        if self.nodes[node].ended_by != Some(act) {
            return;
        }

        // The old process may still be leaving. It is then killed, as an impatient operator would
        // do.
        self.kill(node);
        if moved {
            self.move_to_new_address(node);
        }
        self.start(node, self.nodes[node].seeds.clone(), memory);
    }

    // ---- the network

    fn begin_network_fault(&mut self, act: usize, links: Links, effect: Effect) {
        let fault = self.network.begin(links, effect);
        self.network_faults.insert(act, fault);
    }

    fn end_network_fault(&mut self, act: usize) {
        if let Some(fault) = self.network_faults.remove(&act) {
            self.network.end(fault);
            self.release_clogged(fault);
        }
    }

    // ---- commands, which a frozen process misses

    fn replace_connections(&mut self, node: usize) {
        let now = self.local_now(node);
        let peers = 0..self.nodes.len();
        if self.is_awake(node)
            && let Some(cluster) = self.cluster_mut(node)
        {
            for peer in peers {
                if let Some(connection) = cluster.mesh.current(&name_of(peer)) {
                    cluster.mesh.replace(now, connection);
                }
            }
            self.settle(node);
        }
    }

    fn join_again(&mut self, node: usize, seeds: &Hosts) {
        let now = self.local_now(node);
        if self.is_awake(node)
            && let Some(cluster) = self.cluster_mut(node)
        {
            let names = seeds.iter().map(|seed| name_of(seed).to_string()).collect();
            cluster.mesh.join(now, names);
            self.settle(node);
        }
    }

    fn set_tags(&mut self, node: usize, value: u64) {
        if self.is_awake(node)
            && let Some(cluster) = self.cluster_mut(node)
        {
            let tags = BTreeMap::from([("value".to_owned(), value.to_string())]);
            if cluster.swim.set_tags(tags).is_err() {
                self.violate(node, "small tags do not fit");
            }
            self.settle(node);
        }
    }

    fn emit_burst(&mut self, node: usize, count: u64, bytes: usize) {
        if self.is_awake(node) {
            for _ in 0..count {
                self.emit(node, bytes);
            }
            self.settle(node);
        }
    }

    fn force_leave(&mut self, by: usize, node: usize) {
        if self.is_awake(by)
            && let Some(cluster) = self.cluster_mut(by)
        {
            if cluster.swim.force_leave(&name_of(node)).is_ok() {
                self.tally.count("forced_leaves_asked");
            }
            self.settle(by);
        }
    }

    // ---- disturbances

    fn begin_disturbance(&mut self, kind: &Kind) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if kind.disturbs(index) {
                node.calm_since = self.clock.now();
                if kind.lasts() {
                    node.disturbances += 1;
                }
            }
        }
    }

    fn end_disturbance(&mut self, kind: &Kind) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            if kind.disturbs(index) {
                node.calm_since = self.clock.now();
                node.disturbances -= 1;
            }
        }
    }

    /// Returns when the last disturbance of a node ended, or `None` if something disturbs the node
    /// now.
    pub(super) fn calm_since(&self, node: usize) -> Option<Duration> {
        let node = &self.nodes[node];
        if node.disturbances > 0 {
            return None;
        }
        Some(node.calm_since)
    }

    /// Returns whether an act has disturbed a node at the time `since` or later. Acts that are
    /// `harmless` do not count.
    pub(super) fn was_disturbed(
        &self,
        node: usize,
        since: Duration,
        harmless: fn(&Kind) -> bool,
    ) -> bool {
        // The start of the run is a disturbance of all nodes.
        if since.is_zero() {
            return true;
        }

        // An overlap disturbs both processes: the members talk to only one of them.
        let node = self.identity(node);
        self.script
            .acts
            .iter()
            .filter(|act| act.at <= self.now() && act.kind.disturbs(node) && !harmless(&act.kind))
            .any(|act| {
                if act.kind.lasts() {
                    act.until.is_none_or(|until| until >= since)
                } else {
                    act.at >= since
                }
            })
    }
}

fn effect_of_link_fault(fault: LinkFault) -> Effect {
    match fault {
        LinkFault::Block => Effect::Block,
        LinkFault::Clog => Effect::Clog,
        LinkFault::Loss { percent } => Effect::Loss { percent },
        LinkFault::Delay { mean } => Effect::Delay { mean },
    }
}

fn effect_of_noise(noise: Noise, percent: u64) -> Effect {
    match noise {
        Noise::Duplicate => Effect::Duplicate { percent },
        Noise::Reorder => Effect::Reorder { percent },
        Noise::Corrupt => Effect::Corrupt { percent },
    }
}
