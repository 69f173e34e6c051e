//! Tests shared state, and `nodosum::testing`.

#![expect(clippy::disallowed_methods, reason = "a test starts its own threads")]

mod completeness;
mod missing;
mod recipe;
mod replication;
mod testing;
mod writing;
