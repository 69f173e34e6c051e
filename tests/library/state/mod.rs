//! Tests shared state, the test kit `nodosum::testing`, and the examples that use both.

#![expect(clippy::unwrap_used, reason = "a test that cannot start has failed")]
#![expect(clippy::disallowed_methods, reason = "a test starts its own threads")]

mod completeness;
mod examples;
mod kit;
mod replication;
mod writing;
