//! Simulates attackers. Each sends something harmful to random nodes, fifty times a second. None of
//! them can break the encryption.
//!
//! - The **outsider** receives all datagrams, but has no key. It sends random bytes and repeats old
//!   datagrams.
//! - The **key holder** has the gossip key, but no certificate. It can write gossip in the name of
//!   any member: false suspicions, unsigned or forged statements, old records, and unexpected pings
//!   and answers.
//! - The **insider** also has a certificate, so it can sign records and events in its own name. It
//!   signs extreme numbers, the addresses of other nodes, or the claim that it has left. It can
//!   also force others out. When it sends its member list, it claims, for example, that everybody
//!   is dead. The simulator does not check what happens to the insider itself. But the other nodes
//!   must still agree about each other.

use std::{collections::BTreeMap, time::Duration};

use nodosum::{
    BootId, MemberStatus, NodeId,
    unversioned::{
        cluster::SyncKind,
        membership::{
            Accusation, Body, EventClock, ForcedLeave, Message, SignedEvent, Statement, SyncEntry,
            UserEvent,
        },
        wire::record::SignedRecord,
    },
};

use crate::worlds::random::Draw as _;

use super::{
    datagrams::Datagram,
    event::Event,
    node::name_of,
    script::{Hostility, Kind},
    simulation::Simulation,
};
use crate::sim::signatures::SIGNATURE_BYTES;

/// The time between two datagrams of an attacker.
const PACE: Duration = Duration::from_millis(20);

/// The number of datagrams that the outsider records to send them again.
const RECORDED: usize = 1_024;

const OUTSIDER_LATENCY: Duration = Duration::from_millis(1);

/// The maximum number of members that one message accuses.
const MAX_ACCUSED: usize = 40;

impl Simulation {
    pub(super) fn attack(&mut self, act: usize) {
        if !self.conditions.is_active(act) {
            return;
        }
        let Kind::Hostile(hostility) = self.script.acts[act].kind else {
            return;
        };

        match hostility {
            Hostility::Outsider => self.attack_from_outside(),
            Hostility::KeyHolder => self.attack_with_key(),
            Hostility::Insider(node) => self.attack_from_inside(node),
        }
        self.clock.schedule_after(PACE, Event::Attack { act });
    }

    /// Lets the outsider record a datagram, if there is one.
    pub(super) fn eavesdrop(&mut self, datagram: &Datagram) {
        if !self.conditions.has_outsider() {
            return;
        }

        let index = self.rng.index(RECORDED);
        if self.recorded.len() < RECORDED {
            self.recorded.push(datagram.clone());
        } else {
            self.recorded[index] = datagram.clone();
        }
    }

    fn attack_from_outside(&mut self) {
        if self.recorded.is_empty() {
            return;
        }
        let mut datagram = self.recorded[self.rng.index(self.recorded.len())].clone();
        let to = self.someone();

        match self.rng.below(3) {
            // Sends the datagram to the same node again.
            0 => {}
            1 => datagram.to_addr = self.nodes[to].address.gossip(),
            // Damages the datagram, so that no key can decrypt it.
            _ => {
                datagram.keys = 0;
                datagram.to_addr = self.nodes[to].address.gossip();
            }
        }
        self.tally.fault("outsider");
        self.deliver_after(OUTSIDER_LATENCY, datagram);
    }

    fn attack_with_key(&mut self) {
        let as_whom = self.someone();
        let to = self.someone();
        let can_decrypt = self.process(to).is_some_and(|process| {
            process.keys != 0 && process.cluster.swim.member(&name_of(as_whom)).is_some()
        });
        if as_whom == to || !self.is_awake(to) || !can_decrypt {
            return;
        }

        let message = self.invent_message(None);
        self.tally.fault("key_holder");
        self.receive_gossip(to, as_whom, &message.encode());
    }

    fn attack_from_inside(&mut self, node: usize) {
        self.nodes[node].is_hostile = true;
        let to = self.someone();
        if to == node || !self.is_awake(node) {
            return;
        }

        let message = self.invent_message(Some(node));
        self.tally.fault("insider");
        self.seal_and_send(node, self.nodes[to].address.gossip(), &message.encode());
    }

