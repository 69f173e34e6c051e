//! Decides what becomes of each packet, and stores the delayed ones. It has no network card, clock
//! or thread.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;

use super::{
    link::{Condition, Link},
    tally::Tally,
};
use crate::chaos::packet;

/// The maximum number of packets in flight. With a delay of 100 ms this allows a gigabit per
/// second. Further packets are dropped and counted.
const MAX_IN_FLIGHT: usize = 10_000;

/// How long a packet is held back, so that others overtake it.
const REORDER_DELAY: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(super) struct Delivery {
    pub(super) to: usize,
    pub(super) packet: Vec<u8>,
}

/// What the condition of a link does to one packet.
struct Fate {
    is_lost: bool,
    is_duplicated: bool,
    is_reordered: bool,
    is_corrupted: bool,
    delay: Duration,
}

pub(super) struct Fabric {
    /// The host that has each address.
    pub(super) routes: BTreeMap<Ipv4Addr, usize>,
    /// `links[from][to]` leads from the host `from` to the host `to`.
    pub(super) links: Vec<Vec<Link>>,
    pub(super) tally: Tally,
    /// The number of payload bytes that were sent to each address that belongs to no host.
    pub(super) unroutable: BTreeMap<Ipv4Addr, usize>,
    /// The keys are the time of the delivery and a sequence number. So packets with the same time
    /// keep their order.
    in_flight: BTreeMap<(Instant, u64), Delivery>,
    sequence: u64,
    rng: Rng,
}

impl Fabric {
    pub(super) fn new(hosts: usize, seed: u64) -> Self {
        Self {
            routes: BTreeMap::new(),
            links: vec![vec![Link::default(); hosts]; hosts],
            tally: Tally::default(),
            unroutable: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sequence: 0,
            rng: Rng::new(seed),
        }
    }

    /// Applies the faults to a packet. Returns it if it must be delivered now. If it is delayed,
    /// stores it for later.
    pub(super) fn admit(&mut self, from: usize, packet: &[u8], now: Instant) -> Option<Delivery> {
        let to = self.route(packet)?;
        let fate = self.draw_fate(self.links[from][to].condition, packet);

        // A packet that is lost on the way still occupies a slow link.
        let queue_time = match self.links[from][to].enqueue(packet.len(), now) {
            Some(queue_time) if !fate.is_lost => queue_time,
            _ => {
                self.tally.dropped += 1;
                return None;
            }
        };
        self.tally.passed += 1;
        if packet::is_icmp(packet) {
            self.tally.refused += 1;
        }

        let mut delivery = Delivery {
            to,
            packet: packet.to_vec(),
        };
        if fate.is_corrupted && packet::corrupt(&mut delivery.packet, &mut self.rng) {
            self.tally.corrupted += 1;
        }

        let mut delay = fate.delay + queue_time;
        if !fate.delay.is_zero() {
            self.tally.delayed += 1;
        }
        if fate.is_reordered {
            self.tally.reordered += 1;
            delay += REORDER_DELAY;
        }
        if fate.is_duplicated {
            self.tally.duplicated += 1;
            self.schedule(now + delay, delivery.clone());
        }

        if delay.is_zero() {
            return Some(delivery);
        }
        self.schedule(now + delay, delivery);
        None
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let ((due, _), _) = self.in_flight.first_key_value()?;
        Some(*due)
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Delivery> {
        if self.next_due()? > now {
            return None;
        }
        self.in_flight.pop_first().map(|(_, delivery)| delivery)
    }

    /// Returns the host to which a packet goes.
    fn route(&mut self, packet: &[u8]) -> Option<usize> {
        // The tests use only IPv4, but the hosts' systems also look for IPv6 routers.
        let address = packet::destination(packet)?;

        let host = self.routes.get(&address).copied();
        if host.is_none() {
            *self.unroutable.entry(address).or_default() += packet::payload_bytes(packet);
        }
        host
    }

    fn draw_fate(&mut self, condition: Condition, packet: &[u8]) -> Fate {
        let mut fate = Fate {
            is_lost: condition.blocks(packet) || self.happens(condition.loss_percent),
            is_duplicated: self.happens(condition.duplicate_percent),
            is_reordered: self.happens(condition.reorder_percent),
            is_corrupted: self.happens(condition.corrupt_percent),
            delay: condition.delay,
        };
        if !condition.jitter.is_zero() {
            fate.delay += self.rng.between(Duration::ZERO, condition.jitter);
        }
        fate
    }

    fn happens(&mut self, percent: u64) -> bool {
        percent > 0 && self.rng.below(100) < percent
    }

    fn schedule(&mut self, due: Instant, delivery: Delivery) {
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            self.tally.dropped += 1;
            return;
        }
        self.sequence += 1;
        self.in_flight.insert((due, self.sequence), delivery);
    }
}
