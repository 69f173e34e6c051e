//! The published shared state: the map of this node, and the maps that the reactor has fetched.
//!
//! A [`View`] never changes. A writer copies it if a reader still has it, so a reader sees one
//! moment without a lock.

mod watchers;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::Receiver;
use parking_lot::Mutex;

pub(crate) use self::watchers::WatcherId;
use self::watchers::Watchers;
use crate::{
    names::{BootId, NodeId},
    observe::{
        contact::{Fate, Incomplete, NoContact},
        state::{MemberState, StateStats},
    },
    state::{Counters, Edit, Keeper, Kept, Map},
    sys::clock::now,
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
    /// The process is no living member any more, or its map does not fit.
    Dropped,
    /// The certificate that vouched for the map is no longer trusted.
    Distrusted,
}

/// Everything that a watch reports, at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Moment {
    pub(crate) view: View,
    pub(crate) kept: Kept,
    /// True if the watch reports which entries are kept.
    pub(crate) marks_kept: bool,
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

#[derive(Default)]
pub(crate) struct StateStore {
    inner: Mutex<Inner>,
    /// True if this node's map has changed since the reactor last took it.
    is_unpublished: AtomicBool,
    /// The version of this node's map that the reactor has last offered to the peers.
    published_version: AtomicU64,
    progress: Mutex<Progress>,
    /// When the program first took a handle. A builder can hand one out before it knows its role.
    first_use: OnceLock<Instant>,
    /// Only a guest has this.
    first_fetch: OnceLock<FirstFetch>,
}

/// How far a guest has come with the state, which it fetches after its visit, or at an earlier use.
#[derive(Debug, Default)]
pub(crate) struct FirstFetch {
    has_begun: AtomicBool,
    /// Set once readers see all that the guest's peers had.
    pub(crate) is_over: AtomicBool,
}

struct Inner {
    view: View,
    /// The process of each other node in `view`.
    processes: BTreeMap<NodeId, BootId>,
    incomplete: Option<Incomplete>,
    watchers: Watchers,
    /// When this node last changed its own map.
    written_at: Option<Instant>,
    is_closed: bool,
}

impl Default for Inner {
    fn default() -> Self {
        Self {
            view: View::default(),
            processes: BTreeMap::new(),
            incomplete: Some(Incomplete::NoContact(NoContact::Joining)),
            watchers: Watchers::default(),
            written_at: None,
            is_closed: false,
        }
    }
}

impl Inner {
    fn review_kept(&mut self, now: Instant, fate_of: impl Fn(&NodeId) -> Fate) -> Option<Instant> {
        self.watchers.review_kept(now, &self.view, fate_of)
    }

    fn apply(&mut self, node: &NodeId, change: Change) {
        let before = Arc::make_mut(&mut self.view)
            .remove(node)
            .unwrap_or_default();
        let process = self.processes.remove(node);

        let mut after = Arc::<Map>::default();
        match (change, process) {
            (Change::Arrived { boot, map }, _) => {
                self.processes.insert(node.clone(), boot);
                Arc::make_mut(&mut self.view).insert(node.clone(), Arc::clone(&map));
                after = map;
            }
            (Change::Dropped, Some(boot)) => self.watchers.keep(node, boot, &before),
            (Change::Dropped, None) | (Change::Distrusted, _) => {}
        }

        if !self.watchers.is_empty() {
            let keys = before.entries().keys_unlike(after.entries());
            self.watchers.wake_for(&keys);
        }
    }
}

impl StateStore {
    /// Makes this the store of a guest.
    pub(crate) fn make_guest(&self) {
        self.first_fetch.get_or_init(FirstFetch::default);
    }

    /// Returns `None` unless this node is a guest.
    pub(crate) fn first_fetch(&self) -> Option<&FirstFetch> {
        self.first_fetch.get()
    }

    /// Notes that the program takes a handle. Returns true the first time.
    pub(crate) fn note_use(&self, now: Instant) -> bool {
        self.first_use.set(now).is_ok()
    }

    pub(crate) fn first_use(&self) -> Option<Instant> {
        self.first_use.get().copied()
    }

    /// Notes that a guest begins to fetch the state.
    pub(crate) fn note_fetching(&self) {
        if let Some(fetch) = self.first_fetch() {
            fetch.has_begun.store(true, SeqCst);
        }
    }