    fn someone(&mut self) -> usize {
        self.rng.index(self.nodes.len())
    }

    /// Creates a harmful message. If `insider` names a node, the message contains valid signatures
    /// of this node where possible.
    fn invent_message(&mut self, insider: Option<usize>) -> Message {
        let about = self.someone();
        let accusation = self.invent_accusation(insider, about);

        let mut message = Message {
            body: Body::Gossip,
            statements: Vec::new(),
            records: Vec::new(),
            events: Vec::new(),
            certificates: Vec::new(),
        };
        match self.rng.below(9) {
            0..=2 => message.statements.push(Statement::Suspect(accusation)),
            3 => message.statements.push(Statement::Dead(accusation)),
            4 => message
                .statements
                .push(self.invent_forced_leave(insider, accusation)),
            5 => message.records.extend(self.invent_record(insider, about)),
            6 => message.body = self.invent_probe(about),
            7 => message.statements = self.accuse_everybody(&accusation.accuser),
            _ => message.events.extend(self.invent_event(insider)),
        }
        message
    }

    fn invent_accusation(&mut self, insider: Option<usize>, about: usize) -> Accusation {
        let mut accuser = self.someone();
        let incarnation = self.invent_incarnation(about);
        if let Some(insider) = insider
            && self.rng.one_in(2)
        {
            accuser = insider;
        }
        Accusation {
            node: name_of(about),
            incarnation,
            accuser: name_of(accuser),
        }
    }

    /// Returns an incarnation for a false accusation. Most often, it is that of the accused node's
    /// current record.
    fn invent_incarnation(&mut self, of: usize) -> u64 {
        let real = self
            .cluster(of)
            .map_or(1, |cluster| cluster.swim.me().record.incarnation);
        match self.rng.below(8) {
            0 => u64::MAX,
            1 => u64::MAX - 1,
            2 => real.saturating_add(1 << 20),
            3 => real.saturating_add(1),
            4 => real.saturating_sub(1),
            _ => real,
        }
    }

    fn accuse_everybody(&mut self, accuser: &NodeId) -> Vec<Statement> {
        let mut statements = Vec::new();
        for node in 0..self.nodes.len().min(MAX_ACCUSED) {
            statements.push(Statement::Suspect(Accusation {
                node: name_of(node),
                incarnation: self.invent_incarnation(node),
                accuser: accuser.clone(),
            }));
        }
        statements
    }

    fn invent_forced_leave(&mut self, insider: Option<usize>, accusation: Accusation) -> Statement {
        let mut forced = forged_leave(accusation.node, accusation.incarnation, 7);
        if let Some(insider) = insider {
            forced.issuer = name_of(insider);
            forced.signature = self.registry.sign_forced(&forced);
            self.truth.on_forced(&forced);
        }
        Statement::ForcedLeave(forced)
    }

    fn invent_probe(&mut self, about: usize) -> Body {
        let seq = self.rng.u64() as u32;
        let target = name_of(about);
        match self.rng.below(4) {
            0 => Body::Ping { seq, target },
            1 => Body::PingReq { seq, target },
            2 => Body::Ack { seq },
            _ => Body::Nack { seq },
        }
    }

    /// Returns a harmful record: the insider's own one with extreme values, an old one of another
    /// node, or a forged one.
    fn invent_record(&mut self, insider: Option<usize>, about: usize) -> Option<SignedRecord> {
        if let Some(insider) = insider
            && self.rng.one_in(2)
        {
            return self.sign_extreme_record(insider, about);
        }

        let mut record = self.truth.some_record(about, self.rng.u64())?;
        if self.rng.one_in(2) {
            // This record has a valid signature, but is usually out of date.
            return Some(self.registry.sign(record).signed.clone());
        }
        record.incarnation = record.incarnation.saturating_add(1);
        Some(SignedRecord {
            payload: record.encode(),
            signature: vec![9; SIGNATURE_BYTES],
        })
    }

