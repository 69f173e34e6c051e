//! The members, the connections and the status of a node, as plain data. Each caller gets a copy.
//!
//! Never change the name or the meaning of a field in a type that implements `Serialize`.
//! `nodosum status` prints these fields, and other programs read them.

mod connections;
mod counters;
mod guests;
mod keys;
mod members;
mod seeds;
mod status;

pub(crate) use connections::by_peer;
pub use connections::{
    ClosedConnection, ConnectionInfo, ConnectionState, FailureSign, PeerInfo, Side,
};
#[cfg(feature = "http")]
#[allow(unreachable_pub, reason = "only the program imports it")]
pub use counters::Counters;
pub use counters::{
    ConnectionCounts, DroppedCounts, EventCounts, MemberCounts, RefusedCounts, TransportCounts,
};
pub(crate) use guests::{MissingGrant, RelayedStream};
pub use keys::{KeyInfo, Keys};
pub use members::{MemberInfo, MemberStatus};
pub(crate) use seeds::ITSELF;
pub use seeds::SeedInfo;
pub use status::Status;
pub(crate) use status::renewal_due;
