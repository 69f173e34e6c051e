//! Cuts a third or 45 % of the members off a large cluster, and checks that each side finds out
//! which one it is.
//!
//! 1. From [`JUDGED_WITHIN`] after the cut, no node of the smaller side is in contact, and each
//!    node of the larger side is.
//! 2. That also holds for a node that joins the smaller side before its peers have noticed the cut.
//! 3. After the partition, all find each other in the promised time, and are in contact.
//!
//! All rules of [`check`](super::check) apply too.

use std::{ops::RangeInclusive, time::Duration};

use super::{
    check::Verdict,
    ending::{HEALS_WITHIN, POLL},
    node::name_of,
    script::{self, Memory, Script},
    simulation::Simulation,
};
use crate::sim::{
    Coverage, Group, Outcome, World,
    network::{Hosts, below},
};

/// The `max_connections` that the manual advises for large clusters.
pub(super) const ADVISED_LIMIT: usize = 24;

/// After this long, no member is new any more.
const SETTLING: Duration = Duration::from_secs(15);

const JUDGED_WITHIN: Duration = Duration::from_secs(15);

/// In this time, the nodes declare the other side dead, and a majority gives up on it.
const WATCHED: Duration = Duration::from_secs(105);

/// In this time after the cut, the nodes declare most members of the other side dead.
const JOINS_WITHIN: Duration = Duration::from_secs(45);

#[derive(Default)]
pub struct SplitWorld {
    /// The sizes of the clusters. One that exceeds the default of `max_connections` keeps that.
    pub nodes: Option<RangeInclusive<usize>>,
}

impl World for SplitWorld {
    type Script = Script;

    const NAME: &'static str = "sim-splits";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 8,
        required: &[(
            Group::Applied,
            &[
                "split_of_a_third",
                "split_of_45_percent",
                "early_joiner_has_no_contact",
                "contact_returns",
            ],
        )],
    };

    fn generate(&self, seed: u64) -> Script {
        script::generate_calm(seed, self.nodes.as_ref().unwrap_or(&(45..=45)))
    }

    fn run(&self, script: &Script, verbose: bool) -> Outcome {
        let mut simulation = Simulation::new(script.clone(), verbose);
        simulation.config.make_large(script.nodes, ADVISED_LIMIT);
        simulation.play_split();
        simulation.into_outcome(None)
    }
}

impl Simulation {
    fn play_split(&mut self) {
        self.run_until(self.script.faults_end);
        if self.await_agreement().is_none() {
            return;
        }
        let mut core = self.core();
        self.await_contact(&core);
        self.run_for(SETTLING);

        self.rng.shuffle(&mut core);
        let cut_off = self.draw_share(core.len());
        let (smaller, larger) = core.split_at(cut_off);

        let judged_at = self.now() + JUDGED_WITHIN;
        let until = judged_at + WATCHED;
        self.block(smaller, larger, until);
        self.block(larger, smaller, until);
        self.join_early(smaller);

        self.run_until(judged_at.max(self.now()));
        while !self.has_failed() && self.now() + POLL < until {
            if let Err(why) = self.check_sides(smaller, larger) {
                self.fail(why);
            }
            self.run_for(POLL);
        }

        self.run_until(until);
        self.await_reunion(&core);
        self.await_contact(&core);
    }

    /// Unlike an agreement, this allows an outdated record, which the next regular sync brings.
    fn await_reunion(&mut self, core: &[usize]) {
        let is_split = |it: &Self| {
            core.iter()
                .filter_map(|node| it.cluster(*node))
                .any(|cluster| cluster.swim.live_count() < core.len())
        };
        self.run_while(POLL, HEALS_WITHIN, is_split);
        if is_split(self) {
            self.fail(format!(
                "{HEALS_WITHIN:?} after a partition, a node still lacks members"
            ));
        }
    }

    /// Returns how many of the members are cut off. Consecutive seeds take turns.
    fn draw_share(&mut self, members: usize) -> usize {
        if self.script.seed.is_multiple_of(2) {
            self.tally.applied("split_of_a_third");
            return members / 3;
        }
        self.tally.applied("split_of_45_percent");
        members * 45 / 100
    }

    /// In half of the runs, restarts one node without its roster, beside a seed of its own side.
    fn join_early(&mut self, side: &[usize]) {
        let [seed, joiner, ..] = *side else {
            return;
        };
        if self.rng.below(2) == 0 {
            return;
        }
        self.tally.applied("early_joiner_has_no_contact");

        let delay = below(&mut self.rng, JOINS_WITHIN);
        self.run_for(delay);
        self.kill(joiner);
        self.start(joiner, Hosts::of([seed]), Memory::Lost);
    }

    fn check_sides(&mut self, smaller: &[usize], larger: &[usize]) -> Verdict {
        let sizes = format!("{} against {}", smaller.len(), larger.len());
        for &node in smaller {
            if self.is_in_contact(node) {
                let name = name_of(node);
                return Err(format!("{name} is in contact on the smaller side, {sizes}"));
            }
        }
        for &node in larger {
            if !self.is_in_contact(node) {
                let name = name_of(node);
                return Err(format!("{name} has no contact on the larger side, {sizes}"));
            }
        }
        Ok(())
    }
}
