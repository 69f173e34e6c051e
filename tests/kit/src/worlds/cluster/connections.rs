//! Simulates connections between nodes.
//!
//! - **Handshakes** take five packets. A lost packet is sent again until the handshake times out.
//!   One end of the connection is ready first. Its messages wait until the other end is ready too.
//! - **Messages** (frames) arrive in order. A lost message is sent again, so it arrives later. If
//!   the network blocks a connection, the messages wait. The connection ends if it is silent for
//!   too long. Exchanges of member lists (syncs) do not delay other messages.
//! - **Pings** check whether a peer is alive. The simulation decides immediately whether a ping
//!   gets an answer. This saves so much time that a run can have a thousand connections. Unlike a
//!   real node, a simulated node sends the pings on all its connections at the same moment.
//! - **Ends.** The message that closes a connection can be lost. If the peer's process has ended,
//!   the node may learn this from its next ping. The peer's host or the peer's new process then
//!   answers that the connection does not exist.

use std::{collections::VecDeque, net::SocketAddr, time::Duration};

use nodosum::{
    CloseCode, CloseReason, MemberStatus, NodeId, Side,
    unversioned::{
        ConnectionId,
        cluster::SyncKind,
        membership::{Doubt, ForcedLeave, SyncEntry},
    },
    wire::control::{Control, Known},
};

use super::world::{Happening, IDLE, MS, SEC, World, name_of, socket};

/// A handshake that takes longer than this fails.
const HANDSHAKE: u64 = 5 * SEC;
/// After so many unanswered pings, a node suspects that the peer is dead.
const PINGS_MISSED: u32 = 3;
/// How long a node keeps a connection after the peer's host reported that the peer's port is
/// closed.
const REFUSED_TIMEOUT: u64 = SEC;

/// How long QUIC waits for an acknowledgement during a handshake, when it does not know the round
/// trip time yet.
const FIRST_PTO: u64 = 300 * MS;
/// How long QUIC waits for an acknowledgement before it sends again.
const PTO: u64 = 100 * MS;
/// The longest wait for an acknowledgement. QUIC doubles the wait after each loss, up to this
/// limit.
const MAX_PTO: u64 = 2 * SEC;
/// The simulation loses a packet at most this many times in a row. More losses make no difference,
/// because a connection ends after such a long silence.
const MAX_LOSSES: u32 = 12;
/// The longest time by which lost packets can delay a message. Later messages on the connection
/// must wait for the delayed message. So messages can be late long after the network has recovered.
pub(super) const LATEST: u64 = MAX_LOSSES as u64 * MAX_PTO;

/// If nothing arrives for this long after a ping, the connection counts as stalled.
const STALL: u64 = 500 * MS;

/// The maximum number of messages that can wait at one end of a connection. With more, the
/// connection is closed.
const FRAME_CAPACITY: usize = 256;

/// The bytes per second that a sync can send. In a sync, two nodes exchange their member lists.
const SYNC_RATE: u64 = 20_000_000;
/// The bytes that a sync sends for each member, including the member's certificate.
const SYNC_ENTRY_BYTES: u64 = 900;

/// One half of a sync on its way from one node to another.
pub(crate) struct SyncOnWire {
    pub(super) conn: usize,
    pub(super) end: usize,
    entries: Vec<SyncEntry>,
    known: Known,
    omitted: Vec<NodeId>,
    keys: u64,
    /// The number of this sync, which the receiver needs for its answer. `None` if this is already
    /// the answer.
    stream: Option<u64>,
    tries: u32,
}

/// A message that arrives in order on a connection.
#[derive(Clone)]
pub(super) enum Wire {
    Frames(Vec<Control>),
    Use,
    Keys(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The accepting node does not know of the connection yet.
    None,
    Handshaking,
    Up,
    Over,
}

pub(crate) struct End {
    pub(crate) node: usize,
    pub(crate) life: u32,
    pub(crate) id: ConnectionId,
    pub(crate) phase: Phase,
    pub(super) heard_at: u64,
    pub(super) missed: u32,
    pub(super) refused: bool,
    /// True if the simulation has told the node that the connection is stalled.
    pub(super) stalled: bool,
    pub(super) frames: VecDeque<(u64, Wire)>,
    pub(super) sending: bool,
}

/// A connection, or an attempt to connect. `ends[0]` is the node that dials.
pub(crate) struct Conn {
    pub(crate) ends: [End; 2],
    pub(super) expected: Option<NodeId>,
    pub(super) addr: SocketAddr,
    pub(super) started_at: u64,
}

impl World {
    // ---- from dial to up

