//! What a program can find out about leases, as plain data.

use std::{collections::BTreeMap, fmt, time::SystemTime};

use crate::{
    lease::{Holder, LeaseWarning, Listing, Observation, VoterState},
    names::NodeId,
};

/// The node that holds a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseHolder {
    /// The name of the node.
    pub node: NodeId,
    /// The holder's [`fencing_token`](crate::Lease::fencing_token).
    pub fencing_token: u64,
    /// When the node got the lease, by its own clock.
    pub since: SystemTime,
}

impl From<Holder> for LeaseHolder {
    fn from(holder: Holder) -> Self {
        Self {
            node: holder.node,
            fencing_token: holder.fence.0,
            since: SystemTime::UNIX_EPOCH + holder.since,
        }
    }
}

/// What the voters say about a lease.
///
/// Use it to find the leader, never to decide that this node may act as the leader: only
/// [`Lease::is_held`](crate::Lease::is_held) tells that. The voters name a holder that has crashed
/// until its lease expires.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseState {
    /// A node holds the lease.
    Held(LeaseHolder),
    /// Nobody holds the lease.
    Free,
    /// No quorum of the voters votes and answers this node, or their answers leave open whether the
    /// lease is held. Some node may hold it.
    Unknown,
}

impl LeaseState {
    /// Returns the holder, if one is known.
    pub fn holder(&self) -> Option<&LeaseHolder> {
        match self {
            Self::Held(holder) => Some(holder),
            Self::Free | Self::Unknown => None,
        }
    }
}

impl From<Observation> for LeaseState {
    fn from(observation: Observation) -> Self {
        match observation {
            Observation::Held(holder) => Self::Held(holder.into()),
            Observation::Free => Self::Free,
            Observation::Unknown => Self::Unknown,
        }
    }
}

impl fmt::Display for LeaseState {
    /// Shows `held by n1`, `free` or `unknown`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held(holder) => write!(f, "held by {}", holder.node),
            Self::Free => f.write_str("free"),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}

/// The held leases and the voters; see [`Node::list_leases`](crate::Node::list_leases).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseList {
    /// The holder of each lease that some voter reports as held, if the other voters do not
    /// disprove that.
    pub leases: BTreeMap<String, LeaseHolder>,
    /// The state of each voter.
    pub voters: BTreeMap<NodeId, VoterState>,
    /// True if more than half of the voters vote. Otherwise, `leases` may be incomplete.
    pub has_quorum: bool,
    /// The problems with the list of voters that this node knows.
    pub warnings: Vec<LeaseWarning>,
}

impl LeaseList {
    pub(super) fn new(listing: Listing, warnings: Vec<LeaseWarning>) -> Self {
        let voting = listing
            .voters
            .values()
            .filter(|state| **state == VoterState::Voting)
            .count();
        Self {
            leases: listing
                .holders
                .into_iter()
                .map(|(name, holder)| (name, holder.into()))
                .collect(),
            has_quorum: 2 * voting > listing.voters.len(),
            voters: listing.voters,
            warnings,
        }
    }
}
