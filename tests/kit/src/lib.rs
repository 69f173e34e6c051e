//! What the tests and benchmarks of nodosum share. tests/README.md says where a test belongs.
//!
//! Only what they use is `pub`, so the compiler finds dead code. Cargo tells the path of the
//! program only to the package `nodosum`, so its tests pass that path in.
//!
//! | module | what it is |
//! |---|---|
//! | `sim` | one virtual clock and network, and the driver: campaigns, shrinking and planted faults |
//! | `worlds` | what `sim` plays: whole clusters, leases, shared state, certificates, load, the transport, transcripts, and the arena of the `experiments` |
//! | `nodes`, `processes`, `chaos` | real clusters: in this process, as processes on loopback, and on hosts of their own |
//! | `deploys` | replicas that are replaced under traffic |
//! | `path` | carries and disturbs UDP datagrams, without root |
//! | `ledger` | compares what was sent and acknowledged with what arrived |
//! | `raw_quic`, `web`, `certificates`, `fuzz` | clients and inputs that break the rules |
//! | `report` | tables, medians and plots |
//!
//! Two more carriers need root, because they carry IP packets between namespaces: the switch of
//! `chaos` for many hosts with faults, and the line of `./run bench paths` for two hosts with an
//! exact bottleneck.

#![allow(
    missing_docs,
    reason = "nothing here is published, so a name may speak for itself"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "tests run against the real clock, and fail by panicking"
)]

pub mod harness;
#[cfg(target_os = "linux")]
pub mod namespaces;
pub mod report;
mod skip;
pub mod tools;

pub use skip::{skip, skip_case};

// Real nodes and processes.
#[cfg(feature = "clusters")]
mod alone;
#[cfg(feature = "clusters")]
pub mod certificates;
#[cfg(all(feature = "clusters", target_os = "linux"))]
pub mod chaos;
#[cfg(all(feature = "clusters", unix))]
pub mod deploys;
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
