//! Checks the last step of every recovery: nodes that agree on the members have joined, are in
//! contact, and share their keys.

use std::time::Duration;

use super::POLL;
use crate::worlds::cluster::{check::Verdict, node::name_of, simulation::Simulation};

/// A node may need its next regular sync to learn that the members which it misses are gone.
const CONTACT_WITHIN: Duration = Duration::from_secs(40);

impl Simulation {
    /// Call this function when the nodes agree. No operator helps them meanwhile.
    pub(in crate::worlds::cluster) fn await_contact(&mut self, nodes: &[usize]) {
        if nodes.len() < 2 || self.script.has_insider() || self.has_permanent_faults() {
            self.tally.excused("contact_returns");
            return;
        }
        self.tally.applied("contact_returns");

        let deadline = self.now() + CONTACT_WITHIN;
        while !self.has_failed()
            && let Err(why) = self.check_contact(nodes)
        {
            if self.now() >= deadline {
                self.fail(format!("{CONTACT_WITHIN:?} after the agreement, {why}"));
            }
            self.run_for(POLL);
        }
    }

    fn check_contact(&mut self, nodes: &[usize]) -> Verdict {
        let keys = self.process(nodes[0]).expect("the core runs").keys;
        for &node in nodes {
            let name = name_of(node);
            let now = self.local_now(node);
            let process = self.process_mut(node).expect("the core runs");

            let standing = process.cluster.standing(now);
            if let Err(why) = standing.contact {
                return Err(format!("{name} is out of contact: {why}"));
            }
            if !standing.has_joined {
                return Err(format!("{name} has not joined"));
            }
            if process.keys != keys {
                return Err(format!("{name} has other gossip keys"));
            }
        }
        Ok(())
    }
}
