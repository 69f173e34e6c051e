//! Simulates orders, with the real sets and exchanges, frame by frame.
//!
//! Two operators deny, lift, add and retire at different members, and both CAs sign while one
//! replaces the other. The network splits, hosts restart before they have saved, and disks are
//! lost. By the hosts' clocks, the CAs have long expired or are not valid yet. A thief hands out
//! single orders of any age, and signs with the retired keys. What must hold:
//!
//! - A running host gives up no denial that nobody has lifted.
//! - A peer that has confirmed has all orders that the host has.
//! - A host takes nothing from a key that it knows to be retired.
//! - In the end, all members deny what was ordered and not lifted, and guests the part for them.
//!   All have retired the same CAs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::SystemTime,
};

use nodosum::{
    Denied,
    unversioned::{
        Rng,
        credentials::{Exchange, OrderRefusal, Orders},
        trust::Issuer,
        wire::{
            control::Control,
            orders::{Action, Audience, Denial, Id, decode_file, encode_file},
            record::Signed,
        },
    },
};

use super::{
    Verdict,
    pki::{Ca, CaDir, DAY, cluster},
};
use crate::{
    sim::{Outcome, Seeded},
    worlds::random::Draw as _,
};

pub(super) const FAULTS: usize = 40;

/// The hosts after the members are guests.
const MEMBERS: usize = 4;
const HOSTS: usize = 6;

/// An exchange that has not ended after so many frames never will.
const MAX_FRAMES: usize = 100_000;

pub(super) struct Orderly<'a> {
    rng: Rng,
    /// Each has added the next one. The files of all hosts have the first.
    cas: Vec<Issuer>,
    /// The number of those that are retired.
    retired: usize,
    hosts: Vec<Host>,
    /// The end at the first host of its connection to the second.
    ends: BTreeMap<(usize, usize), End>,
    /// The denials that nobody has lifted.
    wanted: BTreeMap<Id, Audience>,
    /// All orders of the operators.
    history: Vec<Signed>,
    outcome: &'a mut Outcome,
}

struct Host {
    orders: Orders,
    disk: Vec<u8>,
    side: bool,
}

struct End {
    exchange: Exchange,
    inbox: VecDeque<Control>,
}

fn audience_of(host: usize) -> Audience {
    if host < MEMBERS {
        Audience::Members
    } else {
        Audience::All
    }
}

fn new_ca(rng: &mut Rng) -> Issuer {
    let year = rng.pick(&[20, 55, 120]);
    let ca = Ca::new(SystemTime::UNIX_EPOCH + 365 * DAY * year, 365 * DAY);
    CaDir::new(&[ca]).issuer
}

impl Host {
    fn start(index: usize, anchor: &Issuer, disk: Vec<u8>, side: bool) -> Self {
        let orders = Orders::new(cluster(), &anchor.cas(), audience_of(index));
        Self {
            orders: orders.with_saved(decode_file(&disk)),
            disk,
            side,
        }
    }

    fn save(&mut self) {
        self.disk = encode_file(self.orders.all().iter().map(|held| &held.signed));
    }

    fn denials(&self) -> BTreeSet<Id> {
        let in_force = self.orders.in_force();
        in_force.iter().map(|it| it.denial.id).collect()
    }

    fn knows_retirement_by(&self, ca: &Issuer) -> bool {
        self.orders.has_retirement_by(&ca.authority().unwrap())
    }
}

impl<'a> Orderly<'a> {
    pub(super) fn new(seed: u64, outcome: &'a mut Outcome) -> Self {
        let mut rng = Rng::new(!seed);
        let ca = new_ca(&mut rng);
        Self {
            rng,
            hosts: (0..HOSTS)
                .map(|index| Host::start(index, &ca, Vec::new(), false))
                .collect(),
            cas: vec![ca],
            retired: 0,
            ends: BTreeMap::new(),
            wanted: BTreeMap::new(),
            history: Vec::new(),
            outcome,
        }
    }

    /// The faults of the script from `first_fault` on are those of this part.
    pub(super) fn run(&mut self, script: &Seeded, first_fault: usize) -> Verdict {
        for number in first_fault..first_fault + FAULTS {
            if let Some(rng) = script.fault_rng(number) {
                self.rng = rng;
                self.inject(number)?;
                self.connect();
                for _ in 0..self.rng.below(60) {
                    self.deliver()?;
                }
            }
        }

        self.heal()?;
        self.check_end()
    }

