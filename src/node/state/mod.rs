//! The handle with which a program writes its node's shared state, and reads that of all members.

mod watch;

use std::{
    fmt,
    sync::{Arc, OnceLock, Weak},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::ReentrantMutex;

pub use self::watch::{StateChange, StateWatch};
use crate::{
    error::{CommandError, StateError},
    names::NodeId,
    observe::{rows::SeedInfo, state::StateStats},
    published::{Snapshot, Stage},
    reactor::shared::Shared,
    state::{Changes, Map, Unsynced},
    sys::waker::deadline_after,
};

/// The shortest time between two checks of [`State::wait_synced`]. It grows with the wait. A program calls that about
/// once, so polling is cheaper than having the reactor track the condition all the time.
const SYNC_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const MAX_SYNC_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The time that the reactor gets for one such check, even beyond the caller's timeout.
const SYNC_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of reasons in [`StateError::Timeout`].
const MAX_REASONS: usize = 8;

/// Shared state: each node has a map of keys to bytes that only it writes, and every member can read all maps.
/// [`Node::state`](crate::Node::state) and [`Builder::state`](crate::Builder::state) return this handle. Cloning is
/// cheap.
///
/// Reads come from memory and never wait. They show this node's own writes at once, and those of others usually
/// within a few round trips.
///
/// - **Entries live as long as their process.** They vanish when the member leaves, restarts or is declared dead. They
///   return if it was only cut off.
/// - **A member's map only moves forward.** A reader may skip versions, but never sees an older one, a part of an
///   [`update`](Self::update), or a removed key again. The maps of different members are independent.
/// - **Nobody can forge another node's entries**, because the owner signs each version.
///
/// ```
/// # use std::time::Duration;
/// # use nodosum::{Node, ca::CertificateAuthority};
/// # let hour = Duration::from_secs(3_600);
/// # let authority = CertificateAuthority::new(&"test".parse()?, hour)?;
/// # let node = Node::builder(authority.identity(&"n1".parse()?, hour)?).start()?;
/// let state = node.state();
/// state.set("services/orders", "10.0.0.7:8080")?;
///
/// state.wait_synced(Duration::from_secs(10))?;
/// for entry in state.scan("services/") {
///     println!("{} has {} at {:?}", entry.node, entry.key, entry.text());
/// }
/// # assert_eq!(state.scan("services/").len(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct State(Arc<Inner>);

struct Inner {
    me: NodeId,
    snapshot: Arc<Snapshot>,
    /// Set when the node starts. It is weak, so that the handle keeps no socket open.
    shared: OnceLock<Weak<Shared>>,
    /// Lets one writer at a time prepare its changes. The reactor never takes it, so application code may run under
    /// it. It is reentrant, because that code may call `set`.
    writer: ReentrantMutex<()>,
}

/// A key of one member, and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateEntry {
    /// The member that has written the entry.
    pub node: NodeId,
    /// The whole key, including a prefix that was searched for.
    pub key: String,
    /// The value.
    pub value: Bytes,
}

impl StateEntry {
    fn new(node: &NodeId, key: &str, value: &Bytes) -> Self {
        Self {
            node: node.clone(),
            key: key.to_owned(),
            value: value.clone(),
        }
    }

    /// Returns the value as text, or `None` if it is not UTF-8.
    pub fn text(&self) -> Option<&str> {
        str::from_utf8(&self.value).ok()
    }
}

/// Collects the changes of one [`State::update`].
#[derive(Debug)]
pub struct StateUpdate {
    before: Arc<Map>,
    changes: Changes,
}

