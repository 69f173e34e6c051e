//! The situations in which both sides of a cut may be in contact.
//!
//! In each, the nodes of one side see the same packets as in a situation in which they must be in
//! contact. An excuse follows from the script and from who has been connected to whom, and never
//! from what a node says about its roll. docs/CONTACT.md lists the same situations.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use super::{Cut, SEATED_WITHIN};
use crate::worlds::cluster::{
    node::name_of,
    script::{FORMED_AT, Kind, Memory, Script},
    simulation::Simulation,
};

/// A node has the senior roll this long after it has met a node with that roll.
const LEARNS_WITHIN: Duration = Duration::from_secs(10);

/// What a node can know of the cluster that the script has formed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Knowledge {
    /// It has started without a state directory at that time, and met no node that knows.
    FreshSince(Duration),
    MetAt(Duration),
}

pub(super) struct History {
    knowledge: Vec<Knowledge>,
    /// The number of each node's process at the last look.
    lives: Vec<u32>,
    /// When a node has got a connection to a peer that it had none to.
    arrivals: Vec<(Duration, usize, usize)>,
    connected: BTreeSet<(usize, usize)>,
    /// The sets of nodes that may have been a roll: the formed cluster, and each set that has run
    /// together on one side and was a majority of an earlier one.
    rolls: BTreeSet<BTreeSet<usize>>,
    /// The nodes that have run on each side of the present cut.
    sides: [BTreeSet<usize>; 2],
    /// The nodes that have ever left.
    leavers: BTreeSet<usize>,
    /// The least seniority that a member of the formed cluster can have saved.
    seniority: Duration,
    is_outranked: bool,
    has_split_evenly: bool,
    has_lost_a_roll: bool,
    has_late_arrivals: bool,
    /// As of the last look.
    cut: Option<Cut>,
}

impl History {
    pub(super) fn new(script: &Script) -> Self {
        let faults = script.acts.iter().filter(|act| act.at > FORMED_AT);
        let first_fault = faults.map(|act| act.at).min().unwrap_or_default();
        Self {
            knowledge: vec![Knowledge::MetAt(Duration::ZERO); script.nodes],
            lives: vec![0; script.nodes],
            arrivals: Vec::new(),
            connected: BTreeSet::new(),
            rolls: BTreeSet::from([started_in(script, Duration::ZERO..=FORMED_AT)]),
            sides: Default::default(),
            leavers: BTreeSet::new(),
            // A node saves its seniority whenever that has doubled.
            seniority: first_fault.saturating_sub(2 * FORMED_AT) / 2,
            is_outranked: false,
            has_split_evenly: false,
            has_lost_a_roll: false,
            has_late_arrivals: false,
            cut: None,
        }
    }

    pub(super) fn note(&mut self, simulation: &Simulation, cut: Option<&Cut>) {
        for node in 0..simulation.nodes.len() {
            self.note_start(simulation, node);
        }
        // A node can leave and return between two looks.
        for act in &simulation.script.acts {
            if let Kind::Leave { node, .. } = act.kind
                && act.at <= simulation.now()
            {
                self.leavers.insert(node);
            }
        }
        self.note_connections(simulation);

        // A node may have started between the last look and a new cut.
        let before = std::mem::replace(&mut self.cut, cut.cloned());
        self.note_majorities(simulation, before.as_ref());
        self.note_majorities(simulation, cut);

        if let Some(cut) = cut {
            if before.is_none_or(|it| it.since != cut.since) {
                self.note_new_cut(cut);
            }
            self.note_sides(simulation, cut);
        }
    }

    fn note_majorities(&mut self, simulation: &Simulation, cut: Option<&Cut>) {
        for is_inside in [true, false] {
            let group = running_on(simulation, cut, is_inside);
            let is_majority = self.possible_rolls().any(|roll| {
                let joiners = (&group - &roll).len();
                2 * (&group & &roll).len() + joiners.min(1) > roll.len()
            });
            if is_majority && simulation.now() > FORMED_AT {
                self.rolls.insert(group);
            }
        }
    }

    /// A farewell may have reached a node, or not.
    fn possible_rolls(&self) -> impl Iterator<Item = BTreeSet<usize>> {
        let rolls = self.rolls.iter();
        rolls.flat_map(|roll| [roll.clone(), roll - &self.leavers])
    }

    /// A joiner that has broken a tie has done so for good, however briefly it has run.
    fn note_sides(&mut self, simulation: &Simulation, cut: &Cut) {
        let started = started_in(&simulation.script, cut.since..=simulation.now());
        for (side, is_inside) in self.sides.iter_mut().zip([true, false]) {
            side.extend(running_on(simulation, Some(cut), is_inside));
            side.extend(
                started
                    .iter()
                    .filter(|it| cut.side.contains(**it) == is_inside),
            );
        }

        let is_even = self.possible_rolls().any(|it| self.may_split_evenly(&it));
        self.has_split_evenly |= is_even;
    }

    /// Returns true if each side may have half of a roll, and a further node. A majority drops the
    /// others one by one, so any of those may still have had its seat.
    fn may_split_evenly(&self, roll: &BTreeSet<usize>) -> bool {
        let seated = self.sides.each_ref().map(|side| (side & roll).len());
        let half = seated[0].max(seated[1]);
        let former: BTreeSet<usize> = self.rolls.iter().flatten().copied().collect();

        let is_half = |side: usize| {
            let further = &self.sides[side] - roll;
            let lacking = half - seated[side];
            lacking <= (&further & &former).len() && lacking < further.len()
        };
        half > 0 && seated[0] + seated[1] == roll.len() && is_half(0) && is_half(1)
    }

