//! Runs clusters of real processes in separate network namespaces. Tests can disturb the network in many ways and check
//! from outside whether all is well.
//!
//! - `network` creates the simulated hosts, and `switch` carries and disturbs their datagrams.
//! - `member` is the application on the hosts, and `cluster` starts, stops and watches the processes.
//! - `ledger` compares what was acknowledged with what arrived.
//! - `limits` takes resources away from processes, and `strangers` floods them.
//! - `matrix` tests each kind of fault, and `nemesis` causes random faults for as long as the user wants.
//!
//! `./run bench chaos` causes random faults, and `./run bench chaos --matrix` tests each kind of fault. A few of these
//! tests also run in a shorter version with `cargo test --test chaos`.

#![allow(dead_code, reason = "each target that includes this uses a part of it")]
#![allow(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

pub(crate) mod cluster;
pub(crate) mod ledger;
pub(crate) mod limits;
pub(crate) mod matrix;
pub(crate) mod member;
pub(crate) mod nemesis;
pub(crate) mod network;
pub(crate) mod report;
mod strangers;
pub(crate) mod switch;

use crate::support::{namespaces, process, raw_quic};
