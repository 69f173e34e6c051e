//! What only a member has, and what only a guest has.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{
    Action, Cluster,
    contact::{Contact, Hearing},
    guests::{Arrivals, ViewsReceived, ViewsSent},
    sync_schedule::SyncSchedule,
};
use crate::{
    membership::Swim,
    mesh::Mesh,
    names::{ConnectionId, NodeId},
    roster::Roster,
    wire::control::Handshake,
};

#[derive(Debug)]
pub(super) enum OwnRole {
    /// A member counts its majority, and tells its guests the result.
    Member {
        contact: Box<Contact>,
        views_sent: ViewsSent,
        arrivals: Arrivals,
    },
    /// A guest takes the word of the members.
    Guest(ViewsReceived),
}

impl OwnRole {
    /// Returns the members that have a seat on the roll although they have vanished.
    pub(super) fn missed(&self) -> &BTreeSet<NodeId> {
        static NOBODY: BTreeSet<NodeId> = BTreeSet::new();
        self.contact().map_or(&NOBODY, |it| it.roll.missing())
    }

    /// Returns true if this node dials `node` although it has given up on it.
    pub(super) fn searches_for(&self, node: &NodeId) -> bool {
        self.contact().is_some_and(|it| it.search.contains(node))
    }

    pub(super) fn stop_searching(&mut self, node: &NodeId) {
        if let Some(contact) = self.contact_mut() {
            contact.search.remove(node);
        }
    }

    pub(super) fn contact(&self) -> Option<&Contact> {
        match self {
            Self::Member { contact, .. } => Some(contact),
            Self::Guest(_) => None,
        }
    }

    pub(super) fn contact_mut(&mut self) -> Option<&mut Contact> {
        match self {
            Self::Member { contact, .. } => Some(contact),
            Self::Guest(_) => None,
        }
    }
}

/// A member's [`Contact`], together with the parts of the [`Cluster`] on which it works.
pub(super) struct AsMember<'a> {
    pub(super) contact: &'a mut Contact,
    pub(super) hearing: &'a mut Hearing,
    pub(super) swim: &'a mut Swim,
    pub(super) mesh: &'a mut Mesh,
    pub(super) roster: &'a mut Roster,
    pub(super) syncs: &'a mut SyncSchedule,
    pub(super) handshakes: &'a BTreeMap<ConnectionId, Handshake>,
    pub(super) actions: &'a mut VecDeque<Action>,
}

impl Cluster {
    pub(super) fn as_member(&mut self) -> Option<AsMember<'_>> {
        Some(AsMember {
            contact: self.role.contact_mut()?,
            hearing: &mut self.hearing,
            swim: &mut self.swim,
            mesh: &mut self.mesh,
            roster: &mut self.roster,
            syncs: &mut self.syncs,
            handshakes: &self.handshakes,
            actions: &mut self.actions,
        })
    }
}
