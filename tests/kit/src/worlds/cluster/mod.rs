//! Whole clusters: membership, connections, user events and shared state together.
//!
//! A node is a `Cluster`, the code of nodosum that decides about members and connections. The
//! simulation does the rest: it decrypts datagrams, checks signatures, dials, and delivers
//! messages.
//!
//! - `script` describes a run, generates one from a seed, and simplifies one that fails.
//! - `simulation` holds the state of a run, and `event` hands out what the clock brings. `driver`
//!   does for each `node` what the reactor does for a real one.
//! - `datagrams`, `connections` and `records` carry and verify what the nodes send.
//! - `acts` plays the steps of the script, with `lifecycle`, `freeze`, `overlap`, `conditions` and
//!   `hostile`.
//! - `applications`, `sharing` and `watcher` use the nodes, for user events and for shared state.
//! - `check` has the rules that hold while the faults last. `ending` has what must be true after
//!   the faults.
//! - `aftermath` is a second world on the same simulation, which compares a run with and without a
//!   trigger. `split` is a third, which cuts large clusters in two. `contact` is a fourth, which
//!   checks that only one side of a cut is in contact.

mod acts;
mod aftermath;
mod applications;
mod check;
mod conditions;
mod connections;
mod contact;
mod coverage;
mod datagrams;
mod driver;
mod ending;
mod event;
mod freeze;
mod hostile;
mod lifecycle;
mod node;
mod overlap;
mod records;
mod script;
mod sharing;
mod simulation;
mod split;
mod trace;
mod watcher;

use std::ops::RangeInclusive;

pub use aftermath::AftermathWorld;
pub use contact::ContactWorld;
pub use script::Script;
use simulation::Simulation;
pub use split::SplitWorld;

use crate::sim::{Coverage, Outcome, World, shrink::Shrinker};

#[derive(Default)]
pub struct ClusterWorld {
    /// Limits the size of the generated clusters.
    pub nodes: Option<RangeInclusive<usize>>,
}

impl World for ClusterWorld {
    type Script = Script;

    const NAME: &'static str = "sim";
    const COVERAGE: Coverage = coverage::COVERAGE;

    fn generate(&self, seed: u64) -> Script {
        script::generate(seed, self.nodes.as_ref())
    }

    fn run(&self, script: &Script, verbose: bool) -> Outcome {
        let mut simulation = Simulation::new(script.clone(), verbose);
        simulation.run_until(script.faults_end);
        let recovery = simulation.play_ending();
        simulation.into_outcome(recovery)
    }

    fn simplify(&self, shrinker: &mut Shrinker<'_, Self>) {
        script::simplify(shrinker);
    }
}

/// Plays a script without the ending. The nodes get no time to recover: they must agree when its
/// faults end.
pub fn play_without_ending(script: Script) -> Outcome {
    let mut simulation = Simulation::new(script, false);
    simulation.run_until(simulation.script.faults_end);
    if let Err(why) = simulation.check_agreement() {
        simulation.fail(why);
    }
    simulation.into_outcome(None)
}
