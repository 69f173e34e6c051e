//! Measures the time and the resources that a run takes, in the same way for all candidates.
//!
//! - `control` connects the client to its server, and `usage` reads the resources of both.
//! - `requests` measures requests and handshakes, and `tally` counts them.
//! - `transfers` measures streams and messages, and `idle` the memory of connections.

mod control;
mod idle;
mod requests;
mod tally;
mod transfers;
mod usage;

pub(super) use self::{
    control::{Control, count_received, serve_control},
    idle::{SETTLE, measure_idle},
    requests::{Lanes, Meter},
    tally::Tally,
    transfers::{Transfer, measure_messages},
    usage::Usage,
};
