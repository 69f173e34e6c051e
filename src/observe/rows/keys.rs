//! The gossip keys of a node, and which members have them.

use crate::names::{KeyId, NodeId};

/// The keys with which a node encrypts gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Keys {
    /// True if the node has a single key that never changes. In this version, the value is always
    /// false, because no setting creates such a key.
    pub fixed: bool,
    /// The number of alive and suspected members, including this node. Each of these members should
    /// have every key.
    pub members: usize,
    /// All keys, the newest first.
    pub keys: Vec<KeyInfo>,
    /// The members that have not confirmed yet that they dropped the removed keys, ordered by name.
    /// The list contains at most 32 names.
    pub removal_unconfirmed: Vec<NodeId>,
}

impl Keys {
    /// Returns true if this node encrypts gossip with the newest key, and every member has that
    /// key. You can then remove the older keys.
    pub fn is_settled(&self) -> bool {
        self.keys
            .first()
            .is_some_and(|newest| newest.seals && newest.confirmed == self.members)
    }
}

/// A key that encrypts gossip. This value does not contain the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyInfo {
    /// The id of the key.
    pub id: KeyId,
    /// The first key of a cluster has generation 1. Each new key gets the next higher number.
    pub generation: u32,
    /// True if this node encrypts gossip with this key. The node can decrypt gossip with all its
    /// keys.
    pub seals: bool,
    /// The number of members that have confirmed this key, including this node.
    pub confirmed: usize,
    /// The members that have not confirmed this key yet, ordered by name. The list contains at most
    /// 32 names.
    pub missing: Vec<NodeId>,
}
