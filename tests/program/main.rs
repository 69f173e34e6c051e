//! Tests the program `nodosum`, the examples and the manual on real processes.

mod actions;
mod addresses;
mod bench;
mod churn;
mod cli;
mod commands;
mod confined;
mod deploys;
mod documents;
mod enrollment;
mod examples;
mod files;
mod grants;
mod guest_commands;
mod guests;
mod guide;
mod http;
mod identities;
mod leases;
mod lock;
mod netns;
mod operating;
mod page;
mod processes;
mod references;
mod rights;
mod topics;
mod voters;

const PROGRAM: kit::processes::Program = kit::processes::Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};
