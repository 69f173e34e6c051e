//! Simulates datagrams between nodes, with all faults of the network.
//!
//! A node can decrypt a datagram if it shares a key with the sender, knows the sender's current
//! process, and has not seen the datagram before. A damaged datagram cannot be decrypted, so it
//! counts as lost.
//!
//! A node refuses a record that was never signed (see `registry`). If the node does not know the
//! certificate of the record's owner, the record must wait. The node may then dial the owner.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc};

use nodosum::{
    BootId,
    unversioned::{
        membership::{self, ForcedLeave},
        record::{SignedRecord, VerifiedRecord},
    },
};

use super::applications::EventLoss;
use super::world::{Datagram, Happening, MS, World, name_of};

/// The number of datagrams that an attacker records to send them again.
const RECORDED: usize = 1_024;

/// The maximum number of records that wait for their owner's certificate.
const MAX_WAITING: usize = 1_024;

/// The numbers of the datagrams that were received from one process of a sender.
#[derive(Default)]
pub(super) struct Window {
    boot: Option<BootId>,
    highest: u64,
    seen: u128,
}

impl Window {
    fn accept(&mut self, boot: BootId, counter: u64) -> bool {
        if self.boot != Some(boot) {
            *self = Self {
                boot: Some(boot),
                highest: counter,
                seen: 1,
            };
            return true;
        }
        if counter > self.highest {
            let shift = counter - self.highest;
            self.seen = if shift < 128 { self.seen << shift } else { 0 } | 1;
            self.highest = counter;
            return true;
        }
        let age = self.highest - counter;
        let is_new = age < 128 && self.seen >> age & 1 == 0;
        if is_new {
            self.seen |= 1 << age;
        }
        is_new
    }
}

impl World {
    pub(super) fn on_transmit(&mut self, node: usize, transmit: membership::Transmit) {
        self.note(&[1, node as u64, self.now]);
        self.note_bytes(&transmit.payload);
        self.say(|| {
            let message = membership::Message::decode(&name_of(node), &transmit.payload);
            let said = message.map(|message| format!("{message:?}"));
            let said = said.unwrap_or_else(|error| error.to_string());
            format!("{} -> {}: {said:.200}", name_of(node), transmit.to)
        });
        let now = self.now;
        let limit = self.options.swim.max_payload_bytes;
        let skewed = self.script.skewed.contains(node);
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if self.options.checked {
            if transmit.payload.len() > limit {
                let size = transmit.payload.len();
                self.violate(node, &format!("a datagram of {size} bytes"));
                return;
            }
            process.observer.on_transmit(now, &transmit);
            let waiting = process.cluster.swim.pending_events();
            if let Err(why) = process
                .observer
                .on_shared_datagram(&transmit, waiting, limit)
            {
                self.violate(node, &why);
                return;
            }
        }
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        process.sent += 1;
        self.tally.datagrams += 1;
        self.tally.bytes += transmit.payload.len() as u64;
        if process.keys == 0 {
            self.tally.count("unsealed_datagrams");
            return;
        }
        process.counter += 1;
        let (boot, counter, keys) = (process.boot, process.counter, process.keys);
        let mut payload = transmit.payload;
        if skewed {
            // Adds a field that only a newer version would know: number 100, with the value 1.
            payload.extend([0xa0, 0x06, 0x01]);
        }
        let datagram = Datagram {
            from: node,
            boot,
            counter,
            keys,
            to_addr: transmit.destination,
            payload: payload.into(),
        };
        self.send(datagram);
    }

    /// Encrypts and sends a message that the node itself would not send. Attackers use this.
    pub(crate) fn send_as(&mut self, node: usize, to_addr: SocketAddr, payload: &[u8]) {
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        process.counter += 1;
        let datagram = Datagram {
            from: node,
            boot: process.boot,
            counter: process.counter,
            keys: process.keys,
            to_addr,
            payload: payload.into(),
        };
        self.send(datagram);
    }

    /// Sends an encrypted datagram through the simulated network.
    pub(crate) fn send(&mut self, datagram: Datagram) {
        let from = datagram.from;
        if let Some(percent) = self.conditions.full(from)
            && self.chance(percent)
        {
            self.tally.fault("full_queue");
            return;
        }
        let Some(to) = self.owner_of(datagram.to_addr) else {
            return;
        };
        if self.conditions.has_outsider() {
            let place = self.rng.index(RECORDED);
            if self.recorded.len() < RECORDED {
                self.recorded.push(datagram.clone());
            } else {
                self.recorded[place] = datagram.clone();
            }
        }
        if self.conditions.is_blocked(from, to) {
            self.tally.fault("block");
            if !self.conditions.is_blocked(to, from) {
                self.tally.fault("block_one_way");
            }
            // Also counts how often a third node could still forward news from the sender to the
            // receiver.
            let between = (from + 1) % self.nodes.len();
            let is_free = |a, b| !self.conditions.is_blocked(a, b);
            if between != to && is_free(from, between) && is_free(between, to) {
                self.tally.fault("block_around");
            }
            return;
        }
        let loss = self.conditions.loss(from, to);
        if self.chance(loss) {
            self.tally.fault("loss");
            return;
        }
        if let Some(act) = self.conditions.clogged(from, to) {
            self.tally.fault("clog");
            self.conditions.clog(act, datagram);
            return;
        }
        let corrupt = self.conditions.corrupt();
        if self.chance(corrupt) {
            // The datagram arrives, but the receiver cannot decrypt it.
            self.tally.fault("corrupt");
            return;
        }
        let mut delay = self.latency(from, to);
        let reorder = self.conditions.reorder();
        if self.chance(reorder) {
            self.tally.fault("reorder");
            delay += self.rng.below(500 * MS);
        }
        let duplicate = self.conditions.duplicate();
        if self.chance(duplicate) {
            self.tally.fault("duplicate");
            let again = delay + self.rng.below(500 * MS);
            self.later(again, Happening::Datagram(Box::new(datagram.clone())));
        }
        self.later(delay, Happening::Datagram(Box::new(datagram)));
    }

