//! The protocol versions that this build speaks, and what an operator does about a peer that speaks
//! none of them.

/// The lowest and the highest protocol version that this build speaks. Stored records can have
/// lower ones.
pub const PROTOCOL_VERSIONS: (u32, u32) = (6, 7);

/// Returns true if a record with this highest protocol version and this version of the program is
/// too old. The releases from 0.1.5 to 0.3 all announce protocol 6, so HELLO cannot tell.
pub(crate) fn is_outdated(protocol: u32, version: &str) -> bool {
    protocol < 7 && !version.starts_with("0.3.")
}

/// The end of a connection whose protocol versions the other end no longer speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outdated {
    Peer,
    ThisNode,
}

impl Outdated {
    pub(crate) fn cause(self) -> &'static str {
        match self {
            Self::Peer => "the peer's protocol version is too old",
            Self::ThisNode => "this node's protocol version is too old for the peer",
        }
    }

    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::Peer => "upgrade that node to 0.3.0 first, one release at a time",
            Self::ThisNode => "upgrade this node, one release at a time",
        }
    }
}
