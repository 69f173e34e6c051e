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

use super::grace::{Grace, Kept};
use crate::{
    names::{BootId, NodeId},
    observe::{
        contact::{Incomplete, NoContact},
        state::{MemberState, StateStats},
    },
    state::{Counters, Edit, Map},
    sys::waker::now,
};

/// The maps of all nodes that have one.
pub(crate) type View = Arc<BTreeMap<NodeId, Arc<Map>>>;

/// What has become of the map of another node.
#[derive(Debug)]
pub(crate) enum Change {
    Arrived {
        boot: BootId,
        map: Arc<Map>,
    },
    /// The member has left or restarted.
    Retired,
    /// The member is dead or no longer trusted, or its map does not fit.
    Dropped,
}

/// Everything that a watch reports, at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Moment {
    pub(crate) view: View,
    pub(crate) kept: Kept,
    pub(crate) incomplete: Option<Incomplete>,
}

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

struct Watcher {
    prefix: String,
    /// `None` after the node has stopped.
    signal: Option<Sender<()>>,
    grace: Option<Grace>,
}

impl Watcher {
    fn wake(&self) {
        // A full channel wakes its watcher too.
        if let Some(signal) = &self.signal {
            let _ = signal.try_send(());
        }
    }

    /// Wakes the watcher if it follows one of these sorted keys.
    fn wake_for(&self, keys: &[Arc<str>]) {
        let first = keys.partition_point(|key| **key < *self.prefix);
        if keys
            .get(first)
            .is_some_and(|key| key.starts_with(&self.prefix))
        {
            self.wake();
        }
    }
}

struct Inner {
    view: View,
    /// The process of each other node in `view`.
    processes: BTreeMap<NodeId, BootId>,
    incomplete: Option<Incomplete>,
    watchers: BTreeMap<WatcherId, Watcher>,
    next_watcher: u64,
    is_closed: bool,
}

impl Default for Inner {
    fn default() -> Self {
        Self {
            view: View::default(),
            processes: BTreeMap::new(),
            incomplete: Some(Incomplete::NoContact(NoContact::Joining)),
            watchers: BTreeMap::new(),
            next_watcher: 0,
            is_closed: false,
        }
    }
}

impl Inner {
    fn wake_watchers(&self) {
        for watcher in self.watchers.values() {
            watcher.wake();
        }
    }

    fn wake_watchers_for(&self, keys: &[Arc<str>]) {
        for watcher in self.watchers.values() {
            watcher.wake_for(keys);
        }
    }

    fn graces(&mut self) -> impl Iterator<Item = &mut Grace> {
        self.watchers
            .values_mut()
            .filter_map(|it| it.grace.as_mut())
    }

