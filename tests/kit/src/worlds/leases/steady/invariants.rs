//! What must hold on a steady day.
//!
//! - The leader never loses its lease, although two standbys wait for it.
//! - A free lease is granted within a few round trips, unless a fault begins or ends meanwhile.
//! - While the clocks are right, each host gets its turn at the hot lease.
//! - No two claims hold a lease at the same time, and fences rise, whatever the clocks show.

use std::time::Duration;

use super::{
    Simulation,
    nodes::{LEADER_LEASE, Purpose},
};
use crate::worlds::leases::process::ClaimStatus;

/// A free lease takes one round trip. A claim needs another one for each voter that refuses its
/// fence.
const ROUND_TRIPS: u32 = 3;

/// With wrong clocks, a claim may also have to find out which voters to follow.
const ROUND_TRIPS_WITH_WRONG_CLOCKS: u32 = 6;

impl Simulation {
    /// Returns the time by which a claim that `host` makes now must be granted.
    pub(super) fn deadline(&self, host: usize, purpose: Purpose) -> Option<Duration> {
        let farthest_voter = (0..self.voter_count)
            .map(|voter| self.network.distance(voter))
            .max()
            .expect("there are voters");
        let round_trip = 2 * (self.network.distance(host) + farthest_voter);

        let timeout = match purpose {
            Purpose::Free if self.has_wrong_clocks => {
                // If the voters disagree and one is down, the claim waits for it: a tenth of a
                // lease time, and a tick.
                let straggler = self.lease_time / 10 + self.lease_time / 40;
                ROUND_TRIPS_WITH_WRONG_CLOCKS * round_trip + straggler
            }
            Purpose::Free => ROUND_TRIPS * round_trip,
            // A release that a cut has swallowed blocks its voter for a lease time.
            Purpose::Hot if !self.has_wrong_clocks => 3 * self.lease_time,
            Purpose::Hot | Purpose::Lead | Purpose::BusyHot => return None,
        };
        Some(self.clock.now() + timeout)
    }

    /// Gives the waiting claims more time, because the voters that they need change. A fault may
    /// have swallowed a request to such a voter, or the release of an earlier fence. The voter then
    /// stays blocked for a lease time.
    pub(super) fn extend_deadlines(&mut self) {
        for claim in self.hosts.iter_mut().flat_map(|host| &mut host.claims) {
            if claim.purpose == Purpose::Free
                && let Some(deadline) = &mut claim.deadline
            {
                *deadline += self.lease_time * 5 / 4;
            }
        }
    }

    /// Checks that a claim neither waits for too long nor has lost its lease.
    pub(super) fn check_claim(&mut self, host: usize, position: usize, status: ClaimStatus) {
        let now = self.clock.now();
        let node = &self.hosts[host].node;
        let claim = &self.hosts[host].claims[position];
        let lease = &claim.lease;

        match status {
            ClaimStatus::Waiting => {
                if claim.deadline.is_some_and(|deadline| deadline < now) {
                    self.outcome
                        .violate(format!("{node} still waits for {lease} at {now:?}"));
                }
            }
            ClaimStatus::Held { until, .. } if until > now => {}
            ClaimStatus::Held { .. } | ClaimStatus::Lost => {
                self.outcome
                    .violate(format!("{node} has lost {lease} at {now:?}"));
            }
        }
    }

    pub(super) fn check_grant(&mut self, lease: &str, fence: u64) {
        let now = self.clock.now();
        let is_taken = self
            .hosts
            .iter()
            .flat_map(|host| &host.claims)
            .any(|claim| claim.is_held && claim.lease == lease);
        if is_taken {
            self.outcome.violate(format!("two hold {lease} at {now:?}"));
        }

        let previous = self.highest_fences.insert(lease.to_owned(), fence);
        if previous.is_some_and(|previous| previous >= fence) {
            self.outcome.violate(format!(
                "the fence {fence} of {lease} is not higher at {now:?}"
            ));
        }
    }

    pub(super) fn check_somebody_leads(&mut self) {
        if !self.highest_fences.contains_key(LEADER_LEASE) {
            self.outcome.violate("nobody leads".to_owned());
        }
    }
}
