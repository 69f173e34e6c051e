//! Applies a new identity or deny-list to all parts of the reactor, and tells the peers.
//!
//! **A new certificate** goes to every connected peer in a sync. A member that misses it sees a
//! record that it cannot verify, and fetches it.
//!
//! Nothing shows a member that it has missed **a new chain** above the same certificate, or **new
//! gossip keys**. A handshake that begins after the change shows them by itself. Every other
//! connection gets an *announcement*: at once if it is up, and otherwise when it comes up. So it
//! does not matter which of several connections to a peer stays.

use std::time::Instant;

use crate::{
    apps::events::EventKind,
    names::{ConnectionId, NodeId},
    reactor::Reactor,
    trust::{DenyList, Identity},
    wire::{close::CloseCode, control::Control},
};

impl Reactor {
    /// Replaces the certificate, the key and the trusted CAs of this node.
    pub(super) fn renew(&mut self, now: Instant, identity: Identity) {
        let before = self.certificates.replace_identity(&self.cluster, identity);

        // An unchanged chain is sent too, because a peer has dropped it if it did not trust the
        // root yet.
        let intermediates = self.certificates.own_intermediates();
        if !intermediates.is_empty() {
            self.announce(&intermediates, |reactor, it| {
                !reactor.certificates.is_stale(it)
            });
        }
        if self.certificates.identity().is_news_after(&before) {
            self.announce_certificate(now, &before);
        }

        self.certificates
            .review_cas(now, &mut self.cluster, &self.connections, &before);
    }

    fn announce_certificate(&mut self, now: Instant, before: &Identity) {
        self.cluster.swim.renew_record();
        self.execute_all(now);

        // Only a handshake renews the chain that a peer has noted for a connection, by which it
        // closes that connection when a CA is removed.
        let needs_handshake = self.certificates.identity().not_before() < before.not_before()
            || !self
                .certificates
                .identity()
                .shares_intermediates_with(before);

        let peers: Vec<(NodeId, ConnectionId)> = self
            .cluster
            .mesh
            .connected()
            .map(|(node, connection)| (node.clone(), connection))
            .collect();
        for (node, connection) in peers {
            self.cluster.sync_with(now, &node);
            if needs_handshake {
                self.cluster.mesh.replace(now, connection);
            }
        }

        if needs_handshake && let Some(gossip) = &mut self.gossip {
            gossip.dial_on_demand_members(&self.cluster);
        }
    }

    /// Sends `frames` on the links that `may_have` them, and notes that the handshakes in flight
    /// have missed them.
    pub(super) fn announce(
        &mut self,
        frames: &[Control],
        may_have: fn(&Self, ConnectionId) -> bool,
    ) {
        self.announced_before = Some(self.cluster.mesh.allocate());

        let mesh = &self.cluster.mesh;
        for &connection in mesh.connected().flat_map(|(node, _)| mesh.links(node)) {
            if may_have(self, connection) {
                self.connections.tell(connection, frames.to_vec());
            }
        }
    }

    /// Replaces the list of denied certificates, and begins to remove their members.
    pub(crate) fn deny(&mut self, now: Instant, denied: DenyList) {
        self.certificates
            .deny(now, &mut self.cluster, &self.connections, denied);
        self.expel(now);
    }

    /// Removes some members with denied certificates. Returns `true` if more remain.
    pub(super) fn expel(&mut self, now: Instant) -> bool {
        if !self.certificates.is_expelling() {
            return false;
        }
        self.drop_distrusted_state(now);

        let expelled = self.certificates.expel(now, &mut self.cluster);
        self.connections
            .close_denied(&DenyList::default(), &expelled);
        self.publish_changes(now);

        for node in expelled {
            let reason = CloseCode::Denied.to_string();
            self.shared.emit(EventKind::MemberLeft { node, reason });
        }
        self.certificates.is_expelling()
    }
}