    pub(super) fn end_of(&self, node: usize, id: ConnectionId) -> Option<(usize, usize)> {
        let place = usize::try_from(id.0).ok()?.checked_sub(1)?;
        *self.process(node)?.ends.get(place)?
    }

    pub(super) fn register(&mut self, conn: usize, end: usize) {
        let End { node, id, .. } = self.conns[conn].ends[end];
        let place = (id.0 as usize).saturating_sub(1);
        if let Some(process) = &mut self.nodes[node].process {
            if process.ends.len() <= place {
                process.ends.resize(place + 1, None);
            }
            process.ends[place] = Some((conn, end));
            process.open.insert((conn, end));
        }
    }

    pub(super) fn new_end(&self, node: usize, id: ConnectionId, phase: Phase) -> End {
        End {
            node,
            life: self.life(node).unwrap_or(0),
            id,
            phase,
            heard_at: self.now,
            missed: 0,
            refused: false,
            stalled: false,
            frames: VecDeque::new(),
            sending: false,
        }
    }

    pub(super) fn dial(
        &mut self,
        node: usize,
        id: ConnectionId,
        expected: Option<NodeId>,
        addr: SocketAddr,
    ) {
        self.note(&[4, node as u64, id.0]);
        self.tally.dials += 1;
        if let Some(process) = &mut self.nodes[node].process {
            process.observer.on_dial();
            if process.exiting || process.leaving {
                self.violate(node, "dials although it stops");
            }
        }
        let conn = self.conns.len();
        self.conns.push(Conn {
            ends: [
                self.new_end(node, id, Phase::Handshaking),
                self.new_end(usize::MAX, ConnectionId(0), Phase::None),
            ],
            expected,
            addr,
            started_at: self.now,
        });
        self.register(conn, 0);
        // A node may dial its seeds at any time, because it has only a few.
        if self.options.checked && self.conns[conn].expected.is_some() {
            self.check_dials(node);
        }
        self.later(HANDSHAKE, Happening::DialDeadline { conn, end: 0 });
        let to = self.owner_of(addr).unwrap_or(node);
        self.send_leg(conn, 1, node, to);
    }

    pub(super) fn on_leg(&mut self, conn: usize, leg: u8, tries: u32) {
        let dialler = self.conns[conn].ends[0].node;
        if self.conns[conn].ends[0].phase == Phase::Over && leg.is_multiple_of(2) {
            return;
        }
        let sender = usize::from(leg.is_multiple_of(2));
        if tries > 0 && self.conns[conn].ends[sender].phase == Phase::Over {
            // A process that has ended does not send lost packets again.
            return;
        }
        let acceptor = if leg == 1 {
            self.owner_of(self.conns[conn].addr)
        } else {
            Some(self.conns[conn].ends[1].node)
        };
        let Some(acceptor) = acceptor else {
            return;
        };
        let (from, to) = if leg % 2 == 1 {
            (dialler, acceptor)
        } else {
            (acceptor, dialler)
        };
        if self.conditions.is_blocked(from, to) && from != to {
            self.tally.fault("block_handshake");
            if self.now < self.conns[conn].started_at + HANDSHAKE {
                let again = (FIRST_PTO << tries.min(4)).min(MAX_PTO);
                self.later(
                    again,
                    Happening::Leg {
                        conn,
                        leg,
                        tries: tries + 1,
                    },
                );
            }
            return;
        }
        match leg {
            1 => self.on_first_flight(conn, acceptor, tries),
            2 => {
                let name = self.nodes[acceptor].name.clone();
                let is_wanted = self.conns[conn]
                    .expected
                    .as_ref()
                    .is_none_or(|e| *e == name);
                if is_wanted {
                    self.next_leg(conn, 3);
                } else {
                    self.tally.count("wrong_identities");
                    let reason = CloseReason::WrongIdentity(format!("it is {name}"));
                    self.on_down(conn, 0, &reason);
                }
            }
            3 if self.is_current(conn, 1) => self.next_leg(conn, 4),
            // A node completes the handshake only if it keeps the connection.
            4 if self.is_current(conn, 0) && self.on_up(conn, 0) => self.next_leg(conn, 5),
            5 if self.is_current(conn, 1) => {
                self.on_up(conn, 1);
            }
            _ => {}
        }
    }

