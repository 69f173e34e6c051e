//! Serves the node's status page, metrics and health checks over plain HTTP/1.1.
//!
//! The server answers only GET and HEAD requests, which change nothing. Everybody who can connect
//! to the server can read names, addresses and traffic stats. So use a loopback address for the
//! server.
//!
//! `server` manages the sockets and their limits. `head` reads requests, and `routes` creates the
//! answers.
//!
//! The answers contain data that this node already has, so a dead peer cannot block the server. The
//! exception is the page `/debug/quic`. For it, this node asks other nodes for their round-trip
//! times and for the held leases, at most once in two seconds. Each of these two requests blocks
//! the server for less than half a second.
//!
//! The thread `nd-http` serves all sockets, creates the answers, and samples the node's statistics,
//! so that the page can show the last minute. More clients do not need more threads.

mod filter;
mod guests;
pub mod head;
mod health;
#[doc(hidden)]
pub mod json;
mod matrix;
mod metrics;
mod page;
mod peers;
mod routes;
mod server;
mod sparkline;
mod streams;
mod tables;
pub(crate) mod text;
mod trust;
mod watch;

pub(crate) use self::{server::Server, watch::Watch};
