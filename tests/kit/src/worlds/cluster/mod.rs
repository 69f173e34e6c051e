//! Simulates whole clusters. The same seed always gives exactly the same run.
//!
//! - `script` describes the events of a run, and `generate` creates a random script from a seed.
//! - `world` and the modules that it uses play a script.
//! - `check` tests the safety rules after every step, and `mesh_rules` those for dials.
//!   `run` tests that the nodes agree at the end.
//! - `sharing` runs shared state on the nodes, and `completeness` tests what they say about their views.
//! - `campaign` plays many scripts, `tally` counts what happened, and `shrink` makes a failing
//!   script shorter.
//! - `credentials`, `leases` and `state` are simulations of their own, for those cores.
//! - `planted` puts known bugs into the code under test.
//!
//! The simulation has its own time. Only `campaign` measures real time.

mod acts;
mod applications;
mod check;
mod completeness;
mod conditions;
mod connections;
mod coverage;
mod generate;
mod hostile;
mod mesh_rules;
mod network;
mod overlap;
mod run;
mod script;
mod sharing;
mod shrink;
mod tally;
mod world;

use crate::sim::{self, Group, queue, signatures as registry};
pub use script::Script;

#[derive(Default)]
pub struct ClusterWorld {
    pub nodes: Option<std::ops::RangeInclusive<usize>>,
}

impl sim::Script for Script {
    fn fault_count(&self) -> usize {
        self.acts.len()
    }
    fn remove_faults(&mut self, range: std::ops::Range<usize>) {
        self.acts.drain(range);
    }
}

impl sim::World for ClusterWorld {
    type Script = Script;
    const NAME: &'static str = "sim";
    const COVERAGE: sim::Coverage = coverage::COVERAGE;

    fn generate(&self, seed: u64) -> Script {
        generate::generate(seed, self.nodes.as_ref().map(|it| (*it.start(), *it.end())))
    }

    fn run(&self, script: &Script, verbose: bool) -> sim::Outcome {
        let old = run::run(
            script.clone(),
            world::Options {
                verbose,
                ..world::Options::of(script)
            },
        );
        let mut tally = sim::Tally::default();
        let t = &old.tally;
        for (group, table) in
            Group::ALL
                .into_iter()
                .zip([&t.transitions, &t.faults, &t.acts, &t.counts])
        {
            for (name, number) in table {
                tally.add(group, name, *number);
            }
        }
        sim::Outcome {
            violation: old.violation,
            tally,
            events: old.events,
            node_time: std::time::Duration::from_secs(t.node_seconds),
            trace: old.hash,
            recovery: old.agreed_after.map(|took| sim::Recovery {
                took,
                limit: old.bound,
            }),
        }
    }
}