    pub(super) fn next_leg(&mut self, conn: usize, leg: u8) {
        let (a, b) = (self.conns[conn].ends[0].node, self.conns[conn].ends[1].node);
        let (from, to) = if leg % 2 == 1 { (a, b) } else { (b, a) };
        self.send_leg(conn, leg, from, to);
    }

    fn send_leg(&mut self, conn: usize, leg: u8, from: usize, to: usize) {
        let (latency, losses) = self.reliable_latency(from, to, FIRST_PTO);
        self.later(
            latency,
            Happening::Leg {
                conn,
                leg,
                tries: losses,
            },
        );
    }

    pub(super) fn on_first_flight(&mut self, conn: usize, owner: usize, tries: u32) {
        let dialler = self.conns[conn].ends[0].node;
        let Some(acceptor) = self.at_address(self.conns[conn].addr) else {
            let answers = self.nodes[owner].host_up && self.script.icmp;
            if answers && !self.conditions.is_blocked(owner, dialler) {
                let latency = self.latency(owner, dialler);
                let reason = Box::new(CloseReason::Refused);
                self.later(
                    latency,
                    Happening::Down {
                        conn,
                        end: 0,
                        reason,
                    },
                );
            } else if self.now < self.conns[conn].started_at + HANDSHAKE {
                let again = (FIRST_PTO << tries.min(4)).min(MAX_PTO);
                self.later(
                    again,
                    Happening::Leg {
                        conn,
                        leg: 1,
                        tries: tries + 1,
                    },
                );
            }
            return;
        };
        if acceptor == dialler {
            self.tally.count("self_dials");
            let reason = Box::new(CloseReason::Local(CloseCode::SelfDial));
            let end = 0;
            self.later(MS, Happening::Down { conn, end, reason });
            return;
        }
        let Some(process) = &mut self.nodes[acceptor].process else {
            return;
        };
        if process.exiting {
            return;
        }
        let id = process.cluster.mesh.allocate();
        self.conns[conn].ends[1] = self.new_end(acceptor, id, Phase::Handshaking);
        self.register(conn, 1);
        self.later(HANDSHAKE, Happening::DialDeadline { conn, end: 1 });
        self.next_leg(conn, 2);
    }

    /// Tells a node that a handshake is complete. Returns whether the node keeps the connection.
    pub(super) fn on_up(&mut self, conn: usize, end: usize) -> bool {
        if self.conns[conn].ends[end].phase != Phase::Handshaking {
            return false;
        }
        self.conns[conn].ends[end].phase = Phase::Up;
        self.conns[conn].ends[end].heard_at = self.now;
        let node = self.conns[conn].ends[end].node;
        let peer = self.conns[conn].ends[1 - end].node;
        let id = self.conns[conn].ends[end].id;
        let identity = self.identity(peer);
        let is_old = self.script.is_old(self.identity(node)) || self.script.is_old(identity);
        let proven = self.learn_certificate(node, identity);
        // The peer has sent its boot id and its gossip keys in its first message. If the peer's
        // process has ended after that, `truth` still knows the boot id.
        let peer_life = self.conns[conn].ends[1 - end].life;
        let (boot, peer_keys) = match self.process(peer) {
            Some(process) if process.life == peer_life => (process.boot, process.keys),
            Some(_) | None => (self.truth.boot_of(peer, peer_life), 0),
        };
        let now = self.local(node);
        let addr = self.conns[conn].addr;
        self.note(&[5, node as u64, id.0, peer as u64]);
        self.say(|| format!("{} {id} up with {}", name_of(node), name_of(peer)));
        let (side, addr) = if end == 0 {
            (Side::Dialed, addr)
        } else {
            let port = 30_000 + (conn % 30_000) as u16;
            (Side::Accepted, socket(self.nodes[peer].addr, port))
        };
        let Some(process) = &mut self.nodes[node].process else {
            return false;
        };
        let rings_differ = process.keys != peer_keys;
        let peer_name = name_of(identity);
        process.cluster.mesh.handle_version(&peer_name, is_old);
        let view = process.cluster.swim.member(&peer_name);
        let was_alive = view.is_some_and(|view| view.status == MemberStatus::Alive);
        let is_kept =
            process
                .cluster
                .handle_up(now, id, &peer_name, boot, side, addr, rings_differ);
        for record in proven {
            process.cluster.swim.handle_heard(now, &peer_name, record);
        }
        if is_kept && !is_old && self.options.checked {
            process.state.handle_up(&process.cluster, id, &peer_name);
        }
        if is_kept && side == Side::Dialed && !was_alive && !process.leaving {
            process.owed_sync.get_or_insert((id, self.now));
        }
        self.tally.count("connections_up");
        self.settle(node);
        // If the other end was ready earlier, its messages had to wait. They can be delivered now.
        self.send_on(conn, 1 - end);
        is_kept
    }

