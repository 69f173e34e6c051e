//! Reads, damages and builds IPv4 packets (RFC 791) with UDP datagrams (RFC 768).

use std::net::{Ipv4Addr, SocketAddrV4};

use nodosum::unversioned::Rng;

/// The length of an IP header without options.
const IP_HEADER_BYTES: usize = 20;
const UDP_HEADER_BYTES: usize = 8;

/// Protocol numbers.
const ICMP: u8 = 1;
const UDP: u8 = 17;

/// Returns `None` if this is no IPv4 packet. The other functions take only packets that have a
/// destination.
pub(super) fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    if packet.len() < IP_HEADER_BYTES || packet[0] >> 4 != 4 {
        return None;
    }
    Some(Ipv4Addr::new(
        packet[16], packet[17], packet[18], packet[19],
    ))
}

pub(super) fn is_icmp(packet: &[u8]) -> bool {
    packet[9] == ICMP
}

/// Returns the position of the UDP header, or `None` if there is no complete one.
fn udp_header(packet: &[u8]) -> Option<usize> {
    let at = usize::from(packet[0] & 0x0f) * 4;
    if packet[9] != UDP || packet.len() < at + UDP_HEADER_BYTES {
        return None;
    }
    Some(at)
}

/// Returns the length of the UDP payload. Other packets have none.
pub(super) fn payload_bytes(packet: &[u8]) -> usize {
    udp_header(packet).map_or(0, |at| packet.len() - at - UDP_HEADER_BYTES)
}

/// Returns whether this is a datagram from or to this port.
pub(super) fn has_port(packet: &[u8], port: u16) -> bool {
    let port = port.to_be_bytes();
    udp_header(packet)
        .is_some_and(|at| packet[at..at + 2] == port || packet[at + 2..at + 4] == port)
}

/// Flips one bit of the payload. Returns false if there is no payload.
pub(super) fn corrupt(packet: &mut [u8], rng: &mut Rng) -> bool {
    let length = payload_bytes(packet);
    if length == 0 {
        return false;
    }

    let payload = packet.len() - length;
    let at = payload + rng.index(length);
    packet[at] ^= 1 << rng.below(8);

    // IPv4 allows a datagram without a checksum. With one, the receiver's system would drop the
    // damaged datagram.
    packet[payload - 2..payload].fill(0);
    true
}

/// Returns a packet with a datagram that has no checksum.
pub(super) fn datagram(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    let udp_bytes = (UDP_HEADER_BYTES + payload.len()) as u16;
    let total_bytes = IP_HEADER_BYTES as u16 + udp_bytes;

    let mut ip = [0; IP_HEADER_BYTES];
    ip[0] = 0x45; // version 4, and a header of five words
    ip[2..4].copy_from_slice(&total_bytes.to_be_bytes());
    ip[8] = 64; // time to live
    ip[9] = UDP;
    ip[12..16].copy_from_slice(&from.ip().octets());
    ip[16..20].copy_from_slice(&to.ip().octets());
    let checksum = checksum(&ip);
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());

    let udp = [from.port(), to.port(), udp_bytes, 0].map(u16::to_be_bytes);
    [&ip, udp.as_flattened(), payload].concat()
}

/// Returns the Internet checksum (RFC 1071).
fn checksum(header: &[u8]) -> u16 {
    let (words, _) = header.as_chunks();
    let mut sum: u32 = words
        .iter()
        .map(|word| u32::from(u16::from_be_bytes(*word)))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}
