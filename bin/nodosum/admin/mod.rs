//! The admin socket of a running node. Commands such as `nodosum members` send their requests to this socket.
//!
//! The admin socket is a Unix socket, normally with the file mode 0600. Then only the owner of the socket and root can
//! connect. [`socket`] explains when the group of the socket can connect too.
//!
//! - [`protocol`] defines the requests and the replies.
//! - [`client`] sends requests to a node.
//! - [`server`] runs in the node and accepts clients.
//! - [`seats`] limits the number of clients.
//! - [`commands`] carries out the requests. [`lock`], [`holder`] and [`wait`] serve those that take long.
//! - [`lines`] carries the messages about a lease that a client holds.
//! - [`socket`] chooses the path of the socket, and replaces the socket file of a crashed node.

pub(crate) mod client;
pub(crate) mod commands;
mod holder;
pub(crate) mod lines;
mod lock;
pub(crate) mod protocol;
mod seats;
pub(crate) mod server;
pub(crate) mod socket;
mod wait;

pub(crate) use self::{
    client::{Client, More, call, unexpected},
    protocol::Command,
};
