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

pub mod cluster;
pub mod ledger;
pub mod limits;
pub mod matrix;
pub mod member;
pub mod nemesis;
pub mod network;
pub mod report;
mod strangers;
pub mod switch;

use crate::{namespaces, processes as process, raw_quic};

pub static PROGRAM: std::sync::OnceLock<process::Program> = std::sync::OnceLock::new();
