//! What clients and replicas say to each other.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{ReplicaId, Result};

/// A replica refuses a larger request, so that every append fits into a message.
pub(crate) const MAX_REQUEST_BYTES: usize = 64 << 10;

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Command(Command),
    /// Any replica answers this at once.
    Status,
}

/// An entry of the log. Reads go through the log too, so a deposed leader cannot return an old
/// value.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Put { key: String, value: String },
    Get { key: String },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Written,
    Value(Option<String>),
    Status(Status),
    /// This replica does not lead, or no longer. In the second case, the command may still be
    /// committed.
    NotLeader {
        leader: Option<ReplicaId>,
    },
    Refused {
        reason: String,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Status {
    pub leader: Option<ReplicaId>,
    /// The index of the last entry that the store contains.
    pub applied: u64,
    /// The snapshots that this process has received and installed.
    pub snapshots_total: u64,
    /// The messages that this process could not send.
    pub dropped_total: u64,
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard can encode all types of this program")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    postcard::from_bytes(bytes).map_err(|error| format!("cannot decode: {error}").into())
}