    fn note_start(&mut self, simulation: &Simulation, node: usize) {
        let Some(process) = simulation.process(node) else {
            return;
        };
        if std::mem::replace(&mut self.lives[node], process.life) == process.life
            || process.started_at <= FORMED_AT
        {
            return;
        }

        let has_memory = simulation.script.acts.iter().any(|act| match act.kind {
            Kind::Crash {
                node: it, memory, ..
            }
            | Kind::Leave { node: it, memory } => it == node && memory == Memory::Kept,
            _ => false,
        });
        if process.life == 1 || !has_memory {
            self.knowledge[node] = Knowledge::FreshSince(process.started_at);
        }
        if process.life > 1 && !has_memory {
            self.has_lost_a_roll = true;
        }
    }

    fn note_connections(&mut self, simulation: &Simulation) {
        let now = simulation.now();
        let before = std::mem::replace(&mut self.connected, connections(simulation));
        for &(node, peer) in &self.connected {
            if !before.contains(&(node, peer)) {
                self.arrivals.push((now, node, peer));
            }
            if let Knowledge::FreshSince(since) = self.knowledge[node]
                && matches!(self.knowledge[peer], Knowledge::MetAt(_))
            {
                self.knowledge[node] = Knowledge::MetAt(now);
                self.is_outranked |= now - since > self.seniority;
            }
        }
    }

    /// Looks for two members that the cut has caught while only some of the others knew them.
    fn note_new_cut(&mut self, cut: &Cut) {
        let mut recent = std::mem::take(&mut self.arrivals);
        recent.retain(|(at, ..)| *at + SEATED_WITHIN > cut.since && *at <= cut.since);
        let is_one_arrival = (0..self.lives.len()).any(|it| {
            recent
                .iter()
                .all(|(_, node, peer)| it == *node || it == *peer)
        });
        self.has_late_arrivals |= !is_one_arrival;
        self.arrivals = recent;
        self.sides = Default::default();
    }

    /// Returns the name of the situation that excuses these nodes of both sides for being in
    /// contact.
    pub(super) fn excuse(
        &self,
        simulation: &Simulation,
        cut: &Cut,
        in_contact: [&[usize]; 2],
    ) -> Option<&'static str> {
        if in_contact.iter().any(|it| self.may_found(simulation, it)) {
            return Some("fresh_nodes_found_a_cluster");
        }
        if self.is_outranked {
            return Some("new_cluster_outranks_the_old_one");
        }
        if self.has_split_evenly {
            return Some("even_split_with_a_joiner_on_each_side");
        }
        if self.has_lost_a_roll && !cut.is_first {
            return Some("member_without_state_changes_sides");
        }
        if self.has_late_arrivals {
            return Some("members_arrive_just_before_a_cut");
        }
        None
    }

    /// Returns true if none of these nodes can know better than to be a cluster.
    fn may_found(&self, simulation: &Simulation, nodes: &[usize]) -> bool {
        let is_fresh = |node: &usize| match self.knowledge[*node] {
            Knowledge::FreshSince(_) => true,
            Knowledge::MetAt(at) => simulation.now() < at + LEARNS_WITHIN,
        };
        if !nodes.iter().all(is_fresh) {
            return false;
        }

        // With voters, that takes one of them. It may be a seed that founds the cluster alone.
        let voters = &simulation.config.voters;
        let has_voter = (0..simulation.nodes.len())
            .filter(|node| voters.contains(&name_of(*node)))
            .any(|node| simulation.nodes[node].lives > 1 && is_fresh(&node));
        voters.is_empty() || has_voter
    }
}

/// Returns the nodes whose first process starts in this time.
fn started_in(script: &Script, time: RangeInclusive<Duration>) -> BTreeSet<usize> {
    let mut nodes = BTreeSet::new();
    for act in script.acts.iter().filter(|act| time.contains(&act.at)) {
        if let Kind::Start { node, .. } = act.kind {
            nodes.insert(node);
        }
    }
    nodes
}

/// Returns the nodes that run inside or outside of a cut's side. Without a cut, all are inside.
fn running_on(simulation: &Simulation, cut: Option<&Cut>, is_inside: bool) -> BTreeSet<usize> {
    (0..simulation.nodes.len())
        .filter(|node| simulation.is_running(*node) && simulation.is_awake(*node))
        .filter(|node| cut.is_none_or(|cut| cut.side.contains(*node)) == is_inside)
        .collect()
}

/// Returns each node with each peer to which it has a connection that works.
fn connections(simulation: &Simulation) -> BTreeSet<(usize, usize)> {
    let mut pairs = BTreeSet::new();
    for node in (0..simulation.nodes.len()).filter(|it| simulation.is_awake(*it)) {
        let mesh = &simulation.cluster(node).expect("it is awake").mesh;
        for (name, _) in mesh.connected_members() {
            if let Some(peer) = simulation.node_named(name)
                && simulation.is_awake(peer)
                && simulation.process(peer).map(|it| it.boot) == mesh.life(name)
                && !simulation.is_impaired(node, peer)
            {
                pairs.insert((node, peer));
            }
        }
    }
    pairs
}
