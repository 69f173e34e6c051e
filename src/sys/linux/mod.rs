//! The back end for Linux.

pub(super) mod poll;
pub(super) mod udp;
