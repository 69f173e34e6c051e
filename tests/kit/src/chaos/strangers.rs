//! Floods a node with handshakes that are never finished. They come from invented addresses.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use super::{
    cluster::{Cluster, Plan, QUIC, let_pass, span},
    matrix::{Outcome, Terms, settled, with},
    network::address,
    raw_quic::{ALPN, config},
};

const PER_SECOND: f64 = 5_000.0;

/// The number of different packets in the flood. Each packet begins another handshake. After four
/// seconds, all packets have been sent. The flood then sends them again from other addresses.
const INITIALS: usize = 20_000;

/// The maximum number of additional threads for unfinished handshakes. A node accepts at most 32
/// handshakes from unproven addresses at the same time (docs/SECURITY.md).
const MORE_THREADS: usize = 32;
const MORE_MEMORY: u64 = 64 << 20;

/// How many bytes a node may answer for each byte from an unproven address (RFC 9000 §8.1).
const AMPLIFICATION: f64 = 3.0;

/// Measures how fast members answer requests, first without a flood of handshakes and then during
/// one. Both phases have the same length.
pub fn initials(terms: &Terms) -> (String, Outcome) {
    let length = terms.lasts(20);
    let plan = Plan {
        pause: Duration::from_millis(10),
        ..Plan::new(terms.hosts.unwrap_or(3), terms.seed)
    };
    with(plan, |cluster, injected| {
        let victim = 1;
        cluster.ledger.time_requests();
        let_pass(length)?;
        let quiet = slowest_hundredth(cluster.ledger.time_requests())?;

        let before = cluster.usage(victim);
        let mut most = before;
        let (sent, said) = flood(cluster, victim, length, || {
            let now = cluster.usage(victim);
            most.threads = most.threads.max(now.threads);
            most.resident_bytes = most.resident_bytes.max(now.resident_bytes);
        })?;
        let flooded = slowest_hundredth(cluster.ledger.time_requests())?;
        let answered = cluster.network.astray();
        let ratios = answered
            .iter()
            .filter_map(|(to, bytes)| Some(*bytes as f64 / *said.get(to)? as f64));
        let ratio = ratios.fold(0.0, f64::max);
        *injected = format!("{sent} first packets in {}", span(length));

        let threads = most.threads.saturating_sub(before.threads);
        let memory = most.resident_bytes.saturating_sub(before.resident_bytes);
        let seen = format!(
            "{threads} more threads, {} MiB more, {} strangers answered, with {ratio:.2} bytes for one at most, slowest hundredth of \
             requests {} instead of {}",
            memory >> 20,
            answered.len(),
            span(flooded),
            span(quiet),
        );
        if threads > MORE_THREADS
            || memory > MORE_MEMORY
            || answered.is_empty()
            || ratio > AMPLIFICATION
            || flooded > 2 * quiet
        {
            return Err(seen);
        }
        settled(cluster, &[victim], &[before])?;
        Ok(seen)
    })
}

/// Begins handshakes with a host from invented addresses, and calls `look` again and again. Returns the number of packets,
/// and the number of bytes from each address.
pub fn flood(
    cluster: &Cluster,
    victim: usize,
    length: Duration,
    mut look: impl FnMut(),
) -> Result<(usize, BTreeMap<Ipv4Addr, usize>), String> {
    let mut packets = first_packets(SocketAddr::from((address(victim), QUIC)))?;
    let began = Instant::now();
    let (mut sent, mut said) = (0, BTreeMap::new());
    while began.elapsed() < length {
        let due = (began.elapsed().as_secs_f64() * PER_SECOND) as usize;
        while sent < due {
            let packet = &mut packets[sent % INITIALS];
            let from = come_from(packet, sent);
            if cluster.network.inject(victim, packet) {
                *said.entry(from).or_default() += packet.len() - HEADERS;
            }
            sent += 1;
        }
        look();
        thread::park_timeout(Duration::from_millis(5));
    }
    Ok((sent, said))
}

fn slowest_hundredth(mut times: Vec<Duration>) -> Result<Duration, String> {
    times.sort_unstable();
    let at = times.len() * 99 / 100;
    let slowest = times.get(at).copied();
    slowest.ok_or_else(|| "nobody was answered".to_owned())
}

const HEADERS: usize = 20 + 8;

/// Returns IPv4 packets. Each packet contains the first datagram of a different handshake.
fn first_packets(to: SocketAddr) -> Result<Vec<Vec<u8>>, String> {
    let mut config = config(None, &[ALPN]);
    let from = SocketAddr::from((Ipv4Addr::LOCALHOST, QUIC));
    let mut packets = Vec::with_capacity(INITIALS);
    for number in 0..INITIALS as u64 {
        let id = quiche::ConnectionId::from_vec(number.to_be_bytes().to_vec());
        let mut quic =
            quiche::connect(None, &id, from, to, &mut config).map_err(|e| e.to_string())?;
        let mut packet = vec![0; HEADERS + 1_200];
        let (length, _) = quic
            .send(&mut packet[HEADERS..])
            .map_err(|e| e.to_string())?;
        packet.truncate(HEADERS + length);
        let SocketAddr::V4(to) = to else {
            return Err("hosts have IPv4 addresses".to_owned());
        };
        // The packet has IP version 4, a time to live of 64, and UDP as its protocol. It has no UDP
        // checksum.
        packet[0] = 0x45;
        let total = packet.len() as u16;
        packet[2..4].copy_from_slice(&total.to_be_bytes());
        packet[8] = 64;
        packet[9] = 17;
        packet[16..20].copy_from_slice(&to.ip().octets());
        packet[22..24].copy_from_slice(&to.port().to_be_bytes());
        packet[24..26].copy_from_slice(&(total - 20).to_be_bytes());
        packets.push(packet);
    }
    Ok(packets)
}

/// Gives a packet another sender address, which no host has.
fn come_from(packet: &mut [u8], number: usize) -> Ipv4Addr {
    let [.., high, low] = (number as u32 % 30_000).to_be_bytes();
    let from = Ipv4Addr::new(10, 77, 128 + high, low);
    packet[12..16].copy_from_slice(&from.octets());
    packet[20..22].copy_from_slice(&(1_024 + number as u16 / 2).to_be_bytes());
    packet[10..12].fill(0);
    let words = packet[..20].chunks_exact(2);
    let sum: u32 = words
        .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])))
        .sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !((folded & 0xffff) + (folded >> 16)) as u16;
    packet[10..12].copy_from_slice(&checksum.to_be_bytes());
    from
}
