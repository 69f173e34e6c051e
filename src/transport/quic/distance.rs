//! Chooses the congestion control and the largest packet of a connection by the distance of its
//! peer.
//!
//! No controller of quiche suits all paths. BBR fills long paths, also under random loss. But its
//! window follows the shortest round trip, which on a LAN is less than the time for which the two
//! ends hold a batch of packets. It then gets half of the possible rate, and a tenth of a port that
//! it shares with TCP. There, Reno does as well as TCP.
//!
//! quiche cannot change the controller of a connection, and the first connection to a seed comes
//! before any other traffic. So the dialler measures the round trip before its handshake, with a
//! [`probe`] that every QUIC server answers. It marks its connection id if the peer is on its LAN,
//! and the acceptor follows that mark.
//!
//! A probe can be lost or late. If the connection then shows that the peer is on the LAN, the
//! dialler replaces it. That dial needs no probe, so it cannot go wrong in the same way.
//!
//! The CPU time of a transfer follows the number of its packets. So packets to a near peer are as
//! large as the route allows, and QUIC finds out whether the path really carries them. A long path
//! hardly ever does.

use std::{net::SocketAddr, time::Duration};

use quiche::CongestionControlAlgorithm;

use super::{INITIAL_WINDOW_PACKETS, token::ID_BYTES};
use crate::{
    sys::is_without,
    transport::common::config::{Config, ETHERNET_DATAGRAM_BYTES, MIN_DATAGRAM_BYTES},
};

/// A peer is on the LAN if it answers a probe within this time. That leaves room for two threads to
/// wake up, and Reno still fills a path of this length. It is also the longest that a probe delays
/// a dial.
pub(in crate::transport) const LAN_ROUND_TRIP: Duration = Duration::from_millis(5);

/// The first bytes of the connection id of a dialler whose peer is on its LAN.
const LAN_MARK: &[u8] = b"lan";

/// A version that RFC 9000 §15 reserves for causing a version negotiation.
const RESERVED_VERSION: u32 = 0x0a0a_0a0a;

/// The two bits with which every long header begins.
const LONG_HEADER: u8 = 0xc0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::transport) enum Distance {
    SameHost,
    Lan,
    /// Also if the distance is unknown, because BBR is slow on a LAN, but Reno can be useless on a
    /// long path.
    Far,
}

impl Distance {
    /// Returns the distance between two addresses, if it needs no probe.
    pub(in crate::transport) fn known(local: SocketAddr, peer: SocketAddr) -> Option<Self> {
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
    pub(in crate::transport) fn marked_in(id: &[u8]) -> Self {
        if id.starts_with(LAN_MARK) {
            Self::Lan
        } else {
            Self::Far
        }
    }

    /// Makes a random connection id tell the acceptor this distance.
    pub(in crate::transport) fn mark(self, mut id: [u8; ID_BYTES]) -> [u8; ID_BYTES] {
        if self == Self::Lan {
            id[..LAN_MARK.len()].copy_from_slice(LAN_MARK);
        }
        id
    }

    /// Changes the settings for the next connection. `route_bytes` is the largest payload that the
    /// route to the peer carries, if the system has told it.
    pub(in crate::transport) fn adapt(
        self,
        quic: &mut quiche::Config,
        config: &Config,
        route_bytes: Option<usize>,
    ) {
        let packet_bytes = self.packet_bytes(config, route_bytes);
        quic.set_cc_algorithm(self.controller());
        quic.set_max_send_udp_payload_size(packet_bytes);

        // quiche counts the first window in packets, however large they turn out to be. Half as
        // many are a compromise between a long burst of large packets, and a small window on a path
        // that drops them.
        let mut window_packets = INITIAL_WINDOW_PACKETS;
        if packet_bytes > 2 * config.usual_packet_bytes() {
            window_packets /= 2;
        }
        quic.set_initial_congestion_window_packets(window_packets);
    }

    fn packet_bytes(self, config: &Config, route_bytes: Option<usize>) -> usize {
        let usual = config.usual_packet_bytes();
        let Some(route_bytes) = route_bytes else {
            return usual;
        };

        // The 20 bytes that IPv4 saves are not worth a search behind a tunnel.
        let has_jumbo_frames = route_bytes > ETHERNET_DATAGRAM_BYTES + 20;
        let mut max = usual;
        if has_jumbo_frames && self != Self::Far {
            max = config.max_packet_bytes();
        }
        route_bytes.clamp(MIN_DATAGRAM_BYTES, max)
    }

    /// Returns the congestion controller for this distance.
    ///
    /// quiche's CUBIC undoes a reduction of its window unless a fifth of the window was lost. That
    /// is the fastest way within one host, but on a switch it crowds TCP out.
    pub(in crate::transport) fn controller(self) -> CongestionControlAlgorithm {
        match self {
            Self::SameHost => CongestionControlAlgorithm::CUBIC,
            Self::Lan => CongestionControlAlgorithm::Reno,
            Self::Far => CongestionControlAlgorithm::Bbr2Gcongestion,
        }
    }
}

/// Returns a datagram that a QUIC server answers at once with its list of versions, without keeping
/// any state.
pub(in crate::transport) fn probe(id: &[u8]) -> Vec<u8> {
    let mut datagram = vec![LONG_HEADER];
    datagram.extend(RESERVED_VERSION.to_be_bytes());
    datagram.extend(both_ids(id));
    datagram.resize(MIN_DATAGRAM_BYTES, 0);
    datagram
}

/// Returns true if `datagram` is a version negotiation that answers the probe with this id.
pub(in crate::transport) fn is_answer(datagram: &[u8], id: &[u8]) -> bool {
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
    fn packets_are_large_only_to_a_near_peer_whose_route_carries_them() {
        let default = Config::default();
        let bytes = |distance: Distance, route| distance.packet_bytes(&default, route);
        assert_eq!(bytes(Distance::SameHost, Some(65_507)), 16_376);
        assert_eq!(bytes(Distance::Lan, Some(8_972)), 8_972);
        assert_eq!(bytes(Distance::Far, Some(8_972)), 1_452);
        assert_eq!(bytes(Distance::Lan, Some(1_472)), 1_452);
        assert_eq!(bytes(Distance::Lan, Some(1_392)), 1_392);
        assert_eq!(bytes(Distance::Lan, Some(548)), 1_200);
        assert_eq!(bytes(Distance::Lan, None), 1_452);
    }

    #[test]
    fn a_configured_size_holds_for_every_peer() {
        for max_datagram_bytes in [1_300, 1_452, 4_000] {
            let config = Config {
                max_datagram_bytes,
                ..Config::default()
            };
            for distance in [Distance::SameHost, Distance::Lan, Distance::Far] {
                for route in [Some(8_972), None] {
                    assert_eq!(distance.packet_bytes(&config, route), max_datagram_bytes);
                }
            }
        }
    }

    #[test]
    fn the_acceptor_reads_the_distance_from_the_id_of_the_dialler() {
        for distance in [Distance::Lan, Distance::Far] {
            assert_eq!(Distance::marked_in(&distance.mark([7; ID_BYTES])), distance);
        }
    }
}
