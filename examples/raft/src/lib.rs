//! A replicated key-value store: raft-rs decides, and nodosum carries.
//!
//! | what | travels as |
//! |---|---|
//! | appends, votes and heartbeats | messages |
//! | snapshots | streams |
//! | the commands of clients | requests, which get their reply after the commit |
//!
//! - [`on_nodosum`] has all the code that uses nodosum. Read it first.
//! - `replica` is the event loop, and `network` says what it needs from a network.
//! - `storage` keeps Raft's log, `disk` writes it to a file, and `store` is the state machine.
//! - `protocol` has the requests and replies, and `client` finds the leader.
//!
//! The set of replicas is fixed. Every node of the cluster may read and write. A replica has no
//! graceful stop: SIGTERM is a crash, which loses no acknowledged write, but costs an election if
//! the replica leads.

mod client;
mod disk;
mod network;
pub mod on_nodosum;
mod protocol;
mod replica;
mod storage;
mod store;

pub use self::{
    client::Client,
    network::{Caller, Input, Network},
    protocol::Status,
    replica::{Replica, Settings},
};

/// Replicas are numbered from 1.
pub type ReplicaId = u64;

/// Errors are only printed.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