    /// Returns how long QUIC needs until a packet arrives, and how often the packet was lost. Each
    /// loss adds a waiting time.
    pub(super) fn reliable_latency(
        &mut self,
        from: usize,
        to: usize,
        first_pto: u64,
    ) -> (u64, u32) {
        let mut latency = self.latency(from, to);
        let loss = self.conditions.loss(from, to);
        let mut pto = first_pto;
        let mut losses = 0;
        while losses < MAX_LOSSES && self.chance(loss) {
            self.tally.fault("loss");
            latency += pto;
            pto = (pto * 2).min(MAX_PTO);
            losses += 1;
        }
        (latency, losses)
    }

    pub(super) fn on_dial_deadline(&mut self, conn: usize, end: usize) {
        if self.conns[conn].ends[end].phase == Phase::Handshaking {
            let reason = CloseReason::HandshakeTimeout(Duration::from_nanos(HANDSHAKE));
            self.on_down(conn, end, &reason);
        }
    }

    // ---- frames and syncs

    pub(super) fn send_frame(&mut self, node: usize, id: ConnectionId, wire: Wire) {
        let Some((conn, end)) = self.end_of(node, id) else {
            return;
        };
        if self.conns[conn].ends[end].phase != Phase::Up {
            return;
        }
        let full = self.conditions.full(node);
        if self.conns[conn].ends[end].frames.len() >= FRAME_CAPACITY
            || full.is_some_and(|percent| self.rng.below(1_000) < percent)
        {
            // The queue is full, because the thread of this connection is stuck. The node must not
            // drop single messages, because the peer would not notice the loss. So the node closes
            // the connection.
            self.tally.fault("stuck_worker");
            self.close(conn, end, CloseCode::Overloaded);
            return;
        }
        let mut wire = wire;
        if let Wire::Frames(frames) = &mut wire
            && let [Control::EventClock(clock)] = frames.as_mut_slice()
            && self.conditions.insider() == Some(node)
        {
            *clock = self.false_clock(clock.clone());
        }
        let to = self.conns[conn].ends[1 - end].node;
        let (latency, _) = self.reliable_latency(node, to, PTO);
        let frames = &mut self.conns[conn].ends[end].frames;
        let last = frames.back().map_or(0, |(at, _)| *at);
        frames.push_back(((self.now + latency).max(last), wire));
        self.send_on(conn, end);
    }

    /// Plans the delivery of the first waiting message of `end`, if the other end is ready.
    pub(super) fn send_on(&mut self, conn: usize, end: usize) {
        if self.conns[conn].ends[1 - end].phase != Phase::Up {
            return;
        }
        let sender = &mut self.conns[conn].ends[end];
        if sender.sending {
            return;
        }
        if let Some((at, _)) = sender.frames.front() {
            sender.sending = true;
            let at = (*at).max(self.now);
            self.queue.push(
                at,
                Happening::Deliver {
                    conn,
                    end,
                    tries: 0,
                },
            );
        }
    }

    pub(super) fn on_deliver(&mut self, conn: usize, end: usize, tries: u32) {
        let (from, to) = (
            self.conns[conn].ends[end].node,
            self.conns[conn].ends[1 - end].node,
        );
        self.conns[conn].ends[end].sending = false;
        if self.conns[conn].ends[1 - end].phase != Phase::Up || !self.is_current(conn, 1 - end) {
            self.conns[conn].ends[end].frames.clear();
            return;
        }
        let is_gone = self.conns[conn].ends[end].phase != Phase::Up;
        if is_gone && tries > 0 {
            // A process that has ended does not send lost messages again.
            self.conns[conn].ends[end].frames.clear();
            return;
        }
        if self.conditions.is_blocked(from, to) {
            self.tally.fault("block_frame");
            if is_gone {
                return;
            }
            self.conns[conn].ends[end].sending = true;
            let again = (PTO << tries.min(5)).min(MAX_PTO);
            self.later(
                again,
                Happening::Deliver {
                    conn,
                    end,
                    tries: tries + 1,
                },
            );
            return;
        }
        let Some((_, wire)) = self.conns[conn].ends[end].frames.pop_front() else {
            return;
        };
        let id = self.conns[conn].ends[1 - end].id;
        self.conns[conn].ends[1 - end].heard_at = self.now;
        let now = self.local(to);
        if let Some(process) = &mut self.nodes[to].process {
            match wire {
                Wire::Frames(frames) => {
                    for frame in frames {
                        self.take_frame(to, id, frame);
                    }
                }
                Wire::Use => process.cluster.mesh.handle_used(now, id),
                Wire::Keys(keys) => self.merge_keys(to, keys),
            }
        }
        self.settle(to);
        self.send_on(conn, end);
    }

