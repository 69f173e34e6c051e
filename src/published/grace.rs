//! Keeps, for one watch, the entries of members that have left or restarted.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;

use crate::{names::NodeId, state::Map, sys::waker::deadline_after};

/// An entry whose process has ended.
#[derive(Debug, Clone)]
pub(crate) struct KeptEntry {
    pub(crate) value: Bytes,
    until: Instant,
}

/// The kept entries, by node and key. Like a view, this never changes while a reader has it.
pub(crate) type Kept = Arc<BTreeMap<(NodeId, String), KeptEntry>>;

#[derive(Debug)]
pub(super) struct Grace {
    prefix: String,
    period: Duration,
    pub(super) kept: Kept,
}

impl Grace {
    pub(super) fn new(prefix: &str, period: Duration) -> Self {
        Self {
            prefix: prefix.to_owned(),
            period,
            kept: Kept::default(),
        }
    }

    /// Keeps the last map of a process that has ended.
    pub(super) fn keep(&mut self, now: Instant, node: &NodeId, last: &Map) {
        let until = deadline_after(now, self.period);
        for (key, value) in last.scan(&self.prefix) {
            let value = value.clone();
            let place = (node.clone(), key.to_owned());
            Arc::make_mut(&mut self.kept).insert(place, KeptEntry { value, until });
        }
    }

    /// Drops the kept entries that the next process has set again. From now on, that process decides about them.
    pub(super) fn hand_over(&mut self, node: &NodeId, map: &Map) {
        let taken: Vec<(NodeId, String)> = self
            .kept
            .range((node.clone(), String::new())..)
            .map(|(place, _)| place)
            .take_while(|(owner, _)| owner == node)
            .filter(|(_, key)| map.get(key).is_some())
            .cloned()
            .collect();
        for place in taken {
            Arc::make_mut(&mut self.kept).remove(&place);
        }
    }

    /// Drops the entries whose period is over. Returns true if there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let is_due = self.next_expiry().is_some_and(|at| at <= now);
        if is_due {
            Arc::make_mut(&mut self.kept).retain(|_, entry| now < entry.until);
        }
        is_due
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.kept.values().map(|entry| entry.until).min()
    }
}
