//! One direction between two hosts, and its faults.

use std::time::{Duration, Instant};

use crate::chaos::packet;

/// The maximum time that a packet waits because of [`Condition::bytes_per_second`]. If it would
/// have to wait longer, the switch drops it.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(200);

/// The faults of a link. By default, there are none.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::chaos) struct Condition {
    /// Drops everything.
    pub(super) is_cut: bool,
    /// Drops all datagrams from or to this UDP port.
    pub(super) blocked_port: Option<u16>,
    /// Silently drops IP packets that are larger than this.
    pub(in crate::chaos) max_bytes: Option<usize>,
    pub(in crate::chaos) loss_percent: u64,
    pub(in crate::chaos) duplicate_percent: u64,
    /// The percentage of datagrams that are held back, so that others overtake them.
    pub(in crate::chaos) reorder_percent: u64,
    /// The percentage of datagrams in which one byte of the payload is changed. No checksum reveals
    /// this.
    pub(in crate::chaos) corrupt_percent: u64,
    pub(in crate::chaos) delay: Duration,
    /// The maximum random delay in addition to `delay`.
    pub(in crate::chaos) jitter: Duration,
    /// The speed of the link. Packets wait if it is busy, and are dropped if they wait too long.
    pub(in crate::chaos) bytes_per_second: Option<u64>,
}

impl Condition {
    /// Returns whether the link drops every packet like this one.
    pub(super) fn blocks(&self, packet: &[u8]) -> bool {
        self.is_cut
            || self
                .blocked_port
                .is_some_and(|port| packet::has_port(packet, port))
            || self.max_bytes.is_some_and(|max| packet.len() > max)
    }
}

#[derive(Clone, Default)]
pub(super) struct Link {
    pub(super) condition: Condition,
    /// The time when a slow link will have sent all packets that wait for it.
    free_at: Option<Instant>,
}

impl Link {
    /// Returns how long a packet must wait for a slow link, or `None` if the queue is too long.
    pub(super) fn enqueue(&mut self, bytes: usize, now: Instant) -> Option<Duration> {
        let Some(rate) = self.condition.bytes_per_second else {
            return Some(Duration::ZERO);
        };

        let begins = self.free_at.map_or(now, |free_at| free_at.max(now));
        let queue_time = begins - now;
        if queue_time > MAX_QUEUE_TIME {
            return None;
        }

        self.free_at = Some(begins + Duration::from_secs_f64(bytes as f64 / rate as f64));
        Some(queue_time)
    }
}
