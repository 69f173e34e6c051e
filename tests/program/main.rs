//! Tests the program `nodosum`, the examples and the manual on real processes.

#[path = "../support/mod.rs"]
mod support;

mod actions;
mod cli;
mod commands;
mod documents;
mod enrollment;
mod examples;
mod identities;
mod leases;
mod lock;
mod netns;
mod operating;
mod page;
mod processes;
