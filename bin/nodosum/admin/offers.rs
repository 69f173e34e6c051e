//! The streams of peers that wait for a client to take them.
//!
//! Each stream gets a connection of its own, so that one that pauses delays no other. So the node
//! only offers a stream to the client of its application, under an id. The client then connects
//! again, and names that id.
//!
//! Each stream is offered at once, so that those of one sender hide no other sender's from the
//! client. The inbox of the application still counts and limits them.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::{NodeId, Stream, unversioned::wire::control::StreamRefusal};
use parking_lot::Mutex;

use crate::print::clock::now;

/// The offers to all clients.
pub(super) struct Offers(Mutex<Table>);

struct Table {
    last_id: u64,
    by_id: BTreeMap<u64, Offer>,
}

struct Offer {
    stream: Stream,
    offered_at: Instant,
    /// A clone of [`ClientOffers::identity`].
    client: Arc<()>,
}

impl Default for Offers {
    fn default() -> Self {
        // An id from before a restart of the node must not name another stream. The ids also lie
        // above those of requests, and are exact as floating-point numbers, which some readers of
        // JSON make of them.
        let random = RandomState::new().hash_one(()) >> 16;
        Self(Mutex::new(Table {
            last_id: (1 << 48) + random,
            by_id: BTreeMap::new(),
        }))
    }
}

impl Offers {
    pub(super) fn for_new_client(&self) -> ClientOffers<'_> {
        ClientOffers {
            all: self,
            identity: Arc::default(),
        }
    }

    pub(super) fn sender_of(&self, id: u64) -> Option<NodeId> {
        let table = self.0.lock();
        table
            .by_id
            .get(&id)
            .map(|offer| offer.stream.peer().clone())
    }

    pub(super) fn take(&self, id: u64) -> Option<Stream> {
        self.0.lock().by_id.remove(&id).map(|offer| offer.stream)
    }
}

/// The offers to one client. Dropping it refuses them, because a stream that is just dropped would
/// end cleanly.
pub(super) struct ClientOffers<'a> {
    all: &'a Offers,
    identity: Arc<()>,
}

impl ClientOffers<'_> {
    pub(super) fn count(&self) -> usize {
        Arc::strong_count(&self.identity) - 1
    }

    pub(super) fn longest_wait(&self) -> Duration {
        let table = self.all.0.lock();
        let mut offers = table.by_id.values();
        let oldest = offers.find(|offer| Arc::ptr_eq(&offer.client, &self.identity));
        oldest.map_or(Duration::ZERO, |offer| now() - offer.offered_at)
    }

    /// Returns the id of the offer.
    pub(super) fn add(&self, stream: Stream) -> u64 {
        let client = Arc::clone(&self.identity);
        let mut table = self.all.0.lock();
        table.last_id += 1;
        let id = table.last_id;
        let offer = Offer {
            stream,
            offered_at: now(),
            client,
        };
        table.by_id.insert(id, offer);
        id
    }

    /// Refuses a stream for which the client has no room. Returns false if it is not offered.
    pub(super) fn decline(&self, id: u64) -> bool {
        let Some(stream) = self.all.take(id) else {
            return false;
        };
        stream.refuse(StreamRefusal::Overloaded);
        true
    }

    /// Refuses all streams that are not taken, because the application has ended.
    pub(super) fn withdraw(&self) {
        let mut table = self.all.0.lock();
        let (own, others): (BTreeMap<_, _>, _) = mem::take(&mut table.by_id)
            .into_iter()
            .partition(|(_, offer)| Arc::ptr_eq(&offer.client, &self.identity));
        table.by_id = others;
        drop(table);

        for offer in own.into_values() {
            offer.stream.refuse(StreamRefusal::NoApplication);
        }
    }
}

impl Drop for ClientOffers<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
