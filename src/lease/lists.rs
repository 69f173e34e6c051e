//! Compares this node's list of voters with the lists of other members.
//!
//! A voter checks the list in each request. But groups of nodes with disjoint lists never send each
//! other a request, and each group grants the same leases. So each node also sends its list to one
//! neighbour.

use std::collections::{BTreeMap, BTreeSet};

use super::{Config, Event, LeaseWarning, Now, Uptime, output::Output};
use crate::names::NodeId;

/// The maximum number of members that are remembered for their lists. More warnings would tell
/// nothing new.
const MAX_MEMBERS: usize = 16;

/// A warning shows at most this many voters of a list. No sensible list is longer.
const MAX_VOTERS_SHOWN: usize = 16;

#[derive(Debug)]
struct Difference {
    warning: LeaseWarning,
    expires_at: Uptime,
}

#[derive(Debug, Default)]
pub(super) struct Lists {
    differences: BTreeMap<NodeId, Difference>,
}

impl Lists {
    pub(super) fn compare(
        &mut self,
        now: Now,
        config: &Config,
        node: &NodeId,
        voters: &BTreeSet<NodeId>,
        out: &mut Output,
    ) {
        if *voters == config.voters {
            self.differences.remove(node);
            return;
        }
        let known = self.differences.get(node);
        if known.is_none() && self.differences.len() == MAX_MEMBERS {
            return;
        }

        let warning = LeaseWarning::DifferentVoters {
            node: node.clone(),
            voters: voters.iter().take(MAX_VOTERS_SHOWN).cloned().collect(),
        };
        if known.is_none_or(|known| known.warning != warning) {
            out.events.push_back(Event::Warning(warning.clone()));
        }
        let difference = Difference {
            warning,
            // Neighbours compare twice in each lease time, so a difference that remains does not
            // expire.
            expires_at: now.uptime + 2 * config.lease_time,
        };
        self.differences.insert(node.clone(), difference);
    }

    pub(super) fn expire(&mut self, now: Now) {
        self.differences
            .retain(|_, difference| difference.expires_at > now.uptime);
    }

    pub(super) fn warnings(&self, config: &Config) -> Vec<LeaseWarning> {
        let mut warnings: Vec<LeaseWarning> = self
            .differences
            .values()
            .map(|it| it.warning.clone())
            .collect();
        if config.voters.len() == 2 {
            warnings.push(LeaseWarning::TwoVoters);
        }
        warnings
    }
}
