//! Lets streams go on soon after a long outage.
//!
//! If the congestion window is full, quiche sends only when its probe timeout expires, and it
//! doubles that timeout without a limit. After a minute of outage, it can be silent for another
//! minute. Nothing makes it probe earlier. So the session keeps the last probe, and sends the same
//! datagram again. The peer acknowledges the first copy that arrives, and drops the others.
//!
//! quiche takes that acknowledgement for a very long round trip, and needs some dozen more to
//! forget it. So only a node with [`keep_streams_for`](crate::transport::Config::keep_streams_for)
//! does this. On a path that has reordered packets, BBR detects losses only by time. Its window
//! then stays full for up to two such round trips.

use std::time::{Duration, Instant};

/// The copies are this many ping intervals apart. One that arrives is enough, and an outage can
/// last for minutes.
const INTERVALS_BETWEEN_COPIES: u32 = 3;

#[derive(Debug, Default)]
pub(crate) enum LastProbe {
    #[default]
    None,
    /// QUIC's timeout has expired, so its next datagram is the probe.
    Expected,
    Kept {
        datagram: Vec<u8>,
        sent_at: Instant,
    },
    Due(Vec<u8>),
}

impl LastProbe {
    pub(crate) fn note_sent(&mut self, datagram: &[u8], now: Instant) {
        if matches!(self, Self::Expected) && !datagram.is_empty() {
            *self = Self::Kept {
                datagram: datagram.to_vec(),
                sent_at: now,
            };
        }
    }

    pub(super) fn note_missed_ping(&mut self, interval: Duration, now: Instant) {
        if let Self::Kept { datagram, sent_at } = self
            && now >= *sent_at + INTERVALS_BETWEEN_COPIES * interval
        {
            *self = Self::Due(std::mem::take(datagram));
        }
    }

    /// Writes a copy into `buffer` if one is due, and returns its length.
    pub(crate) fn fill(&mut self, buffer: &mut [u8], now: Instant) -> Option<usize> {
        let Self::Due(datagram) = self else {
            return None;
        };

        let bytes = datagram.len();
        buffer[..bytes].copy_from_slice(datagram);
        *self = Self::Kept {
            datagram: std::mem::take(datagram),
            sent_at: now,
        };
        Some(bytes)
    }
}
