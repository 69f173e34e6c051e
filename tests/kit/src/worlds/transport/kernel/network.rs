//! Carries packets between hosts. Each direction of each pair has a [`Link`], with a bottleneck of
//! its own.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use nodosum::unversioned::Rng;
use rustix::io::Errno;

use super::{lock, now};
use crate::worlds::random::Draw as _;

pub type Host = u8;

/// The headers of IPv4 and UDP.
pub(super) const HEADER_BYTES: usize = 28;

#[derive(Debug, Clone, Copy)]
pub struct Link {
    pub delay: Duration,
    pub mbit: u64,
    pub queue_bytes: usize,
    pub loss_permille: u64,
    /// The share of the packets that take up to twice the delay.
    pub late_permille: u64,
    /// The MTU of the sender's network card, and the smallest one of a router on the way.
    pub host_mtu: usize,
    pub router_mtu: usize,
    /// Whether the sender learns of packets that are too large, and of closed ports.
    pub has_icmp: bool,
    pub is_down: bool,
}

impl Default for Link {
    /// Returns a healthy LAN.
    fn default() -> Self {
        Self {
            delay: Duration::from_micros(200),
            mbit: 1_000,
            queue_bytes: 1 << 20,
            loss_permille: 0,
            late_permille: 0,
            host_mtu: 1_500,
            router_mtu: 9_001,
            has_icmp: true,
            is_down: false,
        }
    }
}

impl Link {
    pub(crate) fn time_for(&self, bytes: usize) -> Duration {
        Duration::from_nanos(bytes as u64 * 8_000 / self.mbit)
    }
}

/// What a host has sent on a link.
#[derive(Debug, Default, Clone, Copy)]
pub struct Traffic {
    pub system_calls: u64,
    pub packets: u64,
    pub overflowed: u64,
    pub too_large: u64,
}

pub fn address_of(host: Host) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, host + 1)
}

pub fn change(from: Host, to: Host, change: impl FnOnce(&mut Link)) {
    change(&mut lock().network.line(address_of(from), address_of(to)).link);
}

pub fn change_both(one: Host, other: Host, change_one: impl Fn(&mut Link)) {
    change(one, other, &change_one);
    change(other, one, &change_one);
}

pub(crate) fn link(from: Host, to: Host) -> Link {
    lock().network.line(address_of(from), address_of(to)).link
}

/// Returns the traffic since the last call.
pub fn take_traffic(from: Host, to: Host) -> Traffic {
    std::mem::take(
        &mut lock()
            .network
            .line(address_of(from), address_of(to))
            .traffic,
    )
}

/// Returns a hash of all packets so far, with their times.
pub(crate) fn trace() -> u64 {
    lock().network.trace.finish()
}

pub(super) struct Packet {
    pub(super) from: SocketAddrV4,
    pub(super) to: SocketAddrV4,
    pub(super) content: Content,
}

pub(super) enum Content {
    Datagram(Vec<u8>),
    /// An ICMP message, as the error that it causes on a connected socket.
    Icmp(Errno),
}

#[derive(Default)]
pub(super) struct Line {
    pub(super) link: Link,
    pub(super) traffic: Traffic,
    /// When the queue of the bottleneck will be empty.
    drained_at: Duration,
}

pub(super) struct Network {
    lines: BTreeMap<(Ipv4Addr, Ipv4Addr), Line>,
    in_flight: BTreeMap<Duration, Vec<Packet>>,
    trace: DefaultHasher,
    rng: Rng,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            lines: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            trace: DefaultHasher::new(),
            rng: Rng::new(seed),
        }
    }

    pub(super) fn line(&mut self, from: Ipv4Addr, to: Ipv4Addr) -> &mut Line {
        self.lines.entry((from, to)).or_default()
    }

    pub(super) fn send(&mut self, from: SocketAddrV4, to: SocketAddrV4, datagram: &[u8]) {
        // The last bytes are an authentication tag, so they stand for all others.
        (now(), datagram.last_chunk::<8>()).hash(&mut self.trace);

        let line = self.lines.entry((*from.ip(), *to.ip())).or_default();
        let link = line.link;
        let bytes = datagram.len() + HEADER_BYTES;
        line.traffic.packets += 1;
        if link.is_down || self.rng.below(1_000) < link.loss_permille {
            return;
        }
        if bytes > link.router_mtu {
            line.traffic.too_large += 1;
            // The router is so near that the error can come before the next send.
            let delay = self.rng.pick(&[Duration::ZERO, link.delay]);
            return self.reject(from, to, Errno::MSGSIZE, delay);
        }
        if line.drained_at > now() + link.time_for(link.queue_bytes) {
            line.traffic.overflowed += 1;
            return;
        }

        line.drained_at = line.drained_at.max(now()) + link.time_for(bytes);
        let mut at = line.drained_at + link.delay;
        if self.rng.below(1_000) < link.late_permille {
            at += self.rng.up_to(link.delay);
        }

        // A network card gathers packets before it interrupts its host.
        let tick = (link.delay.as_micros() as u64 / 8).clamp(100, 2_000);
        let at = Duration::from_micros((at.as_micros() as u64).next_multiple_of(tick));
        let content = Content::Datagram(datagram.to_vec());
        self.in_flight
            .entry(at)
            .or_default()
            .push(Packet { from, to, content });
    }

    /// Tells `sender` by ICMP that its packet has not reached `receiver`.
    pub(super) fn reject(
        &mut self,
        sender: SocketAddrV4,
        receiver: SocketAddrV4,
        error: Errno,
        delay: Duration,
    ) {
        let back = self.line(*receiver.ip(), *sender.ip()).link;
        if back.has_icmp && !back.is_down {
            self.in_flight
                .entry(now() + delay)
                .or_default()
                .push(Packet {
                    from: receiver,
                    to: sender,
                    content: Content::Icmp(error),
                });
        }
    }

    pub(super) fn next_arrival(&self) -> Option<Duration> {
        self.in_flight.keys().next().copied()
    }

    pub(super) fn take_arrived(&mut self) -> Option<Vec<Packet>> {
        let first = self.in_flight.first_entry()?;
        (*first.key() <= now()).then(|| first.remove())
    }
}
