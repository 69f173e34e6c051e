//! The life of a connection: its handshake, the health of its peer, and the ways in which it ends.

pub(super) mod closing;
pub(super) mod drain;
mod enrollment;
pub(super) mod eviction;
mod handshake;
pub(super) mod health;
pub(super) mod keys;
pub(super) mod last_probe;
pub(super) mod peer_clock;
pub(super) mod phase;
mod silence;
mod stop;
