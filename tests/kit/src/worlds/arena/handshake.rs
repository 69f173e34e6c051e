//! How a simulated connection is set up.

use std::time::Duration;

use nodosum::{
    CloseCode, CloseReason, Side,
    unversioned::{
        ConnectionId,
        wire::{control::Handshake, record::NodeRole},
    },
};

use super::{
    Arena,
    connection::{End, EndId, FIRST_PTO, Phase, backoff},
    event::Event,
    node::{QUIC_PORT, addr_of},
    time::PackedTime,
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a node takes to notice that it has dialed itself.
const SELF_DIAL_TIME: Duration = Duration::from_millis(1);

/// What each side sends in a handshake, with the certificates.
const HANDSHAKE_BYTES: usize = 5_000;

impl Arena {
    pub(super) fn dial(&mut self, from: usize, to: usize, id: ConnectionId, is_seed: bool) {
        let dialer = self.ends.add_pair(from, to);
        self.ends[dialer].is_seed = is_seed;
        self.ends[dialer.peer()].is_seed = is_seed;
        self.begin_handshake(dialer, id);

        self.schedule_after(HANDSHAKE_TIMEOUT, Event::HandshakeDeadline(dialer));
        if let Some(delay) = self.flight_time(from, to) {
            self.schedule_after(delay, Event::Dialed(dialer.peer()));
        }
    }

    pub(super) fn handle_dialed(&mut self, acceptor: EndId) {
        let dialer = acceptor.peer();
        if !self.is_handshaking(dialer) {
            return;
        }

        let from = self.ends[dialer].node;
        let to = self.ends[acceptor].node;
        if !self.is_running(to) {
            if !self.is_lost(to, from) {
                let latency = self.latency(to, from);
                self.schedule_down(latency, dialer, CloseReason::Refused);
            }
            return;
        }
        if from == to {
            let reason = CloseReason::Local(CloseCode::SelfDial);
            self.schedule_down(SELF_DIAL_TIME, dialer, reason);
            return;
        }

        let id = self.running_cluster(to).mesh.allocate();
        self.begin_handshake(acceptor, id);
        self.schedule_completion(dialer);
    }

    fn begin_handshake(&mut self, end: EndId, id: ConnectionId) {
        self.open(end, id, Phase::Handshaking);
        self.nodes[self.ends[end].node].usage.quic_bytes += HANDSHAKE_BYTES;
    }

    /// The first packet has arrived. The dialing end is up after three more, and the accepting end
    /// after a fourth.
    fn schedule_completion(&mut self, dialer: EndId) {
        let client = self.ends[dialer].node;
        let server = self.ends[dialer.peer()].node;

        let mut elapsed = Duration::ZERO;
        for (from, to) in [(server, client), (client, server), (server, client)] {
            let Some(time) = self.flight_time(from, to) else {
                return;
            };
            elapsed += time;
        }
        self.schedule_after(elapsed, Event::Up(dialer));

        if let Some(time) = self.flight_time(client, server) {
            self.schedule_after(elapsed + time, Event::Up(dialer.peer()));
        }
    }

    /// Draws how long a packet takes if it is repeated until it arrives. `None` if the handshake
    /// times out before.
    fn flight_time(&mut self, from: usize, to: usize) -> Option<Duration> {
        let mut time = self.latency(from, to);
        let mut retries = 0;
        while self.is_lost(from, to) {
            time += backoff(FIRST_PTO, retries);
            retries += 1;
            if time > HANDSHAKE_TIMEOUT {
                return None;
            }
        }
        Some(time)
    }

    pub(super) fn handle_up(&mut self, end: EndId) {
        if !self.is_handshaking(end) || !self.has_process(end.peer()) {
            return;
        }
        self.ends[end].phase = Phase::Up;
        self.ends[end].heard_at = PackedTime::new(self.now());

        let peer = self.ends[end.peer()].node;
        let name = self.nodes[peer].name.clone();
        let boot = self.nodes[peer].boot().expect("the peer runs");
        let addr = match end.side() {
            Side::Dialed => addr_of(peer, QUIC_PORT),
            Side::Accepted => addr_of(peer, end.dialing_port()),
        };

        // A node that dials a seed does not have the cluster's gossip keys yet. Differing keys
        // cause a sync.
        let End {
            node,
            id,
            is_seed: keys_differ,
            ..
        } = self.ends[end];
        let now = self.clock.instant();
        let released = self.nodes[node].certificates.learn(peer);
        let cluster = self.running_cluster(node);
        let handshake = Handshake {
            node: name.clone(),
            boot,
            role: NodeRole::Member,
            side: end.side(),
            addr,
        };
        cluster.handle_up(now, id, &handshake, keys_differ);
        for record in released {
            cluster.swim.handle_heard(now, &name, record);
        }
        self.settle(node);
    }

    pub(super) fn handle_handshake_deadline(&mut self, dialer: EndId) {
        for end in [dialer, dialer.peer()] {
            if self.is_handshaking(end) {
                self.handle_down(end, &CloseReason::HandshakeTimeout(HANDSHAKE_TIMEOUT));
            }
        }
    }
}
