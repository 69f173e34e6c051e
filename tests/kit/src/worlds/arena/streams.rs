//! Carries control frames and syncs over simulated connections, and repeats what is lost.

use std::{sync::Arc, time::Duration};

use nodosum::{
    CloseCode, CloseReason, MemberStatus, NodeId,
    unversioned::{
        ConnectionId,
        cluster::SyncKind,
        membership::SyncEntry,
        wire::{
            control::{Control, Count, Known},
            record::VerifiedRecord,
        },
    },
};

use super::{
    Arena,
    connection::{End, EndId, PTO, backoff},
    event::Event,
    meter::QUIC_PACKET_BYTES,
    node::node_named,
    time::{PackedTime, TICK},
};

const MAX_RETRIES: u8 = 200;

/// How often a packet that has overtaken the handshake looks whether its end is up.
const HANDSHAKE_POLL: Duration = Duration::from_millis(1);

/// A sync sends 20 MB a second.
const SYNC_TIME_PER_BYTE: Duration = Duration::from_nanos(50);

const CERTIFICATE_BYTES: usize = 520;
/// What a sync needs for each member besides its record and certificate.
const ENTRY_OVERHEAD_BYTES: usize = 16;
const MARK_BYTES: usize = 8;
const RECORD_OVERHEAD_BYTES: usize = 8;
const SMALL_FRAME_BYTES: usize = 16;

pub(super) enum Payload {
    Frames(Vec<Control>),
    /// The sender has chosen this connection as the one to its peer.
    Use,
    Close(CloseCode),
    Sync(Box<SyncMessage>),
}

pub(super) struct SyncMessage {
    entries: Vec<SyncEntry>,
    role: SyncRole,
}

enum SyncRole {
    Request { stream: u64, known: Known },
    Response { omitted: Vec<NodeId>, count: Count },
}

impl SyncMessage {
    fn wire_bytes(&self) -> usize {
        let mut bytes = match &self.role {
            SyncRole::Request { known, .. } => MARK_BYTES * known.marks.len(),
            SyncRole::Response { omitted, count } => omitted
                .iter()
                .chain(&count.members)
                .map(|name| name.as_str().len() + 1)
                .sum(),
        };
        for entry in &self.entries {
            let signed = &entry.record.signed;
            bytes += signed.payload.len() + signed.signature.len();
            bytes += CERTIFICATE_BYTES + ENTRY_OVERHEAD_BYTES;
        }
        bytes
    }
}

pub(super) fn alive(record: Arc<VerifiedRecord>) -> SyncEntry {
    SyncEntry {
        record,
        status: MemberStatus::Alive,
        gone_for: Duration::ZERO,
        forced: None,
    }
}

fn control_bytes(payload: &Payload) -> usize {
    if let Payload::Frames(frames) = payload
        && let [Control::Record(signed)] = frames.as_slice()
    {
        return signed.payload.len() + signed.signature.len() + RECORD_OVERHEAD_BYTES;
    }
    if let Payload::Frames(frames) = payload
        && let [Control::Join(join)] = frames.as_slice()
    {
        return join.record.payload.len()
            + join.record.signature.len()
            + CERTIFICATE_BYTES
            + ENTRY_OVERHEAD_BYTES;
    }
    SMALL_FRAME_BYTES
}

impl Arena {
    /// Sends on the control stream, which keeps its order unless a packet is lost.
    pub(super) fn send_control(&mut self, node: usize, id: ConnectionId, payload: Payload) {
        let Some(end) = self.find_established(node, id) else {
            return;
        };
        self.nodes[node].usage.quic_bytes += QUIC_PACKET_BYTES + control_bytes(&payload);

        let latency = self.latency(node, self.ends[end.peer()].node);
        let arrival = (self.now() + latency).max(self.ends[end].last_arrival.get() + TICK);
        self.ends[end].last_arrival = PackedTime::new(arrival);
        self.schedule_packet(arrival, end.peer(), Box::new(payload), 0);
    }

