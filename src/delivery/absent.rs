//! Remembers which peers have refused the messages of an application, until they announce it.
//!
//! This belongs to the node, because a large cluster evicts connections all the time, and each new
//! one would otherwise take a message for delivery that the peer is known to refuse.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;

use crate::names::BootId;

/// This is enough for a broadcast of four applications in the largest cluster. Beyond it, the node
/// forgets an arbitrary refusal, and learns of it again with the next message.
const MAX_REFUSALS: usize = 65_536;

/// Pairs of a peer's process and an application that it lacks.
#[derive(Debug, Default)]
pub(crate) struct AbsentApps(Mutex<BTreeSet<(BootId, Arc<str>)>>);

impl AbsentApps {
    pub(crate) fn note_refusal(&self, peer: BootId, app: &Arc<str>) {
        let mut refusals = self.0.lock();
        if refusals.len() == MAX_REFUSALS {
            refusals.pop_first();
        }
        refusals.insert((peer, Arc::clone(app)));
    }

    pub(crate) fn note_announced(&self, peer: BootId, apps: &[String]) {
        let mut refusals = self.0.lock();
        if refusals.is_empty() {
            return;
        }
        for app in apps {
            refusals.remove(&(peer, app.as_str().into()));
        }
    }

    pub(crate) fn contains(&self, peer: BootId, app: &Arc<str>) -> bool {
        self.0.lock().contains(&(peer, Arc::clone(app)))
    }
}
