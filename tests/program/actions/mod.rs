//! Runs `watch`, `answer`, `receive`, `events`, `stream`, `accept` and `state` against real nodes,
//! speaks to the admin socket as its manual says, and follows the recipes of the manual.

#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]

mod answer;
mod children;
mod fleet;
mod ports;
mod receive;
mod recipes;
mod running;
mod socket;
mod state;
mod stopping;
mod streams;
pub(crate) mod tunnels;
mod watch;