    fn take_frame(&mut self, node: usize, id: ConnectionId, frame: Control) {
        let now = self.local(node);
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        self.tally.frames += 1;
        match frame {
            Control::UserEvent(signed) => {
                let told = process.cluster.swim.counters().events_received;
                self.take_event(node, &signed);
                let after = self
                    .cluster(node)
                    .map_or(0, |cluster| cluster.swim.counters().events_received);
                self.tally
                    .add("events_over_connections", after.saturating_sub(told));
            }
            Control::Record(signed) => {
                if let Some(record) = self.verify_record(node, &signed)
                    && let Some(process) = &mut self.nodes[node].process
                {
                    process.cluster.handle_record(now, id, record);
                }
            }
            Control::State(frame) => process
                .state
                .handle_frame(now, &process.cluster, id, *frame),
            frame => process.cluster.handle_frame(now, id, frame),
        }
    }

    /// Gives gossip keys to a node. If the node did not know all of them, it sends its complete set
    /// of keys to all its peers.
    pub(super) fn merge_keys(&mut self, node: usize, keys: u64) {
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if process.keys | keys == process.keys {
            return;
        }
        process.keys |= keys;
        let keys = process.keys;
        let open: Vec<_> = process.open.iter().copied().collect();
        for (conn, end) in open {
            let id = self.conns[conn].ends[end].id;
            self.send_frame(node, id, Wire::Keys(keys));
        }
    }

    pub(super) fn send_sync(
        &mut self,
        node: usize,
        id: ConnectionId,
        kind: SyncKind,
        mut entries: Vec<SyncEntry>,
    ) {
        let (answer_to, mut known, omitted) = match kind {
            SyncKind::Request(known) => (None, known, Vec::new()),
            SyncKind::Response { stream, omitted } => (Some(stream), Known::default(), omitted),
        };
        if answer_to.is_some() {
            self.ensure_key(node);
        }
        self.note(&[6, node as u64, id.0]);
        let open = self
            .end_of(node, id)
            .filter(|(conn, end)| self.conns[*conn].ends[*end].phase == Phase::Up);
        let full = self.conditions.full(node);
        let refused = full.is_some_and(|percent| self.chance(percent));
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        let Some((conn, end)) = open.filter(|_| !refused) else {
            if answer_to.is_none() {
                self.tally.count("syncs_not_begun");
                process.cluster.handle_sync_broken(id);
            } else if let Some((conn, end)) = open {
                // The transport closes a connection whose queue is full, so the peer does not wait for ever.
                self.close(conn, end, CloseCode::Overloaded);
            }
            return;
        };
        process.streams += 1;
        let (keys, stream) = (process.keys, process.streams);
        if let Some(node) = self.conditions.insider()
            && node == self.conns[conn].ends[end].node
        {
            self.lie(&mut entries, &mut known.marks);
        }
        let to = self.conns[conn].ends[1 - end].node;
        self.say(|| {
            let what = if answer_to.is_some() {
                "answers the sync of"
            } else {
                "syncs with"
            };
            format!(
                "{} {what} {}: {} entries",
                name_of(node),
                name_of(to),
                entries.len()
            )
        });
        let (latency, _) = self.reliable_latency(node, to, PTO);
        let latency = latency + entries.len() as u64 * SYNC_ENTRY_BYTES * SEC / SYNC_RATE;
        self.tally.count(if answer_to.is_some() {
            "sync_answers"
        } else {
            "syncs"
        });
        let sync = SyncOnWire {
            conn,
            end,
            entries,
            known,
            omitted,
            keys,
            stream: answer_to.is_none().then_some(stream),
            tries: 0,
        };
        self.later(latency, Happening::Sync(Box::new(sync)));
    }

