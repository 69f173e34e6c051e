//! The sizes and counters of shared state.

use std::{collections::BTreeMap, time::Duration};

use crate::names::NodeId;

/// The sizes and counters of shared state on one node; see [`State::stats`](crate::State::stats).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateStats {
    /// The members whose state this node has, including this node. A member that has never written
    /// is missing.
    pub members: BTreeMap<NodeId, MemberState>,
    /// The memory that the state of all other members takes.
    pub held_bytes: usize,
    /// The limit for `held_bytes`; see [`Builder::state_capacity`](crate::Builder::state_capacity).
    pub capacity_bytes: usize,
    /// The members whose state this node does not hold, because it would exceed `capacity_bytes`.
    pub omitted: Vec<NodeId>,
    /// The number of members that have a newer version than this node, or whose changes no peer can
    /// pass on.
    pub behind: usize,
    /// The longest time for which this node has been waiting for one of those versions.
    pub lag: Duration,
    /// The bytes that this node has sent to replicate state.
    pub sent_bytes: u64,
    /// The bytes that this node has received to replicate state.
    pub received_bytes: u64,
    /// The offers, fetches and answers that were malformed, beyond a limit, or not signed by their
    /// owner.
    pub refused: u64,
}

/// The shared state of one member, as this node has it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberState {
    /// A number that rises with each write, and begins anew when the member restarts.
    pub version: u64,
    /// The number of keys.
    pub keys: usize,
    /// The size, counted as for [`MAX_STATE_BYTES`](crate::MAX_STATE_BYTES).
    pub bytes: usize,
}
