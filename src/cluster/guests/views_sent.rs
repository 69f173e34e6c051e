//! Tells each guest who is alive, and whether this member is in contact.
//!
//! A guest gets the whole [`View`] once it is listed, and then the changes. All guests have been
//! told the same, so a change costs one comparison and one frame for each of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    cluster::{Action, Cluster, Standing, role::OwnRole},
    membership::Swim,
    names::{ConnectionId, NodeId},
    observe::rows::MemberStatus,
    wire::control::{Control, MAX_VIEW_PROCESSES, View, ViewStanding},
};

/// The guests that take views, and what they have been told.
#[derive(Debug, Default)]
pub(in crate::cluster) struct ViewsSent {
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

impl ViewsSent {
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

    /// Returns the frames for the guests that have a view, if something has changed.
    fn take_changes(&mut self, swim: &Swim, standing: &Standing) -> Option<Vec<Control>> {
        let mut changes = Vec::new();
        for node in std::mem::take(&mut self.changed) {
            let after = listing_of(swim, &node);
            let before = match after {
                Some(listing) => self.listings.insert(node, listing),
                None => self.listings.remove(&node),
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
        if changes.is_empty() && standing == self.standing {
            return None;
        }
        self.standing = standing;
        Some(encode_view(&changes, &self.standing))
    }

    /// Returns the frames for a guest that has no view yet.
    fn first_view(
        &mut self,
        swim: &Swim,
        connection: ConnectionId,
        standing: &Standing,
    ) -> Vec<Control> {
        if self.told.is_empty() {
            self.standing = encode_standing(standing);
            self.listings = swim
                .members_without_guests()
                .map(|member| &member.record.record.node)
                .filter_map(|node| Some((node.clone(), listing_of(swim, node)?)))
                .collect();
        }
        self.waiting.remove(&connection);
        self.told.insert(connection);

        let listings: Vec<Listing> = self.listings.values().copied().collect();
        encode_view(&listings, &self.standing)
    }
}

impl Cluster {
    /// Sends the guests what they do not know yet.
    pub(super) fn tell_guests(&mut self, standing: &Standing) {
        let OwnRole::Member { views_sent, .. } = &mut self.role else {
            return;
        };

        if !views_sent.told.is_empty()
            && let Some(changes) = views_sent.take_changes(&self.swim, standing)
        {
            for &connection in &views_sent.told {
                let frames = changes.clone();
                self.actions.push_back(Action::Tell { connection, frames });
            }
        }

        for connection in views_sent.waiting.clone() {
            if self.swim.lists_guest(&self.handshakes[&connection].node) {
                let frames = views_sent.first_view(&self.swim, connection, standing);
                self.actions.push_back(Action::Tell { connection, frames });
            }
        }
    }
}

/// Returns `None` if no view names this node.
fn listing_of(swim: &Swim, node: &NodeId) -> Option<Listing> {
    let member = swim.member(node)?;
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