    pub(super) fn on_sync(&mut self, mut sync: Box<SyncOnWire>) {
        let (conn, end) = (sync.conn, sync.end);
        let (from, to) = (
            self.conns[conn].ends[end].node,
            self.conns[conn].ends[1 - end].node,
        );
        if self.conns[conn].ends[1 - end].phase == Phase::Handshaking {
            // A node reads no member lists before its handshake is complete. So this list waits.
            self.later(MS, Happening::Sync(sync));
            return;
        }
        if self.conns[conn].ends[1 - end].phase != Phase::Up || !self.is_current(conn, 1 - end) {
            self.tally.count("syncs_lost");
            return;
        }
        if self.conditions.is_blocked(from, to) {
            if self.conns[conn].ends[end].phase == Phase::Up {
                let again = (PTO << sync.tries.min(5)).min(MAX_PTO);
                sync.tries += 1;
                self.later(again, Happening::Sync(sync));
            }
            return;
        }
        let id = self.conns[conn].ends[1 - end].id;
        self.conns[conn].ends[1 - end].heard_at = self.now;
        self.merge_keys(to, sync.keys);
        let mut entries = Vec::with_capacity(sync.entries.len());
        for entry in sync.entries {
            let owner = self.index_of(&entry.record.record.node);
            let released = owner.map_or_else(Vec::new, |owner| self.learn_certificate(to, owner));
            // The received list contains the certificate of this member. Other records of the
            // member may have waited for the certificate. Such a record counts only if it is newer
            // than the record in the list.
            entries.extend(
                released
                    .into_iter()
                    .filter(|record| record.record.incarnation > entry.record.record.incarnation)
                    .map(|record| SyncEntry {
                        record,
                        status: MemberStatus::Alive,
                        forced: None,
                    }),
            );
            entries.push(entry);
        }
        // Removes statements without a valid signature.
        for entry in &mut entries {
            let signed = |forced: &ForcedLeave| self.registry.is_forced_signed(forced);
            if entry
                .forced
                .as_deref()
                .is_some_and(|forced| !signed(forced))
            {
                entry.forced = None;
                self.tally.count("statements_refused");
            }
        }
        let now = self.local(to);
        if let Some(process) = &mut self.nodes[to].process {
            process.observer.on_sync(entries.len());
            let forced = entries.iter().filter_map(|entry| entry.forced.clone());
            let forced: Vec<_> = forced.collect();
            process.cluster.handle_omitted(&sync.omitted);
            process.cluster.handle_entries(now, id, entries);
            for forced in forced {
                process.cluster.swim.handle_forced_leave(now, *forced);
            }
            match sync.stream {
                Some(stream) => process
                    .cluster
                    .handle_sync_request(now, id, stream, sync.known),
                None => process.cluster.handle_sync_response(now, id),
            }
            process.owed_sync = None;
        }
        self.settle(to);
    }

    // ---- pings and ends

    pub(super) fn on_ping_tick(&mut self, node: usize, life: u32) {
        if self.life(node) != Some(life) {
            return;
        }
        let Some(process) = self.process(node) else {
            return;
        };
        let open: Vec<_> = process.open.iter().copied().collect();
        self.check_no_sync_is_owed(node);
        self.write_now_and_then(node);
        for (conn, end) in open {
            if self.life(node) == Some(life) && self.conns[conn].ends[end].phase == Phase::Up {
                self.ping(conn, end);
            }
        }
        if let Some(process) = self.process(node) {
            let (least, most) = (Duration::from_nanos(SEC), Duration::from_nanos(IDLE / 3));
            let interval = process.cluster.mesh.ping_interval(least, most);
            self.check_pings(node, interval, most);
            self.later(
                interval.as_nanos() as u64,
                Happening::PingTick { node, life },
            );
        }
    }

