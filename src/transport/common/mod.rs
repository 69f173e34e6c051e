//! The settings and small types that all other parts of the transport use.

pub(super) mod awaited;
pub(super) mod config;
pub(super) mod counters;
pub(super) mod due;
pub(super) mod notice;
pub(super) mod role;
mod sync;
