//! Refuses in the handshake a guest that the mesh would refuse.
//!
//! A guest can send a request as soon as it has this node's HELLO. A later refusal would cut that
//! request, and the guest could not tell whether it has run. Handshakes run on several threads, and
//! ahead of the reactor. So each takes its place here, and the reactor frees it at the connection's
//! end.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    names::{ConnectionId, NodeId},
    observe::rows::Side,
    wire::close::CloseCode,
};

#[derive(Debug)]
pub(crate) struct GuestPlaces {
    max: usize,
    guest_of: BTreeMap<ConnectionId, NodeId>,
    /// The number of connections of each guest. They share one place, because a new connection or
    /// process soon replaces the old one.
    connections: BTreeMap<NodeId, usize>,
    /// The living members, whose names no guest may take.
    members: BTreeSet<NodeId>,
    /// The members that are dead, and the voters. No guest certificate may have their names,
    /// because handlers and leases would take its holder for them.
    dead: BTreeSet<NodeId>,
    voters: BTreeSet<NodeId>,
}

impl GuestPlaces {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            guest_of: BTreeMap::new(),
            connections: BTreeMap::new(),
            members: BTreeSet::new(),
            dead: BTreeSet::new(),
            voters: BTreeSet::new(),
        }
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// Gives the connection of a guest a place, or returns the code with which to refuse it.
    pub(super) fn take(
        &mut self,
        connection: ConnectionId,
        guest: &NodeId,
        side: Side,
    ) -> Result<(), CloseCode> {
        if side == Side::Accepted && self.members.contains(guest) {
            return Err(CloseCode::NAME_OF_MEMBER);
        }
        let is_full = self.connections.len() >= self.max;
        if is_full && !self.connections.contains_key(guest) {
            return Err(CloseCode::TOO_MANY_GUESTS);
        }

        let earlier = self.guest_of.insert(connection, guest.clone());
        debug_assert!(earlier.is_none(), "a connection has one handshake");
        *self.connections.entry(guest.clone()).or_default() += 1;
        Ok(())
    }

    /// Handles the end of a connection, which may have no place.
    pub(crate) fn free(&mut self, connection: ConnectionId) {
        let Some(guest) = self.guest_of.remove(&connection) else {
            return;
        };
        let count = self.connections.get_mut(&guest).expect("it has a place");
        *count -= 1;
        if *count == 0 {
            self.connections.remove(&guest);
        }
    }

    pub(crate) fn set_member(&mut self, node: &NodeId, is_living_member: bool) {
        if is_living_member {
            self.members.insert(node.clone());
        } else {
            self.members.remove(node);
        }
    }

    pub(crate) fn set_dead(&mut self, node: &NodeId, is_dead_member: bool) {
        if is_dead_member {
            self.dead.insert(node.clone());
        } else {
            self.dead.remove(node);
        }
    }

    pub(crate) fn with_voters(self, voters: BTreeSet<NodeId>) -> Self {
        Self { voters, ..self }
    }

    /// Returns true if no guest certificate may have this name.
    pub(super) fn is_reserved(&self, node: &NodeId) -> bool {
        self.members.contains(node) || self.dead.contains(node) || self.voters.contains(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(places: &mut GuestPlaces, connection: u64, guest: &str) -> Result<(), CloseCode> {
        places.take(
            ConnectionId(connection),
            &guest.parse().unwrap(),
            Side::Accepted,
        )
    }

    #[test]
    fn a_guest_keeps_its_place_until_its_last_connection_ends() {
        let full = Err(CloseCode::TOO_MANY_GUESTS);
        let mut places = GuestPlaces::new(1);
        assert_eq!(take(&mut places, 1, "a"), Ok(()));
        assert_eq!(take(&mut places, 2, "b"), full);
        assert_eq!(take(&mut places, 3, "a"), Ok(()));

        places.free(ConnectionId(1));
        places.free(ConnectionId(2));
        assert_eq!(take(&mut places, 4, "b"), full);
        places.free(ConnectionId(3));
        assert_eq!(take(&mut places, 5, "b"), Ok(()));
    }
}
