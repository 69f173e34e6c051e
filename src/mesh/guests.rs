//! Keeps the connections of guests apart from those of members.
//!
//! A guest is a stranger, so this node never dials it, and forgets it with its last link. Guests
//! have a limit of their own, `max_guests`, and are never evicted. They do not count for any
//! decision about members and seeds, so a node with only guests is still alone.
//!
//! The handshake shows that a peer is a guest. It has refused those that this node would refuse
//! here, unless it was ahead of some news. A guest of 0.2.0 shows its role only in its record, so
//! its connection counts like any other until that has arrived.

use std::{net::SocketAddr, time::Instant};

use super::{DIAL_GRACE, Event, Link, Mesh, Role, peers::PeerKind};
use crate::{
    names::{BootId, ConnectionId, NodeId},
    observe::rows::Side,
    output_queue,
    wire::close::{CloseCode, CloseReason},
};

impl Mesh {
    /// Makes this the mesh of a guest, which admits no guests, and waits for nobody to dial it.
    pub fn into_guest(self, now: Instant) -> Self {
        Self {
            is_guest: true,
            visit_until: Some(now + super::visit::VISIT),
            ..self
        }
    }

    /// Does the same as [`handle_up`](Self::handle_up) for a connection that a guest has dialled.
    pub fn handle_guest_up(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        node: &NodeId,
        boot: BootId,
        addr: SocketAddr,
    ) {
        // The link of another process would end those of the member.
        if self
            .peers
            .get(node)
            .is_some_and(|peer| peer.kind == PeerKind::Alive)
        {
            self.close(connection, CloseCode::NAME_OF_MEMBER);
            self.handle_namesake(now, node);
        } else if !self.has_room_for_guest(node) {
            self.close(connection, CloseCode::TOO_MANY_GUESTS);
        } else if let Some(refusal) = self.refusal(node, connection, boot, Role::Guest) {
            self.close(connection, refusal.code);
            if refusal.code == CloseCode::Superseded {
                let node = node.clone();
                self.events.push_back(Event::SupersededBoot { node });
            }
        } else {
            let link = Link::new(node, Side::Accepted, addr, now);
            self.add_link(now, connection, boot, link, Role::Guest);
        }
    }

    /// Handles the refusal of a guest that has the name of the living member `node`.
    ///
    /// The member may have restarted as that guest. The nodes that have admitted the guest have
    /// forgotten the member, so no gossip tells of its end. A dial shows whether it still runs.
    pub fn handle_namesake(&mut self, now: Instant, node: &NodeId) {
        self.ask(now, node, now + DIAL_GRACE);
    }

    fn has_room_for_guest(&self, node: &NodeId) -> bool {
        self.guests.contains(node) || (!self.is_guest && self.guests.len() < self.config.max_guests)
    }

    /// Handles a connected peer whose record shows that it is a guest. If this node has no room for
    /// it, closes its connections and returns false.
    pub fn admit_guest(&mut self, now: Instant, node: &NodeId) -> bool {
        // The name may have been that of a member.
        self.member_forgotten(now, node);
        if let Some(dial) = self
            .peers
            .get(node)
            .and_then(|peer| peer.contact().dialling)
        {
            self.abandon_dial(dial, CloseCode::Duplicate);
        }

        if !self.has_room_for_guest(node) {
            if !self.is_guest {
                self.guest_refused_at = Some(now);
            }
            // A guest of 0.2.0 knows no other code for this.
            let code = CloseCode::Overloaded;
            for link in self.links(node).to_vec() {
                self.handle_link_lost(now, link, &CloseReason::Local(code));
                self.close(link, code);
            }
            return false;
        }

        self.guests.insert(node.clone());
        // If a member of this name had left, the connection has not been reported yet.
        self.announce_if_held_back(node);
        self.start_dials(now);
        true
    }

    /// Returns true if the connected process of `node` has been admitted as a guest.
    pub fn has_guest(&self, node: &NodeId) -> bool {
        self.guests.contains(node)
    }

    /// Returns the number of guests that are admitted.
    pub fn guest_count(&self) -> usize {
        self.guests.len()
    }

    /// Returns when this node last had no room for a guest.
    pub fn guest_refused_at(&self) -> Option<Instant> {
        self.guest_refused_at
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
