//! Whether the node still runs and is a member. Requests that take long check this, so that they
//! end with the node.

use std::{os::unix::net::UnixStream, time::Duration};

use nodosum::{NoContact, Node, NotReady, Ready};

use super::{socket::is_gone, streams::DISCONNECT_CHECK_INTERVAL};
use crate::print::Failure;

/// Returns true if the node has stopped, by itself or because somebody has stopped it.
pub(crate) fn has_stopped(node: &Node) -> bool {
    let started = node.wait_ready(Ready::Started, Duration::ZERO);
    matches!(started, Err(NotReady::Failed(_) | NotReady::Stopped))
}

/// Waits until the node has tried to join. Until then it knows only itself, and a client that acted
/// on that view would take all other members for gone.
pub(super) fn await_join(node: &Node, client: &UnixStream) -> Result<(), Failure> {
    loop {
        match node.wait_ready(Ready::Started, DISCONNECT_CHECK_INTERVAL) {
            Ok(()) => return Ok(()),
            Err(NotReady::Timeout { .. }) if !is_gone(client) => {}
            // If the client has disconnected, nobody reads the text.
            Err(_) => return Err(stopped()),
        }
    }
}

/// Fails if the node is no longer a member. It then loses sight of the others, although they are
/// still there.
pub(super) fn check_membership(node: &Node) -> Result<(), Failure> {
    if has_stopped(node) {
        return Err(stopped());
    }
    if node.contact() == Err(NoContact::Left) {
        return Err(Failure::unreachable("the node has left the cluster"));
    }
    Ok(())
}

pub(super) fn stopped() -> Failure {
    Failure::unreachable("the node has stopped")
}
