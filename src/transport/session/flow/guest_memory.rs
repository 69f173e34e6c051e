//! Bounds the memory that the holders of guest certificates can make this node use.
//!
//! [Windows](super::windows) rely on the peer, and do not count what quiche
//! [keeps](crate::transport::quic::kept) besides readable bytes. So this node notes each piece that
//! such a guest sends, until that piece is read. It adds the streams, the units that are
//! unfinished, and the packets that the guest has not acknowledged.
//!
//! All these connections share one limit. Above it, each that holds more than an equal share is
//! closed: when its next bytes arrive, or at its next health ping. Its unread bytes are dropped.
//! Until then, the others can overdraw the limit only by an eighth.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use crate::{
    schedule::buffers::STREAM_BYTES,
    transport::{common::counters::Counters, quic::kept, session::Session},
    wire::close::CloseCode,
};

/// The limit, in budgets for receiving. Guests that keep to their [allowance](super::guests) stay
/// below it.
const MAX_BUDGETS: usize = 2;

/// The part of the limit by which the connections within their share can exceed it.
const OVERDRAFT_PART: usize = 8;

/// What quiche needs for a piece besides its bytes, and what this module needs to note it.
const PIECE_BYTES: usize = 224;

/// What quiche keeps about a packet that it has sent, even if that has only an acknowledgement.
const SENT_PACKET_BYTES: usize = 256;

/// A STREAM frame can be as short as this.
const MIN_FRAME_BYTES: usize = 4;

/// A connection may always hold this much. It is also the least that arrives between two counts.
const FREE_BYTES: usize = 64 << 10;

/// A count visits every piece. So the next one waits until they could have changed by this part.
const COUNT_AFTER_PART: usize = 16;

/// What the connection of one guest holds.
pub(crate) struct GuestMemory {
    streams: BTreeMap<u64, Unread>,
    /// The most that the packets can cost whose frames are unknown. That is never given back.
    unknown_bytes: usize,
    /// The highest packet number that the guest has acknowledged.
    acknowledged: u64,
    /// The result of the last count, and the cost of what has arrived or left since.
    counted_bytes: usize,
    changed_bytes: usize,
    counters: Arc<Counters>,
}

#[derive(Default)]
struct Unread {
    /// The end and the cost of each piece.
    pieces: Vec<(u64, usize)>,
    /// The bytes that the session has dropped, which the stream's progress does not count.
    discarded_bytes: u64,
}

impl GuestMemory {
    pub(crate) fn new(counters: &Arc<Counters>) -> Box<Self> {
        Box::new(Self {
            streams: BTreeMap::new(),
            unknown_bytes: 0,
            acknowledged: 0,
            counted_bytes: 0,
            changed_bytes: 0,
            counters: Arc::clone(counters),
        })
    }

    pub(crate) fn note_discarded(&mut self, id: u64, bytes: usize) {
        self.streams.entry(id).or_default().discarded_bytes += bytes as u64;
        self.changed_bytes += bytes;
    }

    fn note_packet(&mut self, packet: &[u8]) {
        // This node may answer each packet.
        self.changed_bytes += SENT_PACKET_BYTES;
        let acknowledged = kept::for_each_piece(packet, |piece| {
            let unread = self.streams.entry(piece.stream).or_insert_with(|| {
                self.changed_bytes += STREAM_BYTES;
                Unread::default()
            });
            if piece.end > 0 {
                let cost = piece.bytes + PIECE_BYTES;
                unread.pieces.push((piece.end, cost));
                self.changed_bytes += cost;
            }
        });

        match acknowledged {
            Some(number) => self.acknowledged = self.acknowledged.max(number),
            None => {
                let cost = packet.len() / MIN_FRAME_BYTES * (PIECE_BYTES + STREAM_BYTES);
                self.unknown_bytes = self.unknown_bytes.saturating_add(cost);
                self.changed_bytes += cost;
            }
        }
    }

    /// Publishes a count. Returns what all guests hold beyond their free bytes, and how many do.
    fn set(&mut self, bytes: usize) -> (usize, usize) {
        let before = std::mem::replace(&mut self.counted_bytes, bytes);
        self.changed_bytes = 0;

        let mut all = self.counters.guest_memory.lock();
        if before > FREE_BYTES {
            all.bytes -= before - FREE_BYTES;
            all.connections -= 1;
        }
        if bytes > FREE_BYTES {
            all.bytes += bytes - FREE_BYTES;
            all.connections += 1;
        }
        all.peak_bytes = all.peak_bytes.max(all.bytes);
        (all.bytes, all.connections)
    }
}

