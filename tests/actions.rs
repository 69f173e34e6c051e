//! Runs `watch`, `answer`, `receive`, `events` and `state` against real nodes, speaks to the admin socket as its manual
//! says, and follows the recipes of the manual.

#![cfg(all(feature = "node", unix))]
#![expect(clippy::unwrap_used, reason = "a test that cannot start has failed")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

#[path = "actions/answer.rs"]
mod answer;
#[path = "actions/receive.rs"]
mod receive;
#[path = "actions/recipes.rs"]
mod recipes;
#[path = "actions/running.rs"]
mod running;
#[path = "actions/socket.rs"]
mod socket;
#[path = "actions/state.rs"]
mod state;
mod support;
#[path = "actions/watch.rs"]
mod watch;
