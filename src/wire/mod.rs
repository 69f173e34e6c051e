//! Defines what nodes send over their connections: frames, and signed records in which nodes
//! describe themselves. The module [`membership`](crate::membership) defines the messages of
//! gossip.

pub mod close;
pub mod control;
pub mod denials;
pub mod enrollment;
pub(crate) mod event;
pub mod framing;
pub(crate) mod internal;
pub mod orders;
pub mod record;
pub mod relay;
pub mod state;
pub mod trust;

/// A human-readable reason why this node cannot decode some bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub(crate) String);

impl DecodeError {
    /// Creates the error for a missing or invalid `field`. `what` names the message, for example
    /// `record`.
    pub(crate) fn field(what: &str, field: &str) -> Self {
        Self(format!(
            "{what} field {field:?} is missing or outside its limits"
        ))
    }
}

/// Decodes a protobuf message of at most `max` bytes. `what` names the message in errors. Decoding
/// allocates at most about fifty times the size of the input.
pub(crate) fn decode<M: prost::Message + Default>(
    what: &str,
    bytes: &[u8],
    max: usize,
) -> Result<M, DecodeError> {
    if bytes.len() > max {
        let why = format!("{what} of {} bytes is larger than {max}", bytes.len());
        return Err(DecodeError(why));
    }
    M::decode(bytes).map_err(|_| DecodeError(format!("{what} is not well-formed protobuf")))
}
