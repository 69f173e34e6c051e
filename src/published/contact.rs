//! The published answer to whether this node is in contact with its cluster.

use std::time::Instant;

use super::{Snapshot, Stage};
use crate::{cluster::Standing, observe::contact::NoContact, sys::waker::now};

#[derive(Debug)]
pub(super) struct PublishedStanding {
    standing: Standing,
    /// The reactor runs again before this time, unless the process is paused or the reactor hangs.
    expires_at: Option<Instant>,
}

impl Default for PublishedStanding {
    fn default() -> Self {
        Self {
            standing: Standing::without_contact(NoContact::Joining),
            expires_at: None,
        }
    }
}

impl Snapshot {
    pub(crate) fn show_standing(&self, standing: Standing, expires_at: Option<Instant>) {
        let mut published = self.standing.lock();
        let has_changed = published.standing != standing;
        *published = PublishedStanding {
            standing,
            expires_at,
        };
        drop(published);

        if has_changed {
            self.wake();
        }
    }

    pub(crate) fn standing(&self) -> Standing {
        match self.stage() {
            Stage::Joining | Stage::Started => {}
            Stage::Leaving | Stage::Failed(_) | Stage::Stopped => {
                return Standing::without_contact(NoContact::Left);
            }
        }

        let published = self.standing.lock();
        let is_expired = published.expires_at.is_some_and(|at| at <= now());
        if is_expired && published.standing.contact.is_ok() {
            return Standing::without_contact(NoContact::Stalled);
        }
        published.standing.clone()
    }

    /// Returns why this node is out of contact, and the state of each seed if that is the reason.
    pub(crate) fn explain_no_contact(&self, why: NoContact) -> Vec<String> {
        let mut sentences = vec![why.to_string()];
        if matches!(why, NoContact::Joining | NoContact::NoSeedReached) {
            let seeds = self.seeds();
            let unconnected = seeds.iter().filter(|seed| !seed.connected);
            sentences.extend(unconnected.map(ToString::to_string));
        }
        sentences
    }
}