    /// Sends a ping and decides immediately whether an answer comes.
    pub(super) fn ping(&mut self, conn: usize, end: usize) {
        let (node, peer) = (
            self.conns[conn].ends[end].node,
            self.conns[conn].ends[1 - end].node,
        );
        if self.now - self.conns[conn].ends[end].heard_at >= IDLE {
            self.tally.count("idle_timeouts");
            self.on_down(conn, end, &CloseReason::Idle);
            return;
        }
        self.tally.pings += 1;
        let forth = !self.conditions.is_blocked(node, peer) && self.gets_through(node, peer);
        let back = !self.conditions.is_blocked(peer, node) && self.gets_through(peer, node);
        let has_end =
            self.conns[conn].ends[1 - end].phase == Phase::Up && self.is_current(conn, 1 - end);
        let state = self.process(peer).map(|p| (p.paused > 0, p.stalled > 0));
        let (mut heard, mut answered) = (false, false);
        match state {
            Some((paused, stalled)) if has_end => {
                if forth {
                    self.conns[conn].ends[1 - end].heard_at = self.now;
                }
                if forth && back && !paused {
                    self.conns[conn].ends[end].heard_at = self.now;
                    heard = true;
                    answered = !stalled;
                }
            }
            // The peer's process is running, but its end of the connection is closed. If the peer
            // accepted the connection, it answers the ping with a stateless reset. If the peer
            // dialled, its port for this connection is closed, and its host reports this.
            Some((false, _))
                if forth && back && self.conns[conn].ends[1 - end].phase == Phase::Over =>
            {
                self.refusal_later(conn, end, end == 0);
            }
            None if forth && back && self.nodes[peer].host_up && self.script.icmp => {
                self.refusal_later(conn, end, false);
            }
            Some(_) | None => {}
        }
        self.conns[conn].ends[end].stalled &= !heard;
        if !heard && !self.conns[conn].ends[end].stalled {
            // If nothing arrives within `STALL`, the connection counts as stalled.
            let silent_since = self.conns[conn].ends[end].heard_at;
            self.later(
                STALL,
                Happening::Stalled {
                    conn,
                    end,
                    silent_since,
                },
            );
        }
        if answered {
            self.conns[conn].ends[end].missed = 0;
            self.on_ping_answered(conn, end);
            return;
        }
        self.conns[conn].ends[end].missed += 1;
        if self.conns[conn].ends[end].missed == PINGS_MISSED {
            self.tally.count("pings_missed");
            self.doubt(conn, end, Doubt::Unanswered);
        }
    }

    pub(super) fn on_stalled(&mut self, conn: usize, end: usize, silent_since: u64) {
        let state = &mut self.conns[conn].ends[end];
        if state.phase == Phase::Up && state.heard_at == silent_since && !state.stalled {
            state.stalled = true;
            if self.is_current(conn, end) {
                self.doubt(conn, end, Doubt::Stalled);
            }
        }
    }

    /// Returns whether a ping or its answer arrives. QUIC sends each of them about three times.
    pub(super) fn gets_through(&mut self, from: usize, to: usize) -> bool {
        let loss = self.conditions.loss(from, to);
        loss == 0 || (0..3).any(|_| !self.chance(loss))
    }

    pub(super) fn refusal_later(&mut self, conn: usize, end: usize, reset: bool) {
        if std::mem::replace(&mut self.conns[conn].ends[end].refused, true) {
            return;
        }
        let (node, peer) = (
            self.conns[conn].ends[end].node,
            self.conns[conn].ends[1 - end].node,
        );
        let round_trip = self.latency(node, peer) + self.latency(peer, node);
        self.later(round_trip, Happening::Refusal { conn, end, reset });
    }

    pub(super) fn on_refusal(&mut self, conn: usize, end: usize, reset: bool) {
        if self.conns[conn].ends[end].phase != Phase::Up || !self.is_current(conn, end) {
            return;
        }
        self.tally.count(if reset { "resets" } else { "refusals" });
        self.doubt(conn, end, Doubt::Refused);
        if self.conns[conn].ends[end].phase != Phase::Up {
            return;
        }
        if reset {
            self.on_down(conn, end, &CloseReason::Reset);
        } else {
            let reason = Box::new(CloseReason::Refused);
            self.later(REFUSED_TIMEOUT, Happening::Down { conn, end, reason });
        }
    }

    /// Notes the answer to a ping. It proves that the peer was alive when it received the ping.
    pub(super) fn on_ping_answered(&mut self, conn: usize, end: usize) {
        let End { node, id, .. } = self.conns[conn].ends[end];
        let now = self.local(node);
        let round_trip = Duration::from_micros(2 * self.script.latency_us);
        if let Some(process) = &mut self.nodes[node].process {
            let at = now.checked_sub(round_trip).unwrap_or(now);
            process.cluster.handle_answered(now, id, at);
        }
        self.settle(node);
    }

