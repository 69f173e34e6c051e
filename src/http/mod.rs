//! Serves the node's page, metrics and health checks over plain HTTP/1.1.
//!
//! The server answers only GET and HEAD requests, which change nothing. Everybody who can connect to the
//! server can read names, addresses and traffic figures. So use a loopback address for the server.
//!
//! `server` manages the sockets and their limits. `head` reads requests, and `routes` creates the answers.
//!
//! The answers contain data that this node already has, so a dead peer cannot block the server. There is one exception.
//! The page asks other nodes for round-trip times and leases, every two seconds at most. It waits less than half a
//! second for each of the two.
//!
//! The thread `nd-http` serves all sockets, creates the answers, and records the data of the last minute. More
//! clients do not need more threads.

mod head;
mod health;
#[doc(hidden)]
pub mod json;
mod matrix;
mod metrics;
mod page;
mod routes;
mod server;
mod tables;
pub(crate) mod text;
mod value;
mod watch;

pub(crate) use self::{server::Server, watch::Watch};