    /// Returns true if this node is a guest that neither fetches nor reads the state yet.
    pub(crate) fn is_dormant(&self) -> bool {
        self.first_use().is_none()
            && self
                .first_fetch()
                .is_some_and(|fetch| !fetch.has_begun.load(SeqCst))
    }

    /// Returns true if this node is a guest that has neither a reader, nor room for the map of
    /// `node`.
    pub(crate) fn does_without(&self, node: &NodeId) -> bool {
        self.first_fetch().is_some()
            && self.first_use().is_none()
            && self.progress.lock().omitted.contains(node)
    }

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
        self.inner.lock().watchers.wake_all();
    }

    pub(crate) fn moment(&self, watcher: WatcherId) -> Moment {
        let inner = self.inner.lock();
        let keeper = inner.watchers.keeper(watcher);
        Moment {
            view: Arc::clone(&inner.view),
            kept: Arc::clone(keeper.kept()),
            marks_kept: keeper.keeps_missing,
            incomplete: inner.incomplete.clone(),
        }
    }

    /// Changes the map of this node, `me`. Returns true if the caller must wake the reactor.
    pub(crate) fn write(&self, me: &NodeId, edit: Edit) -> bool {
        let keys = edit.keys();
        self.change_own(me, &keys, |map| map.commit(edit))
    }

    /// Raises the version of this node's map without a change. Returns true if the caller must wake
    /// the reactor.
    pub(crate) fn touch(&self, me: &NodeId) -> bool {
        self.change_own(me, &[], Map::touch)
    }

    fn change_own(&self, me: &NodeId, keys: &[Arc<str>], change: impl FnOnce(&mut Map)) -> bool {
        let mut inner = self.inner.lock();
        let own = Arc::make_mut(&mut inner.view)
            .entry(me.clone())
            .or_default();
        change(Arc::make_mut(own));
        inner.written_at = Some(now());
        inner.watchers.wake_for(keys);
        !self.is_unpublished.swap(true, SeqCst)
    }

    pub(crate) fn written_at(&self) -> Option<Instant> {
        self.inner.lock().written_at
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

    pub(crate) fn note_published(&self, version: u64) {
        self.published_version.store(version, SeqCst);
    }

    pub(crate) fn has_published(&self, version: u64) -> bool {
        self.published_version.load(SeqCst) >= version
    }

    /// Changes the maps of other nodes, and whether they are all, at one moment.
    pub(crate) fn show(
        &self,
        now: Instant,
        changes: Vec<(NodeId, Change)>,
        incomplete: Option<Incomplete>,
        omitted: &BTreeSet<NodeId>,
        fate_of: impl Fn(&NodeId) -> Fate,
    ) {
        // A reader that learns of omitted maps must find their names.
        self.progress.lock().omitted = omitted.iter().cloned().collect();

        let mut inner = self.inner.lock();
        if inner.incomplete != incomplete {
            inner.incomplete = incomplete;
            inner.watchers.wake_all();
        }
        for (node, change) in changes {
            inner.apply(&node, change);
        }
        inner.review_kept(now, fate_of);
    }

    /// Drops the entries that watches have no more reason to keep. Returns the next end of a grace
    /// period.
    pub(crate) fn review_kept(
        &self,
        now: Instant,
        fate_of: impl Fn(&NodeId) -> Fate,
    ) -> Option<Instant> {
        self.inner.lock().review_kept(now, fate_of)
    }

    pub(crate) fn show_progress(&self, progress: Progress) {
        *self.progress.lock() = progress;
    }

    /// Returns a channel that is ready now, after each change under `prefix`, and when the view
    /// becomes complete or incomplete. It disconnects when the node stops.
    pub(crate) fn subscribe(&self, prefix: &str) -> (WatcherId, Receiver<()>) {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        sender.try_send(()).expect("the channel is new");

        let mut inner = self.inner.lock();
        let signal = (!inner.is_closed).then_some(sender);
        (inner.watchers.add(prefix, signal), receiver)
    }

    /// Changes what a watcher keeps.
    pub(crate) fn edit_keeper(&self, id: WatcherId, edit: impl FnOnce(&mut Keeper)) {
        self.inner.lock().watchers.edit_keeper(id, edit);
    }

    pub(crate) fn unsubscribe(&self, id: WatcherId) {
        self.inner.lock().watchers.remove(id);
    }

    /// Ends all subscriptions, because the node has stopped.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        inner.is_closed = true;
        inner.incomplete = Some(Incomplete::NoContact(NoContact::Left));
        inner.watchers.disconnect_all();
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
