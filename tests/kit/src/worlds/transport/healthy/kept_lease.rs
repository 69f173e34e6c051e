//! A lease that one node keeps while the meetings evict its connections to the voters.

use std::time::Duration;

use nodosum::Lease;

use super::{calls::TIMEOUT, cluster::Cluster};
use crate::{
    sim::Group,
    worlds::transport::{kernel::now, process::count},
};

/// The default `lease_time`. Only a lease that was renewed lasts this long.
const MIN_HOLD: Duration = Duration::from_secs(10);

pub(super) struct KeptLease {
    lease: Lease,
    holder: usize,
    taken_at: Duration,
}

impl KeptLease {
    pub(super) fn take(cluster: &Cluster, holder: usize) -> Self {
        log::info!("n{holder} takes a lease to keep it");
        let lease = cluster.members[holder]
            .node
            .lease("kept", TIMEOUT)
            .unwrap_or_else(|error| panic!("a call fails: lease of n{holder}: {error}"));
        Self {
            lease,
            holder,
            taken_at: now(),
        }
    }

    /// Checks that the lease was never lost, and releases it. A loss is final, so one look at the
    /// end is enough.
    pub(super) fn check_and_release(self, cluster: &Cluster) {
        let holder = self.holder;
        cluster.watch_until(|| now() >= self.taken_at + MIN_HOLD);
        if let Some(loss) = self.lease.loss() {
            panic!("a healthy node loses its lease: n{holder} says that {loss}");
        }

        if let Err(error) = self.lease.release(TIMEOUT) {
            panic!("a call fails: release of n{holder}: {error}");
        }
        count(Group::Counts, "kept leases");
    }
}
