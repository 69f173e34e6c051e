//! Starts other programs, and ends them.
//!
//! - [`environment`] keeps the cluster's secrets from every child.
//! - [`child`] runs a program within limits, and [`input`] makes its standard input.
//! - For a stream, [`stream_run`] and [`sentry`] do that, and [`copying`] carries the bytes.
//! - [`tunnel_run`] connects a stream to a socket instead.
//!
//! Text from peers reaches a program only on standard input, and names also as values of
//! environment variables.

pub(crate) mod child;
pub(crate) mod copying;
pub(crate) mod environment;
pub(crate) mod input;
pub(crate) mod sentry;
mod stream_run;
mod tunnel_run;
