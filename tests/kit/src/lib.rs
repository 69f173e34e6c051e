//! What the tests and benchmarks of nodosum share. The section "Tests" of docs/ARCHITECTURE.md says which part serves what.

#![allow(
    missing_docs,
    reason = "nothing here is published, so a name may speak for itself"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "tests run against the real clock, and fail by panicking"
)]

#[cfg(target_os = "linux")]
pub mod namespaces;
pub mod report;
mod skip;

pub use skip::skip;

// Real nodes and processes.
#[cfg(feature = "clusters")]
mod alone;
#[cfg(feature = "clusters")]
pub mod certificates;
#[cfg(all(feature = "clusters", target_os = "linux"))]
pub mod chaos;
#[cfg(feature = "clusters")]
pub mod ledger;
#[cfg(feature = "clusters")]
pub mod logs;
#[cfg(feature = "clusters")]
pub mod nodes;
#[cfg(all(feature = "clusters", unix))]
pub mod path;
#[cfg(feature = "clusters")]
pub mod ports;
#[cfg(all(feature = "clusters", unix))]
pub mod processes;
#[cfg(feature = "clusters")]
pub mod raw_quic;
#[cfg(feature = "clusters")]
pub mod resources;
#[cfg(feature = "clusters")]
pub mod wait;
#[cfg(feature = "clusters")]
pub mod web;

#[cfg(feature = "clusters")]
pub use alone::{alone, alone_within};

// Virtual time and generated input.
#[cfg(feature = "clusters")]
pub mod experiments;
#[cfg(feature = "clusters")]
pub mod fuzz;
#[cfg(feature = "clusters")]
pub mod sim;
#[cfg(feature = "clusters")]
pub mod worlds;
