//! The list of members that the calls of applications share.
//!
//! A program asks for the members before each request, and building their list costs more than the
//! request. So the first call after a change builds it, and the following ones use it again.
//!
//! Everything in the list except the round-trip times has a version, which rises under the same
//! lock as the change. A call reads the versions before it builds the list. So whoever has seen a
//! change never gets a list without it.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::Snapshot;
use crate::{names::NodeId, observe::rows::MemberInfo, sys::clock::now};

/// Round-trip times change with every packet, so they have no version. They are averages, and may
/// be this old.
const MAX_AGE: Duration = Duration::from_millis(100);

pub(super) struct View {
    members: Arc<[MemberInfo]>,
    versions: Versions,
    built_at: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Versions {
    rows_and_peers: u64,
    own_apps: u64,
    apps_of_peers: u64,
}

impl Snapshot {
    /// Returns the same as [`members`](Self::members), but without a copy.
    pub(crate) fn view(&self) -> Arc<[MemberInfo]> {
        let built_at = now();
        let versions = self.versions();
        if let Some(view) = &*self.view.read()
            && view.versions == versions
            && built_at < view.built_at + MAX_AGE
        {
            return Arc::clone(&view.members);
        }

        let members: Arc<[MemberInfo]> = self.members().into();
        let view = View {
            members: Arc::clone(&members),
            versions,
            built_at,
        };
        // The old list is freed after the lock is released.
        let old = self.view.write().replace(view);
        drop(old);
        members
    }

    /// Returns a value that changes with the list, apart from its round-trip times.
    pub(crate) fn versions(&self) -> Versions {
        Versions {
            rows_and_peers: self.view_version(),
            own_apps: self.registry.version(),
            apps_of_peers: self.registry.version_of_peers(),
        }
    }

    /// Returns true if `node` is stopping or has left, so that its refusal of work is no failure.
    pub(crate) fn has_withdrawn(&self, node: &NodeId) -> bool {
        self.view()
            .iter()
            .any(|it| it.node == *node && it.has_withdrawn())
    }

    /// Returns a number that rises with each change of a row or a connection.
    pub(crate) fn view_version(&self) -> u64 {
        self.view_version.load(Relaxed)
    }

    /// Makes the next call of [`view`](Self::view) build a new list. The caller holds the lock of
    /// what it changes.
    pub(super) fn invalidate_view(&self) {
        self.view_version.fetch_add(1, Relaxed);
    }
}
