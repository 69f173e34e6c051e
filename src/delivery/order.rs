//! Keeps the messages of one peer in order across a broken connection.
//!
//! A sender uses a new connection only when its messages on the old one are acknowledged, or when
//! the old one has ended. But the receiver may learn of that end later, and may still hold messages
//! that wait for room in the inbox. They must not follow the messages of the new connection. The
//! sender has already reported them as unacknowledged, so the receiver drops them, and reports a
//! gap.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;

use crate::names::NodeId;

/// Tells a stream of messages whether its peer has opened a newer one for the same application.
#[derive(Debug, Default)]
pub(crate) struct StreamOrder(Arc<AtomicBool>);

impl StreamOrder {
    pub(crate) fn is_overtaken(&self) -> bool {
        self.0.load(Relaxed)
    }
}

/// The newest open stream of messages from each peer to one application.
#[derive(Debug, Default)]
pub(crate) struct NewestStreams(Mutex<BTreeMap<NodeId, Weak<AtomicBool>>>);

impl NewestStreams {
    /// Registers a new stream from `peer`, which overtakes the earlier one.
    pub(crate) fn open(&self, peer: NodeId) -> StreamOrder {
        let order = StreamOrder::default();
        let mut newest = self.0.lock();
        newest.retain(|_, stream| stream.strong_count() > 0);

        let earlier = newest.insert(peer, Arc::downgrade(&order.0));
        if let Some(is_overtaken) = earlier.and_then(|stream| stream.upgrade()) {
            is_overtaken.store(true, Relaxed);
        }
        order
    }
}
