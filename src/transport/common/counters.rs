//! What all connections of a node count together.

use std::sync::atomic::{AtomicU64, AtomicUsize};

use parking_lot::Mutex;

use crate::{
    delivery::memory::Budgets,
    observe::{counts::Durations, rows::TransportCounts},
};

/// The counters of the transport.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    counts: Mutex<TransportCounts>,
    /// Datagrams that the listener dropped without sending an answer.
    pub(crate) refused_datagrams: AtomicU64,
    /// Connections that this node closed because the peer had started too many syncs.
    pub(crate) sync_floods: AtomicU64,
    /// The connections of guests, which share the room for receiving.
    pub(in crate::transport) guest_connections: AtomicUsize,
    /// What the connections of guest certificates hold, and how many this node has closed for that.
    pub(in crate::transport) guest_memory: Mutex<GuestMemoryTotal>,
    pub(crate) guest_floods: AtomicU64,
    /// How long the handshake of each successful connection took.
    pub(crate) handshakes: Mutex<Durations>,
    /// The round-trip times of the health pings that peers answered.
    pub(crate) pings: Mutex<Durations>,
}

#[derive(Debug, Default)]
pub(in crate::transport) struct GuestMemoryTotal {
    /// What the connections hold beyond their free bytes, and how many hold any of that.
    pub(in crate::transport) bytes: usize,
    pub(in crate::transport) connections: usize,
    /// The most that `bytes` has been since the allocator last gave memory back.
    pub(in crate::transport) peak_bytes: usize,
}

impl Counters {
    /// Returns the current values of the counters for the public API.
    pub(crate) fn counts(&self, budgets: &Budgets) -> TransportCounts {
        TransportCounts {
            buffered_bytes: budgets.queued.used() as u64,
            unread_bytes: budgets.unread.used() as u64,
            unread_budget_bytes: budgets.unread.limit() as u64,
            ..*self.counts.lock()
        }
    }

    /// Returns true, once, if guests have freed half a budget for receiving since their peak.
    pub(crate) fn have_guests_freed_much(&self, budgets: &Budgets) -> bool {
        let mut memory = self.guest_memory.lock();
        if memory.peak_bytes - memory.bytes <= budgets.unread.limit() / 2 {
            return false;
        }
        memory.peak_bytes = memory.bytes;
        true
    }

    /// Changes the counters. A lock is cheap enough here, because they count only rare events.
    pub(in crate::transport) fn count(&self, change: impl FnOnce(&mut TransportCounts)) {
        change(&mut self.counts.lock());
    }
}