impl Drop for GuestMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Session {
    /// Gives quiche a datagram of a guest, and notes what it may keep of that.
    #[cold]
    pub(crate) fn receive_from_guest(&mut self, datagram: &mut [u8], info: quiche::RecvInfo) {
        if self.is_closing() {
            return;
        }
        let received = self.quic.stats().recv;
        let _ = self.quic.recv(datagram, info);
        // Anybody can send a datagram that quiche drops.
        if self.quic.stats().recv == received {
            return;
        }

        let memory = self
            .guest_memory
            .as_mut()
            .expect("the peer is such a guest");
        memory.note_packet(datagram);
        self.limit_guest_memory_if_due();
    }

    /// Notes that an application has got these bytes. Other guests must not be closed for them.
    pub(crate) fn note_freed(&mut self, bytes: usize) {
        if let Some(memory) = &mut self.guest_memory {
            memory.changed_bytes += bytes;
        }
    }

    pub(crate) fn limit_guest_memory_if_due(&mut self) {
        if let Some(memory) = &self.guest_memory
            && memory.changed_bytes > FREE_BYTES.max(memory.counted_bytes / COUNT_AFTER_PART)
        {
            self.limit_guest_memory();
        }
    }

    /// Counts what a guest's connection holds, and closes it if that is too much.
    #[cold]
    pub(crate) fn limit_guest_memory(&mut self) {
        let Some(mut memory) = self.guest_memory.take() else {
            return;
        };

        let unacknowledged = (self.quic.stats().sent as u64).saturating_sub(memory.acknowledged);
        let mut bytes = memory.unknown_bytes + unacknowledged as usize * SENT_PACKET_BYTES;
        memory.streams.retain(|id, unread| {
            if let Err(quiche::Error::InvalidStreamState(_)) = self.quic.stream_capacity(*id) {
                return false;
            }
            if self.quic.stream_finished(*id) {
                unread.pieces.clear();
            }
            let taken = self
                .incoming_at(*id)
                .map_or(0, |it| it.progress.taken_bytes);
            let read = taken + unread.discarded_bytes;
            unread.pieces.retain(|(end, _)| *end > read);
            unread.pieces.shrink_to(2 * unread.pieces.len());
            bytes += STREAM_BYTES + unread.pieces.iter().map(|(_, cost)| cost).sum::<usize>();
            true
        });
        for (_, stream) in self.incoming() {
            bytes += stream.partial_bytes();
        }

        let (all_bytes, connections) = memory.set(bytes);
        self.guest_memory = Some(memory);
        let limit = self
            .config
            .budgets
            .unread
            .limit()
            .saturating_mul(MAX_BUDGETS);
        if is_too_much(bytes, all_bytes, connections, limit) && !self.is_over() {
            self.counters.guest_floods.fetch_add(1, Relaxed);
            self.close(CloseCode::HOLDS_TOO_MUCH);
        }
    }

    /// Drops the unread bytes of a connection that has ended as a flood. Its streams in an inbox
    /// would keep them, and all other guests would be closed too.
    #[cold]
    pub(crate) fn drop_flood(&mut self) {
        let Some(memory) = &mut self.guest_memory else {
            return;
        };
        for (id, unread) in &mut memory.streams {
            let _ = self.quic.stream_shutdown(*id, quiche::Shutdown::Read, 0);
            unread.pieces = Vec::new();
        }
        for incoming in self.inbound.streams.values_mut().flatten() {
            incoming.cut_off();
        }
    }
}

/// Returns true if a connection with `bytes` must end. It is one of the `connections` that hold
/// `all_bytes`, unless its bytes are free.
fn is_too_much(bytes: usize, all_bytes: usize, connections: usize, limit: usize) -> bool {
    if bytes <= FREE_BYTES || all_bytes <= limit {
        return false;
    }
    bytes - FREE_BYTES > limit / connections || all_bytes - limit > limit / OVERDRAFT_PART
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn above_the_limit_only_a_large_share_ends_a_connection_until_the_overdraft_is_used() {
        const MIB: usize = 1 << 20;
        let ends = |bytes, all| is_too_much(bytes, all * MIB, 4, 80 * MIB);
        assert!(!ends(79 * MIB, 80));
        assert!(ends(21 * MIB, 81));
        assert!(!ends(20 * MIB, 90));
        assert!(ends(MIB, 91));
        assert!(!ends(FREE_BYTES, 1_000));
    }
}
