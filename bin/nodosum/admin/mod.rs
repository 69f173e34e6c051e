//! The admin socket of a running node. Commands such as `nodosum members` send their requests to
//! this socket.
//!
//! The admin socket is a Unix socket, normally with the file mode 0600. Then only the owner of the
//! socket and root can connect. [`socket`] explains when the group of the socket can connect too.
//!
//! - [`protocol`] defines the requests, and [`replies`] and [`explanation`] the answers.
//! - [`client`] sends requests to a node.
//! - [`server`] runs in the node and accepts clients.
//! - [`permits`] limits the number of clients.
//! - [`commands`] executes the requests. [`lock`], [`holder`] and [`wait`] serve those that take
//!   long.
//! - [`application`] makes a client an application of the node, [`watch`] follows members and user
//!   events, and [`state`] serves the shared state. [`views`] paces the clients that follow.
//! - [`relay`] carries a stream between a client and a peer, in [`chunks`], and [`offers`] has the
//!   streams that wait for a client. [`tunnel`] carries one to a socket that the client hands over.
//! - [`process`] is what the server asks of the process around the node: its log and settings.
//! - [`callers`] remembers the load of the replicas that clients ask.
//! - [`reach`] finds the other guests that a guest may reach.
//! - [`liveness`] notices that the node has stopped or left.
//! - [`jobs`] lets the jobs of `nodosum lock` end before the node stops.
//! - [`trust`] collects what the members say about their certificates.
//! - [`orders`] takes orders, and tells who has saved them.
//! - [`waiting`] answers while the node has no certificate yet.
//! - [`streams`] writes the replies.
//! - [`lines`] carries the messages about a lease that a client holds.
//! - [`socket`] chooses the path of the socket, and replaces the socket file of a crashed node.

mod application;
mod callers;
pub(crate) mod chunks;
pub(crate) mod client;
pub(crate) mod commands;
pub(crate) mod explanation;
mod holder;
mod jobs;
pub(crate) mod lines;
pub(crate) mod liveness;
mod lock;
mod offers;
pub(crate) mod orders;
mod permits;
pub(crate) mod process;
pub(crate) mod protocol;
pub(crate) mod reach;
pub(crate) mod relay;
pub(crate) mod replies;
pub(crate) mod server;
pub(crate) mod socket;
mod state;
mod stop;
mod streams;
pub(crate) mod trust;
pub(crate) mod tunnel;
mod views;
mod wait;
pub(crate) mod waiting;
mod watch;

pub(crate) use self::{
    client::{Client, More, call, unexpected},
    protocol::Command,
    replies::Reply,
};
