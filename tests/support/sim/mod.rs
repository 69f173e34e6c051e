//! Simulates whole clusters. The same seed always gives exactly the same run.
//!
//! - `script` describes the events of a run, and `generate` creates a random script from a seed.
//! - `world` and the modules that it uses play a script.
//! - `check` tests the safety rules after every step, and `mesh_rules` those for dials.
//!   `run` tests that the nodes agree at the end.
//! - `sharing` runs shared state on the nodes, and `completeness` tests what they say about their views.
//! - `campaign` plays many scripts, `tally` counts what happened, and `shrink` makes a failing
//!   script shorter.
//! - `credentials`, `leases` and `state` are simulations of their own, for those cores.
//! - `planted` puts known bugs into the code under test.
//!
//! The simulation has its own time. Only `campaign` measures real time.

#![allow(dead_code, reason = "each target that includes this uses a part of it")]

pub(crate) mod acts;
pub(crate) mod applications;
pub(crate) mod campaign;
pub(crate) mod check;
pub(crate) mod completeness;
pub(crate) mod conditions;
pub(crate) mod connections;
pub(crate) mod credentials;
pub(crate) mod generate;
pub(crate) mod hostile;
pub(crate) mod leases;
pub(crate) mod mesh_rules;
pub(crate) mod network;
pub(crate) mod overlap;
pub(crate) mod planted;
pub(crate) mod queue;
pub(crate) mod registry;
pub(crate) mod run;
pub(crate) mod script;
pub(crate) mod sharing;
pub(crate) mod shrink;
pub(crate) mod state;
pub(crate) mod tally;
pub(crate) mod world;
