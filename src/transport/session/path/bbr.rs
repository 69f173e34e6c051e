//! Works around two faults of BBR in quiche 0.30, which show only on a connection with a past.
//!
//! **Small requests look like a narrow path.** BBR must know when the application has nothing more
//! to send. quiche notes that only while it builds a packet without data. This node piggybacks its
//! acknowledgements, and so builds no such packet. BBR would then end its startup at the rate of
//! the requests. So the session lets quiche try one in vain.
//!
//! **A narrow path stays narrow.** Every 10 s, BBR holds its rate until half of the path's capacity
//! is in flight (PROBE_RTT). But its window never falls below the initial one, so on a narrow path
//! that never happens (quiche issue 2698). So a session that sends at this floor without a break
//! rests for a round trip now and then.

use std::time::{Duration, Instant};

use crate::transport::quic::{INITIAL_WINDOW_PACKETS, Quic};

/// Room for the header of a packet and a few bytes, but not for an application datagram of this
/// size.
const TOO_SMALL_BYTES: usize = 64;

/// The time between two rests. BBR itself probes for more room this often. A rest costs one round
/// trip of this time.
const REST_INTERVAL: Duration = Duration::from_secs(2);

/// Tells quiche that the application has nothing more to send. quiche must have no packet left.
///
/// Returns the length of a packet in `buffer`, if quiche has built one all the same.
pub(super) fn note_app_limited(quic: &mut Quic, buffer: &mut [u8]) -> Option<usize> {
    // A waiting datagram makes quiche begin a packet. It does not fit, so the packet stays empty
    // and is dropped.
    if quic.dgram_send_queue_len() > 0 || quic.dgram_send(&[0; TOO_SMALL_BYTES]).is_err() {
        return None;
    }
    let sent = quic.send(&mut buffer[..TOO_SMALL_BYTES]);
    quic.dgram_purge_outgoing(|_| true);
    sent.ok().map(|(bytes, _)| bytes)
}

/// Decides when a session rests.
#[derive(Debug, Default)]
pub(crate) struct Rests {
    /// When the next rest begins, unless the session has a break before. `None` during a break.
    due_at: Option<Instant>,
    until: Option<Instant>,
}

impl Rests {
    /// Notes that something else than pacing has stopped the session.
    pub(crate) fn note_break(&mut self) {
        self.due_at = None;
    }

    /// Notes that the session has sent packets of at most `packet_bytes`. Returns the end of its
    /// rest, if it has one.
    pub(crate) fn note_sent(
        &mut self,
        quic: &Quic,
        packet_bytes: usize,
        now: Instant,
    ) -> Option<Instant> {
        if *self.due_at.get_or_insert(now + REST_INTERVAL) <= now {
            self.due_at = None;
            if let Some(path) = quic.path_stats().next()
                && path.cwnd <= INITIAL_WINDOW_PACKETS * packet_bytes
            {
                self.until = Some(now + path.rtt);
            }
        }
        self.until.filter(|until| now < *until)
    }
}