impl StateUpdate {
    /// Returns this node's value of a key, including the changes so far.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        match self.changes.get(key) {
            Some(changed) => changed.clone(),
            None => self.before.get(key).cloned(),
        }
    }

    /// Sets a key. [`State::update`] checks the key and the limits at the end.
    pub fn set(&mut self, key: &str, value: impl AsRef<[u8]>) {
        let value = Bytes::copy_from_slice(value.as_ref());
        self.changes.insert(key.to_owned(), Some(value));
    }

    /// Removes a key. Returns true if it existed.
    pub fn remove(&mut self, key: &str) -> bool {
        let existed = self.get(key).is_some();
        self.changes.insert(key.to_owned(), None);
        existed
    }

    /// Removes all keys that begin with `prefix`, for example to replace a whole list.
    pub fn remove_prefix(&mut self, prefix: &str) {
        self.changes.retain(|key, _| !key.starts_with(prefix));
        for (key, _) in self.before.scan(prefix) {
            self.changes.insert(key.to_owned(), None);
        }
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("State").field(&self.0.me).finish()
    }
}

impl State {
    pub(super) fn new(me: NodeId, snapshot: Arc<Snapshot>) -> Self {
        Self(Arc::new(Inner {
            me,
            snapshot,
            shared: OnceLock::new(),
            writer: ReentrantMutex::new(()),
        }))
    }

    pub(super) fn attach(&self, shared: &Arc<Shared>) {
        let attached = self.0.shared.set(Arc::downgrade(shared));
        assert!(attached.is_ok(), "a node starts only once");
    }

    /// Sets a key of this node. Does not wait for other nodes. Setting the value that the key has already costs nothing.
    ///
    /// # Errors
    ///
    /// The same errors as for [`update`](Self::update).
    pub fn set(&self, key: &str, value: impl AsRef<[u8]>) -> Result<(), StateError> {
        self.update(|own| own.set(key, value))
    }

    /// Removes a key of this node. Returns true if it existed.
    ///
    /// # Errors
    ///
    /// [`StateError::Left`] or [`StateError::Stopped`].
    pub fn remove(&self, key: &str) -> Result<bool, StateError> {
        self.update(|own| own.remove(key))
    }

    /// Changes several keys of this node at once: every reader sees all of the changes or none. Other writers of this
    /// node wait while `change` runs, so it can also read and then write. Write only through its argument: a
    /// [`set`](Self::set) on this handle is a separate update, even inside `change`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, ca::CertificateAuthority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = CertificateAuthority::new(&"test".parse()?, hour)?;
    /// # let node = Node::builder(authority.identity(&"n1".parse()?, hour)?).start()?;
    /// node.state().update(|own| {
    ///     own.remove("rooms/lobby/ada");
    ///     own.set("rooms/rust/ada", "typing");
    /// })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`StateError::InvalidKey`], [`StateError::TooManyKeys`] or [`StateError::TooLarge`].
    /// - [`StateError::Left`] or [`StateError::Stopped`].
    ///
    /// After an error, nothing has changed.
    pub fn update<T>(&self, change: impl FnOnce(&mut StateUpdate) -> T) -> Result<T, StateError> {
        let snapshot = &self.0.snapshot;
        let _writer = self.0.writer.lock();
        let mut update = StateUpdate {
            before: self.own_map(),
            changes: Changes::new(),
        };
        let outcome = change(&mut update);

        // A reference to the map would make the write copy it.
        drop(update.before);
        let edit = self.own_map().prepare(update.changes)?;
        match snapshot.stage() {
            Stage::Joining | Stage::Started => {}
            Stage::Leaving => return Err(StateError::Left),
            Stage::Failed(_) | Stage::Stopped => return Err(StateError::Stopped),
        }
        if !edit.is_empty() && snapshot.state.write(&self.0.me, |map| map.commit(edit)) {
            snapshot.wake_reactor();
        }
        Ok(outcome)
    }

    fn own_map(&self) -> Arc<Map> {
        self.0.snapshot.state.map(&self.0.me).unwrap_or_default()
    }

    /// Returns the value that a member has for a key. `node` can be this node.
    ///
    /// Two calls can see different versions. To read several keys at one moment, use [`scan`](Self::scan).
    pub fn get(&self, node: &NodeId, key: &str) -> Option<Bytes> {
        self.0.snapshot.state.map(node)?.get(key).cloned()
    }

