//! The settings of leases, and the times that follow from them.

use std::{collections::BTreeSet, time::Duration};

use crate::names::NodeId;

/// The maximum length of the name of a lease in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// A voter stores at most this many claims of one node, and as many names that the node watches.
/// This limits the memory for one node to a few MiB. The voter also reads at most this many from
/// one message.
pub(crate) const MAX_CLAIMS: usize = 4_096;

/// No node has a longer lease time than this. So no voter waits longer after its start, whatever a
/// peer or a file says.
pub(super) const MAX_LEASE_TIME: Duration = Duration::from_secs(600);

/// The settings of one process.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of this node.
    pub node: NodeId,
    /// The nodes that vote. The set is not empty.
    pub voters: BTreeSet<NodeId>,
    /// How long a vote lasts.
    pub lease_time: Duration,
    /// A random number that distinguishes this process from earlier processes of the same node.
    pub process: u64,
}

impl Config {
    pub(super) fn is_voter(&self) -> bool {
        self.voters.contains(&self.node)
    }

    pub(super) fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns how long a proposer relies on a vote. The rest of the lease time covers clock drift.
    pub(super) fn reliance(&self) -> Duration {
        self.lease_time * 4 / 5
    }

    /// Returns how often requests are repeated. A holder keeps its lease even if two renewals in a
    /// row get lost.
    pub(super) fn renewal_interval(&self) -> Duration {
        self.lease_time / 5
    }

    /// Returns how long an answer describes its voter. One renewal may get lost meanwhile.
    pub(super) fn answer_lifetime(&self) -> Duration {
        self.lease_time / 2
    }

    /// Returns how long a node waits for the remaining voters if the first answers disagree.
    pub(super) fn straggler_timeout(&self) -> Duration {
        self.lease_time / 10
    }

    /// Returns how often timeouts are checked. Safety does not depend on it, because each use of a
    /// vote or a lease compares its expiry with the clock.
    pub(super) fn tick(&self) -> Duration {
        self.lease_time / 40
    }

    /// Returns how far a proposer may choose a fence ahead of its clock, to make up for its
    /// distance from the voters.
    pub(super) fn max_lead(&self) -> Duration {
        self.lease_time / 4
    }

    /// Returns how far the fences of two nodes can be apart without a wrong clock. It covers clocks
    /// that differ by a lease time, and the floor that a restarted voter assumes.
    pub(super) fn clock_tolerance(&self) -> Duration {
        self.lease_time * 2
    }
}
