//! The published answer to whether this node is in contact with its cluster.

use std::time::Instant;

use super::{Snapshot, Stage};
use crate::{
    cluster::Standing,
    observe::contact::{Incomplete, MissingMember, NoContact},
    sys::clock::now,
};

#[derive(Debug)]
pub(super) struct PublishedStanding {
    standing: Standing,
    /// The reactor runs again before this time, unless the process is paused or the reactor hangs.
    expires_at: Option<Instant>,
    missing: Vec<MissingMember>,
}

impl Default for PublishedStanding {
    fn default() -> Self {
        Self {
            standing: Standing::without_contact(NoContact::Joining),
            expires_at: None,
            missing: Vec::new(),
        }
    }
}

impl PublishedStanding {
    fn is_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| at <= now())
    }
}

impl Snapshot {
    pub(crate) fn show_standing(&self, standing: Standing, expires_at: Option<Instant>) {
        let mut published = self.standing.lock();
        let has_changed = published.standing != standing;
        let was_expired = published.is_expired();
        published.standing = standing;
        published.expires_at = expires_at;
        drop(published);

        if has_changed || was_expired {
            self.wake();
        }
        if was_expired {
            self.state.wake_watchers();
            self.member_watchers.lock().wake_all();
        }
    }

    pub(crate) fn show_missing_members(&self, missing: Vec<MissingMember>) {
        self.standing.lock().missing = missing;
    }

    pub(crate) fn missing_members(&self) -> Vec<MissingMember> {
        self.standing.lock().missing.clone()
    }

    pub(crate) fn standing(&self) -> Standing {
        match self.stage() {
            Stage::Joining | Stage::Started | Stage::Draining => {}
            Stage::Leaving | Stage::Failed(_) | Stage::Stopped => {
                return Standing::without_contact(NoContact::Left);
            }
        }

        let published = self.standing.lock();
        if published.is_expired() && published.standing.contact.is_ok() {
            return Standing::without_contact(NoContact::Stalled);
        }
        published.standing.clone()
    }

    /// Returns why a view of the state is incomplete, given what the reactor has `published` with
    /// it. A reactor that has not run for a while could not take back its word.
    pub(crate) fn qualify(&self, published: Option<Incomplete>) -> Option<Incomplete> {
        published.or_else(|| self.standing().contact.err().map(Incomplete::NoContact))
    }

    /// Returns why this node is out of contact, with the state of each seed or the missing members
    /// if they are the reason.
    pub(crate) fn explain_no_contact(&self, why: NoContact) -> Vec<String> {
        let mut sentences = vec![why.to_string()];
        if matches!(why, NoContact::Joining | NoContact::NoSeedReached) {
            let seeds = self.seeds();
            let unconnected = seeds.iter().filter(|seed| !seed.connected);
            sentences.extend(unconnected.map(ToString::to_string));
        }
        if matches!(why, NoContact::Minority { .. })
            && let Some(missing) = self.standing().unaccounted
        {
            sentences.push(Incomplete::Unaccounted(missing).to_string());
        }
        sentences
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_complete_view_expires_with_the_contact_and_watchers_learn_of_its_renewal() {
        let snapshot = Snapshot::default();
        let (_, woken) = snapshot.state.subscribe("");
        let in_contact = Standing {
            contact: Ok(()),
            has_joined: true,
            has_majority: true,
            unaccounted: None,
        };

        snapshot.show_standing(in_contact.clone(), Some(now()));
        let stalled = Incomplete::NoContact(NoContact::Stalled);
        assert_eq!(snapshot.qualify(None), Some(stalled));

        let _ = woken.try_recv();
        snapshot.show_standing(in_contact, Some(now() + Duration::from_secs(3_600)));
        assert_eq!(snapshot.qualify(None), None);
        assert!(woken.try_recv().is_ok());
    }
}
