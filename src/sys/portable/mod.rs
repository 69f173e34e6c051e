//! The back end for macOS and Windows. It needs only non-blocking sockets and `poll`.
//!
//! The cargo feature `portable` selects it on Linux too, so that it can be tested there.

pub(super) mod poll;
pub(super) mod udp;
