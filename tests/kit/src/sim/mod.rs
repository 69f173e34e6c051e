//! What all simulations share. The same seed always gives exactly the same run.
//!
//! - [`Clock`] is virtual time with its future events, and [`Network`] decides what becomes of each
//!   message.
//! - A [`World`] has nodes, faults and invariants. It generates a [`Script`] from a seed, and plays
//!   it.
//! - [`campaign`] plays many seeds, [`shrink`] shortens a script that fails, and [`planted`] puts
//!   known bugs into the code under test.
//!
//! The worlds are in [`crate::worlds`]. A campaign fails if a run breaks an invariant, or if
//! something in the world's `COVERAGE` never happens.

pub mod campaign;
mod clock;
pub(crate) mod network;
pub mod planted;
pub mod shrink;
pub(crate) mod signatures;
mod tally;
mod world;

pub(crate) use clock::Clock;
pub(crate) use network::Network;
pub use tally::{Group, Tally};
pub(crate) use world::log;
pub use world::{Coverage, Outcome, Recovery, Script, Seeded, World, play};
