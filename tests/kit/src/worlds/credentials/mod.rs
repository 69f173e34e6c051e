//! Simulates years of certificates: the real decisions and real signatures, with modelled disks and connections.
//!
//! Hosts restart, stay off, lose volumes and have wrong clocks. An operator renews, denies, hands out tokens and
//! replaces CAs and secrets by the manual, one host at a time, with mistakes, and at times never finishes. Thieves try
//! all that was locked out.
//!
//! - `pki` makes CAs and hand-made certificates at any date.
//! - `host` is a disk and a process. It does what the program and the reactor do around the core.
//! - `world` connects the hosts, and `events` is what happens to them.
//! - `rotation` has the three rounds.
//! - `check` has the rules.
//!
//! Keys are random, but no decision depends on their bits. So a seed repeats its run.

mod check;
mod events;
mod host;
mod pki;
mod rotation;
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
const KINDS: [&str; 20] = [
    "ca_warnings",
    "closed_tokens",
    "denials",
    "hand_renewals",
    "idle_issuers",
    "joins",
    "lags",
    "lost_volumes",
    "moves_to_a_ca",
    "new_cas",
    "new_secrets",
    "refused_outsiders",
    "refused_starts",
    "renewals",
    "renewals_at_start",
    "restarts",
    "stolen_cas",
    "unsaved",
    "unusable_replies",
    "wrong_clocks",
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

pub struct CredentialsWorld;

impl crate::sim::World for CredentialsWorld {
    type Script = crate::sim::Seeded;
    const NAME: &'static str = "credentials";
    const COVERAGE: crate::sim::Coverage = crate::sim::Coverage {
        min_seeds: 100,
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
