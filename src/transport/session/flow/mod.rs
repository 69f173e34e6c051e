//! Flow control: how much the peer may send, and how much quiche may hold for sending.

pub(super) mod guest_memory;
mod guests;
pub(super) mod send_buffer;
pub(super) mod window_frames;
pub(super) mod windows;
