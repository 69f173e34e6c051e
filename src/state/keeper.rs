//! Keeps, for one watch, the last entries of owners whose maps this node has dropped.
//!
//! Doubt is about one owner, and only delays the removal of that owner's entries. Whatever a map
//! says that this node holds is reported at once. A kept entry stays for one of three reasons:
//!
//! - Its process has ended in good order or has a successor, and the *grace period* is not over.
//! - The watch *keeps the missing*, and this node cannot tell what has become of the owner.
//! - The watch keeps the missing, the owner is dead, and the watch would otherwise be empty. A
//!   service whose nodes all seem dead may well be running, and its clients lose nothing by trying.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::Map;
use crate::{
    names::{BootId, NodeId},
    observe::contact::Fate,
};

/// An entry that is in no map of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptEntry {
    /// The last value.
    pub value: Bytes,
    /// The process that has written it. `None` if the entry is from before this node's start.
    boot: Option<BootId>,
    grace_since: Option<Instant>,
}

/// The kept entries, by node and key. Like a view, this never changes while a reader has it.
pub type Kept = Arc<BTreeMap<(NodeId, String), KeptEntry>>;

/// What a review does with a kept entry.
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
        for (key, value) in last.scan(&self.prefix) {
            let entry = KeptEntry {
                value: value.clone(),
                boot: Some(boot),
                grace_since: None,
            };
            Arc::make_mut(&mut self.kept).insert((node.clone(), key.to_owned()), entry);
        }
    }

    /// Takes an entry that the watcher has from an earlier process of this node.
    pub fn inherit(&mut self, node: NodeId, key: String, value: Bytes) {
        if key.starts_with(&self.prefix) {
            let entry = KeptEntry {
                value,
                boot: None,
                grace_since: None,
            };
            Arc::make_mut(&mut self.kept).insert((node, key), entry);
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
        let mut dropped = Vec::new();
        let mut of_the_dead = Vec::new();
        let mut retired = Vec::new();
        for (place @ (node, key), entry) in self.kept.iter() {
            // Once a process has set the key again, it alone decides about it.
            if maps.get(node).is_some_and(|map| map.get(key).is_some()) {
                dropped.push(place.clone());
                continue;
            }
            match self.judge(now, entry, fate_of(node)) {
                Verdict::Keep => {}
                Verdict::BeginGrace => retired.push(place.clone()),
                Verdict::KeepIfLast => of_the_dead.push(place.clone()),
                Verdict::Drop => dropped.push(place.clone()),
            }
        }

        let keeps_others = dropped.len() + of_the_dead.len() < self.kept.len();
        if !of_the_dead.is_empty() && (keeps_others || self.has_entries_in(maps)) {
            dropped.append(&mut of_the_dead);
        }

        for place in retired {
            Arc::make_mut(&mut self.kept)
                .entry(place)
                .and_modify(|entry| entry.grace_since = Some(now));
        }
        for place in &dropped {
            Arc::make_mut(&mut self.kept).remove(place);
        }
        !dropped.is_empty()
    }

    /// Returns the next end of a grace period after `now`.
    pub fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.kept
            .values()
            .filter_map(|entry| entry.grace_since?.checked_add(self.grace))
            .filter(|at| now < *at)
            .min()
    }

    fn judge(&self, now: Instant, entry: &KeptEntry, fate: Fate) -> Verdict {
        let is_retired = match fate {
            Fate::Living(boot) | Fate::Unheard(boot) => entry.boot != Some(boot),
            Fate::Left => true,
            // A node that has just started may not have heard of the owner yet.
            Fate::Unknown => entry.boot.is_none(),
            Fate::Missing | Fate::Dead => false,
        };
        match entry.grace_since {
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
