//! Tests that count the threads, descriptors, memory, CPU time or log lines of their process. Each
//! of them runs in a process of its own, through `kit::alone`.

mod alone;
mod closing;
mod cluster;
mod confirmations;
mod endurance;
#[cfg(target_os = "linux")]
mod forks;
mod formation;
mod forwarding;
mod garbage;
mod heap;
#[cfg(target_os = "linux")]
mod ledger;
mod loggers;
#[cfg(target_os = "linux")]
mod sandbox;
mod settings;
mod soak;
mod stacks;
mod stalled;

use std::alloc::System;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const PROGRAM: kit::processes::Program = kit::processes::Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};
