//! The connections that applications have asked for, until the reactor takes note of them.

use std::{
    collections::BTreeMap,
    sync::{Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::Snapshot;
use crate::{
    names::NodeId,
    sys::clock::{deadline_after, now},
};

/// When an application needs a connection to an on-demand member, this node tries to connect for at
/// least this long, even if the call returns earlier. The next call may then find it connected.
const MIN_DEMAND: Duration = Duration::from_secs(5);

impl Snapshot {
    /// Asks the reactor to dial `to`, if `to` is an on-demand member without a connection. Returns
    /// true in that case.
    pub(crate) fn ask(&self, to: &NodeId, timeout: Duration) -> bool {
        if self.peers.read().contains_key(to) || !self.is_on_demand(to) {
            return false;
        }
        self.note_demand(to, timeout);
        true
    }

    /// Does the same for a call that waits for the connection. That also hastens the first dial of
    /// any other member.
    pub(crate) fn ask_and_hasten(&self, to: &NodeId, timeout: Duration) {
        if !self.ask(to, timeout) && self.row(to).is_some_and(|row| row.awaits_first_dial()) {
            self.note_demand(to, timeout);
        }
    }

    fn note_demand(&self, to: &NodeId, timeout: Duration) {
        let until = deadline_after(now(), timeout.max(MIN_DEMAND));
        let is_new = self.asked.lock().insert(to.clone(), until).is_none();
        if is_new {
            self.wake_reactor();
        }
    }

    /// Asks the reactor to connect to all members, if this node is a guest that has put that off.
    pub(crate) fn ask_all(&self) {
        if !self.needs_all_members.swap(true, Relaxed) {
            self.wake_reactor();
        }
    }

    pub(crate) fn needs_all_members(&self) -> bool {
        self.needs_all_members.load(Relaxed)
    }

    pub(crate) fn take_asked(&self) -> BTreeMap<NodeId, Instant> {
        std::mem::take(&mut *self.asked.lock())
    }

    pub(crate) fn wake_reactor(&self) {
        if let Some(reactor) = self.reactor.get().and_then(Weak::upgrade) {
            reactor.wake();
        }
    }
}