    fn sign_extreme_record(&mut self, insider: usize, victim: usize) -> Option<SignedRecord> {
        let mut record = self.cluster(insider)?.swim.me().record.clone();
        let step = self.rng.pick(&[1, 2, 1 << 20, 1 << 47, 1 << 49, u64::MAX]);
        record.incarnation = record.incarnation.saturating_add(step);

        match self.rng.below(5) {
            0 => {
                record.quic_addr = self.nodes[victim].address.quic();
                record.gossip_addr = self.nodes[victim].address.gossip();
            }
            1 => record.left = true,
            2 => record.tags = BTreeMap::from([("x".to_owned(), "y".repeat(200))]),
            _ => {}
        }
        Some(self.registry.sign(record).signed.clone())
    }

    /// Returns a harmful event: the insider's own one with extreme values, an old one of another
    /// node, or a forged one.
    fn invent_event(&mut self, insider: Option<usize>) -> Option<SignedEvent> {
        if let Some(insider) = insider
            && self.rng.one_in(2)
        {
            return self.sign_extreme_event(insider);
        }

        let real = self.registry.some_event(self.rng.u64())?.clone();
        let mut event = UserEvent::decode(&real.payload).ok()?;
        match self.rng.below(6) {
            0 => event.payload = b"forged".to_vec(),
            1 => event.number = event.number.saturating_add(1),
            2 => event.lamport = u64::MAX,
            3 => {
                let origin = self.someone();
                event.origin = name_of(origin);
                event.boot = self.process(origin)?.boot;
            }
            _ => return Some(real),
        }
        Some(SignedEvent {
            payload: event.encode(),
            signature: real.signature,
        })
    }

    fn sign_extreme_event(&mut self, insider: usize) -> Option<SignedEvent> {
        let boot = if self.rng.one_in(4) {
            BootId([7; 16])
        } else {
            self.process(insider)?.boot
        };
        let number = if self.rng.one_in(20) {
            u64::MAX
        } else {
            self.rng.within(1..201)
        };

        let event = UserEvent {
            origin: name_of(insider),
            boot,
            number,
            lamport: self.rng.pick(&[0, 1, 1 << 32, 1 << 33, 1 << 62, u64::MAX]),
            name: "lie".to_owned(),
            payload: self.rng.u64().to_be_bytes().to_vec(),
            query: None,
        };
        Some(self.registry.sign_event(event).signed)
    }

    // ---- what the insider sends on its connections

    /// Puts false numbers into an event clock. Such a clock tells the receiver which events of the
    /// sender are too old. The receiver refuses these events.
    pub(super) fn falsify_clock(&mut self, clock: &mut EventClock) {
        const ABSURD: &[u64] = &[0, 1 << 32, 1 << 33, u64::MAX];
        clock.lamport = self.rng.pick(ABSURD);
        clock.number = self.rng.pick(ABSURD);
    }

    /// Falsifies one half of a sync. All members in the list become dead, suspect or left, and some
    /// are removed. The insider also claims to know what nobody knows.
    pub(super) fn falsify_sync(&mut self, kind: &mut SyncKind, entries: &mut Vec<SyncEntry>) {
        if let SyncKind::Request(known) = kind
            && !known.marks.is_empty()
        {
            known.marks.retain(|_| self.rng.one_in(2));
            known.marks.push(self.rng.u64());
        }

        let status = self.rng.pick(&[
            MemberStatus::Dead,
            MemberStatus::Suspect,
            MemberStatus::Left,
        ]);
        for entry in entries.iter_mut() {
            entry.status = status;
            if self.rng.one_in(8) {
                let record = &entry.record.record;
                entry.forced = Some(Box::new(forged_leave(
                    record.node.clone(),
                    record.incarnation,
                    8,
                )));
            }
        }

        let tenths_removed = self.rng.below(10) / 2;
        entries.retain(|_| self.rng.below(10) >= tenths_removed);
    }
}

/// Returns the claim that a member has forced itself out. Its signature consists of the byte
/// `filler`.
fn forged_leave(node: NodeId, incarnation: u64, filler: u8) -> ForcedLeave {
    ForcedLeave {
        issuer: node.clone(),
        node,
        incarnation,
        signature: vec![filler; SIGNATURE_BYTES],
    }
}
