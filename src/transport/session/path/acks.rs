//! Decides when QUIC's acknowledgement of received packets leaves.
//!
//! An acknowledgement that travels alone costs a system call at both ends, and wakes a thread. So
//! it waits for up to [`ACK_AFTER`], and rides on the reply or on the next request. It does not
//! wait if the peer may need it:
//!
//! - **The packets brought nothing to read.** Then an earlier one is lost, or the peer probes the
//!   path.
//! - **More than [`LITTLE_BYTES`] have arrived,** and not as one complete message, request or
//!   reply. The peer may have filled its congestion window.
//!
//! Nor does it wait in vain. If the connection is idle, or the last acknowledgement found no data
//! to ride on, the next one leaves at once. Small messages are an exception, because their
//! [confirmation](crate::transport::session::streams::confirmations) follows anyway.

use std::time::{Duration, Instant};

use crate::transport::common::config::MIN_DATAGRAM_BYTES;

/// The longest time for which this node delays an acknowledgement. The peer expects an
/// acknowledgement within 25 ms (`max_ack_delay`, RFC 9000 §18.2). This node's delay is much
/// shorter, because its timer may fire late.
pub(crate) const ACK_AFTER: Duration = Duration::from_millis(8);

/// More bytes than this are probably a part of a large transfer, in which each acknowledgement
/// allows the peer to send more.
pub(crate) const LITTLE_BYTES: usize = 4 * 1_024;

/// The peer can send this much without an acknowledgement, and still has room for more. Its
/// congestion window never falls below two packets (RFC 9002 §7.2).
const MIN_WINDOW_BYTES: usize = 2 * MIN_DATAGRAM_BYTES - 200;

/// More than this is acknowledged at once even if it is one unit. It could fill the peer's send
/// buffer by itself.
const MAX_UNIT_BYTES: usize = 64 * 1_024;

/// What has arrived since the session last decided whether to send.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    #[default]
    Nothing,
    /// Packets without anything to read. They may be mere acknowledgements, which QUIC does not
    /// answer.
    Packets,
    Data,
}

#[derive(Debug, Default)]
pub(crate) struct Acks {
    pub(super) arrival: Arrival,
    /// The bytes that have arrived since this node last asked QUIC for packets.
    received_bytes: usize,
    /// The size of the message, request or reply with which those bytes end. 0 if they end within
    /// one.
    unit_bytes: usize,
    /// When all that is delayed must leave: QUIC's acknowledgement, confirmations of messages, or
    /// both.
    pub(crate) due_at: Option<Instant>,
    delays_ack: bool,
    delays_confirmations: bool,
    /// When an acknowledgement last left at once and alone.
    lone_at: Option<Instant>,
    /// True if the last delay was useless, because no data came to ride on.
    is_delay_useless: bool,
}

impl Acks {
    pub(crate) fn note_packets(&mut self, bytes: usize) {
        self.received_bytes += bytes;
        if self.arrival == Arrival::Nothing {
            self.arrival = Arrival::Packets;
        }
    }

    /// Notes that there is something to read.
    pub(crate) fn note_data(&mut self) {
        if self.arrival == Arrival::Packets {
            self.arrival = Arrival::Data;
        }
    }

    /// Notes that a stream ends, for now, with a complete unit of this size.
    pub(crate) fn note_unit(&mut self, bytes: usize) {
        self.unit_bytes = self.unit_bytes.max(bytes.min(MAX_UNIT_BYTES));
    }

    /// Returns true if so much has arrived that the peer may be waiting for room in its congestion
    /// window.
    pub(super) fn is_urgent(&self) -> bool {
        // The headers of packets add about a twentieth, and the peer's own acknowledgement a few
        // bytes.
        let unit_in_packets = self.unit_bytes + self.unit_bytes / 16 + 256;
        self.received_bytes > LITTLE_BYTES.max(unit_in_packets)
    }

    /// Returns true if what has arrived cannot have filled any congestion window.
    pub(super) fn is_tiny(&self) -> bool {
        self.received_bytes <= MIN_WINDOW_BYTES
    }

    pub(super) fn is_delay_useless(&self) -> bool {
        self.is_delay_useless
    }

    pub(crate) fn delay(&mut self, now: Instant) {
        self.delays_ack = true;
        self.due_at.get_or_insert(now + ACK_AFTER);
    }

    pub(crate) fn delay_confirmations(&mut self, now: Instant) {
        self.delays_confirmations = true;
        self.due_at.get_or_insert(now + ACK_AFTER);
    }

    pub(crate) fn note_confirmed(&mut self) {
        self.delays_confirmations = false;
        if !self.delays_ack {
            self.due_at = None;
        }
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.due_at.is_some_and(|at| now >= at)
    }

    /// Returns true if the delayed acknowledgement must leave now, although no data has come for
    /// it.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        let is_due = self.delays_ack && self.is_due(now);
        if is_due {
            self.is_delay_useless = true;
        }
        is_due
    }

    pub(super) fn note_lone(&mut self, now: Instant) {
        self.lone_at = Some(now);
    }

    /// Notes that this node sends data. If an acknowledgement rides on it, or could have, waiting
    /// pays again.
    pub(super) fn note_own_data(&mut self, arrival: Arrival, now: Instant) {
        let could_have_waited = self.lone_at.take().is_some_and(|at| now < at + ACK_AFTER);
        if arrival != Arrival::Nothing || self.delays_ack || could_have_waited {
            self.is_delay_useless = false;
        }
    }

    /// Notes that QUIC now builds packets, the first of which acknowledges everything.
    pub(crate) fn note_sent(&mut self) {
        self.delays_ack = false;
        if !self.delays_confirmations {
            self.due_at = None;
        }
        self.received_bytes = 0;
        self.unit_bytes = 0;
    }
}