    /// Returns the entries whose keys begin with `prefix`, of this node and of all members that are alive or suspect.
    /// They are from one moment, and sorted by node and key. An empty prefix gives all entries.
    pub fn scan(&self, prefix: &str) -> Vec<StateEntry> {
        let mut entries = Vec::new();
        for (node, map) in self.0.snapshot.state.view().iter() {
            for (key, value) in map.scan(prefix) {
                entries.push(StateEntry::new(node, key, value));
            }
        }
        entries
    }

    /// Follows the entries whose keys begin with `prefix`, of all members including this node. The watch first reports
    /// the entries that exist, and then each change.
    pub fn watch(&self, prefix: &str) -> StateWatch {
        StateWatch::begin(Arc::clone(&self.0.snapshot), prefix)
    }

    /// Waits until this node has joined the cluster, and has all state that its peers had when they connected. Call it
    /// after the start, before you conclude anything from a missing key.
    ///
    /// The call also waits for the members that are about to connect. A member that has just crashed can therefore
    /// delay it by some seconds.
    ///
    /// A node without seeds is synced at once. A node with seeds is not synced while it has no peer, unless it is its own
    /// only seed.
    ///
    /// # Errors
    ///
    /// - [`StateError::Timeout`], which says what is missing. The node continues to fetch it.
    /// - [`StateError::Incomplete`] if the state of some members does not fit into
    ///   [`state_capacity`](crate::Builder::state_capacity).
    /// - [`StateError::Stopped`] if the node has stopped.
    pub fn wait_synced(&self, timeout: Duration) -> Result<(), StateError> {
        let started_at = Instant::now();
        let deadline = deadline_after(started_at, timeout);
        loop {
            let mut missing = self.unsynced()?;
            if missing.is_empty() {
                return Ok(());
            }

            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                missing.truncate(MAX_REASONS);
                let waited = timeout;
                return Err(StateError::Timeout { waited, missing });
            }
            let pause =
                (started_at.elapsed() / 10).clamp(SYNC_CHECK_INTERVAL, MAX_SYNC_CHECK_INTERVAL);
            thread::sleep(pause.min(remaining));
        }
    }

    /// Returns the reasons why the node is not synced, one sentence for each.
    fn unsynced(&self) -> Result<Vec<String>, StateError> {
        let snapshot = &self.0.snapshot;
        if snapshot.is_stopped() {
            return Err(StateError::Stopped);
        }
        let Some(shared) = self.0.shared.get().and_then(Weak::upgrade) else {
            return Ok(vec!["the node has not started".to_owned()]);
        };
        let is_only_seed = snapshot.stage() != Stage::Joining
            && snapshot.seeds().iter().all(SeedInfo::is_this_node);
        let alone = snapshot.why_alone();
        if !alone.is_empty() && !is_only_seed {
            return Ok(alone);
        }

        let (lacking, omitted) = match shared.ask(SYNC_CHECK_TIMEOUT, |reactor, now| {
            reactor.unsynced_state(now)
        }) {
            Ok(answer) => answer,
            Err(CommandError::Stopped) => return Err(StateError::Stopped),
            Err(error) => return Ok(vec![error.to_string()]),
        };
        if lacking.is_empty() && !omitted.is_empty() {
            return Err(StateError::Incomplete { omitted });
        }

        let reasons = lacking.into_iter().map(|lack| match lack {
            Unsynced::Offers(peer) => format!("{peer} has not said which state it has"),
            Unsynced::Map(node) => format!("the state of {node} has not arrived"),
        });
        Ok(reasons.collect())
    }

    /// Returns the sizes of the members' state, and how far this node lags behind its peers.
    pub fn stats(&self) -> StateStats {
        self.0.snapshot.state.stats()
    }
}
