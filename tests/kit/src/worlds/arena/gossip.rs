//! Carries the datagrams of the membership protocol.

use nodosum::{
    BootId, NodeId,
    unversioned::{
        membership::{Body, Message, Transmit},
        trust,
    },
};

use super::{
    Arena, Kind,
    event::Event,
    meter::HEADER_BYTES,
    node::{GOSSIP_PORT, addr_of, node_at},
};

pub(super) struct Datagram {
    from: usize,
    pub(super) to: usize,
    /// Of the sender.
    boot: BootId,
    payload: Vec<u8>,
}

impl Arena {
    pub(super) fn send_datagram(&mut self, from: usize, transmit: Transmit) {
        let sender = &mut self.nodes[from];
        if let Some(backlog) = &mut sender.backlog {
            backlog.push_outgoing(transmit);
            return;
        }

        sender.usage.gossip.sent += wire_bytes(&sender.name, &transmit.payload);
        let boot = sender.boot().expect("the sender runs");
        let to = node_at(transmit.destination);
        if self.is_lost(from, to) {
            return;
        }

        let datagram = Datagram {
            from,
            to,
            boot,
            payload: transmit.payload,
        };
        let latency = self.latency(from, to);
        self.schedule_after(latency, Event::Datagram(Box::new(datagram)));
    }

    pub(super) fn handle_datagram(&mut self, datagram: &Datagram) {
        let sender = self.nodes[datagram.from].name.clone();
        let receiver = &mut self.nodes[datagram.to];
        let Some(swim) = receiver.swim() else {
            return;
        };
        let known_boot = swim.member(&sender).map(|member| member.record.record.boot);

        receiver.usage.gossip.received += wire_bytes(&sender, &datagram.payload);
        let Ok(message) = Message::decode(&sender, &datagram.payload) else {
            return;
        };

        match self.setup.kind {
            Kind::Bare => {
                let is_stranger = known_boot.is_none();
                self.deliver_to_bare(datagram, &sender, message, is_stranger);
            }
            // A real node can only decrypt what comes from the process that it knows.
            Kind::Whole if known_boot != Some(datagram.boot) => return,
            Kind::Whole => {
                let now = self.clock.instant();
                let records = self.verify_records(datagram.to, &message);
                let swim = &mut self.running_cluster(datagram.to).swim;
                swim.handle_message(now, &sender, message, records);
            }
        }
        self.settle(datagram.to);
    }

    fn deliver_to_bare(
        &mut self,
        datagram: &Datagram,
        sender: &NodeId,
        message: Message,
        is_stranger: bool,
    ) {
        // A bare node has no handshakes in which to meet a new member, so the arena answers that
        // member's pings.
        if is_stranger
            && let Body::Ping { seq, target } = &message.body
            && *target == self.nodes[datagram.to].name
        {
            let transmit = Transmit {
                to: sender.clone(),
                destination: addr_of(datagram.from, GOSSIP_PORT),
                payload: ack(*seq).encode(),
            };
            self.send_datagram(datagram.to, transmit);
        }

        let records = message
            .records
            .iter()
            .filter_map(|signed| self.registry.find(signed).cloned())
            .collect();
        if let Some(swim) = self.nodes[datagram.to].swim_mut() {
            swim.handle_message(self.clock.instant(), sender, message, records);
        }
    }
}

fn ack(seq: u32) -> Message {
    Message {
        body: Body::Ack { seq },
        statements: Vec::new(),
        records: Vec::new(),
        events: Vec::new(),
        certificates: Vec::new(),
    }
}

/// Includes the headers, and what encryption adds.
fn wire_bytes(sender: &NodeId, payload: &[u8]) -> usize {
    HEADER_BYTES + payload.len() + trust::overhead(sender.as_str().len())
}