    pub(super) fn doubt(&mut self, conn: usize, end: usize, doubt: Doubt) {
        let End { node, id, .. } = self.conns[conn].ends[end];
        let peer = self.identity(self.conns[conn].ends[1 - end].node);
        self.tally.count(match doubt {
            Doubt::Refused => "doubts_refused",
            Doubt::Lost => "doubts_lost",
            Doubt::Stalled => "doubts_stalled",
            Doubt::Unanswered => "doubts_unanswered",
        });
        let now = self.local(node);
        let at = self.now;
        if let Some(process) = &mut self.nodes[node].process {
            if doubt == Doubt::Refused {
                process.observer.on_refused(peer, at);
            }
            process.cluster.handle_doubted(now, id, doubt);
        }
        self.settle(node);
    }

    /// Closes a connection at one end and tells the other end.
    pub(super) fn close(&mut self, conn: usize, end: usize, code: CloseCode) {
        if self.conns[conn].ends[end].phase == Phase::Over {
            return;
        }
        self.tell_close(conn, end, code);
        let reason = Box::new(CloseReason::Local(code));
        self.later(50_000, Happening::Down { conn, end, reason });
    }

    /// Tells the other end that a connection was closed. Three datagrams say so, and all of them
    /// can be lost.
    pub(super) fn tell_close(&mut self, conn: usize, end: usize, code: CloseCode) {
        let (from, to) = (
            self.conns[conn].ends[end].node,
            self.conns[conn].ends[1 - end].node,
        );
        if to == usize::MAX {
            return;
        }
        let arrives = !self.conditions.is_blocked(from, to) && self.gets_through(from, to);
        if arrives {
            let last = self.conns[conn].ends[end]
                .frames
                .back()
                .map_or(0, |(at, _)| *at);
            let latency = self.latency(from, to);
            let at = (self.now + latency).max(last + 1);
            self.queue.push(
                at,
                Happening::CloseArrives {
                    conn,
                    end: 1 - end,
                    code,
                },
            );
        } else {
            self.tally.count("closes_lost");
        }
    }

    /// Ends a connection at one end and tells its node the reason.
    pub(super) fn on_down(&mut self, conn: usize, end: usize, reason: &CloseReason) {
        let state = &mut self.conns[conn].ends[end];
        if matches!(state.phase, Phase::Over | Phase::None) {
            return;
        }
        let was_up = state.phase == Phase::Up;
        state.phase = Phase::Over;
        let (node, id) = (state.node, state.id);
        if !self.is_current(conn, end) {
            return;
        }
        self.note(&[7, node as u64, id.0]);
        self.say(|| format!("{} {id} down: {reason}", name_of(node)));
        let now = self.local(node);
        let (at, peer) = (self.now, self.conns[conn].ends[1 - end].node);
        let peer = if peer == usize::MAX {
            self.dialled_at_its_address(conn)
        } else {
            Some(self.identity(peer))
        };
        if !was_up && end == 0 {
            self.note_unreachable(node, self.owner_of(self.conns[conn].addr));
        } else if *reason == CloseReason::Peer(CloseCode::Overloaded)
            || !matches!(reason, CloseReason::Local(_) | CloseReason::Peer(_))
        {
            // A connection can break, or be refused, before the node has reported it.
            self.note_unreachable(node, peer);
        }
        if let Some(process) = &mut self.nodes[node].process {
            if matches!(reason, CloseReason::Refused | CloseReason::Reset)
                && let Some(peer) = peer
            {
                process.observer.on_refused(peer, at);
            }
            process.open.remove(&(conn, end));
            process.owed_sync.take_if(|(owed, _)| *owed == id);
            process.state.handle_down(now, &process.cluster, id);
            process.cluster.handle_down(now, id, reason);
        }
        self.settle(node);
    }

    /// Returns the member that a node wanted to dial. Returns `None` if the node dialled an address
    /// that is not in the member's record. Attackers advertise such wrong addresses, so the failed
    /// dial says nothing about the member.
    pub(super) fn dialled_at_its_address(&self, conn: usize) -> Option<usize> {
        let Conn {
            ends,
            expected,
            addr,
            ..
        } = &self.conns[conn];
        let name = expected.as_ref()?;
        let view = self.cluster(ends[0].node)?.swim.member(name)?;
        let is_there = view.record.record.quic_addr == *addr;
        self.index_of(name).filter(|_| is_there)
    }
}
