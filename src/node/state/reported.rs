//! Finds the differences between what a watch has last reported and the present.
//!
//! Whatever has not changed is shared between the two, and is skipped: whole maps, and the chunks
//! within a map.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

use bytes::Bytes;

use super::{StateChange, StateEntry};
use crate::{
    names::NodeId,
    observe::contact::Incomplete,
    snapshot::state::{Moment, View},
    state::{Entries, Kept, Map},
};

/// What a watch has last reported.
#[derive(Default)]
pub(super) struct Reported {
    selections: BTreeMap<NodeId, Selection>,
    kept: Kept,
    marks_kept: bool,
    pub(super) incomplete: Option<Incomplete>,
}

/// The part of a map under the prefix. So a watch that nobody reads keeps no other values alive.
#[derive(Default)]
struct Selection {
    entries: Entries,
    source: Weak<Map>,
}

impl Reported {
    /// Moves on to `present`, and returns the changes under `prefix`. The removals come first, so
    /// that an entry that moves between nodes is there in the end, even for a reader that ignores
    /// the nodes.
    pub(super) fn advance(&mut self, present: Moment, prefix: &str) -> Vec<StateChange> {
        let mut owners = self.owners_of_other_maps(&present.view);
        if !Arc::ptr_eq(&self.kept, &present.kept) {
            let processes = self.kept.keys().chain(present.kept.keys());
            owners.extend(processes.map(|(node, _)| node.clone()));
        }

        let mut changes = Vec::new();
        for node in owners {
            let old = self.selections.remove(&node).unwrap_or_default();
            let new = present.view.get(&node).map(|map| Selection {
                entries: map.entries().select(prefix),
                source: Arc::downgrade(map),
            });

            let before = Shown::of(&node, Some(&old), &self.kept, self.marks_kept);
            let after = Shown::of(&node, new.as_ref(), &present.kept, present.marks_kept);
            changes.extend(differences(&node, &before, &after));

            if let Some(new) = new {
                self.selections.insert(node, new);
            }
        }

        self.kept = present.kept;
        self.marks_kept = present.marks_kept;
        self.incomplete = present.incomplete;

        changes.sort_by_key(|change| matches!(change, StateChange::Set(_)));
        changes
    }

    /// Returns the nodes whose maps have come, gone or changed.
    fn owners_of_other_maps(&self, view: &View) -> BTreeSet<NodeId> {
        let mut owners = BTreeSet::new();
        let mut selections = self.selections.iter().peekable();
        for (node, map) in view.iter() {
            while let Some((gone, _)) = selections.next_if(|(owner, _)| *owner < node) {
                owners.insert(gone.clone());
            }
            let known = selections.next_if(|(owner, _)| *owner == node);
            if known.is_none_or(|(_, selection)| selection.source.as_ptr() != Arc::as_ptr(map)) {
                owners.insert(node.clone());
            }
        }
        owners.extend(selections.map(|(gone, _)| gone.clone()));
        owners
    }
}

/// What a watch shows of one node at one moment.
struct Shown<'a> {
    living: Option<&'a Entries>,
    remnants: Vec<&'a Entries>,
    marks_kept: bool,
}

#[derive(PartialEq)]
struct Value<'a> {
    bytes: &'a Bytes,
    is_kept: bool,
}

impl<'a> Shown<'a> {
    fn of(node: &NodeId, living: Option<&'a Selection>, kept: &'a Kept, marks_kept: bool) -> Self {
        let remnants = kept
            .range((node.clone(), None)..)
            .take_while(|((owner, _), _)| owner == node)
            .map(|(_, remnant)| &remnant.entries)
            .collect();
        Self {
            living: living.map(|selection| &selection.entries),
            remnants,
            marks_kept,
        }
    }

    fn get(&self, key: &str) -> Option<Value<'a>> {
        if let Some(bytes) = self.living.and_then(|entries| entries.get(key)) {
            let is_kept = false;
            return Some(Value { bytes, is_kept });
        }
        let bytes = self.remnants.iter().find_map(|entries| entries.get(key))?;
        let is_kept = self.marks_kept;
        Some(Value { bytes, is_kept })
    }
}

fn differences(node: &NodeId, before: &Shown<'_>, after: &Shown<'_>) -> Vec<StateChange> {
    // A key that is in no pair's difference has the same entries in the same places as before.
    let mut pairs = vec![(before.living, after.living)];
    for index in 0..before.remnants.len().max(after.remnants.len()) {
        let [old, new] = [before, after].map(|shown| shown.remnants.get(index).copied());
        pairs.push((old, new));
    }

    let none = Entries::default();
    let mut keys = Vec::new();
    for (old, new) in pairs {
        keys.extend(old.unwrap_or(&none).keys_unlike(new.unwrap_or(&none)));
    }
    keys.sort();
    keys.dedup();

    let mut changes = Vec::new();
    for key in keys {
        match (before.get(key), after.get(key)) {
            (old, new) if old == new => {}
            (_, Some(Value { bytes, is_kept })) => {
                let entry = StateEntry::new(node, key, bytes);
                changes.push(StateChange::Set(StateEntry { is_kept, ..entry }));
            }
            (_, None) => {
                let node = node.clone();
                let key = key.to_owned();
                changes.push(StateChange::Removed { node, key });
            }
        }
    }
    changes
}
