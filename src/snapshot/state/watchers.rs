//! The subscriptions to shared state.
//!
//! A program may have thousands. So a change visits only those that follow its keys, and a cycle of
//! the reactor only those that keep entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Instant,
};

use crossbeam_channel::Sender;

use super::View;
use crate::{
    names::{BootId, NodeId},
    observe::contact::Fate,
    state::{Keeper, Map},
};

/// The id of a subscription to changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatcherId(u64);

struct Watcher {
    /// `None` after the node has stopped.
    signal: Option<Sender<()>>,
    keeper: Keeper,
}

impl Watcher {
    fn wake(&self) {
        // A full channel wakes its watcher too.
        if let Some(signal) = &self.signal {
            let _ = signal.try_send(());
        }
    }
}

#[derive(Default)]
pub(super) struct Watchers {
    by_id: BTreeMap<WatcherId, Watcher>,
    /// The prefixes are bytes, because the search cuts keys also within a character.
    by_prefix: BTreeMap<Vec<u8>, BTreeSet<WatcherId>>,
    /// Those that may keep entries.
    keeping: BTreeSet<WatcherId>,
    next_id: u64,
}

impl Watchers {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn add(&mut self, prefix: &str, signal: Option<Sender<()>>) -> WatcherId {
        let id = WatcherId(self.next_id);
        self.next_id += 1;

        let keeper = Keeper::new(prefix);
        self.by_id.insert(id, Watcher { signal, keeper });
        self.by_prefix.entry(prefix.into()).or_default().insert(id);
        id
    }

    pub(super) fn remove(&mut self, id: WatcherId) {
        let Some(watcher) = self.by_id.remove(&id) else {
            return;
        };
        self.keeping.remove(&id);

        let prefix = watcher.keeper.prefix.as_bytes();
        let ids = self.by_prefix.get_mut(prefix).expect("`add` has listed it");
        ids.remove(&id);
        if ids.is_empty() {
            self.by_prefix.remove(prefix);
        }
    }

    pub(super) fn disconnect_all(&mut self) {
        for watcher in self.by_id.values_mut() {
            watcher.signal = None;
        }
    }

    pub(super) fn wake_all(&self) {
        for watcher in self.by_id.values() {
            watcher.wake();
        }
    }

    /// Wakes the watchers that follow one of these keys.
    pub(super) fn wake_for(&self, keys: &[impl AsRef<str>]) {
        let mut prefixes = BTreeSet::new();
        for key in keys {
            prefixes.extend(self.prefixes_of(key.as_ref()));
        }
        for id in prefixes.iter().flat_map(|prefix| &self.by_prefix[*prefix]) {
            self.by_id[id].wake();
        }
    }

    /// Returns the watched prefixes with which `key` begins.
    ///
    /// They all sort before the key. Whatever sorts between one of them and the key begins with it
    /// too, so the nearest neighbour shows how much of the key can still match.
    fn prefixes_of(&self, key: &str) -> Vec<&[u8]> {
        let key = key.as_bytes();
        let mut prefixes = Vec::new();
        let mut end = Bound::Included(key);
        while let Some((nearest, _)) = self
            .by_prefix
            .range::<[u8], _>((Bound::Unbounded, end))
            .next_back()
        {
            let common = nearest.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common == nearest.len() {
                prefixes.push(nearest.as_slice());
                end = Bound::Excluded(&key[..common]);
            } else {
                end = Bound::Included(&key[..common]);
            }
        }
        prefixes
    }

    pub(super) fn keeper(&self, id: WatcherId) -> &Keeper {
        &self.by_id[&id].keeper
    }

    pub(super) fn edit_keeper(&mut self, id: WatcherId, edit: impl FnOnce(&mut Keeper)) {
        if let Some(watcher) = self.by_id.get_mut(&id) {
            edit(&mut watcher.keeper);
            self.keeping.insert(id);
        }
    }

    /// Offers the last map of a process to all watchers.
    pub(super) fn keep(&mut self, node: &NodeId, boot: BootId, last: &Map) {
        for (id, watcher) in &mut self.by_id {
            watcher.keeper.keep(node, boot, last);
            if !watcher.keeper.kept().is_empty() {
                self.keeping.insert(*id);
            }
        }
    }

    /// Drops the entries that have no more reason to stay. Returns the next end of a grace period.
    pub(super) fn review_kept(
        &mut self,
        now: Instant,
        view: &View,
        fate_of: impl Fn(&NodeId) -> Fate,
    ) -> Option<Instant> {
        self.keeping.retain(|id| {
            let watcher = self.by_id.get_mut(id).expect("`remove` unlists it");
            if watcher.keeper.review(now, view, &fate_of) {
                watcher.wake();
            }
            !watcher.keeper.kept().is_empty()
        });

        self.keeping
            .iter()
            .filter_map(|id| self.keeper(*id).next_expiry(now))
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    fn random_text(rng: &mut Rng) -> String {
        (0..rng.index(5))
            .map(|_| ['a', 'ä', 'ö'][rng.index(3)])
            .collect()
    }

    #[test]
    fn a_change_wakes_exactly_the_watchers_of_its_keys() {
        let mut rng = Rng::new(1);
        let mut watchers = Watchers::default();
        let mut subscriptions = Vec::new();

        for _ in 0..1_000 {
            let prefix = random_text(&mut rng);
            let (sender, receiver) = crossbeam_channel::bounded(1);
            subscriptions.push((watchers.add(&prefix, Some(sender)), prefix, receiver));
            if subscriptions.len() > 12 {
                watchers.remove(subscriptions.remove(rng.index(12)).0);
            }

            let keys = [random_text(&mut rng), random_text(&mut rng)];
            watchers.wake_for(&keys);
            for (_, prefix, receiver) in &subscriptions {
                let follows = keys.iter().any(|key| key.starts_with(prefix));
                assert_eq!(receiver.try_recv().is_ok(), follows, "{prefix:?}, {keys:?}");
            }
        }

        for (id, _, _) in subscriptions {
            watchers.remove(id);
        }
        assert!(watchers.by_prefix.is_empty());
    }
}
