//! Decides when a connection lets QUIC build outgoing packets, and how large they are.
//!
//! **Acknowledgements.** QUIC can send an acknowledgement and data in the same packet. So if only a few bytes have
//! arrived ([`LITTLE_BYTES`]), the session delays the acknowledgement for up to [`ACK_AFTER`]. This node probably sends
//! a reply or its next request within this time, and the acknowledgement is piggybacked on it. In two cases, the
//! session does not delay the acknowledgement:
//!
//! - The connection is idle.
//! - The previous acknowledgement could not share a packet with data, because this node had no data to send
//!   within [`ACK_AFTER`]. Another delay would probably be useless, too.
//!
//! **Pacing.** BBR names a time for each packet, so that bursts do not overflow the queue of a router. No timer is
//! precise enough for single packets. So the session sends what is due within [`SEND_AHEAD`], and then pauses until a
//! quarter of that lead is used up.

use std::time::{Duration, Instant};

use super::{
    Phase, Refusal, Session,
    bbr::{self, Rests},
};
use crate::{
    sys::udp::{MAX_BATCH_BYTES, MAX_SEGMENTS},
    transport::{MIN_DATAGRAM_BYTES, quic::Quic, token::ID_BYTES},
};

/// The longest time for which this node delays an acknowledgement. The peer expects an acknowledgement within 25 ms
/// (`max_ack_delay`, RFC 9000 §18.2). This node's delay is much shorter, because its timer may fire late.
const ACK_AFTER: Duration = Duration::from_millis(8);

/// If more bytes than this have arrived, this node acknowledges them immediately. The bytes are probably a
/// part of a large transfer, in which each acknowledgement allows the peer to send more.
pub(crate) const LITTLE_BYTES: usize = 4 * 1_024;

/// How early a paced packet may leave. The lead absorbs a late wake-up, because quiche never makes up for lost time. It
/// is also the longest burst, which the queue of the bottleneck must hold.
pub(super) const SEND_AHEAD: Duration = Duration::from_millis(1);

/// After a write of more than `MUCH_BYTES`, QUIC may hold data back until acknowledgements arrive.
/// So for the next `AFTER_MUCH`, every turn asks QUIC for packets to send.
const MUCH_BYTES: usize = 8 * 1_024;
const AFTER_MUCH: Duration = Duration::from_millis(100);

/// How many streams with nothing to send a turn skips when there was no loss lately. To try once for each of a thousand
/// open streams would cost more than the rest of the turn. If more are left, the next turn goes on.
const LATE_IDLE_STREAMS: usize = 32;

/// An upper bound for the size of QUIC's own frames, such as those for flow control. If a packet
/// has more unused room than this, no such frame is waiting, because QUIC would have added it.
const ROOM_FOR_A_FRAME: usize = 64;

/// An upper bound for the size of an ACK frame, unless many packets were lost.
const ACK_BYTES: usize = 40;

/// The minimum number of bytes that a packet adds to the data of a stream: the first byte, the connection id, the
/// packet number, the AEAD tag and the header of the frame.
const MIN_OVERHEAD: usize = 1 + ID_BYTES + 1 + 16 + 4;

/// How long this node must go without sending application data before a connection can count as idle.
const IDLE_AFTER: Duration = Duration::from_millis(200);

/// A send that follows the previous one within this time is part of a *burst*: more data will probably follow. The
/// application's thread can then wake the worker, and leave the sending to it. The value is about the time that waking
/// the worker takes.
const BURST: Duration = Duration::from_micros(30);

/// The number of bytes that a packet adds to an application datagram: the first byte, the peer's connection id, the
/// longest packet number, the AEAD tag (RFC 9000 §17.3), and the type and the length of the frame (RFC 9221 §4).
const DATAGRAM_OVERHEAD: usize = 1 + ID_BYTES + 4 + 16 + 3;

/// The size of the largest application datagram that fits into one packet on every network path.
pub(crate) const MIN_ROOM_BYTES: usize = MIN_DATAGRAM_BYTES - DATAGRAM_OVERHEAD;