    // ---- faults

    fn inject(&mut self, number: usize) -> Verdict {
        let host = self.rng.index(HOSTS);
        let member = self.rng.index(MEMBERS);
        let ca = self.cas[self.retired + self.rng.index(self.cas.len() - self.retired)].clone();
        let mut orders = self.hosts[member].orders.clone();

        match self.rng.below(12) {
            0..=2 => {
                let denied = Denied::Node(format!("n{number}").parse().unwrap());
                let denial = Denial::new(denied, None).unwrap();
                let id = denial.id;
                let audience = self.rng.pick(&[Audience::All, Audience::Members]);
                // The member may not have heard of this CA yet.
                if let Ok(signed) = orders.deny(&ca, denial, audience) {
                    self.wanted.insert(id, audience);
                    self.submit(member, signed, "ordered_denials")?;
                }
            }
            3 => {
                let oldest = orders.in_force().first().map(|it| it.denial.clone());
                if let Some(denial) = oldest
                    && let Ok(signed) = orders.lift(&ca, &denial.denied)
                {
                    self.wanted.remove(&denial.id);
                    self.submit(member, signed, "lifts")?;
                }
            }
            4 | 5 => self.advance_replacement(member)?,
            6 => {
                for host in &mut self.hosts {
                    host.side = self.rng.one_in(2);
                }
            }
            7 => self.hosts[host].save(),
            8 => self.restart(host),
            9 => self.lose_disk(host),
            10 if !self.history.is_empty() => {
                let order = self.history[self.rng.index(self.history.len())].clone();
                self.take(host, order)?;
            }
            _ => self.use_retired_key(host)?,
        }
        Ok(())
    }

    fn submit(&mut self, member: usize, orders: Vec<Signed>, what: &'static str) -> Verdict {
        for order in orders {
            self.history.push(order.clone());
            self.take(member, order)?;
        }
        self.hosts[member].save();
        self.outcome.tally.count(what);
        Ok(())
    }

    fn advance_replacement(&mut self, member: usize) -> Verdict {
        let newest = self.cas[self.cas.len() - 1].clone();
        if self.retired + 1 == self.cas.len() {
            let new = new_ca(&mut self.rng);
            if let Ok(signed) = self.hosts[member].orders.clone().add(&newest, &new) {
                self.cas.push(new);
                self.submit(member, signed, "added_cas")?;
            }
            return Ok(());
        }

        // The command waits until all members have the same orders.
        self.heal()?;
        let signed = self.hosts[member].orders.clone().retire(&newest);
        self.retired += 1;
        self.submit(member, signed.map_err(|it| it.to_string())?, "retired_cas")
    }

    fn restart(&mut self, index: usize) {
        let Host { disk, side, .. } = &self.hosts[index];
        self.hosts[index] = Host::start(index, &self.cas[0], disk.clone(), *side);
        self.ends.retain(|(a, b), _| *a != index && *b != index);
    }

    /// Does nothing if the host may have the only copy of an order.
    fn lose_disk(&mut self, index: usize) {
        let other = (index + 1) % MEMBERS;
        let audience = audience_of(index);
        if self.hosts[other].orders.digest(audience) == self.hosts[index].orders.digest(audience) {
            self.hosts[other].save();
            self.hosts[index].disk.clear();
            self.restart(index);
            self.outcome.tally.count("lost_orders");
        }
    }

    fn use_retired_key(&mut self, index: usize) -> Verdict {
        let host = &mut self.hosts[index];
        if self.retired == 0 || !host.knows_retirement_by(&self.cas[self.retired]) {
            return Ok(());
        }
        let key = &self.cas[self.rng.index(self.retired)];
        let lift = Action::Lift(self.wanted.keys().copied().collect());
        self.outcome.tally.count("retired_keys_tried");
        match host.orders.insert(key.sign_order(lift).unwrap()) {
            Err(OrderRefusal::Retired) => Ok(()),
            other => Err(format!("host {index} answers a retired key with {other:?}")),
        }
    }

    // ---- the network

    fn connect(&mut self) {
        for a in 0..MEMBERS {
            for b in a + 1..HOSTS {
                if self.hosts[a].side != self.hosts[b].side {
                    self.ends.remove(&(a, b));
                    self.ends.remove(&(b, a));
                } else if !self.ends.contains_key(&(a, b)) {
                    self.shake_hands(a, b);
                }
            }
        }
    }