    fn apply(&mut self, now: Instant, node: &NodeId, change: Change) {
        let before = Arc::make_mut(&mut self.view)
            .remove(node)
            .unwrap_or_default();
        self.processes.remove(node);

        let mut after = Arc::default();
        match change {
            Change::Arrived { boot, map } => {
                for grace in self.graces() {
                    grace.hand_over(node, &map);
                }
                self.processes.insert(node.clone(), boot);
                Arc::make_mut(&mut self.view).insert(node.clone(), Arc::clone(&map));
                after = map;
            }
            Change::Retired => {
                for grace in self.graces() {
                    grace.keep(now, node, &before);
                }
            }
            Change::Dropped => {}
        }

        if !self.watchers.is_empty() {
            self.wake_watchers_for(&before.keys_unlike(&after));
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

    /// Returns the version that readers see of one process of `node`, or 0.
    pub(crate) fn version_of(&self, node: &NodeId, boot: BootId) -> u64 {
        let inner = self.inner.lock();
        if inner.processes.get(node) != Some(&boot) {
            return 0;
        }
        inner.view[node].version()
    }

    pub(crate) fn incomplete(&self) -> Option<Incomplete> {
        self.inner.lock().incomplete.clone()
    }

    pub(crate) fn wake_watchers(&self) {
        self.inner.lock().wake_watchers();
    }

    pub(crate) fn moment(&self, watcher: WatcherId) -> Moment {
        let inner = self.inner.lock();
        let grace = inner
            .watchers
            .get(&watcher)
            .and_then(|it| it.grace.as_ref());
        Moment {
            view: Arc::clone(&inner.view),
            kept: grace.map(|it| Arc::clone(&it.kept)).unwrap_or_default(),
            incomplete: inner.incomplete.clone(),
        }
    }

    /// Changes the map of this node, `me`. Returns true if the caller must wake the reactor.
    pub(crate) fn write(&self, me: &NodeId, edit: Edit) -> bool {
        let keys = edit.keys();
        self.change_own(me, &keys, |map| map.commit(edit))
    }

    /// Raises the version of this node's map without a change. Returns true if the caller must wake the reactor.
    pub(crate) fn touch(&self, me: &NodeId) -> bool {
        self.change_own(me, &[], Map::touch)
    }

    fn change_own(&self, me: &NodeId, keys: &[Arc<str>], change: impl FnOnce(&mut Map)) -> bool {
        let mut inner = self.inner.lock();
        let own = Arc::make_mut(&mut inner.view)
            .entry(me.clone())
            .or_default();
        change(Arc::make_mut(own));
        inner.wake_watchers_for(keys);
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

    /// Changes the maps of other nodes, and whether they are all, at one moment. Also ends the grace periods that are
    /// over, and returns the end of the next.
    pub(crate) fn show(
        &self,
        now: Instant,
        changes: Vec<(NodeId, Change)>,
        incomplete: Option<Incomplete>,
        omitted: &BTreeSet<NodeId>,
    ) -> Option<Instant> {
        // A reader that learns of omitted maps must find their names.
        self.progress.lock().omitted = omitted.iter().cloned().collect();

        let mut inner = self.inner.lock();
        if inner.incomplete != incomplete {
            inner.incomplete = incomplete;
            inner.wake_watchers();
        }
        for (node, change) in changes {
            inner.apply(now, &node, change);
        }
        for watcher in inner.watchers.values_mut() {
            if watcher
                .grace
                .as_mut()
                .is_some_and(|grace| grace.expire(now))
            {
                watcher.wake();
            }
        }
        inner.graces().filter_map(|grace| grace.next_expiry()).min()
    }

    pub(crate) fn show_progress(&self, progress: Progress) {
        *self.progress.lock() = progress;
    }

    /// Returns a channel that is ready now, after each change under `prefix`, and when the view becomes complete or
    /// incomplete. It disconnects when the node stops.
    pub(crate) fn subscribe(&self, prefix: &str) -> (WatcherId, Receiver<()>) {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        sender.try_send(()).expect("the channel is new");

        let mut inner = self.inner.lock();
        let id = WatcherId(inner.next_watcher);
        inner.next_watcher += 1;
        let watcher = Watcher {
            prefix: prefix.to_owned(),
            signal: (!inner.is_closed).then_some(sender),
            grace: None,
        };
        inner.watchers.insert(id, watcher);
        (id, receiver)
    }

    /// Keeps for a watcher the entries of members that leave or restart from now on.
    pub(crate) fn set_grace(&self, id: WatcherId, period: Duration) {
        if let Some(watcher) = self.inner.lock().watchers.get_mut(&id) {
            watcher.grace = Some(Grace::new(&watcher.prefix, period));
        }
    }

    pub(crate) fn unsubscribe(&self, id: WatcherId) {
        self.inner.lock().watchers.remove(&id);
    }

    /// Ends all subscriptions, because the node has stopped.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        inner.is_closed = true;
        inner.incomplete = Some(Incomplete::NoContact(NoContact::Left));
        for watcher in inner.watchers.values_mut() {
            watcher.signal = None;
        }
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