/// Decides when the session asks QUIC for outgoing packets. For this purpose, it tracks delayed
/// acknowledgements, recent writes and packet losses.
#[derive(Default)]
pub(crate) struct Pace {
    /// True if QUIC may have packets to send, even if there is no new data.
    pub(crate) must_send: bool,
    /// True if datagrams have arrived since the last call of `write`. The peer may then expect an acknowledgement.
    pub(super) has_received: bool,
    /// The bytes that have arrived since this node last asked QUIC for packets.
    received_bytes: usize,
    /// Until this time, pacing allows no packets.
    pub(crate) paused_until: Option<Instant>,
    /// When this node must send a delayed acknowledgement. `None` if no acknowledgement is delayed.
    pub(super) ack_due: Option<Instant>,
    /// When this node last sent an ACK-only packet.
    lone_ack_at: Option<Instant>,
    /// True if delaying the previous ACK was useless: for [`ACK_AFTER`], this node had no data to send
    /// in the same packet. That would probably happen again, so this node sends the next ACK at once.
    acks_at_once: bool,
    wrote_much_at: Option<Instant>,
    /// When this node last sent application data.
    pub(super) app_sent_at: Option<Instant>,
    /// The number of packets that QUIC has declared lost, plus the number that it has retransmitted.
    repairs: usize,
    /// How many times `fill` calls quiche's `send` again if it returns no packet. After a packet loss,
    /// `send` can stop at a stream that has no data, although other streams have data. This happens at
    /// most once per stream, and once per repair. So this is 0 before the first loss.
    idle_streams: usize,
    /// The repairs since the last pause of [`AFTER_MUCH`] without any.
    recent_repairs: usize,
    repaired_at: Option<Instant>,
    /// The size of QUIC's unsent data, if that data is a single datagram or stream chunk. If the next
    /// packet is long enough to hold this data, `fill` can skip a last, useless call of `quic.send`.
    lone_bytes: Option<usize>,
    /// True if QUIC has ever declared a packet lost. After a loss, even a packet with only an ACK can
    /// be long. So `fill` can no longer tell from a packet's length whether it carries data.
    has_lost: bool,
    pub(super) rests: Rests,
}

impl Pace {
    /// Notes that `bytes` have arrived together, in datagrams of `segment` bytes.
    pub(super) fn note_received(&mut self, bytes: usize, segment: usize) {
        self.has_received = true;
        self.received_bytes += bytes;
        if self.received_bytes > LITTLE_BYTES || bytes > 2 * segment {
            self.must_send = true;
        }
    }

    /// This node delays an ACK for up to `ACK_AFTER`, so that it can share a packet with data. If that
    /// time is over, this function makes the current turn send the ACK, even without data.
    pub(crate) fn on_time(&mut self, now: Instant) {
        if self.ack_due.is_some_and(|due| now >= due) {
            self.acks_at_once = true;
            self.must_send = true;
        }
    }

    /// Notes that QUIC may need several packets for its unsent data. During the next [`AFTER_MUCH`],
    /// every turn asks QUIC for packets to send.
    pub(crate) fn expect_more(&mut self, now: Instant) {
        self.wrote_much_at = Some(now);
    }

    /// Notes QUIC's counts of lost and retransmitted packets. `streams` is the number of incoming and
    /// outgoing streams. After a loss, quiche's `send` can fail once per stream although data is
    /// waiting, so `fill` must retry.
    pub(crate) fn note_repairs(&mut self, stats: &quiche::Stats, streams: usize, now: Instant) {
        let repairs = stats.lost + stats.retrans;
        if self
            .repaired_at
            .take_if(|at| now >= *at + AFTER_MUCH)
            .is_some()
        {
            self.recent_repairs = 0;
        }
        if repairs != self.repairs {
            self.recent_repairs += repairs - self.repairs;
            self.repairs = repairs;
            self.repaired_at = Some(now);
            // QUIC may need several packets to retransmit all lost data.
            self.expect_more(now);
        }
        if repairs > 0 {
            self.idle_streams = streams.min(LATE_IDLE_STREAMS + self.recent_repairs);
        }
        self.has_lost = stats.lost > 0;
    }

    fn is_after_much(&self, now: Instant) -> bool {
        self.wrote_much_at.is_some_and(|at| now < at + AFTER_MUCH)
    }
}

