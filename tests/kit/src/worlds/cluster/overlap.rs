//! Simulates a rolling update with a surge: the next process of a node starts before the old one
//! leaves.
//!
//! Meanwhile, the new process is a *twin*. It runs in a spare slot behind the nodes of the script,
//! at an address of its own and out of reach of their faults. When the old process has ended, the
//! twin moves into its slot.
//!
//! The rule: if nothing else is wrong, soon no node that is connected to the new process lists it
//! as left.

use std::time::Duration;

use nodosum::MemberStatus;

use super::{
    event::Event,
    node::{Fate, name_of},
    script::{Act, Kind, Memory},
    simulation::Simulation,
};

/// The number of probe intervals after the end of the old process in which all nodes must know the
/// new one.
const KNOWN_AFTER: u32 = 10;

/// Returns how many slots these acts need beside those of the nodes.
pub(super) fn spare_slots(acts: &[Act]) -> usize {
    acts.iter()
        .filter(|act| matches!(act.kind, Kind::Overlap { .. }))
        .count()
}

impl Simulation {
    /// Returns the index of the node whose name the process in `slot` has.
    pub(super) fn identity(&self, slot: usize) -> usize {
        self.node_named(&self.nodes[slot].name)
            .expect("each slot has the name of a node")
    }

    pub(super) fn start_twin(&mut self, act: usize, node: usize) {
        if !self.is_running(node) || self.nodes[node].twin.is_some() {
            return;
        }

        let slot = self.script.nodes + spare_slots(&self.script.acts[..act]);
        self.nodes[slot].name = name_of(node);
        self.nodes[slot].disturbances += 1;
        self.nodes[node].twin = Some(slot);
        self.nodes[node].ended_by = Some(act);
        self.expect_no_more(Some(node));
        self.start(slot, self.nodes[node].seeds.clone(), Memory::Lost);
    }

    /// Lets the old process leave.
    pub(super) fn end_overlap(&mut self, act: usize, node: usize) {
        if self.nodes[node].twin.is_some() && self.nodes[node].ended_by == Some(act) {
            self.leave(node);
        }
    }

    /// Moves the twin of `node` into its slot, after the old process has ended.
    pub(super) fn promote_twin(&mut self, node: usize) {
        let Some(slot) = self.nodes[node].twin.take() else {
            return;
        };
        let spare = &mut self.nodes[slot];
        let mut process = spare.process.take().expect("no act ends a twin");
        let address = spare.address;
        let drift = spare.drift;
        spare.name = name_of(slot);
        spare.fate = Fate::Unborn;

        let life = self.nodes[node].lives + 1;
        process.life = life;
        process.timer_at = None;
        self.truth
            .on_started(node, &process.cluster.swim.me().record);
        self.connections.reassign(slot, node, life);

        self.address_owners[address.0] = node;
        let state = &mut self.nodes[node];
        state.lives = life;
        state.address = address;
        state.drift = drift;
        state.fate = Fate::Running;
        state.ended_by = None;
        state.process = Some(process);

        self.tally.count("twins_promoted");
        self.clock
            .schedule_after(Duration::ZERO, Event::PingTick { node, life });
        let delay = self.config.swim.probe_interval * KNOWN_AFTER;
        self.clock
            .schedule_after(delay, Event::Replaced { node, life });
        self.settle(node);
    }

    /// Checks that the nodes know the process that has replaced another.
    pub(super) fn check_replaced(&mut self, node: usize, life: u32) {
        let has_faults = self.script.acts.iter().any(|act| is_fault(&act.kind));
        if has_faults || self.life(node) != Some(life) || self.nodes[node].twin.is_some() {
            return;
        }

        self.tally.count("replacements_judged");
        let name = name_of(node);
        let boot = self.truth.boot_of(node, life);
        for other in 0..self.script.nodes {
            if self.nodes[other].twin.is_some() {
                continue;
            }
            let Some(cluster) = self.cluster(other) else {
                continue;
            };
            let is_connected = cluster.mesh.life(&name) == Some(boot);
            let member = cluster.swim.member(&name);
            if is_connected && member.is_some_and(|it| it.status == MemberStatus::Left) {
                self.violate(
                    other,
                    &format!("is connected to {name}, and lists it as left"),
                );
            }
        }
    }
}

fn is_fault(kind: &Kind) -> bool {
    !matches!(
        kind,
        Kind::Start { .. } | Kind::Overlap { .. } | Kind::Tags { .. } | Kind::Emit { .. }
    )
}
