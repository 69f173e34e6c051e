//! Detects that the path MTU has shrunk, so that large packets vanish in a *black hole* (RFC 8899
//! §4.3).
//!
//! If all packets vanish, QUIC's timeout fires, and the session probes the MTU again. But as long
//! as small packets get through, QUIC sees the losses in their acknowledgements and never times
//! out. It would then retransmit the data forever, in packets that are too large.
//!
//! quiche tells only how many packets and bytes were lost in total. So this module compares those
//! totals with the number of large packets that were sent meanwhile. Congestion and noise take a
//! small share of them, a black hole takes all. A packet counts as large if it has about the size
//! of those that were lost last. Smaller ones may well get through, for example where jumbo frames
//! have ended and ordinary ones still pass.

use crate::transport::common::config::MIN_DATAGRAM_BYTES;

/// The number of retransmissions whose fate is judged together. One lost retransmission proves
/// little.
const ROUNDS: u32 = 2;

/// The totals of a connection.
#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    large_sent: usize,
    lost: usize,
    lost_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct BlackHole {
    now: Totals,
    /// The totals at the loss with which the current observation began.
    first: Totals,
    /// The value of `large_sent` when the last round was counted.
    sent_at_round: usize,
    rounds: u32,
    /// The average size of the last large packets that were lost.
    lost_size: usize,
}

impl BlackHole {
    /// Notes that `bytes` were sent in datagrams of `segment` bytes.
    pub(crate) fn note_sent(&mut self, bytes: usize, segment: usize) {
        if segment > MIN_DATAGRAM_BYTES.max(self.lost_size * 7 / 8) {
            self.now.large_sent += bytes / segment;
        }
    }

    /// Takes quiche's totals of lost packets and bytes. Returns true if the path seems to drop
    /// large packets.
    pub(crate) fn note_losses(&mut self, lost: usize, lost_bytes: u64) -> bool {
        let newly_lost_bytes = lost_bytes.saturating_sub(self.now.lost_bytes);
        let newly_lost = lost.saturating_sub(self.now.lost);
        self.now.lost = lost;
        self.now.lost_bytes = lost_bytes;
        if newly_lost_bytes <= MIN_DATAGRAM_BYTES as u64 {
            return false;
        }
        self.lost_size = newly_lost_bytes as usize / newly_lost.max(1);

        // A round ends with the loss of a large packet. The losses of one burst count as one round.
        if self.now.large_sent == self.sent_at_round {
            return false;
        }

        self.sent_at_round = self.now.large_sent;
        self.rounds += 1;
        if self.rounds < ROUNDS {
            return false;
        }

        let sent = self.now.large_sent - self.first.large_sent;
        let lost = self.now.lost.saturating_sub(self.first.lost);
        self.first = self.now;
        self.rounds = 0;
        3 * lost >= 2 * sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: usize = 1_452;

    /// Sends `sent` large packets and loses one of `lost_bytes`, ten times. Returns after which
    /// losses the path was taken for a black hole.
    fn alarms(sent: usize, lost_bytes: usize) -> Vec<usize> {
        let mut detector = BlackHole::default();
        detector.note_sent(1_000 * LARGE, LARGE);
        let rounds = (1..=10).filter(|round| {
            detector.note_sent(sent * LARGE, LARGE);
            detector.note_losses(*round, (round * lost_bytes) as u64)
        });
        rounds.collect()
    }

    #[test]
    fn a_path_that_loses_every_large_packet_is_a_black_hole() {
        assert_eq!(alarms(1, LARGE).first(), Some(&4));
    }

    #[test]
    fn ordinary_packets_that_pass_do_not_hide_a_black_hole_for_jumbo_frames() {
        let mut detector = BlackHole::default();
        let is_noticed = (1..=6).any(|round| {
            detector.note_sent(8_972, 8_972);
            detector.note_sent(3 * 1_400, 1_400);
            detector.note_losses(round, round as u64 * 8_972)
        });
        assert!(is_noticed);
    }

    #[test]
    fn a_path_that_loses_some_large_packets_or_only_small_ones_is_none() {
        assert_eq!(alarms(5, LARGE), [] as [usize; 0]);
        assert_eq!(alarms(1, 100), [] as [usize; 0]);
    }
}