impl Session {
    /// Returns true if the connection is idle. The timers of an idle connection may fire a little late, so that the
    /// timer thread can handle several connections in one wake-up. An idle connection meets these conditions:
    ///
    /// - It is in the phase `InUse`, and this node has sent no application data for [`IDLE_AFTER`].
    /// - Nothing suggests that packets were lost, that the peer is gone, or that the connection ends.
    /// - The configured ping interval is at least five times as long as [`IDLE_AFTER`].
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        let is_slow = self.config.ping_interval >= 5 * IDLE_AFTER;
        let is_silent = self
            .pace
            .app_sent_at
            .is_none_or(|at| now >= at + IDLE_AFTER);
        let is_calm = !self.pace.is_after_much(now) && !self.health.is_in_doubt();
        self.phase == Phase::InUse && is_slow && is_silent && is_calm && self.closing.is_none()
    }

    /// Returns true if this node has just sent application data, and nothing has arrived from the peer since then.
    pub(crate) fn is_in_burst(&self, now: Instant) -> bool {
        self.pace
            .app_sent_at
            .is_some_and(|at| at > self.health.heard_at && now < at + BURST)
    }

    /// Gives QUIC the data that waits to be sent, and notes whether QUIC may now have packets to send.
    pub(crate) fn write(&mut self, now: Instant) {
        let has_received = std::mem::take(&mut self.pace.has_received);
        if self.pace.paused_until.is_some() && !self.end_pause(has_received, now) {
            return;
        }
        if self.outbox.has_stalled() {
            self.outbox.resume_writable(&mut self.quic);
        }

        let is_used = matches!(self.phase, Phase::InUse | Phase::Draining);
        let is_quiet = is_used && !self.pace.is_after_much(now);
        if self.outbox.has_work() {
            // An acknowledgement leaves with this data, or could have if it had waited. So waiting pays again.
            let could_have_waited = self
                .pace
                .lone_ack_at
                .take()
                .is_some_and(|at| now < at + ACK_AFTER);
            if has_received || self.pace.ack_due.is_some() || could_have_waited {
                self.pace.acks_at_once = false;
            }
        } else if is_quiet && !self.pace.must_send && !self.is_closing() {
            if !has_received {
                return;
            }

            if !self.pace.acks_at_once && !self.is_idle(now) {
                self.pace.ack_due.get_or_insert(now + ACK_AFTER);
                return;
            }

            self.pace.lone_ack_at = Some(now);
        }

        if self.is_on_lan {
            self.outbox.send_buffer.follow_calls(now);
        }
        let written = self.outbox.write(&mut self.quic);
        if written.has_app_data {
            self.pace.app_sent_at = Some(now);
        }
        if written.lost_datagrams > 0 {
            self.count(|counts| counts.datagrams_dropped += written.lost_datagrams);
        }

        let is_lone =
            is_quiet && !self.pace.must_send && !self.pace.has_lost && written.pieces == 1;
        self.pace.lone_bytes = None;
        if is_lone && written.bytes > ACK_BYTES {
            self.pace.lone_bytes = Some(written.bytes);
        }

        self.pace.must_send = true;
        self.read_bytes = 0;
        if written.bytes > MUCH_BYTES {
            self.pace.expect_more(now);
        }
    }

    /// Ends the pause of pacing if its time is over. Returns false if the pause goes on.
    ///
    /// At a low rate, a pause can be longer than an acknowledgement may wait. It then ends early, for one packet.
    fn end_pause(&mut self, has_received: bool, now: Instant) -> bool {
        if has_received {
            self.pace.ack_due.get_or_insert(now + ACK_AFTER);
        }

        let is_due = [self.pace.paused_until, self.pace.ack_due]
            .into_iter()
            .flatten()
            .any(|at| at <= now);
        if !is_due && !self.is_closing() {
            return false;
        }

        self.pace.paused_until = None;
        self.pace.must_send = true;
        true
    }

    /// Returns the flag `Pace::must_send` and clears it. If the result is `true`, the caller must now send QUIC's
    /// packets, which also carry any delayed acknowledgement.
    pub(crate) fn must_send(&mut self) -> bool {
        if !self.pace.must_send || (self.pace.paused_until.is_some() && !self.is_closing()) {
            return false;
        }

        self.pace.must_send = false;
        self.pace.ack_due = None;
        self.pace.received_bytes = 0;
        true
    }

    /// Fills `buffer` with datagrams for one system call. `together` is true if the kernel can split the buffer into
    /// several datagrams (UDP segmentation offload, GSO).
    pub(crate) fn fill(&mut self, buffer: &mut [u8], together: bool, now: Instant) -> Batch {
        if self.probe.is_some()
            && let Some(bytes) = self.fill_probe(buffer, now)
        {
            return Batch::last(bytes);
        }
        if let Some(Refusal { code, .. }) = self.closing
            && self.quic.local_error().is_none()
        {
            self.close_quic(code);
        }

        // `size` is the size of a full datagram, normally the path MTU. While the path MTU is unknown:
        //
        // - Until this node sends application data, `size` is the minimum. This prevents MTU probes,
        //   which are not needed yet.
        // - After that, `size` is `None`, and QUIC probes the MTU. The datagrams then differ in size, so
        //   each needs its own system call.
        let size = match self.quic.pmtu() {
            None if self.pace.app_sent_at.is_none() => Some(MIN_DATAGRAM_BYTES),
            size => size,
        };

        let max = size.unwrap_or_else(|| self.config.max_packet_bytes());
        let together = together && size.is_some();
        let is_paced = self.quic.gcongestion_enabled() == Some(true)
            && matches!(self.phase, Phase::InUse | Phase::Draining)
            && !self.is_closing();
        let mut paused_until = None;
        let quic = &mut self.quic;
        let idle_streams = self.pace.idle_streams;

        // `quic.send` can return no packet although data is waiting. This happens at most once for each
        // stream in quiche's send queue that has nothing to send, so the closure retries up to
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
        let mut batch = gather(buffer, max, together, make);
        if is_paced && batch.bytes == 0 {
            return self.end_sending(buffer);
        }
        if is_paced {
            let rest = self
                .pace
                .rests
                .note_sent(&self.quic, self.config.max_packet_bytes(), now);
            paused_until = paused_until.max(rest);
        }
        if paused_until.is_some() {
            self.pace.paused_until = paused_until;
            batch.is_last = true;
        }

        // Sets `is_last` early, to save a `quic.send` that would return nothing. If `lone_bytes` is
        // set, QUIC had just one chunk of that size to send. So QUIC has nothing left if the packet is
        // long enough to contain the chunk, but is not full. BBR needs the last call.
        if let Some(lone) = self.pace.lone_bytes.take()
            && !is_paced
            && size.is_some()
            && batch.bytes >= lone + MIN_OVERHEAD
            && batch.bytes + ROOM_FOR_A_FRAME < max
        {
            batch.is_last = true;
        }

        self.black_hole.note_sent(batch.bytes, batch.segment);
        if batch.bytes > MUCH_BYTES {
            self.pace.expect_more(now);
        }
        batch
    }

    /// Handles that BBR has no further packet, although pacing would allow one.
    fn end_sending(&mut self, buffer: &mut [u8]) -> Batch {
        self.pace.rests.note_break();
        self.pace.lone_bytes = None;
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

        let max = size.max(MIN_DATAGRAM_BYTES) - DATAGRAM_OVERHEAD;
        if max == self.outbox.max_datagram {
            return;
        }

        self.outbox.max_datagram = max;
        // Removes the application datagrams that no longer fit into a packet. QUIC would never send them, and
        // they would block all later ones.
        let before = self.quic.dgram_send_queue_len();
        self.quic
            .dgram_purge_outgoing(|datagram| datagram.len() > max);
        let lost = before.saturating_sub(self.quic.dgram_send_queue_len()) as u64;
        self.count(|counts| counts.datagrams_dropped += lost);
        self.pace.must_send = true;
    }
}

