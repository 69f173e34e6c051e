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

/// The newest open stream of messages to each application, from each peer. It belongs to the node
/// and not to an inbox, because a stream goes on if its application is closed and registered again.
#[derive(Debug, Default)]
pub(crate) struct NewestStreams(Mutex<BTreeMap<Arc<str>, ByPeer>>);

type ByPeer = BTreeMap<NodeId, Weak<AtomicBool>>;

impl NewestStreams {
    /// Registers a new stream from `peer` to `app`, which overtakes the earlier one.
    pub(crate) fn open(&self, app: &Arc<str>, peer: NodeId) -> StreamOrder {
        let mut apps = self.0.lock();
        if !apps.contains_key(app) {
            apps.retain(|_, streams| streams.values().any(|it| it.strong_count() > 0));
        }
        let newest = apps.entry(Arc::clone(app)).or_default();
        newest.retain(|_, stream| stream.strong_count() > 0);

        let order = StreamOrder::default();
        let earlier = newest.insert(peer, Arc::downgrade(&order.0));
        if let Some(is_overtaken) = earlier.and_then(|stream| stream.upgrade()) {
            is_overtaken.store(true, Relaxed);
        }
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_overtakes_only_that_of_the_same_peer_and_application() {
        let streams = NewestStreams::default();
        let open = |app: &str, peer: &str| streams.open(&app.into(), peer.parse().unwrap());
        let earlier = [open("a", "n1"), open("a", "n2"), open("b", "n1")];

        let newer = open("a", "n1");
        assert!(!newer.is_overtaken());
        assert_eq!(earlier.map(|it| it.is_overtaken()), [true, false, false]);
    }

    #[test]
    fn applications_without_a_stream_are_forgotten() {
        let streams = NewestStreams::default();
        for number in 0..100 {
            streams.open(&number.to_string().into(), "n1".parse().unwrap());
        }
        assert_eq!(streams.0.lock().len(), 1);
    }
}
