//! What a replica and a client need from a network. `./run bench raft` also implements this with
//! TLS over TCP.

use std::time::Instant;

use crate::{ReplicaId, Result};

pub enum Input<Responder> {
    /// A message of Raft, which may contain a snapshot.
    Message { from: ReplicaId, payload: Vec<u8> },
    /// The request of a client.
    Request {
        payload: Vec<u8>,
        responder: Responder,
    },
    /// The transfer of a snapshot is over.
    SnapshotSent { to: ReplicaId, has_arrived: bool },
}

/// The network of a replica. Only `receive` may wait, so that a slow peer never stops the event
/// loop.
pub trait Network {
    /// Takes the reply to one request.
    type Responder;

    /// Returns the next input, or `None` at the deadline or earlier.
    fn receive(&self, deadline: Instant) -> Result<Option<Input<Self::Responder>>>;

    /// Returns the next input if it is already there.
    fn try_receive(&self) -> Option<Input<Self::Responder>>;

    /// Sends a message, and returns false if it had to drop it.
    fn send(&self, to: ReplicaId, payload: Vec<u8>) -> bool;

    /// Starts to send a message that contains a snapshot. [`Input::SnapshotSent`] follows.
    fn send_snapshot(&self, to: ReplicaId, payload: Vec<u8>);

    fn reply(&self, responder: Self::Responder, payload: Vec<u8>);
}

/// The network of a client.
pub trait Caller {
    /// Sends a request, and waits a limited time for its reply.
    fn call(&mut self, to: ReplicaId, payload: &[u8]) -> Result<Vec<u8>>;
}
