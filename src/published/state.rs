//! The published shared state: the map of this node, and the maps that the reactor has fetched.
//!
//! A [`View`] never changes. A writer copies it if a reader still has it, so a reader sees one moment without a lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;

use crate::{
    names::NodeId,
    observe::state::{MemberState, StateStats},
    state::{Counters, Map},
    sys::waker::now,
};

/// The maps of all nodes that have one.
pub(crate) type View = Arc<BTreeMap<NodeId, Arc<Map>>>;

/// What only the reactor knows about the replication.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    pub(crate) held_bytes: usize,
    pub(crate) capacity_bytes: usize,
    pub(crate) omitted: Vec<NodeId>,
    pub(crate) behind: usize,
    pub(crate) behind_since: Option<Instant>,
    pub(crate) counters: Counters,
}

/// The id of a subscription to changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatcherId(u64);

#[derive(Default)]
pub(crate) struct StateStore {
    inner: Mutex<Inner>,
    /// True if this node's map has changed since the reactor last took it.
    is_unpublished: AtomicBool,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Inner {
    view: View,
    watchers: BTreeMap<WatcherId, Sender<()>>,
    next_watcher: u64,
    is_closed: bool,
}

impl Inner {
    fn wake_watchers(&self) {
        for watcher in self.watchers.values() {
            // A full channel wakes its watcher too.
            let _ = watcher.try_send(());
        }
    }
}

impl StateStore {
    pub(crate) fn view(&self) -> View {
        Arc::clone(&self.inner.lock().view)
    }

    pub(crate) fn map(&self, node: &NodeId) -> Option<Arc<Map>> {
        self.inner.lock().view.get(node).cloned()
    }

    /// Changes the map of this node, `me`. Returns true if the caller must wake the reactor.
    pub(crate) fn write(&self, me: &NodeId, change: impl FnOnce(&mut Map)) -> bool {
        let mut inner = self.inner.lock();
        let own = Arc::make_mut(&mut inner.view)
            .entry(me.clone())
            .or_default();
        change(Arc::make_mut(own));
        inner.wake_watchers();
        !self.is_unpublished.swap(true, SeqCst)
    }

    pub(crate) fn is_unpublished(&self) -> bool {
        self.is_unpublished.load(SeqCst)
    }

    /// Returns the map of this node, `me`, for the reactor to publish.
    pub(crate) fn take_unpublished(&self, me: &NodeId) -> Option<Arc<Map>> {
        let inner = self.inner.lock();
        self.is_unpublished.store(false, SeqCst);
        inner.view.get(me).cloned()
    }

    /// Replaces or removes the maps of other nodes, all at one moment.
    pub(crate) fn show(
        &self,
        changed: Vec<(NodeId, Option<Arc<Map>>)>,
        omitted: &BTreeSet<NodeId>,
    ) {
        // A watcher that sees a map vanish must be able to tell whether it did not fit.
        self.progress.lock().omitted = omitted.iter().cloned().collect();

        let mut inner = self.inner.lock();
        let view = Arc::make_mut(&mut inner.view);
        for (node, map) in changed {
            match map {
                Some(map) => view.insert(node, map),
                None => view.remove(&node),
            };
        }
        inner.wake_watchers();
    }

    pub(crate) fn show_progress(&self, progress: Progress) {
        *self.progress.lock() = progress;
    }

    /// Returns a channel that is ready now and after each change. It disconnects when the node stops.
    pub(crate) fn subscribe(&self) -> (WatcherId, Receiver<()>) {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        sender.try_send(()).expect("the channel is new");

        let mut inner = self.inner.lock();
        let id = WatcherId(inner.next_watcher);
        inner.next_watcher += 1;
        if !inner.is_closed {
            inner.watchers.insert(id, sender);
        }
        (id, receiver)
    }

    pub(crate) fn unsubscribe(&self, id: WatcherId) {
        self.inner.lock().watchers.remove(&id);
    }

    /// Ends all subscriptions, because the node has stopped.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        inner.is_closed = true;
        inner.watchers.clear();
    }

    pub(crate) fn stats(&self) -> StateStats {
        let mut members = BTreeMap::new();
        for (node, map) in self.view().iter() {
            let state = MemberState {
                version: map.version(),
                keys: map.keys(),
                bytes: map.bytes(),
            };
            members.insert(node.clone(), state);
        }

        let progress = self.progress.lock().clone();
        let lag = match progress.behind_since {
            Some(since) => now().saturating_duration_since(since),
            None => Duration::ZERO,
        };
        StateStats {
            members,
            held_bytes: progress.held_bytes,
            capacity_bytes: progress.capacity_bytes,
            omitted: progress.omitted,
            behind: progress.behind,
            lag,
            sent_bytes: progress.counters.sent_bytes,
            received_bytes: progress.counters.received_bytes,
            refused: progress.counters.refused,
        }
    }
}
