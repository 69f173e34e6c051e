//! Decides which events and queries a member sends to a guest.
//!
//! A guest passes nothing on, so it needs only what its program may get. It would drop the rest,
//! but its host could read that. So it gets no query that does not select it, nothing that another
//! guest has created, and nothing that was here before it first connected. `guest_filter` checks
//! its grants.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Instant,
};

use crate::{
    cluster::{Cluster, role::OwnRole},
    membership::UserEvent,
    mesh::Mesh,
    names::{BootId, ConnectionId, NodeId},
    wire::{control::Handshake, record::NodeRole},
};

/// The most lost guests that a member remembers, at about 150 bytes each. If an earlier one
/// returns, it does not get the events that it has missed.
const MAX_LOST: usize = 8_192;

/// When the process of each guest first connected to this member.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Arrivals {
    by_name: BTreeMap<NodeId, Arrival>,
    /// The guests that have lost their connection and may return, the earliest first.
    lost: VecDeque<NodeId>,
}

#[derive(Debug)]
struct Arrival {
    boot: BootId,
    at: Instant,
}

impl Arrivals {
    /// Handles a new link of a guest, which may be the first of its process.
    pub(in crate::cluster) fn note_link(&mut self, now: Instant, guest: &NodeId, boot: BootId) {
        if self.by_name.get(guest).is_none_or(|it| it.boot != boot) {
            self.by_name
                .insert(guest.clone(), Arrival { boot, at: now });
        }
    }

    /// Handles a guest whose process has lost its last link.
    pub(super) fn note_departure(&mut self, mesh: &Mesh, guest: &NodeId, may_return: bool) {
        if !may_return {
            return self.forget(mesh, guest);
        }

        if self.lost.len() == MAX_LOST
            && let Some(earliest) = self.lost.pop_front()
        {
            self.forget(mesh, &earliest);
        }
        self.lost.push_back(guest.clone());
    }

    fn forget(&mut self, mesh: &Mesh, guest: &NodeId) {
        // The guest may be back, or another process may have its name.
        if mesh.links(guest).is_empty() {
            self.by_name.remove(guest);
        }
    }
}

impl Cluster {
    /// Returns whether this node may send an event on a connection. It has had the event since
    /// `had_at`.
    pub(in crate::cluster) fn may_hear(
        &self,
        connection: ConnectionId,
        event: &UserEvent,
        had_at: Instant,
    ) -> bool {
        let Some(Handshake {
            node: peer, role, ..
        }) = self.handshakes.get(&connection)
        else {
            return false;
        };
        if *role == NodeRole::Member {
            return true;
        }

        let OwnRole::Member { arrivals, .. } = &self.role else {
            return false;
        };
        let arrival = arrivals.by_name.get(peer);
        let was_here = arrival.is_some_and(|arrival| arrival.at <= had_at);
        let is_from_member = self.swim.member(&event.origin).is_some_and(|origin| {
            let record = &origin.record.record;
            !record.guest && record.boot == event.boot
        });
        let is_selected = event.query.as_ref().is_none_or(|query| {
            let guest = self.swim.member(peer);
            guest.is_some_and(|it| query.filter.matches(peer, &it.record.record.tags))
        });
        was_here && is_from_member && is_selected
    }
}
