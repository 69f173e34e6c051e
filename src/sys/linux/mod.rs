//! The back end for Linux.

mod kernel;
pub(super) mod poll;
pub(super) mod udp;
