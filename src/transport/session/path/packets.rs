//! Lets QUIC build the outgoing packets of a connection, and chooses their size.
//! [`pace`](super::pace) decides when.

use std::time::Instant;

use super::{
    batch::{Batch, Sizes, gather},
    bbr,
    pace::next_pause,
};
use crate::transport::{
    common::config::{MAX_DATAGRAM_BYTES, MIN_DATAGRAM_BYTES},
    quic::token::ID_BYTES,
    session::{Phase, Refusal, Session},
};

/// An upper bound for the size of QUIC's own frames, such as those for flow control. If a packet
/// has more unused room than this, no such frame is waiting, because QUIC would have added it.
const ROOM_FOR_A_FRAME: usize = 64;

/// The minimum number of bytes that a packet adds to the data of a stream: the first byte, the
/// connection id, the packet number, the AEAD tag and the header of the frame.
const MIN_OVERHEAD: usize = 1 + ID_BYTES + 1 + 16 + 4;

/// The number of bytes that a packet adds to an application datagram: the first byte, the peer's
/// connection id, the longest packet number, the AEAD tag (RFC 9000 §17.3), and the type and the
/// length of the frame (RFC 9221 §4).
const DATAGRAM_OVERHEAD: usize = 1 + ID_BYTES + 4 + 16 + 3;

/// The size of the largest application datagram that fits into one packet on every network path.
pub(crate) const MIN_ROOM_BYTES: usize = MIN_DATAGRAM_BYTES - DATAGRAM_OVERHEAD;

impl Session {
    /// Fills `buffer` with datagrams for one system call. `together` is true if the kernel can
    /// split the buffer into several datagrams (UDP segmentation offload, GSO).
    pub(crate) fn fill(&mut self, buffer: &mut [u8], together: bool, now: Instant) -> Batch {
        if self.path.probe.is_some()
            && let Some(bytes) = self.fill_probe(buffer, now)
        {
            return Batch::last(bytes);
        }
        if let Some(Refusal { code, .. }) = self.life.closing
            && self.quic.local_error().is_none()
        {
            if let Some(bytes) = self.fill_last_confirmations(buffer) {
                return Batch {
                    is_last: false,
                    ..Batch::last(bytes)
                };
            }
            self.close_quic(code);
        }

        if !self.is_closing()
            && let Some(bytes) = self.life.health.last_probe.fill(buffer, now)
        {
            return Batch {
                is_last: false,
                ..Batch::last(bytes)
            };
        }

        let mut sizes = self.packet_sizes();
        let is_searching = sizes.probe > sizes.full;
        let is_probe_held = is_searching && self.path.pace.probe_goes_last;
        if is_probe_held {
            sizes = Sizes::without_probe(sizes.full);
        }

        // QUIC probes only in a packet without an acknowledgement, and a probe must begin its
        // batch. So the first packet of a cycle leaves alone.
        let is_first = std::mem::take(&mut self.path.pace.is_first_batch);
        let together = together && !(is_searching && is_first);
        let is_paced = self.quic.gcongestion_enabled() == Some(true)
            && matches!(self.phase, Phase::InUse | Phase::Draining(_))
            && !self.is_closing();
        let mut paused_until = None;
        let quic = &mut self.quic;
        let idle_streams = self.path.pace.idle_streams;

        // `quic.send` can return no packet although data is waiting. This happens at most once for
        // each stream in quiche's send queue that has nothing to send, so the closure retries up to
        // `idle_streams` times. Errors need no handling: either there is nothing to send, or the
        // connection has failed and quiche stores the reason.
        let make = |room: &mut [u8]| {
            if paused_until.is_some() {
                return None;
            }

            let (bytes, _) = (0..=idle_streams).find_map(|_| quic.send(room).ok())?;
            if is_paced {
                paused_until = next_pause(quic, now);
            }

            Some(bytes)
        };
        let mut batch = gather(buffer, sizes, together, make);
        if is_probe_held && batch.bytes == 0 {
            self.path.pace.probe_goes_last = false;
            return self.fill(buffer, together, now);
        }
        if is_paced && batch.bytes == 0 {
            return self.end_sending(buffer);
        }
        if is_paced {
            let rest =
                self.path
                    .pace
                    .rests
                    .note_sent(&self.quic, self.config.usual_packet_bytes(), now);
            paused_until = paused_until.max(rest);
        }
        if paused_until.is_some() {
            self.path.pace.paused_until = paused_until;
            batch.is_last = true;
        }

        // Sets `is_last` early, to save a `quic.send` that would return nothing. If `lone_bytes` is
        // set, QUIC had just one chunk of that size to send. So QUIC has nothing left if the packet
        // is long enough to contain the chunk, but is not full. BBR needs the last call.
        if let Some(lone) = self.path.pace.lone_bytes.take()
            && !is_paced
            && !is_searching
            && batch.bytes >= lone + MIN_OVERHEAD
            && batch.bytes + ROOM_FOR_A_FRAME < sizes.full
        {
            batch.is_last = true;
        }

        // A larger datagram tests the path MTU, and may never arrive.
        if batch.segment <= sizes.full {
            self.life
                .health
                .last_probe
                .note_sent(&buffer[..batch.segment], now);
        }
        self.path.black_hole.note_sent(batch.bytes, batch.segment);
        batch
    }

