//! Cuts the network while nodes restart, join and sleep, and checks who is in contact.
//!
//! 1. `one_side_in_contact`: from [`NOTICED_WITHIN`] after a cut has begun or moved, at most one
//!    side has nodes in contact, even for a moment. A host that wakes up gets that time too.
//!    `excuses` has the situations in which no rule can promise that.
//! 2. `larger_side_in_contact`, the opposite error: if the cut is the only thing that has
//!    happened, all nodes of the larger side are in contact.
//! 3. `contact_without_operator`: after the last cut, all nodes regain contact by themselves. If
//!    jobs are gone for good, that may take `force-leave --missing`, once and on one node.
//!
//! All rules of [`check`](super::check) apply too.

mod excuses;

use std::{ops::RangeInclusive, time::Duration};

use self::excuses::History;
use super::{
    check::Verdict,
    ending::POLL,
    node::name_of,
    script::{self, Kind, Script},
    simulation::Simulation,
    split::ADVISED_LIMIT,
};
use crate::sim::{Coverage, Group, Outcome, World, network::Hosts};

const NOTICED_WITHIN: Duration = Duration::from_secs(15);

/// A member that arrives has its seat on all rolls of its side within this time.
pub(super) const SEATED_WITHIN: Duration = Duration::from_secs(5);

/// Longer than a node takes to ask its peers for a senior roll twice.
const OPERATOR_WAITS_FOR: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct ContactWorld {
    /// The numbers of members that form the cluster. One beyond [`ADVISED_LIMIT`] is large.
    pub nodes: Option<RangeInclusive<usize>>,
}

impl World for ContactWorld {
    type Script = Script;

    const NAME: &'static str = "sim-contact";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 100,
        required: &[
            (Group::Acts, &["leave", "crash", "crash_host", "sleep"]),
            (
                Group::Applied,
                &[
                    "one_side_in_contact",
                    "one_side_in_contact_after_a_move",
                    "larger_side_in_contact",
                    "contact_without_operator",
                ],
            ),
        ],
    };

    fn generate(&self, seed: u64) -> Script {
        script::generate_cuts(seed, self.nodes.as_ref().unwrap_or(&(3..=9)))
    }

    fn run(&self, script: &Script, verbose: bool) -> Outcome {
        let mut simulation = Simulation::new(script.clone(), verbose);
        if script.nodes > ADVISED_LIMIT {
            simulation.config.make_large(script.nodes, ADVISED_LIMIT);
        }
        if script.seed % 4 == 1 {
            simulation.config.voters = (0..3).map(name_of).collect();
        }

        simulation.play_cuts();
        simulation.await_contact_after_cuts();
        simulation.into_outcome(None)
    }
}

/// The cut that lasts now.
#[derive(Clone)]
struct Cut {
    since: Duration,
    side: Hosts,
    is_first: bool,
}

impl Simulation {
    fn play_cuts(&mut self) {
        let mut history = History::new(&self.script);
        let mut rules = Vec::new();
        let mut excuse = None;

        while !self.has_failed() && self.now() < self.script.faults_end {
            let gainers = self.run_and_find_gainers(POLL);
            let cut = self.cut();
            history.note(self, cut.as_ref());
            let Some(cut) = cut.filter(|cut| self.now() >= cut.since + NOTICED_WITHIN) else {
                continue;
            };

            rules.push("one_side_in_contact");
            if !cut.is_first {
                rules.push("one_side_in_contact_after_a_move");
            }
            let [one, other] = [true, false].map(|it| self.in_contact_on(&cut, it, &gainers));
            if !one.is_empty() && !other.is_empty() {
                excuse = history.excuse(self, &cut, [&one, &other]);
                if excuse.is_none() {
                    let [one, other] = [one[0], other[0]].map(name_of);
                    let at = self.now();
                    self.fail(format!(
                        "at {at:?}, {one} and {other} are in contact across a cut"
                    ));
                }
            }

            if cut.is_first && self.is_cut_the_only_fault() {
                rules.push("larger_side_in_contact");
                if let Err(why) = self.check_larger_side(&cut) {
                    self.fail(why);
                }
            }
        }

        // Each run counts once, so that the tally shows the share of the excused ones.
        rules.sort_unstable();
        rules.dedup();
        for rule in rules {
            self.tally.applied(rule);
        }
        if let Some(excuse) = excuse {
            self.tally.excused(excuse);
        }
    }

