//! The streams on which the peer sends, and the beginning and end of raw streams.

pub(super) mod confirmations;
pub(super) mod incoming;
mod raw_ends;
pub(super) mod raw_read;
pub(super) mod raw_table;
