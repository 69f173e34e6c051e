//! Keeps the connections of guests apart from those of members.
//!
//! A guest is a stranger, so this node never dials it, and forgets it with its last link. Guests
//! have a limit of their own, `max_guests`, and are never evicted. They do not count for any
//! decision about members and seeds, so a node with only guests is still alone.

use std::time::Instant;

use super::{DIAL_GRACE, Mesh, MeshRole};
use crate::{
    names::{ConnectionId, NodeId},
    output_queue,
    wire::close::CloseCode,
};

impl Mesh {
    /// Makes this the mesh of a guest, which admits no guests, and waits for nobody to dial it.
    pub fn into_guest(mut self, now: Instant) -> Self {
        self.config.max_guests = 0;
        let visit_until = Some(now + super::visit::VISIT);
        self.role = MeshRole::Guest { visit_until };
        self
    }

    /// Handles the refusal of a guest that has the name of the living member `node`.
    ///
    /// The member may have restarted as that guest. The nodes that have admitted the guest have
    /// forgotten the member, so no gossip tells of its end. A dial shows whether it still runs.
    pub fn handle_namesake(&mut self, now: Instant, node: &NodeId) {
        self.ask(now, node, now + DIAL_GRACE);
    }

    /// Stops treating `node` as a member, because a guest has taken its name.
    pub fn member_replaced(&mut self, now: Instant, node: &NodeId) {
        self.member_forgotten(now, node);
        if let Some(dial) = self
            .peers
            .get(node)
            .and_then(|peer| peer.contact().dialling)
        {
            self.abandon_dial(dial, CloseCode::Duplicate);
        }

        // If a member of this name had left, the connection has not been reported yet.
        self.announce_if_held_back(node);
        self.start_dials(now);
    }

    /// Returns when this node last had no room for a guest.
    pub fn guest_refused_at(&self) -> Option<Instant> {
        match self.role {
            MeshRole::Member { guest_refused_at } => guest_refused_at,
            MeshRole::Guest { .. } => None,
        }
    }

    /// Returns the next guest whose process has lost its last link.
    pub fn poll_departed_guest(&mut self) -> Option<NodeId> {
        output_queue::pop(&mut self.departed_guests)
    }

    /// Returns the connection on which this node sends to each guest.
    pub fn guest_connections(&self) -> Vec<ConnectionId> {
        self.guests
            .iter()
            .filter_map(|node| self.connection_to(node))
            .collect()
    }

    /// Returns the connected peers that are no guests; see [`connected`](Self::connected).
    pub fn connected_members(&self) -> impl Iterator<Item = (&NodeId, ConnectionId)> {
        self.connected()
            .filter(|(node, _)| !self.guests.contains(*node))
    }

    /// Handles a peer, which may be a guest, whose process has lost its last link.
    pub(super) fn note_departure(&mut self, node: &NodeId) {
        if let Some(guest) = self.guests.take(node) {
            self.departed_guests.push_back(guest);
        }
    }

    /// Returns the number of links, less one for each guest.
    pub(super) fn member_links(&self) -> usize {
        debug_assert!(self.guests.len() <= self.up, "each guest has a link");
        self.up - self.guests.len()
    }
}
