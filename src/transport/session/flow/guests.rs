//! Gives a guest its part of the room for receiving, by
//! [the rule for guests](crate::schedule::buffers::guest_room).
//!
//! A member can have thousands of guests, and what they have given to QUIC cannot be called back.
//! So each has an [`Allowance`] from the handshake on, which this node renews at each measurement
//! of the [windows](super::windows). What exceeds it waits at the guest. So an honest guest stays
//! below the [hard limit](super::guest_memory).

use std::sync::{Arc, atomic::Ordering::Relaxed};

use crate::{
    delivery::stream::MAX_STREAMS,
    schedule::buffers::{self, GuestRoom, GuestStreams},
    transport::{
        common::{config::Config, counters::Counters},
        session::{Session, streams::incoming::Incoming},
    },
    wire::control::Allowance,
};

/// By how much the window of an unread byte stream grows once it is full.
const GROWTH_ON_DEMAND: usize = 4;

/// The connection of a guest, which counts as one until this is dropped.
#[derive(Debug)]
pub(super) struct Guest {
    /// Its streams at the last measurement, and how many have opened or got a reader since.
    streams: GuestStreams,
    changes: usize,
    room: GuestRoom,
    counters: Arc<Counters>,
}

impl Guest {
    fn new(counters: &Arc<Counters>) -> Self {
        counters.guest_connections.fetch_add(1, Relaxed);
        Self {
            streams: GuestStreams::default(),
            changes: 0,
            room: GuestRoom::default(),
            counters: Arc::clone(counters),
        }
    }

    pub(super) fn renew_room(&mut self, config: &Config) {
        self.room = buffers::guest_room(
            config.budgets.unread.limit(),
            self.used_bytes(config),
            self.counters.guest_connections.load(Relaxed),
            self.streams,
            config.stream_window as usize,
        );
    }

    /// Returns how much of the budget counts as used for guests. The hard limit also counts tiny
    /// pieces, and what connections have left behind.
    pub(super) fn used_bytes(&self, config: &Config) -> usize {
        let held = self.counters.guest_memory.lock().bytes;
        config.budgets.unread.used().max(held)
    }

    pub(super) fn allowance(&self) -> Allowance {
        Allowance {
            stream_window: self.room.stream_window as u64,
            unit_window: self.room.unit_window as u64,
            streams: self.room.streams.min(MAX_STREAMS) as u64,
        }
    }

    /// Returns the largest window for a stream of units. This node reads those of all guests at
    /// once, so all would earn a large window. Beyond the guest's room, only a unit that the budget
    /// already counts may grow, by half.
    pub(super) fn max_unit_window(&self, incoming: &Incoming) -> usize {
        if incoming.is_held_up() {
            return 0;
        }
        self.room.bytes.max(incoming.partial_bytes() / 2)
    }

    /// Returns true if the guest may soon wait for a new allowance.
    pub(super) fn is_due(&self) -> bool {
        self.changes >= buffers::changes_per_guest_room(self.streams)
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.counters.guest_connections.fetch_sub(1, Relaxed);
    }
}

impl Session {
    /// Notes that the peer is a guest, and returns the allowance for this node's HELLO.
    #[cold]
    pub(crate) fn allow_new_guest(&mut self) -> Allowance {
        let mut guest = Guest::new(&self.counters);
        guest.renew_room(&self.config);
        let allowance = guest.allowance();
        self.windows.guest = Some(guest);
        self.windows.first.allowance = allowance;
        allowance
    }

    /// Notes that the peer has opened a byte stream.
    pub(crate) fn note_new_stream(&mut self) {
        if let Some(guest) = &mut self.windows.guest {
            guest.changes += 1;
        }
    }

    /// Notes that the application has begun to read a byte stream. The guest may wait for that, so
    /// no packet need follow.
    pub(crate) fn note_first_read(&mut self) {
        let Some(guest) = &mut self.windows.guest else {
            return;
        };
        guest.changes += 1;
        if guest.is_due() {
            self.measure_unread();
        }
    }

    /// Counts the byte streams that a guest has opened. Returns what the waiting ones cost besides
    /// their bytes.
    pub(super) fn count_guest_streams(&mut self) -> usize {
        if self.windows.guest.is_none() {
            return 0;
        }

        let mut streams = GuestStreams::default();
        for (id, incoming) in self.incoming() {
            let byte_stream = self.outbox.byte_streams().get(id);
            let Some(byte_stream) = byte_stream.filter(|it| it.is_of_peer()) else {
                continue;
            };
            let is_used = byte_stream.moved_bytes() > 0 || incoming.has_readers();
            if is_used && self.unread_up_to(id, incoming, 1) == 0 {
                streams.served += 1;
            } else {
                streams.waiting += 1;
            }
        }

        let guest = self.windows.guest.as_mut().expect("it was found above");
        guest.streams = streams;
        guest.changes = 0;
        streams.waiting * buffers::STREAM_BYTES
    }

    /// Returns the window of a guest's stream whose reader does not keep up. It grows towards `max`
    /// only while the guest fills it, so that little is promised that the budget does not count.
    pub(super) fn window_on_demand(
        &self,
        id: u64,
        incoming: &Incoming,
        first: u64,
        max: usize,
    ) -> usize {
        let unread = self.unread_up_to(id, incoming, max);
        if (unread as u64) < first / 2 {
            return 0;
        }

        // A small step is not worth a frame, so a window just below `max` would stay there.
        let grown = unread * GROWTH_ON_DEMAND;
        if grown + max / 4 >= max { max } else { grown }
    }

    /// Returns the unread bytes of a stream, but may stop counting at `max`.
    fn unread_up_to(&self, id: u64, incoming: &Incoming, max: usize) -> usize {
        incoming.leftover.len() + self.quic.stream_readable_len(id, max)
    }
}