    pub(super) fn send_sync(
        &mut self,
        node: usize,
        id: ConnectionId,
        kind: SyncKind,
        entries: Vec<SyncEntry>,
    ) {
        let Some(end) = self.find_established(node, id) else {
            if matches!(kind, SyncKind::Request(_)) {
                self.running_cluster(node).handle_sync_broken(id);
            }
            return;
        };

        self.nodes[node].last_stream += 1;
        let stream = self.nodes[node].last_stream;
        let role = match kind {
            SyncKind::Request(known) => SyncRole::Request { stream, known },
            SyncKind::Response { omitted, count, .. } => SyncRole::Response { omitted, count },
        };
        let sync = SyncMessage { entries, role };
        let bytes = sync.wire_bytes();
        self.nodes[node].usage.sync_bytes += bytes;

        let latency = self.latency(node, self.ends[end.peer()].node);
        let arrival = self.now() + latency + SYNC_TIME_PER_BYTE * bytes as u32;
        let payload = Payload::Sync(Box::new(sync));
        self.schedule_packet(arrival, end.peer(), Box::new(payload), 0);
    }

    fn schedule_packet(&mut self, at: Duration, to: EndId, payload: Box<Payload>, retries: u8) {
        let packet = Event::Packet {
            to,
            payload,
            retries,
        };
        self.schedule_at(at, packet);
    }

    pub(super) fn handle_packet(&mut self, to: EndId, payload: Box<Payload>, retries: u8) {
        if self.is_handshaking(to) {
            self.schedule_packet(self.now() + HANDSHAKE_POLL, to, payload, retries);
            return;
        }
        if !self.is_up(to) {
            return;
        }

        if self.is_lost(self.ends[to.peer()].node, self.ends[to].node) {
            if retries < MAX_RETRIES && self.is_up(to.peer()) {
                let again_at = self.now() + backoff(PTO, retries);
                self.schedule_packet(again_at, to, payload, retries + 1);
            }
            return;
        }

        self.ends[to].heard_at = PackedTime::new(self.now());
        self.deliver(to, *payload);
    }

    fn deliver(&mut self, to: EndId, payload: Payload) {
        let End { node, id, .. } = self.ends[to];
        match payload {
            Payload::Frames(frames) => {
                for frame in frames {
                    self.deliver_frame(node, id, frame);
                }
            }
            Payload::Use => {
                let now = self.clock.instant();
                self.running_cluster(node).mesh.handle_used(now, id);
            }
            Payload::Sync(sync) => self.deliver_sync(node, id, *sync),
            Payload::Close(code) => {
                self.handle_down(to, &CloseReason::Peer(code));
                return;
            }
        }
        self.settle(node);
    }

    fn deliver_frame(&mut self, node: usize, id: ConnectionId, frame: Control) {
        let now = self.clock.instant();
        match frame {
            Control::Record(signed) => {
                if let Some(record) = self.registry.find(&signed).cloned() {
                    self.running_cluster(node).handle_record(now, id, record);
                }
            }
            Control::Join(join) => {
                if let Some(record) = self.registry.find(&join.record).cloned()
                    && let Some(peer) = self.running_cluster(node).peer_of(id).cloned()
                {
                    for entry in self.learn_from_entries(node, vec![alive(record)]) {
                        self.running_cluster(node)
                            .swim
                            .handle_heard(now, &peer, entry.record);
                    }
                }
            }
            frame => self.running_cluster(node).handle_frame(now, id, frame),
        }
    }

    fn deliver_sync(&mut self, node: usize, id: ConnectionId, sync: SyncMessage) {
        let entries = self.learn_from_entries(node, sync.entries);
        let now = self.clock.instant();
        let cluster = self.running_cluster(node);
        match sync.role {
            SyncRole::Request { stream, known } => {
                cluster.handle_entries(now, id, entries);
                cluster.handle_sync_request(now, id, stream, known);
            }
            SyncRole::Response { omitted, count } => {
                cluster.handle_omitted(&omitted);
                cluster.handle_entries(now, id, entries);
                cluster.handle_count(now, id, &count);
                cluster.handle_sync_response(now, id);
            }
        }
    }

    /// Each entry brings a certificate. Returns the entries, and the newer records that have waited
    /// for these.
    fn learn_from_entries(&mut self, node: usize, entries: Vec<SyncEntry>) -> Vec<SyncEntry> {
        let certificates = &mut self.nodes[node].certificates;
        let mut usable = Vec::with_capacity(entries.len());
        for entry in entries {
            let synced = &entry.record.record;
            for released in certificates.learn(node_named(synced.node.as_str())) {
                if released.record.incarnation > synced.incarnation {
                    usable.push(alive(released));
                }
            }
            usable.push(entry);
        }
        usable
    }
}