/// Returns until when the session must pause, or `None` if the next packet may leave now.
fn next_pause(quic: &Quic, now: Instant) -> Option<Instant> {
    let release = quic.get_next_release_time()?.time(now + SEND_AHEAD)?;
    Some(release - SEND_AHEAD * 3 / 4)
}

/// The datagrams that one system call sends. Each datagram has `segment` bytes, but the last one may be
/// shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) bytes: usize,
    pub(crate) segment: usize,
    /// True if QUIC has nothing more to send, or pacing allows no more now.
    pub(crate) is_last: bool,
}

impl Batch {
    /// Returns a batch of at most one datagram, after which nothing follows.
    fn last(bytes: usize) -> Self {
        Self {
            bytes,
            segment: bytes,
            is_last: true,
        }
    }
}

/// Fills `buffer` with a batch of datagrams. Each call of `make` writes one datagram into a slice
/// of `max` bytes. The kernel later splits the buffer after every `max` bytes (GSO), so a shorter
/// datagram ends the batch.
///
/// The batch is empty if `make` has nothing to write. If `together` is false, the batch has at most
/// one datagram.
pub(crate) fn gather(
    buffer: &mut [u8],
    max: usize,
    together: bool,
    mut make: impl FnMut(&mut [u8]) -> Option<usize>,
) -> Batch {
    let mut bytes = 0;
    for _ in 0..MAX_SEGMENTS {
        if bytes + max > buffer.len().min(MAX_BATCH_BYTES) {
            break;
        }

        let Some(made @ 1..) = make(&mut buffer[bytes..bytes + max]) else {
            break;
        };

        bytes += made;
        if made < max || !together {
            break;
        }
    }

    let segment = max.min(bytes);
    Batch {
        bytes,
        segment,
        is_last: bytes == 0,
    }
}
