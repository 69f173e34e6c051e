//! Checks whether a seed answers, and how large a datagram to it can be.
//!
//! The doctor needs no certificate to test a seed. The doctor sends a QUIC datagram with a version
//! number that does not exist. Every QUIC server answers such a datagram with a list of the
//! versions that it supports (RFC 9000 §6).
//!
//! Then the doctor sends larger and larger datagrams with the Don't Fragment flag. The network
//! drops those that exceed the path MTU. So the answers show how large a datagram to the seed can
//! be.
//!
//! If even the smallest size that QUIC allows gets no answer, the doctor sends a short packet of a
//! connection that does not exist. A node answers it with a stateless reset. That tells a narrow
//! path from a closed port.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    time::Duration,
};

use nodosum::unversioned::{connected, connected_from, forbid_fragments};

use super::finding::{Finding, fail, ok, warn};
use crate::print::{Deadline, clock, duration};

/// The sizes of the UDP payloads that the doctor tries, in bytes. Every QUIC path must support
/// 1,200 bytes. The largest payload in an Ethernet frame is 1,452 bytes over IPv6 and 1,472 bytes
/// over IPv4. The largest payload in a jumbo frame over IPv4 is 8,972 bytes.
const SIZES: [usize; 5] = [1_200, 1_350, 1_452, 1_472, 8_972];

/// The size of the short packet, in bytes. A node answers from 43 bytes on, and every IP path
/// carries this much.
const SHORT_BYTES: usize = 48;

/// How many times the doctor sends a datagram if no answer arrives.
const TRIES: u32 = 3;

/// The maximum number of seeds that the doctor checks, and the maximum number of IP addresses for
/// each seed.
pub(super) const MAX_SEEDS: usize = 64;
const MAX_ADDRS: usize = 8;

/// A reserved QUIC version that no server supports (RFC 9000 §15). Every server answers it with a
/// Version Negotiation packet.
const NO_VERSION: [u8; 4] = [0x1a, 0x2a, 0x3a, 0x4a];

/// Returns true if a QUIC server answers at `addr`.
pub(super) fn is_reachable(addr: SocketAddr, timeout: Duration) -> bool {
    let Ok(socket) = connected(addr) else {
        return false;
    };
    let _ = forbid_fragments(&socket);
    ask(&socket, SIZES[0], timeout).is_some()
}

/// `own` is the address of the node on this host, if it is known.
pub(super) fn check(name: &str, own: Option<IpAddr>, timeout: Duration) -> Vec<Finding> {
    let subject = format!("seed {name}");
    if name.starts_with('_') {
        let hint = "'nodosum status' and the log of a node show what they resolve to";
        let message = "SRV records are looked up by nodes only";
        return vec![warn(&subject, message, hint)];
    }

    let addrs = match name.to_socket_addrs() {
        Ok(addrs) => addrs.take(MAX_ADDRS),
        Err(error) => {
            let hint =
                "correct the name, or /etc/resolv.conf; a seed is HOST:PORT, such as 10.0.0.1:7946";
            return vec![fail(&subject, format!("not found: {error}"), hint)];
        }
    };
    addrs
        .map(|addr| reach(&subject, own, addr, timeout))
        .collect()
}

/// Connects from the node's own address if the seed answers that, as the node does, and otherwise
/// from the system's choice.
fn socket_to(own: Option<IpAddr>, addr: SocketAddr, timeout: Duration) -> io::Result<UdpSocket> {
    let usual = connected(addr);
    let usual_source = usual.as_ref().ok().and_then(|it| it.local_addr().ok());
    if let Some(own) = own
        && !own.is_unspecified()
        && !own.is_loopback()
        && usual_source.is_none_or(|it| it.ip() != own)
        && let Ok(socket) = connected_from(own, addr)
        && ask(&socket, SIZES[0], timeout).is_some()
    {
        // A late answer to that probe must not count for the next one.
        return connected_from(own, addr);
    }
    usual
}

fn reach(subject: &str, own: Option<IpAddr>, addr: SocketAddr, timeout: Duration) -> Finding {
    let socket = match socket_to(own, addr, timeout) {
        Ok(socket) => socket,
        Err(error) => {
            let message = format!("{addr}: {error}");
            return fail(subject, message, "check the route to it");
        }
    };
    // A sandbox may refuse this, and a node then does without it too.
    let may_fragment = forbid_fragments(&socket).is_err();
    let Some(rtt) = ask(&socket, SIZES[0], timeout) else {
        return unreached(subject, addr, timeout);
    };
    if may_fragment {
        let message = format!(
            "{addr} answers in {}; what the path carries is unknown, because this system refuses Don't Fragment",
            duration(rtt)
        );
        return ok(subject, message);
    }

    // Tries the larger sizes with a timeout of a few round trips. A datagram that is too large for
    // the path gets no answer, and would otherwise cost the whole `timeout`.
    let brief = (rtt * 8).max(Duration::from_millis(100)).min(timeout);
    let too_large = SIZES[1..]
        .iter()
        .position(|size| ask(&socket, *size, brief).is_none());
    let largest = SIZES[too_large.unwrap_or(SIZES.len() - 1)];

    let rtt = duration(rtt);
    let message = format!("{addr} answers in {rtt}; the path carries {largest} bytes of UDP");
    ok(subject, message)
}

