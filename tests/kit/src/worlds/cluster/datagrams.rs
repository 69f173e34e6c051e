//! Carries datagrams between nodes.
//!
//! A node can decrypt a datagram if it shares a key with the sender, knows the sender's current
//! process, and has not seen the datagram before. A damaged datagram cannot be decrypted, so it
//! counts as lost.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use nodosum::{
    BootId,
    unversioned::membership::{ForcedLeave, Message, Transmit},
};

use super::{
    applications::EventLoss,
    event::Event,
    node::{Stage, name_of},
    simulation::Simulation,
    trace::Step,
};
use crate::sim::network::{FaultId, Transit, below, chance};

/// The maximum number of datagrams that one clog holds back. Real buffers are limited too.
const CLOG_CAPACITY: usize = 2_000;

/// After a clog, its datagrams arrive within this time.
const RELEASED_WITHIN: Duration = Duration::from_millis(2);

/// A field that only a newer version would know: number 100, with the value 1.
const UNKNOWN_FIELD: [u8; 3] = [0xa0, 0x06, 0x01];

#[derive(Clone)]
pub(super) struct Datagram {
    from: usize,
    boot: BootId,
    counter: u64,
    /// Any of these keys decrypts it.
    pub(super) keys: u64,
    pub(super) to_addr: SocketAddr,
    payload: Arc<[u8]>,
}

/// The counters of the latest datagrams that were received from one process of a sender.
#[derive(Default)]
pub(super) struct ReplayWindow {
    boot: Option<BootId>,
    highest: u64,
    /// Bit `n` stands for the counter `highest - n`.
    seen: u128,
}

impl ReplayWindow {
    const SIZE: u64 = u128::BITS as u64;

    /// Returns false if the datagram is a duplicate, or too old to tell.
    fn accept(&mut self, boot: BootId, counter: u64) -> bool {
        if self.boot != Some(boot) {
            *self = Self {
                boot: Some(boot),
                highest: counter,
                seen: 0,
            };
        }
        if counter > self.highest {
            let shift = counter - self.highest;
            self.seen = if shift < Self::SIZE {
                self.seen << shift
            } else {
                0
            };
            self.highest = counter;
        }

        let age = self.highest - counter;
        if age >= Self::SIZE || self.seen & (1 << age) != 0 {
            return false;
        }
        self.seen |= 1 << age;
        true
    }
}

impl Simulation {
    // ---- sending

    pub(super) fn on_transmit(&mut self, node: usize, transmit: Transmit) {
        self.trace
            .note(Step::Transmit, node, &[self.clock.now().as_nanos() as u64]);
        self.trace.note_bytes(&transmit.payload);
        self.log(|| describe(node, &transmit));
        if let Err(why) = self.check_transmit(node, &transmit) {
            self.violate(node, &why);
            return;
        }

        self.datagrams_sent += 1;
        if self.process(node).is_some_and(|process| process.keys == 0) {
            self.tally.count("unsealed_datagrams");
            return;
        }

        let mut payload = transmit.payload;
        if self.script.skewed.contains(node) {
            payload.extend(UNKNOWN_FIELD);
        }
        self.seal_and_send(node, transmit.destination, &payload);
    }

    pub(super) fn seal_and_send(&mut self, node: usize, to_addr: SocketAddr, payload: &[u8]) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        process.datagrams_sealed += 1;
        let datagram = Datagram {
            from: node,
            boot: process.boot,
            counter: process.datagrams_sealed,
            keys: process.keys,
            to_addr,
            payload: payload.into(),
        };

