//! The reasons for a failed connection that have a remedy of their own. The usual one would send
//! the operator to a network that works.

use super::protocol::Outdated;

/// Why a peer that answers does not connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The peer has denied this node.
    LockedOut,
    /// Another process has the name.
    NameTaken,
    TooManyGuests,
    Outdated(Outdated),
}

impl Obstacle {
    pub(super) fn remedy(self) -> &'static str {
        match self {
            Self::LockedOut => {
                "that peer has this node on its deny-list, or no longer trusts its CA; look at 'denied_file' \
                 and ca.pem there, or give this node a new identity"
            }
            Self::NameTaken => {
                "give each node its own name (--node, or a certificate for that name), or stop the other process"
            }
            Self::TooManyGuests => "raise max_guests on that member",
            Self::Outdated(outdated) => outdated.remedy(),
        }
    }
}
