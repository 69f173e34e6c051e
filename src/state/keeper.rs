//! Keeps, for one watch, the last entries of owners whose maps this node has dropped.
//!
//! Doubt is about one owner, and only delays the removal of that owner's entries. Whatever a map
//! says that this node holds is reported at once. A kept entry stays for one of three reasons:
//!
//! - Its process has ended in good order or has a successor, and the *grace period* is not over.
//! - The watch *keeps the missing*, and this node cannot tell what has become of the owner.
//! - The watch keeps the missing, the owner is dead, and the watch would otherwise be empty. A
//!   service whose nodes all seem dead may well be running, and its clients lose nothing by trying.
//!
//! A watch keeps or drops all entries of a process together. So a review, which comes with each
//! cycle of the reactor, judges processes and not entries.

use std::{
    collections::BTreeMap,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{Entries, Map, entries::Entry};
use crate::{
    names::{BootId, NodeId},
    observe::contact::Fate,
};

/// The entries of one process that are in no map of this node.
#[derive(Debug, Clone, Default)]
pub struct Remnant {
    /// The last values.
    pub entries: Entries,
    grace_since: Option<Instant>,
}

/// The remnants, by node and process. The process is `None` for entries from before this node's
/// start. No two remnants of a node have the same key.
///
/// Like a view, this never changes while a reader has it.
pub type Kept = Arc<BTreeMap<(NodeId, Option<BootId>), Remnant>>;

/// What a review does with a remnant.
enum Verdict {
    Keep,
    BeginGrace,
    KeepIfLast,
    Drop,
}

/// The kept entries of one watch. They are limited by the maps of the members that this node
/// remembers.
#[derive(Debug, Default)]
pub struct Keeper {
    /// The keys that the watch follows begin with this.
    pub prefix: String,
    /// How long entries stay after their process has left or restarted.
    pub grace: Duration,
    /// True if entries also stay while their owner's fate is in doubt.
    pub keeps_missing: bool,
    kept: Kept,
    /// The map of each owner at the last review. The remnants have none of its keys.
    reviewed_maps: BTreeMap<NodeId, Arc<Map>>,
}

impl Keeper {
    /// Creates a keeper that keeps nothing.
    pub fn new(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the entries as of the last [`review`](Self::review).
    pub fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Takes the last map of a process. The next review decides whether its entries stay.
    pub fn keep(&mut self, node: &NodeId, boot: BootId, last: &Map) {
        if self.grace.is_zero() && !self.keeps_missing {
            return;
        }
        self.add(node, Some(boot), last.entries().select(&self.prefix));
    }

    /// Takes an entry that the watcher has from an earlier process of this node.
    pub fn inherit(&mut self, node: &NodeId, key: &str, value: Bytes) {
        if key.starts_with(&self.prefix) {
            let mut entries = Entries::default();
            entries.insert(Arc::new(Entry::new(0, key, value)));
            self.add(node, None, entries);
        }
    }

    fn add(&mut self, node: &NodeId, boot: Option<BootId>, entries: Entries) {
        if entries.is_empty() {
            return;
        }
        self.reviewed_maps.remove(node);

        let kept = Arc::make_mut(&mut self.kept);
        let of_node = kept
            .range_mut((node.clone(), None)..)
            .take_while(|((owner, _), _)| owner == node);
        for (_, older) in of_node {
            for entry in entries.iter() {
                older.entries.remove(&entry.key);
            }
        }

        let remnant = kept.entry((node.clone(), boot)).or_default();
        remnant.grace_since = None;
        if remnant.entries.is_empty() {
            remnant.entries = entries;
            return;
        }
        for entry in entries.iter() {
            remnant.entries.insert(Arc::clone(entry));
        }
    }

    /// Drops the entries that have no reason to stay, given the `maps` of this node. Returns true
    /// if there were any.
    pub fn review(
        &mut self,
        now: Instant,
        maps: &BTreeMap<NodeId, Arc<Map>>,
        fate_of: impl Fn(&NodeId) -> Fate,
    ) -> bool {
        let has_replaced = self.drop_replaced(maps);

        let mut dropped = Vec::new();
        let mut of_the_dead = Vec::new();
        let mut retired = Vec::new();
        for (process @ (node, boot), remnant) in self.kept.iter() {
            match self.judge(now, *boot, remnant, fate_of(node)) {
                Verdict::Keep => {}
                Verdict::BeginGrace => retired.push(process.clone()),
                Verdict::KeepIfLast => of_the_dead.push(process.clone()),
                Verdict::Drop => dropped.push(process.clone()),
            }
        }

        let keeps_others = dropped.len() + of_the_dead.len() < self.kept.len();
        if !of_the_dead.is_empty() && (keeps_others || self.has_entries_in(maps)) {
            dropped.append(&mut of_the_dead);
        }

        for process in retired {
            Arc::make_mut(&mut self.kept)
                .entry(process)
                .and_modify(|remnant| remnant.grace_since = Some(now));
        }
        for process in &dropped {
            Arc::make_mut(&mut self.kept).remove(process);
        }
        if self.kept.is_empty() {
            // No further review may come to release them.
            self.reviewed_maps.clear();
        }
        has_replaced || !dropped.is_empty()
    }

    /// Drops the entries whose keys a process has set again, because it alone decides about them
    /// from then on. Returns true if there were any.
    fn drop_replaced(&mut self, maps: &BTreeMap<NodeId, Arc<Map>>) -> bool {
        let reviewed_maps = mem::take(&mut self.reviewed_maps);
        let mut replaced = Vec::new();
        for (process @ (node, _), remnant) in self.kept.iter() {
            let Some(map) = maps.get(node) else {
                continue;
            };
            self.reviewed_maps.insert(node.clone(), Arc::clone(map));

            let keys = match reviewed_maps.get(node) {
                Some(same) if Arc::ptr_eq(same, map) => continue,
                Some(before) => map.entries().keys_unlike(before.entries()),
                None => remnant.entries.iter().map(|entry| &*entry.key).collect(),
            };
            for key in keys {
                if map.get(key).is_some() && remnant.entries.get(key).is_some() {
                    replaced.push((process.clone(), key.to_owned()));
                }
            }
        }

        for (process, key) in &replaced {
            let kept = Arc::make_mut(&mut self.kept);
            let remnant = kept.get_mut(process).expect("it was found above");
            remnant.entries.remove(key);
        }
        !replaced.is_empty()
    }

    /// Returns the next end of a grace period after `now`.
    pub fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.kept
            .values()
            .filter_map(|remnant| remnant.grace_since?.checked_add(self.grace))
            .filter(|at| now < *at)
            .min()
    }

    fn judge(&self, now: Instant, boot: Option<BootId>, remnant: &Remnant, fate: Fate) -> Verdict {
        if remnant.entries.is_empty() {
            return Verdict::Drop;
        }

        let is_retired = match fate {
            Fate::Living(present) | Fate::Unheard(present) => boot != Some(present),
            Fate::Left => true,
            // A node that has just started may not have heard of the owner yet.
            Fate::Unknown => boot.is_none(),
            Fate::Missing | Fate::Dead => false,
        };
        match remnant.grace_since {
            None if is_retired && !self.grace.is_zero() => return Verdict::BeginGrace,
            Some(since) if now.saturating_duration_since(since) < self.grace => {
                return Verdict::Keep;
            }
            None | Some(_) => {}
        }

        if !self.keeps_missing {
            return Verdict::Drop;
        }
        match fate {
            Fate::Missing | Fate::Unheard(_) => Verdict::Keep,
            Fate::Dead => Verdict::KeepIfLast,
            Fate::Living(_) | Fate::Left | Fate::Unknown => Verdict::Drop,
        }
    }

    fn has_entries_in(&self, maps: &BTreeMap<NodeId, Arc<Map>>) -> bool {
        maps.values()
            .any(|map| map.scan(&self.prefix).next().is_some())
    }
}