    /// Returns the nodes that have gained contact in this time. A moment of it is enough to wake a
    /// program that waits for contact.
    fn run_and_find_gainers(&mut self, time: Duration) -> Vec<usize> {
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process {
                process.state.contacts_gained = 0;
            }
        }
        self.run_for(time);

        let has_gained = |node: &usize| {
            self.process(*node)
                .is_some_and(|it| it.state.contacts_gained > 0)
        };
        (0..self.nodes.len()).filter(has_gained).collect()
    }

    fn cut(&self) -> Option<Cut> {
        let mut is_first = true;
        for act in &self.script.acts {
            let Kind::Link { from, to, .. } = &act.kind else {
                continue;
            };
            let is_over = act.until.is_some_and(|until| until <= self.now());
            if is_over {
                is_first = false;
                continue;
            }

            // The shrinker may have removed one direction.
            let (one, other) = (from.iter().next()?, to.iter().next()?);
            if act.at <= self.now() && self.network.is_blocked(other, one) {
                return Some(Cut {
                    since: act.at,
                    side: from.clone(),
                    is_first,
                });
            }
        }
        None
    }

    /// Returns the nodes that are in contact inside or outside of `cut.side`.
    fn in_contact_on(&mut self, cut: &Cut, is_inside: bool, gainers: &[usize]) -> Vec<usize> {
        let mut nodes: Vec<usize> = (0..self.nodes.len()).collect();
        nodes.retain(|node| cut.side.contains(*node) == is_inside && self.is_awake(*node));
        nodes.retain(|node| !self.has_just_slept(*node));
        nodes.retain(|node| gainers.contains(node) || self.is_in_contact(*node));
        nodes
    }

    fn has_just_slept(&self, node: usize) -> bool {
        self.script.acts.iter().any(|act| {
            act.kind == Kind::Sleep { node }
                && act.at <= self.now()
                && act.until.is_none_or(|it| self.now() < it + NOTICED_WITHIN)
        })
    }

    fn is_cut_the_only_fault(&self) -> bool {
        self.script.acts.iter().all(|act| {
            act.at <= script::FORMED_AT
                || act.at > self.now()
                || matches!(act.kind, Kind::Link { .. })
        })
    }

    fn check_larger_side(&mut self, cut: &Cut) -> Verdict {
        let running = (0..self.nodes.len()).filter(|node| self.is_running(*node));
        let (inside, outside): (Vec<_>, Vec<_>) = running.partition(|it| cut.side.contains(*it));
        if inside.len() == outside.len() {
            return Ok(());
        }

        for node in std::cmp::max_by_key(inside, outside, Vec::len) {
            // In a large cluster, all of its neighbours may be on the other side.
            let mesh = &self.cluster(node).expect("it runs").mesh;
            let is_connected = mesh.connected_members().next().is_some();
            if is_connected && !self.is_in_contact(node) {
                let (name, at) = (name_of(node), self.now());
                return Err(format!(
                    "at {at:?}, {name} has no contact on the larger side"
                ));
            }
        }
        Ok(())
    }

    fn await_contact_after_cuts(&mut self) {
        if self.await_agreement().is_none() {
            return;
        }

        let core = self.core();
        let deadline = self.now() + OPERATOR_WAITS_FOR;
        let mut waiting = core.clone();
        while !self.has_failed() && !waiting.is_empty() && self.now() < deadline {
            self.run_for(POLL);
            waiting = core.clone();
            waiting.retain(|node| !self.is_in_contact(*node));
        }

        let has_lost_jobs = self
            .nodes
            .iter()
            .any(|it| it.lives > 0 && it.process.is_none());
        match waiting.first() {
            Some(&node) if has_lost_jobs => {
                self.tally.excused("contact_without_operator");
                let now = self.local_now(node);
                let cluster = self.cluster_mut(node).expect("the core runs");
                cluster.force_leave_missing(now);
                self.settle(node);
            }
            Some(_) | None => self.tally.applied("contact_without_operator"),
        }
        self.await_contact(&core);
    }
}
