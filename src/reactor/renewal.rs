//! Tells peers of a change in what a handshake shows: this node's intermediate CAs, or its gossip
//! keys.
//!
//! A handshake that begins after the change shows it by itself. Every other connection gets frames:
//! at once if it is up, and otherwise when it comes up. So it does not matter which of several
//! connections to a peer stays.

use crate::{names::ConnectionId, reactor::Reactor, wire::control::Control};

impl Reactor {
    /// Sends `frames` on all links, and notes that the handshakes in flight have missed them.
    pub(super) fn announce(&mut self, frames: &[Control]) {
        self.announced_before = Some(self.cluster.mesh.allocate());

        let mesh = &self.cluster.mesh;
        for connection in mesh.connected().flat_map(|(node, _)| mesh.links(node)) {
            // The peer of a stale connection must get no keys.
            if !self.trust.is_stale(*connection) {
                self.tell(*connection, frames.to_vec());
            }
        }
    }

    /// Returns the frames that a new connection needs, because its handshake may show what is
    /// outdated.
    pub(super) fn missed_announcements(&self, connection: ConnectionId) -> Vec<Control> {
        if self.announced_before.is_none_or(|first| connection > first) {
            return Vec::new();
        }

        let mut frames = self.own_intermediates();
        frames.push(Control::Keyring(self.keyring.encode()));
        frames
    }
}
