//! What must hold in a storm.
//!
//! - No two claims hold a lease at the same time. The claims of a virtual machine that was frozen
//!   are an exception.
//! - Each holder has a higher fence than all holders before, unless a clock was wrong and a voter
//!   has restarted too.
//! - A lease that has expired does not come back.
//! - After the faults, somebody gets each lease within two lease times, and everybody gets a turn.

use std::{iter, time::Duration};

use super::{LEASES, Simulation};

impl Simulation {
    /// If a user of this host believes that it holds a lease, asks all other users what they
    /// believe at this moment.
    pub(super) fn check_exclusion(&mut self, host: usize) {
        let now = self.clock.now();
        for lease in LEASES {
            if self.hosts[host].holders(lease, now) == 0 {
                continue;
            }

            let mut holders = Vec::new();
            for host in &self.hosts {
                holders.extend(iter::repeat_n(&host.node, host.holders(lease, now)));
            }
            if holders.len() > 1 {
                self.outcome
                    .violate(format!("{holders:?} hold {lease} at {now:?}"));
            }
        }
    }

    pub(super) fn check_fence(&mut self, lease: &'static str, fence: u64, is_excused: bool) {
        let highest = self.highest_fences.entry(lease).or_default();
        if fence > *highest {
            *highest = fence;
            return;
        }

        let may_fall = self.has_wrong_clocks && self.has_voter_restarted;
        if !is_excused && !may_fall {
            let now = self.clock.now();
            self.outcome.violate(format!(
                "the fence {fence} of {lease} is not higher at {now:?}"
            ));
        }
    }

    pub(super) fn check_stays_expired(&mut self, lease: &str, until: Duration, uptime: Duration) {
        if until > uptime {
            let now = self.clock.now();
            self.outcome
                .violate(format!("{lease} was lost and comes back at {now:?}"));
        }
    }

    pub(super) fn check_progress(&mut self) {
        for claim in self.hosts.iter().flat_map(|host| &host.claims) {
            if !self.granted_since_calm.contains(claim.lease) {
                self.outcome.violate(format!("nobody gets {}", claim.lease));
            }
        }
    }

    pub(super) fn check_nobody_waits(&mut self) {
        let waiting: usize = self.hosts.iter().map(|host| host.claims.len()).sum();
        if waiting > 0 {
            self.outcome
                .violate(format!("{waiting} claims wait for ever"));
        }
    }
}
