//! Parts the guests from the members, for the whole page. Guests can outnumber the members by far,
//! have no connections among each other, and come and go without that being news. So they get one
//! short table, and all other parts of the page are about members.

use std::collections::BTreeMap;

use crate::{
    names::NodeId,
    observe::rows::{ConnectionInfo, ConnectionState, MemberInfo},
    reactor::shared::Shared,
};

#[derive(Default)]
pub(super) struct Peers {
    /// Includes this node, unless it is a guest.
    pub(super) members: Vec<MemberInfo>,
    /// The connections to members, and to peers that have not said who they are.
    pub(super) connections: Vec<ConnectionInfo>,
    /// A guest lists only itself.
    pub(super) guests: BTreeMap<NodeId, Guest>,
}

pub(super) struct Guest {
    pub(super) info: MemberInfo,
    pub(super) connection: Option<ConnectionInfo>,
}

impl Peers {
    pub(super) fn of(shared: &Shared) -> Self {
        Self::new(shared.members(), shared.connections())
    }

    /// Returns only [`connections`](Self::connections), which spares a copy of all members.
    pub(super) fn connections_of(shared: &Shared) -> Vec<ConnectionInfo> {
        let mut rows = shared.connections();
        rows.retain(|row| {
            row.peer
                .as_ref()
                .is_none_or(|peer| !shared.snapshot.is_guest(peer))
        });
        rows
    }

    pub(super) fn new(nodes: Vec<MemberInfo>, connections: Vec<ConnectionInfo>) -> Self {
        let mut peers = Self::default();
        for info in nodes {
            if info.guest {
                let connection = None;
                peers
                    .guests
                    .insert(info.node.clone(), Guest { info, connection });
            } else {
                peers.members.push(info);
            }
        }

        for row in connections {
            match row
                .peer
                .as_ref()
                .and_then(|peer| peers.guests.get_mut(peer))
            {
                Some(guest) if row.is_up() => guest.connection = Some(row),
                Some(_) => {}
                None => peers.connections.push(row),
            }
        }
        peers
    }

    /// Returns the number of connections to members that are in this state.
    pub(super) fn count(&self, state: ConnectionState) -> usize {
        self.connections
            .iter()
            .filter(|row| row.state == state)
            .count()
    }
}