/// Explains why `addr` has not answered a datagram of the smallest size that QUIC allows.
fn unreached(subject: &str, addr: SocketAddr, timeout: Duration) -> Finding {
    if answers_short_packet(addr, timeout) {
        let message = format!(
            "{addr} answers, but the path is too narrow for QUIC: {} bytes of UDP do not get through",
            SIZES[0]
        );
        let hint = "raise the MTU of every link and tunnel on the path to at least 1280";
        return fail(subject, message, hint);
    }

    let hint = "allow UDP to that port and back, and check that a node listens there; a seed is its QUIC port \
                (--bind, by default 7946), not the gossip port after it";
    fail(subject, format!("{addr} does not answer over UDP"), hint)
}

/// Returns whether a stateless reset (RFC 9000 §10.3) answers a short packet.
fn answers_short_packet(addr: SocketAddr, timeout: Duration) -> bool {
    // The first two bits of a short header.
    const SHORT_HEADER: u8 = 0x40;

    // A new socket, because the old one may hold an error about the large datagram.
    let Ok(socket) = connected(addr) else {
        return false;
    };
    let wait = (timeout / TRIES).max(Duration::from_millis(1));
    if socket.set_read_timeout(Some(wait)).is_err() {
        return false;
    }

    let mut answer = [0; SHORT_BYTES];
    for _ in 0..TRIES {
        let received = socket
            .send(&[SHORT_HEADER; SHORT_BYTES])
            .and_then(|_| socket.recv(&mut answer));
        match received {
            // A reset is shorter than its cause, which an echo is not.
            Ok(length) => return length < SHORT_BYTES && answer[0] & 0xc0 == SHORT_HEADER,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return false,
            Err(_) => {}
        }
    }
    false
}

/// Sends a datagram with `size` bytes and returns the round-trip time. Returns `None` if no answer
/// arrives.
fn ask(socket: &UdpSocket, size: usize, timeout: Duration) -> Option<Duration> {
    let datagram = probe(size);
    for _ in 0..TRIES {
        let sent = clock::now();
        socket.send(&datagram).ok()?;
        let deadline = Deadline::after(timeout / TRIES);
        while !deadline.is_over() {
            let left = deadline.remaining().max(Duration::from_millis(1));
            socket.set_read_timeout(Some(left)).ok()?;
            let mut answer = [0; 1_500];
            match socket.recv(&mut answer) {
                Ok(length) if is_answer(&answer[..length], size) => {
                    return Some(clock::now().saturating_duration_since(sent));
                }
                Ok(_) => {}
                // Either nobody listens at the address, or the answer has not arrived in time. The
                // outer loop then sends another datagram.
                Err(_) => break,
            }
        }
    }
    None
}

/// Returns a QUIC datagram of `size` bytes with a long header (RFC 8999 §5.1) and the version
/// [`NO_VERSION`], padded with zeros. Both connection ids contain `size`. The server echoes the
/// ids, so the caller can tell which size an answer belongs to.
fn probe(size: usize) -> Vec<u8> {
    let id = (size as u64).to_be_bytes();
    let mut datagram = [&[0xc0][..], &NO_VERSION, &[8], &id, &[8], &id].concat();
    datagram.resize(size, 0);
    datagram
}

/// Returns true if `bytes` is the answer to the test datagram with `size` bytes. The answer is a
/// Version Negotiation packet (RFC 8999 §6). This packet has the version 0 and the connection ids
/// of the test datagram.
fn is_answer(bytes: &[u8], size: usize) -> bool {
    let id = (size as u64).to_be_bytes();
    let expected = [&[0, 0, 0, 0, 8][..], &id, &[8], &id].concat();
    bytes
        .split_first()
        .is_some_and(|(first, rest)| first & 0x80 != 0 && rest.starts_with(&expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_answer_to_this_very_probe_counts() {
        let probe = probe(1_200);
        assert_eq!(probe.len(), 1_200);
        let id = [0, 0, 0, 0, 0, 0, 4, 0xb0];
        let answer = [&[0x80, 0, 0, 0, 0, 8][..], &id, &[8], &id, &[0, 0, 0, 1]].concat();
        assert!(is_answer(&answer, 1_200));
        assert!(!is_answer(&answer, 1_350));
        assert!(!is_answer(&probe, 1_200));
        for length in 0..23 {
            assert!(!is_answer(&answer[..length.min(answer.len() - 5)], 1_200));
        }
    }
}
