//! Counts the streams that a member relays, and lists them for the status page.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::Mutex;

use crate::{
    names::NodeId,
    observe::{
        counts::{SharedAppStats, StreamMeter},
        rows::RelayedStream,
    },
    sys::clock::now,
    wire::relay::Header,
};

/// The accounts of the streams, the oldest first. Each stream has a place, so there are at most
/// [`MAX_RELAYED`](super::MAX_RELAYED).
#[derive(Default)]
pub(super) struct Accounts(Mutex<Vec<Weak<Account>>>);

/// What one stream has carried. The stream is listed until this is dropped.
pub(super) struct Account {
    caller: NodeId,
    host: NodeId,
    app: String,
    opened_at: Instant,
    bytes_to_host: AtomicU64,
    bytes_to_caller: AtomicU64,
    meter: StreamMeter,
}

impl Accounts {
    /// Begins to count a stream, which `caller` has asked for with `header`.
    pub(super) fn open(
        &self,
        caller: &NodeId,
        header: &Header,
        stats: &Arc<SharedAppStats>,
    ) -> Arc<Account> {
        let account = Arc::new(Account {
            caller: caller.clone(),
            host: header.guest.clone(),
            app: header.app.clone(),
            opened_at: now(),
            bytes_to_host: AtomicU64::new(0),
            bytes_to_caller: AtomicU64::new(0),
            meter: StreamMeter::accepted(stats),
        });

        let mut accounts = self.0.lock();
        accounts.retain(|other| other.strong_count() > 0);
        accounts.push(Arc::downgrade(&account));
        account
    }

    pub(super) fn list(&self) -> Vec<RelayedStream> {
        self.0
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .map(|account| account.row())
            .collect()
    }
}

impl Account {
    pub(super) fn note_to_host(&self, bytes: usize) {
        self.note(&self.bytes_to_host, bytes);
    }

    pub(super) fn note_to_caller(&self, bytes: usize) {
        self.note(&self.bytes_to_caller, bytes);
    }

    fn note(&self, direction: &AtomicU64, bytes: usize) {
        direction.fetch_add(bytes as u64, Relaxed);
        self.meter.note_received(bytes);
        self.meter.note_sent(bytes);
    }

    fn row(&self) -> RelayedStream {
        RelayedStream {
            caller: self.caller.clone(),
            host: self.host.clone(),
            app: self.app.clone(),
            opened_at: self.opened_at,
            bytes_to_host: self.bytes_to_host.load(Relaxed),
            bytes_to_caller: self.bytes_to_caller.load(Relaxed),
        }
    }
}
