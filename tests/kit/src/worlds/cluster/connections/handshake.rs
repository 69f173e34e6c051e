//! From a dial to an established connection.
//!
//! A handshake takes five packets. A lost one is sent again until the handshake times out. The
//! dialer is ready first, and its messages wait until the acceptor is ready too.

use std::{collections::VecDeque, net::SocketAddr, time::Duration};

use nodosum::{
    CloseCode, CloseReason, MemberStatus, NodeId, Side,
    unversioned::{
        ConnectionId,
        wire::{control::Handshake, record::NodeRole},
    },
};

use super::{Connection, End, EndId, Phase, Role, backoff};
use crate::worlds::cluster::{
    check::OwedSync,
    event::Event,
    node::{Fate, Stage, name_of},
    simulation::Simulation,
    trace::Step,
};

/// A handshake that takes longer than this fails.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The probe timeout during a handshake, when QUIC does not know the round trip time yet.
const FIRST_PTO: Duration = Duration::from_millis(300);

/// How long a node needs to notice that it has dialled itself.
const SELF_DIAL_NOTICED: Duration = Duration::from_millis(1);

/// The packets of a handshake, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packet {
    Initial,
    AcceptorIdentity,
    DialerIdentity,
    AcceptorReady,
    DialerReady,
}

impl Packet {
    pub(crate) fn sender(self, connection: usize) -> EndId {
        match self {
            Self::Initial | Self::DialerIdentity | Self::DialerReady => EndId::dialer(connection),
            Self::AcceptorIdentity | Self::AcceptorReady => EndId::acceptor(connection),
        }
    }
}

impl Simulation {
    pub(crate) fn dial(
        &mut self,
        node: usize,
        id: ConnectionId,
        expected: Option<NodeId>,
        addr: SocketAddr,
    ) {
        self.trace.note(Step::Dial, node, &[id.0]);
        let is_seed = expected.is_none();
        let connection = self.connections.0.len();
        let dialer = self.open_end(EndId::dialer(connection), node, id);
        self.connections.0.push(Connection {
            dialer,
            acceptor: None,
            expected,
            addr,
            started_at: self.now(),
        });

        if let Err(why) = self.check_new_dial(node, is_seed) {
            self.violate(node, &why);
        }
        self.send_packet(connection, Packet::Initial);
    }

    /// Begins the handshake at one end.
    fn open_end(&mut self, end: EndId, node: usize, id: ConnectionId) -> End {
        self.clock
            .schedule_after(HANDSHAKE_TIMEOUT, Event::HandshakeDeadline(end));

        let process = self
            .process_mut(node)
            .expect("only a process dials or accepts");
        let index = id.0 as usize;
        if process.ends.len() <= index {
            process.ends.resize(index + 1, None);
        }
        process.ends[index] = Some(end);
        process.open_ends.insert(end);

        End {
            node,
            life: process.life,
            id,
            phase: Phase::Handshaking,
            heard_at: self.now(),
            pings_rarely: false,
            pinged_at: self.now(),
            pings_missed: 0,
            was_refused: false,
            is_stalled: false,
            outbox: VecDeque::new(),
            is_sending: false,
        }
    }

    pub(crate) fn on_handshake_deadline(&mut self, end: EndId) {
        if self.connections[end].phase == Phase::Handshaking {
            self.on_down(end, &CloseReason::HandshakeTimeout(HANDSHAKE_TIMEOUT));
        }
    }

    /// Returns the node to which a packet goes. The first one goes to an address, which may belong
    /// to nobody.
    fn destination(&self, connection: usize, packet: Packet) -> Option<usize> {
        if packet == Packet::Initial {
            return self.owner_of(self.connections[connection].addr);
        }
        Some(self.connections[packet.sender(connection).other()].node)
    }

    fn send_packet(&mut self, connection: usize, packet: Packet) {
        let from = self.connections[packet.sender(connection)].node;
        let to = self.destination(connection, packet).unwrap_or(from);

        let arrival = self.draw_arrival(from, to, FIRST_PTO);
        let tries = arrival.losses;
        self.clock.schedule_after(
            arrival.after,
            Event::Handshake {
                connection,
                packet,
                tries,
            },
        );
    }

    fn resend_packet(&mut self, connection: usize, packet: Packet, tries: u32) {
        if self.now() < self.connections[connection].started_at + HANDSHAKE_TIMEOUT {
            let again = Event::Handshake {
                connection,
                packet,
                tries: tries + 1,
            };
            self.clock.schedule_after(backoff(FIRST_PTO, tries), again);
        }
    }

    pub(crate) fn on_handshake(&mut self, connection: usize, packet: Packet, tries: u32) {
        let sender = packet.sender(connection);
        let receiver = sender.other();
        if receiver.role == Role::Dialer && self.connections[receiver].phase == Phase::Closed {
            return;
        }
        // A process that has ended does not send lost packets again.
        if tries > 0 && self.connections[sender].phase == Phase::Closed {
            return;
        }

        let from = self.connections[sender].node;
        let Some(to) = self.destination(connection, packet) else {
            return;
        };
        if from != to && self.network.is_blocked(from, to) {
            self.tally.fault("block_handshake");
            self.resend_packet(connection, packet, tries);
            return;
        }

        match packet {
            Packet::Initial => self.on_initial(connection, to, tries),
            Packet::AcceptorIdentity => self.verify_acceptor(connection, from),
            _ if !self.is_current(receiver) => {}
            Packet::DialerIdentity => self.send_packet(connection, Packet::AcceptorReady),
            Packet::AcceptorReady => {
                // The dialer completes the handshake only if it keeps the connection.
                if self.establish(receiver) {
                    self.send_packet(connection, Packet::DialerReady);
                }
            }
            Packet::DialerReady => {
                self.establish(receiver);
            }
        }
    }

