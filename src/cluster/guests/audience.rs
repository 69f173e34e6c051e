//! Tells each guest who is alive, and whether this member is in contact.
//!
//! A guest gets the whole [`View`] once it is listed, and then the changes. All guests have been
//! told the same, so a change costs one comparison and one frame for each of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    cluster::{Cluster, Standing},
    names::{ConnectionId, NodeId},
    observe::rows::MemberStatus,
    wire::control::{Control, MAX_VIEW_PROCESSES, View, ViewStanding},
};

/// The guests that take views, and what they have been told.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Audience {
    /// The connections that have got no view yet, because their guest is not listed.
    waiting: BTreeSet<ConnectionId>,
    told: BTreeSet<ConnectionId>,
    /// The view of the guests in `told`. It is outdated while there are none.
    listings: BTreeMap<NodeId, Listing>,
    standing: ViewStanding,
    /// The nodes whose listings may have changed since.
    changed: BTreeSet<NodeId>,
}

/// What a view says about one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listing {
    Living(u64),
    Dead(u64),
    Gone(u64),
}

impl Listing {
    fn process(self) -> u64 {
        match self {
            Self::Living(process) | Self::Dead(process) | Self::Gone(process) => process,
        }
    }
}

impl Audience {
    pub(in crate::cluster) fn add(&mut self, connection: ConnectionId) {
        self.waiting.insert(connection);
    }

    pub(super) fn remove(&mut self, connection: ConnectionId) {
        self.waiting.remove(&connection);
        self.told.remove(&connection);
    }

    pub(super) fn note_change(&mut self, node: &NodeId) {
        if !self.told.is_empty() {
            self.changed.insert(node.clone());
        }
    }
}

impl Cluster {
    /// Sends the guests what they do not know yet.
    pub(super) fn tell_guests(&mut self, standing: &Standing) {
        if !self.audience.told.is_empty() {
            self.tell_changes(standing);
        }

        let admitted: Vec<ConnectionId> = self
            .audience
            .waiting
            .iter()
            .copied()
            .filter(|it| {
                self.peer_of(*it)
                    .is_some_and(|it| self.swim.lists_guest(it))
            })
            .collect();
        for connection in admitted {
            self.tell_all(connection, standing);
        }
    }

    fn tell_changes(&mut self, standing: &Standing) {
        let mut changes = Vec::new();
        for node in std::mem::take(&mut self.audience.changed) {
            let after = self.listing_of(&node);
            let before = match after {
                Some(listing) => self.audience.listings.insert(node, listing),
                None => self.audience.listings.remove(&node),
            };
            if before == after {
                continue;
            }

            if let Some(process) = before.map(Listing::process)
                && after.map(Listing::process) != Some(process)
            {
                changes.push(Listing::Gone(process));
            }
            changes.extend(after);
        }

        let standing = encode_standing(standing);
        if changes.is_empty() && standing == self.audience.standing {
            return;
        }
        let frames = encode_view(&changes, &standing);
        self.audience.standing = standing;
        for connection in self.audience.told.clone() {
            self.queue(connection, frames.clone());
        }
    }

    fn tell_all(&mut self, connection: ConnectionId, standing: &Standing) {
        if self.audience.told.is_empty() {
            self.audience.standing = encode_standing(standing);
            self.audience.listings = self
                .swim
                .members_without_guests()
                .map(|member| &member.record.record.node)
                .filter_map(|node| Some((node.clone(), self.listing_of(node)?)))
                .collect();
        }
        self.audience.waiting.remove(&connection);
        self.audience.told.insert(connection);

        let listings: Vec<Listing> = self.audience.listings.values().copied().collect();
        self.queue(connection, encode_view(&listings, &self.audience.standing));
    }

    /// Returns `None` if no view names this node.
    fn listing_of(&self, node: &NodeId) -> Option<Listing> {
        let member = self.swim.member(node)?;
        let record = &member.record.record;
        if record.guest {
            return None;
        }

        let process = View::process(record.boot);
        match member.status {
            MemberStatus::Alive | MemberStatus::Suspect => Some(Listing::Living(process)),
            MemberStatus::Dead => Some(Listing::Dead(process)),
            MemberStatus::Left => None,
        }
    }
}

fn encode_standing(standing: &Standing) -> ViewStanding {
    let mut encoded = ViewStanding {
        is_in_contact: standing.contact.is_ok(),
        has_majority: standing.has_majority,
        ..ViewStanding::default()
    };
    if let Some(missing) = &standing.unaccounted {
        encoded.first_missing = missing.first.to_string();
        encoded.missing = u32::try_from(missing.count).unwrap_or(u32::MAX);
    }
    encoded
}

fn encode_view(listings: &[Listing], standing: &ViewStanding) -> Vec<Control> {
    let mut frames = Vec::new();
    let mut view = View::default();
    for (place, listing) in listings.iter().enumerate() {
        if place > 0 && place % MAX_VIEW_PROCESSES == 0 {
            frames.push(Control::View(Box::new(std::mem::take(&mut view))));
        }
        match *listing {
            Listing::Living(process) => view.living.push(process),
            Listing::Dead(process) => view.dead.push(process),
            Listing::Gone(process) => view.gone.push(process),
        }
    }

    view.standing = Some(standing.clone());
    frames.push(Control::View(Box::new(view)));
    frames
}
