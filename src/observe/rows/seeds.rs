//! What became of the attempts to reach each seed.

use crate::{names::NodeId, observe::obstacle::Obstacle};

/// The text in `SeedInfo::last_error` if the seed's address belongs to this node itself.
pub(crate) const ITSELF: &str = "is this node itself";

/// A seed: an address through which a node joins its cluster. After a network failure, the node
/// also rejoins the cluster through its seeds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "http", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct SeedInfo {
    /// The address as text, for example `HOST:PORT`.
    pub seed: String,
    /// The node that answered at this address most recently.
    pub node: Option<NodeId>,
    /// True if this node is now connected to `node`.
    pub connected: bool,
    /// The number of failed attempts to connect to the seed since the last success. A connection
    /// that ended soon after its start also counts as a failed attempt.
    pub failures: u32,
    /// The reason why the latest attempt failed.
    pub last_error: Option<String>,
    /// True if only [`join_cluster`](crate::Node::join_cluster) or `nodosum join` has named the
    /// seed, and no setting.
    pub from_command: bool,
    /// What `last_error` means, if that has a remedy of its own.
    #[cfg_attr(feature = "http", serde(skip))]
    pub(crate) obstacle: Option<Obstacle>,
}

impl SeedInfo {
    /// Returns `last_error` if the seed is not connected. Otherwise, this function returns `None`.
    pub fn trouble(&self) -> Option<&str> {
        if self.connected {
            return None;
        }
        self.last_error.as_deref()
    }

    /// Returns true if the address belongs to this node itself.
    pub fn is_this_node(&self) -> bool {
        self.last_error.as_deref() == Some(ITSELF)
    }
}

impl std::fmt::Display for SeedInfo {
    /// Shows the address of the seed, and either the node that is connected there or the reason why
    /// there is none.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seed = &self.seed;
        match (self.trouble(), &self.node) {
            (Some(why), _) => write!(f, "seed {seed}: {why}"),
            (None, Some(node)) if self.connected => write!(f, "seed {seed}: is {node}"),
            (None, _) => write!(f, "seed {seed}: no answer yet"),
        }
    }
}
