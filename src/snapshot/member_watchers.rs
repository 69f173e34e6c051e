//! The subscriptions to the table of members.

use std::collections::BTreeMap;

use crossbeam_channel::{Receiver, Sender};

use super::Snapshot;
use crate::observe::contact::{Incomplete, NoContact};

/// The id of a subscription to the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberWatcherId(u64);

pub(super) struct MemberWatchers {
    /// `None` after the node has stopped.
    signals: Option<BTreeMap<MemberWatcherId, Sender<()>>>,
    next_id: u64,
    /// Why the table was incomplete when the reactor last finished a round of changes.
    incomplete: Option<Incomplete>,
}

impl Default for MemberWatchers {
    fn default() -> Self {
        Self {
            signals: Some(BTreeMap::new()),
            next_id: 0,
            incomplete: Some(Incomplete::NoContact(NoContact::Joining)),
        }
    }
}

impl MemberWatchers {
    pub(super) fn wake_all(&self) {
        for signal in self.signals.iter().flat_map(BTreeMap::values) {
            // A full channel wakes its watcher too.
            let _ = signal.try_send(());
        }
    }

    pub(super) fn disconnect_all(&mut self) {
        self.signals = None;
    }
}

impl Snapshot {
    /// Returns a channel that is ready now, and after each change of the members.
    pub(crate) fn subscribe_to_members(&self) -> (MemberWatcherId, Receiver<()>) {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        sender.try_send(()).expect("the channel is new");

        let mut watchers = self.member_watchers.lock();
        let id = MemberWatcherId(watchers.next_id);
        watchers.next_id += 1;
        if let Some(signals) = &mut watchers.signals {
            signals.insert(id, sender);
        }
        (id, receiver)
    }

    pub(crate) fn unsubscribe_from_members(&self, id: MemberWatcherId) {
        if let Some(signals) = &mut self.member_watchers.lock().signals {
            signals.remove(&id);
        }
    }

    /// Ends a round in which the reactor has shown its standing, and then the rows.
    pub(crate) fn announce_members(&self, has_new_rows: bool) {
        let incomplete = self.standing().incomplete();
        let mut watchers = self.member_watchers.lock();
        if has_new_rows || incomplete != watchers.incomplete {
            watchers.incomplete = incomplete;
            watchers.wake_all();
        }
    }

    /// Calls `read`, which reads the table, and returns why what it has seen may be incomplete.
    ///
    /// The reactor shows its standing before the rows. So doubts count as soon as they are shown,
    /// but their end counts only once the rows of that round are there too.
    pub(crate) fn read_members(&self, read: impl FnOnce()) -> Option<Incomplete> {
        let announced = self.member_watchers.lock().incomplete.clone();
        read();
        self.standing().incomplete().or(announced)
    }
}
