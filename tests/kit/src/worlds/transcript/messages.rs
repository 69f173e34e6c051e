//! Carries datagrams and the messages of connections, and hands them to the receiver.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::{
    BootId, NodeId,
    unversioned::{
        membership::{FailureSign, ForcedLeave, Message, Swim, SyncEntry, Transmit},
        wire::record::{Record, VerifiedRecord},
    },
};

use super::{
    Simulation, Verdict,
    nodes::{SIGNATURE, Status},
};
use crate::sim::network::Transit;

pub(super) struct Delivery {
    from: NodeId,
    from_addr: SocketAddr,
    from_boot: BootId,
    to_addr: SocketAddr,
    payload: Payload,
}

/// All but `Datagram` travel over a connection.
pub(super) enum Payload {
    Datagram(Vec<u8>),
    Hello(Arc<VerifiedRecord>),
    SyncRequest(Vec<SyncEntry>),
    SyncReply(Vec<SyncEntry>),
    Ping {
        seq: u32,
    },
    Ack {
        seq: u32,
    },
    HealthPing,
    HealthAck {
        at: Instant,
    },
    /// The host of this node reports a closed port, because the process has crashed.
    PortClosed(NodeId),
}

impl Simulation {
    pub(super) fn send_datagram(&mut self, from: &NodeId, transmit: Transmit) {
        let sender = self.nodes[from].host;
        let receiver = self.nodes[&transmit.to].host;
        if let Transit::Arrives { after, .. } =
            self.datagrams.transmit(&mut self.rng, sender, receiver)
        {
            let payload = Payload::Datagram(transmit.payload);
            self.schedule_delivery(from, transmit.destination, payload, after);
        }
    }

    pub(super) fn send_over_connection(&mut self, from: &NodeId, to: &NodeId, payload: Payload) {
        let sender = self.nodes[from].host;
        let Some(receiver) = self.nodes.get(to) else {
            return;
        };
        if let Transit::Arrives { after, .. } =
            self.connections
                .transmit(&mut self.rng, sender, receiver.host)
        {
            self.schedule_delivery(from, receiver.addr(), payload, after);
        }
    }

    pub(super) fn schedule_delivery(
        &mut self,
        from: &NodeId,
        to_addr: SocketAddr,
        payload: Payload,
        latency: Duration,
    ) {
        let sender = self.nodes[from].record();
        let delivery = Delivery {
            from: from.clone(),
            from_addr: sender.gossip_addr,
            from_boot: sender.boot,
            to_addr,
            payload,
        };
        self.clock.schedule_after(latency, delivery);
    }

    pub(super) fn deliver(&mut self, delivery: Delivery) -> Verdict {
        let listener = self.nodes.iter().find(|(_, node)| {
            node.process.status != Status::Crashed && node.addr() == delivery.to_addr
        });
        let Some((name, receiver)) = listener else {
            return self.refuse(&delivery);
        };
        if self
            .connections
            .is_blocked(self.nodes[&delivery.from].host, receiver.host)
        {
            return Ok(());
        }

        let name = name.clone();
        if receiver.process.status == Status::Paused {
            self.node(&name).process.backlog.push(delivery);
            return Ok(());
        }
        self.receive(&name, delivery)?;
        self.drive(&name)
    }

    /// Handles a message to an address at which no process listens. Only a health ping learns of
    /// that.
    fn refuse(&mut self, delivery: &Delivery) -> Verdict {
        if !matches!(delivery.payload, Payload::HealthPing) {
            return Ok(());
        }
        let (name, crashed) = self
            .nodes
            .iter()
            .find(|(_, node)| node.addr() == delivery.to_addr)
            .ok_or("nobody was ever there")?;

        let sender = self.nodes[&delivery.from].host;
        if let Transit::Arrives { after, .. } =
            self.connections
                .transmit(&mut self.rng, crashed.host, sender)
        {
            // It is the sender's own kernel that tells it.
            let payload = Payload::PortClosed(name.clone());
            self.schedule_delivery(&delivery.from, delivery.from_addr, payload, after);
        }
        Ok(())
    }

    fn receive(&mut self, name: &NodeId, delivery: Delivery) -> Verdict {
        let now = self.clock.instant();
        let from = &delivery.from;
        let core = self.core(name);

        match delivery.payload {
            Payload::Datagram(bytes) => {
                // A real node can only open the datagrams of a process that it knows.
                let known_boot = core.member(from).map(|member| member.record.record.boot);
                if known_boot == Some(delivery.from_boot) {
                    receive_datagram(core, now, from, &bytes)?;
                }
            }
            Payload::Hello(record) => core.handle_record(now, record),
            Payload::SyncRequest(entries) => {
                receive_sync(core, now, from, entries);
                let reply = Payload::SyncReply(core.sync_entries(now, Some(from)));
                self.drive(name)?;
                self.send_over_connection(name, from, reply);
            }
            Payload::SyncReply(entries) => receive_sync(core, now, from, entries),
            Payload::Ping { seq } => self.send_over_connection(name, from, Payload::Ack { seq }),
            Payload::Ack { seq } => core.handle_connection_ack(now, from, seq),
            Payload::HealthPing => {
                self.send_over_connection(name, from, Payload::HealthAck { at: now })
            }
            Payload::HealthAck { at } => {
                core.handle_peer_answered(now, from, at);
                self.node(name).missed_pings.remove(from);
            }
            Payload::PortClosed(peer) => core.handle_peer_doubted(now, &peer, FailureSign::Refused),
        }
        Ok(())
    }
}

fn receive_datagram(core: &mut Swim, now: Instant, from: &NodeId, bytes: &[u8]) -> Verdict {
    let message = Message::decode(from, bytes).map_err(|error| error.to_string())?;
    let mut records = Vec::new();
    for signed in &message.records {
        records.push(Arc::new(VerifiedRecord {
            record: Record::decode(&signed.payload).map_err(|error| error.to_string())?,
            signed: signed.clone(),
            certificate: Arc::default(),
        }));
    }

    let forced_leaves = verified(message.forced_leaves());
    core.handle_message(now, from, message, records);
    for forced in forced_leaves {
        core.handle_forced_leave(now, forced);
    }
    Ok(())
}

fn receive_sync(core: &mut Swim, now: Instant, from: &NodeId, entries: Vec<SyncEntry>) {
    let forced_leaves = verified(entries.iter().filter_map(|entry| entry.forced.as_deref()));
    core.handle_sync(now, from, entries);
    for forced in forced_leaves {
        core.handle_forced_leave(now, forced);
    }
}

fn verified<'a>(forced_leaves: impl Iterator<Item = &'a ForcedLeave>) -> Vec<ForcedLeave> {
    forced_leaves
        .filter(|forced| forced.signature == SIGNATURE)
        .cloned()
        .collect()
}