    pub(super) fn on_datagram(&mut self, datagram: &Datagram) {
        let Some(node) = self.at_address(datagram.to_addr) else {
            return;
        };
        let sender = self.nodes[datagram.from].name.clone();
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if process.exiting || datagram.from == node {
            return;
        }
        let known = process
            .cluster
            .swim
            .member(&sender)
            .map(|m| m.record.record.boot);
        if known != Some(datagram.boot) || process.keys & datagram.keys == 0 {
            self.tally.unopened += 1;
            return;
        }
        let window = process.windows.entry(datagram.from).or_default();
        if !window.accept(datagram.boot, datagram.counter) {
            self.tally.count("replays_refused");
            return;
        }
        self.take_message(node, datagram.from, &datagram.payload);
    }

    /// Gives a node the content of a datagram that it has decrypted.
    pub(crate) fn take_message(&mut self, node: usize, from: usize, payload: &[u8]) {
        let sender = self.nodes[from].name.clone();
        let Ok(message) = membership::Message::decode(&sender, payload) else {
            self.tally.count("undecodable");
            return;
        };
        let now = self.local(node);
        let records = self.verify(node, &message);
        let forced: Vec<ForcedLeave> = message.forced_leaves().cloned().collect();
        let events = message.events.clone();
        let statements = message.statements.len();
        let at = self.now;
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        process
            .observer
            .on_message(at, &sender, &message.body, statements);
        process
            .cluster
            .swim
            .handle_message(now, &sender, message, records);
        for forced in forced {
            if self.registry.is_forced_signed(&forced) {
                process.cluster.swim.handle_forced_leave(now, forced);
            } else {
                self.tally.count("statements_refused");
            }
        }
        if !events.is_empty() {
            // Sends the datagrams that the node has already written. They cannot contain the new
            // events. If the node handled the events first, `on_shared_datagram` would expect them
            // in these datagrams.
            self.settle(node);
        }
        if self.event_loss != Some(EventLoss::InGossip) {
            for event in events {
                self.take_event(node, &event);
            }
        }
        self.settle(node);
    }

    pub(super) fn verify(
        &mut self,
        node: usize,
        message: &membership::Message,
    ) -> Vec<Arc<VerifiedRecord>> {
        let mut verified = Vec::new();
        for certificate in &message.certificates {
            let owner = certificate
                .first_chunk()
                .map(|index| u64::from_be_bytes(*index));
            verified.extend(self.learn_certificate(node, owner.unwrap_or(0) as usize));
        }
        for signed in &message.records {
            verified.extend(self.verify_record(node, signed));
        }
        verified
    }

    /// Returns a record if it is signed, and the node has the certificate of its owner. Without that, the record waits.
    pub(super) fn verify_record(
        &mut self,
        node: usize,
        signed: &SignedRecord,
    ) -> Option<Arc<VerifiedRecord>> {
        let Some(record) = self.registry.find(signed).cloned() else {
            self.tally.count("records_refused");
            return None;
        };
        let now = self.local(node);
        let owner = self.index_of(&record.record.node)?;
        let process = self.nodes[node].process.as_mut()?;
        if process.certificates.contains(owner) {
            return Some(record);
        }

        let claim = &record.record;
        if !claim.left {
            let mesh = &mut process.cluster.mesh;
            mesh.handle_hint(now, &claim.node, claim.quic_addr);
        }
        let mut waiting = process.waiting.iter();
        if !waiting.any(|(_, waiting)| Arc::ptr_eq(waiting, &record)) {
            if process.waiting.len() >= MAX_WAITING {
                process.waiting.pop_front();
            }
            process.waiting.push_back((owner, record));
        }
        None
    }

    /// Notes that a node has seen a certificate. Returns the records that waited for it.
    pub(super) fn learn_certificate(&mut self, node: usize, of: usize) -> Vec<Arc<VerifiedRecord>> {
        let Some(process) = &mut self.nodes[node].process else {
            return Vec::new();
        };
        process.certificates.insert(of);
        if process.waiting.is_empty() {
            return Vec::new();
        }
        let (released, waiting): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut process.waiting)
            .into_iter()
            .partition(|(owner, _)| *owner == of);
        process.waiting = waiting;
        released.into_iter().map(|(_, record)| record).collect()
    }
}
