//! Chooses the congestion control of a connection by the distance of its peer.
//!
//! No controller of quiche suits all paths. BBR fills long paths, also under random loss. But its window follows the
//! shortest round trip, which on a LAN is less than the time for which the two ends hold a batch of packets. It then
//! gets half of the possible rate, and a tenth of a port that it shares with TCP. There, Reno does as well as TCP.
//!
//! quiche cannot change the controller of a connection, and the first connection to a seed comes before any other
//! traffic. So the dialler measures the round trip before its handshake, with a [`probe`] that every QUIC server
//! answers. It marks its connection id if the peer is on its LAN, and the acceptor follows that mark.

use std::{net::SocketAddr, time::Duration};

use quiche::CongestionControlAlgorithm;

use super::{MIN_DATAGRAM_BYTES, token::ID_BYTES};
use crate::sys::is_without;

/// A peer is on the LAN if it answers a probe within this time. That leaves room for two threads to wake up, and Reno
/// still fills a path of this length. It is also the longest that a probe delays a dial.
pub(super) const LAN_ROUND_TRIP: Duration = Duration::from_millis(5);

/// The first bytes of the connection id of a dialler whose peer is on its LAN. Earlier releases draw them at random.
const LAN_MARK: &[u8] = b"lan";

/// A version that RFC 9000 §15 reserves for causing a version negotiation.
const RESERVED_VERSION: u32 = 0x0a0a_0a0a;

/// The two bits with which every long header begins.
const LONG_HEADER: u8 = 0xc0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Distance {
    SameHost,
    Lan,
    /// Also if the distance is unknown, because BBR is slow on a LAN, but Reno can be useless on a long path.
    Far,
}

impl Distance {
    /// Returns the distance between two addresses, if it needs no probe.
    pub(super) fn known(local: SocketAddr, peer: SocketAddr) -> Option<Self> {
        let peer = peer.ip().to_canonical();
        let is_same_host = peer.is_loopback() || peer == local.ip().to_canonical();

        if is_without("bbr") {
            return Some(Self::SameHost);
        }
        if is_without("cubic") {
            return Some(Self::Far);
        }
        is_same_host.then_some(Self::SameHost)
    }

    /// Returns the distance that the dialler with this connection id has measured.
    pub(super) fn marked_in(id: &[u8]) -> Self {
        if id.starts_with(LAN_MARK) {
            Self::Lan
        } else {
            Self::Far
        }
    }

    /// Makes a random connection id tell the acceptor this distance.
    pub(super) fn mark(self, mut id: [u8; ID_BYTES]) -> [u8; ID_BYTES] {
        if self == Self::Lan {
            id[..LAN_MARK.len()].copy_from_slice(LAN_MARK);
        }
        id
    }

    /// Returns the congestion controller for this distance.
    ///
    /// quiche's CUBIC undoes a reduction of its window unless a fifth of the window was lost. That is the fastest way
    /// within one host, but on a switch it crowds TCP out.
    pub(super) fn controller(self) -> CongestionControlAlgorithm {
        match self {
            Self::SameHost => CongestionControlAlgorithm::CUBIC,
            Self::Lan => CongestionControlAlgorithm::Reno,
            Self::Far => CongestionControlAlgorithm::Bbr2Gcongestion,
        }
    }
}

/// Returns a datagram that a QUIC server answers at once with its list of versions, without keeping any state.
pub(super) fn probe(id: &[u8]) -> Vec<u8> {
    let mut datagram = vec![LONG_HEADER];
    datagram.extend(RESERVED_VERSION.to_be_bytes());
    datagram.extend(both_ids(id));
    datagram.resize(MIN_DATAGRAM_BYTES, 0);
    datagram
}

/// Returns true if `datagram` is a version negotiation that answers the probe with this id.
pub(super) fn is_answer(datagram: &[u8], id: &[u8]) -> bool {
    match datagram {
        [first, 0, 0, 0, 0, ids @ ..] => first & 0x80 != 0 && ids.starts_with(&both_ids(id)),
        _ => false,
    }
}

/// Returns the fields of a long header that have `id` as both its destination and its source.
fn both_ids(id: &[u8]) -> Vec<u8> {
    let length = u8::try_from(id.len()).expect("a connection id is short");
    [&[length], id, &[length], id].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quic_server_answers_a_probe_and_only_that_answer_counts() {
        let id = [7; ID_BYTES];
        let mut probe = probe(&id);
        let header = quiche::Header::from_slice(&mut probe, ID_BYTES).unwrap();
        assert!(!quiche::version_is_supported(header.version));

        let mut answer = [0; MIN_DATAGRAM_BYTES];
        let length = quiche::negotiate_version(&header.scid, &header.dcid, &mut answer).unwrap();
        assert!(is_answer(&answer[..length], &id));
        assert!(!is_answer(&answer[..length], &[8; ID_BYTES]));
        assert!(!is_answer(&probe, &id));
    }

    #[test]
    fn the_acceptor_reads_the_distance_from_the_id_of_the_dialler() {
        for distance in [Distance::Lan, Distance::Far] {
            assert_eq!(Distance::marked_in(&distance.mark([7; ID_BYTES])), distance);
        }
    }
}
