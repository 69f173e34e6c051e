//! What a member does for its guests, and what it refuses them.

#![cfg_attr(
    not(feature = "http"),
    allow(dead_code, reason = "only the status page reads these")
)]

use std::time::Instant;

use crate::names::NodeId;

/// The attempts of a guest that have failed for the lack of one grant.
#[derive(Debug, Clone)]
pub(crate) struct MissingGrant {
    pub(crate) guest: NodeId,
    /// The guest has chosen a part of this text.
    pub(crate) needs: String,
    pub(crate) attempts: u64,
    pub(crate) last_at: Instant,
}

/// A stream that a member carries from one guest to another.
#[derive(Debug, Clone)]
pub(crate) struct RelayedStream {
    pub(crate) caller: NodeId,
    pub(crate) host: NodeId,
    pub(crate) app: String,
    pub(crate) opened_at: Instant,
    pub(crate) bytes_to_host: u64,
    pub(crate) bytes_to_caller: u64,
}
