//! What the tests share. A test file declares `mod support;`, and uses the parts that it needs.
//!
//! The simulator in `sim/` and the fault injection in `chaos/` are not part of this module. They are large, and only
//! their own test and benchmark compile them.
#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    reason = "each test file uses a part of this"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "tests run against the real clock, and fail by panicking"
)]

pub mod certificates;
pub mod cluster;
#[cfg(target_os = "linux")]
pub mod namespaces;
#[cfg(unix)]
pub mod path;
mod ports;
#[cfg(all(feature = "node", unix))]
pub mod process;
pub mod raw_quic;
#[cfg(unix)]
pub mod relay;
pub mod web;
