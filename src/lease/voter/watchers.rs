//! The nodes that want to hear from this voter when a lease changes its holder.

use std::collections::BTreeMap;

use super::quota::Quota;
use crate::{
    lease::{Uptime, message::Stamp},
    names::NodeId,
};

#[derive(Debug, Clone, Copy)]
struct Subscription {
    stamp: Stamp,
    expires_at: Uptime,
}

#[derive(Debug, Default)]
pub(super) struct Watchers {
    by_name: BTreeMap<String, BTreeMap<NodeId, Subscription>>,
    quota: Quota,
}

impl Watchers {
    /// Adds a watcher or renews it. A node beyond its quota learns of changes only when it asks
    /// again.
    pub(super) fn add(&mut self, name: &str, node: &NodeId, stamp: Stamp, expires_at: Uptime) {
        let is_known = self
            .by_name
            .get(name)
            .is_some_and(|nodes| nodes.contains_key(node));
        if is_known || self.quota.try_take(node) {
            let nodes = self.by_name.entry(name.to_owned()).or_default();
            nodes.insert(node.clone(), Subscription { stamp, expires_at });
        }
    }

    pub(super) fn remove(&mut self, name: &str, node: &NodeId) {
        let Some(nodes) = self.by_name.get_mut(name) else {
            return;
        };
        if nodes.remove(node).is_some() {
            self.quota.give_back(node);
        }
        if nodes.is_empty() {
            self.by_name.remove(name);
        }
    }

    /// Returns the watchers of a lease, each with its latest request.
    pub(super) fn of(&self, name: &str) -> impl Iterator<Item = (&NodeId, Stamp)> {
        self.by_name
            .get(name)
            .into_iter()
            .flatten()
            .map(|(node, subscription)| (node, subscription.stamp))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.by_name.keys()
    }

    pub(super) fn expire(&mut self, now: Uptime) {
        self.by_name.retain(|_, nodes| {
            nodes.retain(|node, subscription| {
                if subscription.expires_at <= now {
                    self.quota.give_back(node);
                    return false;
                }
                true
            });
            !nodes.is_empty()
        });
    }
}