    fn packet_sizes(&self) -> Sizes {
        if let Some(bytes) = self.quic.pmtu() {
            return Sizes::without_probe(bytes);
        }
        // A connection that no application uses needs no large packets, so it does not search for
        // the path MTU.
        if self.path.pace.app_sent_at.is_none() {
            return Sizes::without_probe(MIN_DATAGRAM_BYTES);
        }

        let Some(path) = self.quic.path_stats().next() else {
            return Sizes::without_probe(MIN_DATAGRAM_BYTES);
        };

        // Until its search ends, quiche trusts a size that has passed once. If the path has shrunk
        // since, only a smaller packet gets the acknowledgement that lets the search go on.
        if path.pmtu > MIN_DATAGRAM_BYTES && self.life.health.is_timeout_unanswered(&path) {
            return Sizes::without_probe(MIN_DATAGRAM_BYTES);
        }
        Sizes {
            full: path.pmtu,
            probe: MAX_DATAGRAM_BYTES,
        }
    }

    /// Handles that BBR has no further packet, although pacing would allow one.
    fn end_sending(&mut self, buffer: &mut [u8]) -> Batch {
        self.path.pace.rests.note_break();
        self.path.pace.lone_bytes = None;
        if self.outbox.has_work() || self.outbox.has_stalled() {
            return Batch::last(0);
        }
        Batch::last(bbr::note_app_limited(&mut self.quic, buffer).unwrap_or(0))
    }

    /// Updates the maximum size of application datagrams when QUIC has discovered the path MTU.
    pub(crate) fn note_path_size(&mut self) {
        let Some(size) = self.quic.pmtu() else {
            return;
        };

        // A program that works within one host must not find its datagrams too large between two.
        let size = size.clamp(MIN_DATAGRAM_BYTES, self.config.usual_packet_bytes());
        let max = size - DATAGRAM_OVERHEAD;
        if max == self.outbox.max_datagram_bytes() {
            return;
        }

        self.outbox.set_max_datagram_bytes(max);
        // Removes the application datagrams that no longer fit into a packet. QUIC would never send
        // them, and they would block all later ones.
        let before = self.quic.dgram_send_queue_len();
        self.quic
            .dgram_purge_outgoing(|datagram| datagram.len() > max);
        let lost = before.saturating_sub(self.quic.dgram_send_queue_len()) as u64;
        self.count(|counts| counts.datagrams_dropped += lost);
        self.path.pace.must_send = true;
    }
}
