//! Limits what one node can make a voter store.

use std::collections::BTreeMap;

use crate::{lease::config::MAX_CLAIMS, names::NodeId};

#[derive(Debug, Default)]
pub(super) struct Quota {
    used: BTreeMap<NodeId, usize>,
}

impl Quota {
    /// Counts one more item of `node`. Returns false instead if the node is at its limit.
    pub(super) fn try_take(&mut self, node: &NodeId) -> bool {
        let used = self.used.entry(node.clone()).or_default();
        if *used == MAX_CLAIMS {
            return false;
        }
        *used += 1;
        true
    }

    pub(super) fn give_back(&mut self, node: &NodeId) {
        let used = self.used.get_mut(node).expect("the item was counted");
        *used -= 1;
        if *used == 0 {
            self.used.remove(node);
        }
    }
}
