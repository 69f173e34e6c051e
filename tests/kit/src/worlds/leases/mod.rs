//! Simulates leases, with the real code that votes and asks for votes.
//!
//! Voters and proposers meet crashes, cuts, wrong and corrected wall
//! clocks, very different delays and busy names.
//!
//! Seven seeds of eight play a `storm`, in which leases must stay safe. The eighth plays the mild
//! faults of `steady`, under which they must also be granted quickly, and never be lost. Each seed
//! then plays a `rollout` of new settings, which must pass the readiness probe, and one of the
//! `updates` that may be careless.

mod process;
mod rollout;
mod steady;
mod storm;
mod updates;

use std::time::Duration;

use nodosum::{NodeId, unversioned::Rng};

use super::random::Draw as _;
use crate::sim::{Coverage, Group, Outcome, Seeded, World};

/// What a correct wall clock shows at the beginning of a run.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);

/// The time that a message of a node to itself takes.
const LOOPBACK_LATENCY: Duration = Duration::from_micros(1);

const REQUIRED_COUNTS: &[&str] = &[
    "booted",
    "careless_updates",
    "clock_steps",
    "configured",
    "crashes",
    "cut",
    "frozen",
    "harmless_updates",
    "held",
    "lost",
    "lost_leases",
    "reboots",
    "released",
    "rolling_cuts",
    "rollouts",
    "sent",
    "slewed",
    "steady_busy_leases",
    "steady_clock_steps",
    "steady_cuts",
    "steady_free_leases",
    "steady_hot_leases",
    "steady_restarts",
    "stopped",
    "wrong_settings",
];

pub struct LeasesWorld;

impl World for LeasesWorld {
    type Script = Seeded;

    const NAME: &'static str = "leases";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 500,
        required: &[(Group::Counts, REQUIRED_COUNTS)],
    };

    fn generate(&self, seed: u64) -> Seeded {
        if is_steady(seed) {
            Seeded::new(seed, steady::FAULTS)
        } else {
            Seeded::new(seed, storm::FAULTS)
        }
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        let mut outcome = if is_steady(script.seed) {
            steady::play(script, verbose)
        } else {
            storm::play(script, verbose)
        };
        rollout::play(script.seed, &mut outcome);
        updates::play(script.seed, &mut outcome);
        outcome
    }
}

fn is_steady(seed: u64) -> bool {
    seed.is_multiple_of(8)
}

fn node_name(host: usize) -> NodeId {
    NodeId::new(&format!("n{host}")).expect("a valid name")
}

/// The inverse of [`node_name`].
fn host_of(node: &NodeId) -> usize {
    node.as_str()[1..].parse().expect("the name of a host")
}

fn random_lease_time(rng: &mut Rng) -> Duration {
    Duration::from_millis(500 + rng.below(9_500))
}

/// Returns what a wrong wall clock shows at the beginning of a run.
fn wrong_epoch(rng: &mut Rng, lease_time: Duration) -> Duration {
    const HOUR: Duration = Duration::from_secs(3_600);

    let error = rng.pick(&[3 * lease_time, HOUR, 48 * HOUR, 10 * 365 * 24 * HOUR]);
    if rng.one_in(2) {
        EPOCH + error
    } else {
        EPOCH - error
    }
}
