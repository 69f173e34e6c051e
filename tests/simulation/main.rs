//! Tests the cores in virtual time, and with generated input. Nothing here waits, so these tests
//! use all CPUs.

mod campaigns;
mod experiments;
mod fuzz;
mod mesh;
mod swim_scenarios;
#[cfg(all(
    target_os = "linux",
    target_env = "gnu",
    target_pointer_width = "64",
    not(feature = "portable")
))]
mod transport;
#[cfg(all(
    target_os = "linux",
    target_env = "gnu",
    target_pointer_width = "64",
    not(feature = "portable")
))]
mod waiting;