    fn shake_hands(&mut self, a: usize, b: usize) {
        let audience = audience_of(b);
        for (own, peer) in [(a, b), (b, a)] {
            let digest = self.hosts[peer].orders.digest(audience);
            let end = End {
                exchange: Exchange::new(&self.hosts[own].orders, audience, digest),
                inbox: VecDeque::new(),
            };
            self.ends.insert((own, peer), end);
        }
        self.poll(a);
        self.poll(b);
    }

    fn poll(&mut self, host: usize) {
        for peer in 0..HOSTS {
            if let Some(end) = self.ends.get_mut(&(host, peer)) {
                let frames = end.exchange.poll(&self.hosts[host].orders);
                self.send(host, peer, frames);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, frames: Vec<Control>) {
        self.ends.get_mut(&(to, from)).unwrap().inbox.extend(frames);
    }

    /// Delivers one frame. Returns false if none is in flight.
    fn deliver(&mut self) -> Result<bool, String> {
        let mut busy: Vec<_> = self
            .ends
            .iter_mut()
            .filter(|(_, end)| !end.inbox.is_empty())
            .collect();
        if busy.is_empty() {
            return Ok(false);
        }
        let (&(host, peer), end) = busy.swap_remove(self.rng.index(busy.len()));
        let orders = &self.hosts[host].orders;

        let answer = match end.inbox.pop_front().unwrap() {
            Control::Offer(offer) => vec![end.exchange.handle_offer(orders, &offer)],
            Control::Want(ids) => end.exchange.handle_want(orders, &ids),
            Control::OfferAgain(_) => end.exchange.handle_offer_again(orders),
            Control::Order(order) => return self.take(host, order).map(|()| true),
            other => return Err(format!("an exchange has sent {other:?}")),
        };
        self.send(host, peer, answer);
        self.check_confirmation(host, peer)?;
        Ok(true)
    }

    fn take(&mut self, index: usize, order: Signed) -> Verdict {
        let host = &mut self.hosts[index];
        let before = host.denials();
        if host.orders.insert(order) == Err(OrderRefusal::Forged) {
            return Err(format!("host {index} takes a genuine order for forged"));
        }

        let after = host.denials();
        if before
            .difference(&after)
            .any(|id| self.wanted.contains_key(id))
        {
            return Err(format!("host {index} has given up a denial"));
        }
        self.poll(index);
        Ok(())
    }

    fn heal(&mut self) -> Verdict {
        for host in &mut self.hosts {
            host.side = false;
        }
        self.connect();
        for _ in 0..MAX_FRAMES {
            if !self.deliver()? {
                return Ok(());
            }
        }
        Err("the exchange does not end".to_owned())
    }

    // ---- invariants

    fn check_confirmation(&self, host: usize, peer: usize) -> Verdict {
        let exchange = &self.ends[&(host, peer)].exchange;
        if peer >= MEMBERS || host >= MEMBERS || !exchange.is_confirmed(&self.hosts[host].orders) {
            return Ok(());
        }
        let [own, of_peer] = [host, peer].map(|index| self.hosts[index].denials());
        if own
            .difference(&of_peer)
            .any(|id| self.wanted.contains_key(id))
        {
            return Err(format!(
                "host {peer} has confirmed a denial of host {host} that it lacks"
            ));
        }
        Ok(())
    }

    fn check_end(&self) -> Verdict {
        for (index, host) in self.hosts.iter().enumerate() {
            let mut wanted = self.wanted.clone();
            wanted.retain(|_, audience| index < MEMBERS || *audience == Audience::All);
            if !host.denials().iter().eq(wanted.keys()) {
                return Err(format!(
                    "host {index} ends with other denials than were ordered"
                ));
            }
            if self.retired > 0 && !host.knows_retirement_by(&self.cas[self.retired]) {
                return Err(format!("host {index} has missed a retirement"));
            }
        }

        for ((host, peer), End { exchange, .. }) in &self.ends {
            if !exchange.is_confirmed(&self.hosts[*host].orders) || exchange.is_receiving() {
                return Err(format!("host {host} still waits for host {peer}"));
            }
        }
        Ok(())
    }
}
