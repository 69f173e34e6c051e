//! The experiments of docs/internals/GOSSIP-BENCHMARKS.md that run in simulated time.
//!
//! The figures of that page come from the seeds in these files. A change to the order in which an
//! experiment or the arena draws random numbers changes them.

mod asymmetric;
mod bootstrap;
mod churn;
mod contact;
mod context;
mod crashes;
mod findings;
mod joins;
mod large_cluster;
mod leave;
mod mass_crash;
pub mod promises;
mod restart_storm;
mod small_clusters;
mod spread;
mod statistics;
mod stress;

use std::time::Duration;

pub use context::Context;
pub use findings::{Findings, Row};

/// How long a formed cluster runs before most experiments begin.
const WARM_UP: Duration = Duration::from_secs(5);

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub struct Experiment {
    pub name: &'static str,
    pub title: &'static str,
    pub run: fn(&Context) -> Findings,
}

/// E15 is missing, because it needs a process of its own. It is in `benches/membership`.
pub const EXPERIMENTS: &[Experiment] = &[
    stress::E1,
    crashes::E2,
    bootstrap::E3,
    mass_crash::E4,
    asymmetric::E5,
    mass_crash::E6,
    spread::E7,
    small_clusters::E8,
    restart_storm::E13,
    leave::E14,
    large_cluster::E16,
    joins::E17,
    churn::E18,
    contact::E19,
];
