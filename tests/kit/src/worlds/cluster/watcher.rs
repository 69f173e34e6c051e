//! A watch of the other members' state that keeps the missing, like that of a load balancer.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::{
    BootId, NodeId,
    unversioned::state::{Fate, Keeper, Map, Replica},
};

pub(super) const GRACE: Duration = Duration::from_secs(5);

pub(super) struct Watcher {
    maps: BTreeMap<NodeId, Arc<Map>>,
    processes: BTreeMap<NodeId, BootId>,
    keeper: Keeper,
    /// The owners whose entries have all gone since the last check.
    pub(super) vanished: Vec<NodeId>,
}

impl Watcher {
    pub(super) fn new() -> Self {
        let mut keeper = Keeper::new("");
        keeper.grace = GRACE;
        keeper.keeps_missing = true;
        Self {
            maps: BTreeMap::new(),
            processes: BTreeMap::new(),
            keeper,
            vanished: Vec::new(),
        }
    }

    pub(super) fn show(&mut self, owner: &NodeId, replica: Option<&Replica>) {
        if let Some(replica) = replica {
            self.maps.insert(owner.clone(), Arc::clone(&replica.map));
            self.processes.insert(owner.clone(), replica.boot);
        } else if let Some(last) = self.maps.remove(owner) {
            self.keeper.keep(owner, self.processes[owner], &last);
        }
    }

    pub(super) fn review(&mut self, now: Instant, fate_of: impl Fn(&NodeId) -> Fate) {
        if !self.keeper.review(now, &self.maps, fate_of) {
            return;
        }
        let owners: Vec<NodeId> = self.processes.keys().cloned().collect();
        for owner in owners {
            if !self.maps.contains_key(&owner) && !self.keeps(&owner) {
                self.processes.remove(&owner);
                self.vanished.push(owner);
            }
        }
    }

    /// Returns whether the watch shows entries of `owner` that are in no map.
    pub(super) fn keeps(&self, owner: &NodeId) -> bool {
        self.keeper.kept().keys().any(|(node, _)| node == owner)
    }

    pub(super) fn has_maps(&self) -> bool {
        !self.maps.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.processes.is_empty()
    }

    /// Returns the version of a process that the watch shows, or 0 if it shows none, or older
    /// entries beside it.
    pub(super) fn version_of(&self, owner: &NodeId, boot: BootId) -> u64 {
        if self.processes.get(owner) != Some(&boot) || self.keeps(owner) {
            return 0;
        }
        self.maps.get(owner).map_or(0, |map| map.version())
    }
}
