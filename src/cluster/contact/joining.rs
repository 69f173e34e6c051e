//! Decides when a new node has learned who is in its cluster.
//!
//! The first peer is not enough, because it may have just started too. So this node waits until each address of each
//! seed has answered or failed, and until it has synced with those that have answered. It does not wait for the
//! address of a member that a peer has told it about. That member is alive or dead by the usual rules.

use std::{collections::BTreeSet, net::SocketAddr, time::Instant};

use crate::{
    cluster::{Cluster, sync_schedule::SyncCause},
    names::NodeId,
    observe::rows::MemberStatus,
};

#[derive(Debug, Default)]
pub(in crate::cluster) struct Joining {
    is_over: bool,
    /// The peers at the seeds' addresses whose members this node has not got yet.
    awaited: BTreeSet<NodeId>,
    /// The peers whose members this node has got.
    synced: BTreeSet<NodeId>,
    /// False if nothing has happened that could end the join. The check looks at all members.
    needs_review: bool,
}

impl Joining {
    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    pub(in crate::cluster) fn note_synced(&mut self, peer: &NodeId) {
        if !self.is_over {
            self.awaited.remove(peer);
            self.synced.insert(peer.clone());
            self.needs_review = true;
        }
    }

    /// Notes that a seed was resolved, or that a dial or a connection has ended.
    pub(in crate::cluster) fn note_progress(&mut self) {
        self.needs_review = true;
    }
}

impl Cluster {
    /// Handles a seed whose address leads to `peer`.
    pub(in crate::cluster) fn on_seed_reached(&mut self, now: Instant, peer: &NodeId) {
        let joining = &mut self.contact.joining;
        if joining.is_over {
            self.discount_outdated_memory();
            return;
        }

        if let Some(connection) = self.mesh.connection_to(peer)
            && !joining.synced.contains(peer)
            && joining.awaited.insert(peer.clone())
            && !self.syncs.is_in_flight(connection)
        {
            self.syncs.plan(now, connection, SyncCause::Own);
        }
    }

    /// Asks again for the members of a seed whose sync has not come to an end.
    pub(in crate::cluster) fn repeat_awaited_sync(&mut self, now: Instant, peer: &NodeId) {
        if self.contact.joining.awaited.contains(peer)
            && let Some(connection) = self.mesh.connection_to(peer)
            && !self.syncs.is_in_flight(connection)
        {
            self.syncs.plan(now, connection, SyncCause::Own);
        }
    }

    pub(super) fn review_joining(&mut self) {
        let joining = &mut self.contact.joining;
        if joining.is_over || !std::mem::take(&mut joining.needs_review) {
            return;
        }

        // A seed that has gone away cannot send its members any more.
        joining
            .awaited
            .retain(|peer| self.peers.values().any(|connected| connected == peer));
        if joining.synced.is_empty() || !joining.awaited.is_empty() {
            return;
        }
        if self.mesh.awaits_seeds(|addr| self.is_member_at(addr)) {
            return;
        }

        self.contact.joining = Joining {
            is_over: true,
            ..Joining::default()
        };
        self.discount_outdated_memory();
    }

    /// Returns true if a member that is alive, suspect or dead has this address. One that has left may be back there,
    /// and nobody dials it often.
    fn is_member_at(&self, addr: SocketAddr) -> bool {
        self.swim.members().any(|member| {
            member.record.record.quic_addr == addr && member.status != MemberStatus::Left
        })
    }
}
