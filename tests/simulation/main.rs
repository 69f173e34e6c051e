//! Tests the cores in virtual time, and with generated input. Nothing here waits, so these tests use all CPUs.

mod campaigns;
mod experiments;
mod fuzz;
mod mesh;
mod swim_scenarios;
