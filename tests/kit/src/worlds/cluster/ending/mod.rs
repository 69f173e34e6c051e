//! Plays what follows the faults of a script, and checks that the cluster recovers.
//!
//! 1. The nodes must reach `agreement` within a bound, and their views of shared state must become
//!    complete. The `guests` have steps of their own, and then crash.
//! 2. Then the cluster must stay at `rest`: no suspicions, no deaths and no unnecessary datagrams.
//! 3. Some nodes send `events`, and all others must receive them.
//! 4. One node asks for `links` to all others. A cluster that is too large for a full mesh also
//!    loses some members and gets them back. Each time, it must soon be in one piece again.
//! 5. Some clusters are then split by a `partition`, which must heal in the promised time.
//! 6. All nodes must be in `contact`.
//! 7. If the script has guests, one of them must outlive the `replacement` of all members.
//!
//! The last five steps need a cluster without permanent faults.

mod agreement;
mod contact;
mod events;
mod guests;
mod links;
mod partition;
mod replacement;
mod rest;

use std::time::Duration;

use nodosum::unversioned::mesh;

pub(super) use self::partition::HEALS_WITHIN;
use super::{
    connections::{HANDSHAKE_TIMEOUT, IDLE_TIMEOUT},
    node::Fate,
    simulation::Simulation,
};
use crate::sim::Recovery;

/// The time between two looks at a cluster for which the run waits.
pub(super) const POLL: Duration = Duration::from_millis(500);

impl Simulation {
    /// Returns `None` if the nodes have not agreed.
    pub(super) fn play_ending(&mut self) -> Option<Recovery> {
        let recovery = self.await_agreement()?;
        self.await_complete_views();

        let mut former_guests = Vec::new();
        if !self.has_failed() {
            former_guests = self.see_guests_off();
        }
        if !self.has_failed() {
            self.watch_rest();
        }
        if !self.has_failed() && !self.has_permanent_faults() {
            let core = self.core();
            self.exchange_events(&core);
            if !self.has_failed() {
                self.exercise_links(&core);
            }
        }
        if !self.has_failed() {
            self.split_and_heal();
        }
        if !self.has_failed() {
            self.await_contact(&self.core());
        }
        if !self.has_failed() {
            self.replace_all_members(&former_guests);
        }
        Some(recovery)
    }

    pub(super) fn await_agreement(&mut self) -> Option<Recovery> {
        let limit = self.agreement_bound();
        let mut why = String::new();
        while !self.has_failed() {
            let took = self.now() - self.script.faults_end;
            if took >= limit {
                self.fail(format!("no agreement within {limit:?}: {why}"));
                break;
            }

            match self.check_agreement() {
                Ok(()) => return Some(Recovery { took, limit }),
                Err(disagreement) => why = disagreement,
            }
            self.run_for(POLL);
        }
        None
    }

    /// Returns how long the nodes may take to agree after the last fault.
    fn agreement_bound(&self) -> Duration {
        let swim = &self.config.swim;
        let nodes = self.script.nodes;
        let count = nodes as u32;

        // A node pings all members twice. After earlier failures, it pings more slowly at first.
        let slowest = swim.awareness_max;
        let probes = swim.probe_interval * (2 * count + slowest * slowest);

        // The longest suspicion, and one slow ping.
        let dying = swim.suspicion_max(nodes) + swim.probe_interval * slowest;

        // A node dials a dead member again, and may have to dial all other dead members before. The
        // first dial can be lost.
        let slots = (self.config.mesh.max_dials / 4).max(1) as u32;
        let redials = 2 * (mesh::DEAD_RETRY + HANDSHAKE_TIMEOUT * (count.div_ceil(slots) + 1));

        // If two parts of the cluster have forgotten each other, only the dial of a seed connects
        // them. Nodes choose their pauses at random, so the first can be late. If all seeds have
        // one name, it can lead to the wrong part.
        let tries = if self.script.has_one_name() { 5 } else { 1 };
        let seeds = tries
            * (mesh::SEED_INTERVAL * (2 * count).min(20)
                + mesh::RESOLVE_TIMEOUT
                + HANDSHAKE_TIMEOUT);

        // Last, silent connections must end, and the next sync must come.
        probes + dying + redials + seeds + IDLE_TIMEOUT + swim.sync_every(nodes)
    }

    /// Returns the nodes that must agree: those that run, are no attackers or guests, and can reach
    /// another such node. If there is only one honest node, returns that.
    pub(super) fn core(&self) -> Vec<usize> {
        let honest: Vec<usize> = (0..self.nodes.len())
            .filter(|node| self.is_honest(*node) && !self.runs_as_guest(*node))
            .collect();
        if honest.len() <= 1 {
            return honest;
        }

        honest
            .iter()
            .copied()
            .filter(|node| self.reachable_peers(*node, &honest).next().is_some())
            .collect()
    }

    fn is_honest(&self, node: usize) -> bool {
        let node = &self.nodes[node];
        node.process.is_some() && node.fate == Fate::Running && !node.is_hostile
    }

    /// Returns whether at least one direction between two nodes is blocked.
    pub(super) fn is_impaired(&self, a: usize, b: usize) -> bool {
        self.network.is_blocked(a, b) || self.network.is_blocked(b, a)
    }

    /// Returns the other nodes in `group` with which `node` can talk in both directions.
    fn reachable_peers(&self, node: usize, group: &[usize]) -> impl Iterator<Item = usize> {
        group
            .iter()
            .copied()
            .filter(move |peer| *peer != node && !self.is_impaired(node, *peer))
    }

    fn has_impaired_pair(&self, group: &[usize]) -> bool {
        group
            .iter()
            .any(|a| group.iter().any(|b| self.is_impaired(*a, *b)))
    }

    /// Returns whether an attacker runs, or two nodes cannot reach each other.
    fn has_permanent_faults(&self) -> bool {
        let core = self.core();
        core.len() < self.process_count() || self.has_impaired_pair(&core)
    }
}