    /// Handles the first packet at the host of `owner`.
    fn on_initial(&mut self, connection: usize, owner: usize, tries: u32) {
        let dialer_end = EndId::dialer(connection);
        let dialer = self.connections[dialer_end].node;

        let Some(acceptor) = self.listener_at(self.connections[connection].addr) else {
            if self.reports_closed_ports(owner) && !self.network.is_blocked(owner, dialer) {
                let latency = self.latency(owner, dialer);
                self.clock
                    .schedule_after(latency, Event::down(dialer_end, CloseReason::Refused));
            } else {
                self.resend_packet(connection, Packet::Initial, tries);
            }
            return;
        };
        if acceptor == dialer {
            self.tally.count("self_dials");
            let down = Event::down(dialer_end, CloseReason::Local(CloseCode::SelfDial));
            self.clock.schedule_after(SELF_DIAL_NOTICED, down);
            return;
        }

        if let Some(process) = self.process_mut(acceptor)
            && process.stage != Stage::Exiting
        {
            let id = process.cluster.mesh.allocate();
            let end = self.open_end(EndId::acceptor(connection), acceptor, id);
            self.connections.0[connection].acceptor = Some(end);
            self.send_packet(connection, Packet::AcceptorIdentity);
        }
    }

    fn verify_acceptor(&mut self, connection: usize, acceptor: usize) {
        let name = &self.nodes[acceptor].name;
        let expected = self.connections[connection].expected.as_ref();
        if expected.is_none_or(|expected| expected == name) {
            self.send_packet(connection, Packet::DialerIdentity);
            return;
        }

        let reason = CloseReason::WrongIdentity(format!("it is {name}"));
        self.tally.count("wrong_identities");
        self.on_down(EndId::dialer(connection), &reason);
    }

    /// Completes the handshake at one end. Returns whether the node keeps the connection.
    fn establish(&mut self, end: EndId) -> bool {
        if self.connections[end].phase != Phase::Handshaking {
            return false;
        }
        self.connections[end].phase = Phase::Up;
        self.connections[end].heard_at = self.now();

        let End { node, id, .. } = self.connections[end];
        let peer = self.connections[end.other()].node;
        self.trace.note(Step::Up, node, &[id.0, peer as u64]);
        self.log(|| format!("{} {id} up with {}", name_of(node), name_of(peer)));
        self.tally.count("connections_up");

        let is_kept = self.introduce_peer(end);
        self.settle(node);

        // If the other end was ready earlier, its messages had to wait.
        self.schedule_delivery(end.other());
        is_kept
    }

    /// Tells the node at `end` what the handshake has shown about its peer. Returns whether it
    /// keeps the connection.
    fn introduce_peer(&mut self, end: EndId) -> bool {
        let End { node, id, .. } = self.connections[end];
        let other = &self.connections[end.other()];
        let peer = self.identity(other.node);
        let peer_name = name_of(peer);

        // The peer has sent its boot id and its gossip keys in its first message. It may have ended
        // since.
        let (boot, peer_keys) = match self.process(other.node) {
            Some(process) if process.life == other.life => (process.boot, process.keys),
            _ => (self.truth.boot_of(other.node, other.life), 0),
        };
        let role = if self.truth.is_guest(other.node, boot) {
            NodeRole::Guest
        } else {
            NodeRole::Member
        };
        let (side, addr) = match end.role {
            Role::Dialer => (Side::Dialed, self.connections[end.connection].addr),
            Role::Acceptor => (
                Side::Accepted,
                self.nodes[other.node].address.with_port(source_port(end)),
            ),
        };

        let now = self.local_now(node);
        let is_leaving = self.nodes[node].fate == Fate::Left;
        let Some(process) = &mut self.nodes[node].process else {
            return false;
        };
        let cluster = &mut process.cluster;

        let was_alive = cluster
            .swim
            .member(&peer_name)
            .is_some_and(|view| view.status == MemberStatus::Alive);
        let has_guest = cluster.swim.is_guest() || role == NodeRole::Guest;
        self.connections[end].pings_rarely = has_guest;

        let keys_differ = !has_guest && process.keys != peer_keys;
        let handshake = Handshake {
            node: peer_name.clone(),
            boot,
            role,
            side,
            addr,
        };
        let is_kept = cluster.handle_up(now, id, &handshake, keys_differ);
        for record in process.certificates.learn(peer) {
            cluster.swim.handle_heard(now, &peer_name, record);
        }
        if !is_kept {
            return false;
        }

        process.state.handle_up(cluster, id, &peer_name);
        if end.role == Role::Dialer && !was_alive && !is_leaving {
            let since = self.clock.now();
            process.owed_sync.get_or_insert(OwedSync {
                connection: id,
                since,
            });
        }
        true
    }
}

/// Each dial comes from a port of its own.
fn source_port(end: EndId) -> u16 {
    30_000 + (end.connection % 30_000) as u16
}
