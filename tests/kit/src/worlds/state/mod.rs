//! Simulates shared state: real replicators, with modelled connections and membership.
//!
//! Nodes write, crash, restart and freeze. Connections stall, break and come twice. The network splits. Each node learns
//! of members late and at times wrongly, forgets them, and lacks their certificates for a while. Some nodes have little
//! room, and some peers lie. The cluster is a full mesh, a mesh with missing connections, or a large cluster.
//!
//! - `world` has the processes and the connections, and `faults` what happens to them.
//! - `liar` answers as a hostile member would.
//! - `check` has the rules.

mod check;
mod faults;
mod liar;
mod world;

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
};

use world::World;

/// What must happen in a campaign, so that it has tested everything.
const KINDS: [&str; 17] = [
    "broken_connections",
    "crashes",
    "false_deaths",
    "forgotten",
    "frozen",
    "full_windows",
    "lies",
    "omitted",
    "partitions",
    "refused",
    "removals",
    "restarts",
    "second_connections",
    "stalls",
    "unknown_certificates",
    "updates",
    "versions_seen",
];

/// The result of many runs.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) violations: BTreeMap<u64, String>,
    pub(crate) tally: BTreeMap<&'static str, u64>,
}

impl Report {
    /// Returns the kinds of events that never happened.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let mut kinds = KINDS.to_vec();
        kinds.retain(|kind| !self.tally.contains_key(kind));
        kinds
    }
}

/// Plays the runs of many seeds on several threads.
pub(crate) fn campaign(from: u64, seeds: u64, threads: usize, stop_at_first: bool) -> Report {
    let next = AtomicU64::new(from);
    let report = Mutex::new(Report::default());
    let play_seeds = || {
        loop {
            let seed = next.fetch_add(1, Relaxed);
            if seed >= from + seeds {
                return;
            }
            let mut world = World::new(seed);
            let outcome = world.play();

            let mut report = report.lock().unwrap_or_else(PoisonError::into_inner);
            for (what, count) in world.tally {
                *report.tally.entry(what).or_default() += count;
            }
            if let Err(why) = outcome {
                report.violations.insert(seed, why);
                if stop_at_first {
                    next.store(from + seeds, Relaxed);
                }
            }
        }
    };

    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(play_seeds);
        }
    });
    report.into_inner().unwrap_or_else(PoisonError::into_inner)
}

pub struct StateWorld;

impl crate::sim::World for StateWorld {
    type Script = crate::sim::Seeded;
    const NAME: &'static str = "state";
    const COVERAGE: crate::sim::Coverage = crate::sim::Coverage {
        min_seeds: 300,
        required: &[(crate::sim::Group::Counts, &KINDS)],
    };

    fn generate(&self, seed: u64) -> Self::Script {
        crate::sim::Seeded::new(seed, 0)
    }

    fn run(&self, script: &Self::Script, _verbose: bool) -> crate::sim::Outcome {
        let report = campaign(script.seed, 1, 1, false);
        let mut outcome = crate::sim::Outcome::default();
        outcome.violation = report.violations.into_values().next();
        for (name, number) in report.tally {
            outcome.tally.add(crate::sim::Group::Counts, name, number);
        }
        outcome
    }
}
