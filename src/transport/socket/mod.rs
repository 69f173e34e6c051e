//! The way of datagrams between a session and its socket.

pub(super) mod buffers;
pub(crate) mod gate;
pub(super) mod sender;
