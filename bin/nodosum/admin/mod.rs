//! The admin socket of a running node. Commands such as `nodosum members` send their requests to this socket.
//!
//! The admin socket is a Unix socket, normally with the file mode 0600. Then only the owner of the socket and root can
//! connect. [`socket`] explains when the group of the socket can connect too.
//!
//! - [`protocol`] defines the requests and the replies.
//! - [`client`] sends requests to a node.
//! - [`server`] runs in the node and accepts clients.
//! - [`commands`] carries out the requests.
//! - [`socket`] chooses the path of the socket, and replaces the socket file of a crashed node.

pub(crate) mod client;
pub(crate) mod commands;
pub(crate) mod protocol;
pub(crate) mod server;
pub(crate) mod socket;

pub(crate) use self::{
    client::{Client, call, unexpected},
    protocol::Command,
};