        if self.is_queue_full(node) {
            self.tally.fault("full_queue");
            return;
        }
        if let Some(to) = self.owner_of(to_addr) {
            self.eavesdrop(&datagram);
            self.carry(datagram, to);
        }
    }

    /// Draws whether a node finds its send queue full.
    pub(super) fn is_queue_full(&mut self, node: usize) -> bool {
        self.conditions
            .full_percent(node)
            .is_some_and(|percent| chance(&mut self.rng, percent))
    }

    fn carry(&mut self, datagram: Datagram, to: usize) {
        let from = datagram.from;
        match self.network.transmit(&mut self.rng, from, to) {
            Transit::Blocked => self.count_block(from, to),
            Transit::Lost => self.tally.fault("loss"),
            Transit::Corrupted => self.tally.fault("corrupt"),
            Transit::Clogged(fault) => {
                self.tally.fault("clog");
                let held = self.clogged.entry(fault).or_default();
                if held.len() < CLOG_CAPACITY {
                    held.push(datagram);
                }
            }

            Transit::Arrives {
                after,
                is_reordered,
                copy_after,
            } => {
                if self.network.is_delayed(from, to) {
                    self.tally.fault("delay");
                }
                if is_reordered {
                    self.tally.fault("reorder");
                }
                if let Some(copy_after) = copy_after {
                    self.tally.fault("duplicate");
                    self.deliver_after(copy_after, datagram.clone());
                }
                self.deliver_after(after, datagram);
            }
        }
    }

    fn count_block(&mut self, from: usize, to: usize) {
        self.tally.fault("block");
        if !self.network.is_blocked(to, from) {
            self.tally.fault("block_one_way");
        }

        // A third node may still be able to forward news from the sender to the receiver.
        let third = (from + 1) % self.nodes.len();
        if third != to
            && !self.network.is_blocked(from, third)
            && !self.network.is_blocked(third, to)
        {
            self.tally.fault("block_around");
        }
    }

    /// Delivers what a fault has held back, if anything.
    pub(super) fn release_clogged(&mut self, fault: FaultId) {
        for datagram in self.clogged.remove(&fault).unwrap_or_default() {
            let delay = below(&mut self.rng, RELEASED_WITHIN);
            self.deliver_after(delay, datagram);
        }
    }

    pub(super) fn deliver_after(&mut self, delay: Duration, datagram: Datagram) {
        self.clock
            .schedule_after(delay, Event::Datagram(Box::new(datagram)));
    }

    // ---- receiving

    pub(super) fn on_datagram(&mut self, datagram: &Datagram) {
        let Some(node) = self.listener_at(datagram.to_addr) else {
            return;
        };
        let sender = self.nodes[datagram.from].name.clone();
        let Some(process) = self.process_mut(node) else {
            return;
        };
        if process.stage == Stage::Exiting || datagram.from == node {
            return;
        }

        let known_boot = process
            .cluster
            .swim
            .member(&sender)
            .map(|member| member.record.record.boot);
        if known_boot != Some(datagram.boot) || process.keys & datagram.keys == 0 {
            return;
        }
        let window = process.replay_windows.entry(datagram.from).or_default();
        if !window.accept(datagram.boot, datagram.counter) {
            self.tally.count("replays_refused");
            return;
        }
        self.receive_gossip(node, datagram.from, &datagram.payload);
    }

    /// Gives a node the content of a datagram that it has decrypted.
    pub(super) fn receive_gossip(&mut self, node: usize, from: usize, payload: &[u8]) {
        let sender = self.nodes[from].name.clone();
        let Ok(message) = Message::decode(&sender, payload) else {
            self.tally.count("undecodable");
            return;
        };
        let now = self.local_now(node);
        let records = self.verify_records(node, &message);
        let forced_leaves: Vec<ForcedLeave> = message.forced_leaves().cloned().collect();
        let events = message.events.clone();
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };

        process.observer.load.on_message(message.statements.len());
        process
            .cluster
            .swim
            .handle_message(now, &sender, message, records);
        for forced in forced_leaves {
            if self.registry.is_forced_signed(&forced) {
                process.cluster.swim.handle_forced_leave(now, forced);
            } else {
                self.tally.count("statements_refused");
            }
        }

        if !events.is_empty() {
            // The datagrams that the node has already written cannot contain the new events. They
            // go out first, or the rule about the share of events would expect the events in them.
            self.settle(node);
        }
        if self.event_loss != Some(EventLoss::InGossip) {
            for event in events {
                self.receive_event(node, &event);
            }
        }
        self.settle(node);
    }
}

fn describe(node: usize, transmit: &Transmit) -> String {
    let sender = name_of(node);
    let content = match Message::decode(&sender, &transmit.payload) {
        Ok(message) => format!("{message:?}"),
        Err(error) => error.to_string(),
    };
    format!("{sender} -> {}: {content:.200}", transmit.to)
}
