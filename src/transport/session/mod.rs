//! The state of one connection, as a state machine without a socket, a lock or a thread.
//!
//! The caller passes in received datagrams, commands and the current time. The session returns datagrams to send, and
//! *notices*, which are reports for the reactor. The session passes received data to applications through the [`Host`].
//! Only the QUIC library (quiche) reads the clock itself.
//!
//! The *peer* is the other node of the connection. The *dialler* is the node that has opened the connection,
//! and the *acceptor* is the other one.

mod commands;
mod control;
mod flow;
mod host;
mod life;
pub(super) mod outbox;
mod path;
mod streams;
mod timers;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Instant,
};

use self::{
    flow::windows::Windows,
    life::{
        drain::PeerDrained, eviction::Eviction, health::Health, keys::key_usage,
        peer_clock::PeerClock,
    },
    outbox::{Outbox, withdrawal::Early},
    path::{acks::Acks, black_hole::BlackHole, pace::Pace},
    streams::{confirmations::Confirmations, incoming::Incoming},
};
pub(super) use self::{
    host::{Host, Taken, Turn},
    life::{
        closing::{Refusal, classify, protocol, refusal},
        phase::Phase,
    },
    path::{acks::LITTLE_BYTES, pace::MIN_ROOM_BYTES, probe::Probe},
    streams::raw_read::RawRead,
};
use super::{Config, Counters, Notice, quic::Quic};
use crate::{
    names::{BootId, ConnectionId, NodeId},
    observe::rows::{ConnectionInfo, ConnectionState, Side, TransportCounts},
    wire::{
        close::{CloseCode, CloseReason},
        control::{Apps, Control},
    },
};

/// While the reactor's queue is full, a connection buffers its notices to the reactor. If it has
/// more than this many, it stops reading the control stream and the sync streams, which cause new
/// notices.
pub(super) const MAX_KEPT_NOTICES: usize = 64;

/// The properties of a new connection.
pub(super) struct Start {
    pub(super) id: ConnectionId,
    pub(super) side: Side,
    pub(super) addr: SocketAddr,
    pub(super) quic: Quic,
    /// Set if this node dials, and must first find out whether the peer is on its LAN.
    pub(super) probe: Option<Box<Probe>>,
    /// The name of the node that this node wants to reach, if the name is known.
    pub(super) expected: Option<NodeId>,
    pub(super) local: SocketAddr,
}

pub(super) struct Session {
    side: Side,
    addr: SocketAddr,
    local: SocketAddr,
    config: Arc<Config>,
    counters: Arc<Counters>,
    pub(super) quic: Quic,
    probe: Option<Box<Probe>>,
    pub(super) phase: Phase,
    pub(super) outbox: Outbox,
    /// The name of the peer. `None` until this node has checked the peer's certificate.
    pub(super) peer: Option<NodeId>,
    /// The process of the peer. `None` until its HELLO.
    peer_boot: Option<BootId>,
    /// Reports for the reactor. They wait here while the reactor's queue is full.
    pub(super) notices: VecDeque<Notice>,
    expected: Option<NodeId>,
    up_at: Option<Instant>,
    /// When this node's clock of the connection has started. `None` if the peer knows no deadlines; see [`peer_clock`].
    pub(super) clock_started_at: Option<Instant>,
    peer_clock: PeerClock,
    is_on_lan: bool,
    /// True if the peer counts as far only because it has not answered the probe in time.
    is_distance_in_doubt: bool,
    health: Health,
    /// The streams on which the peer sends data, by id. A value is `None` only while `visit` has taken it out to read
    /// the stream.
    streams: BTreeMap<u64, Option<Box<Incoming>>>,
    /// The streams that this node has paused reading, for example because an application's inbox is
    /// full.
    stalled: BTreeSet<u64>,
    acks: Acks,
    confirmations: Confirmations,
    /// When the reactor was last told of streams that the peer has refused.
    refusals_reported_at: Option<Instant>,
    early_withdrawals: Early,
    /// The version of the application list that this node last sent to the peer.
    advertised_apps: Option<u64>,
    /// The number of datagrams that this node has delivered to applications or has counted as dropped.
    datagrams_seen: usize,
    /// The number of stream bytes that applications have read since this node last built packets to send. Reading makes
    /// room in the flow-control window, and the peer learns of that room only from a packet.
    read_bytes: u64,
    /// The close code and the reason, set when this node decides to close the connection. The QUIC
    /// library gets only the code, so the reason is kept here.
    closing: Option<Refusal>,
    /// True if applications were ever allowed to use the connection.
    was_in_use: bool,
    eviction: Eviction,
    peer_drained: PeerDrained,
    has_announced_stop: bool,
    /// When [`key_usage`] reaches this number of packets, this node checks whether it needs a new
    /// connection with fresh keys. A key may encrypt only a limited amount of data (the AEAD
    /// confidentiality limit). `None` if the key has no such limit.
    check_key_at: Option<u64>,
    /// The number of streams that the peer has reset, when this node last looked for their ends.
    resets_seen: u64,
    black_hole: BlackHole,
    windows: Windows,
    pub(super) pace: Pace,
}

impl Session {
    pub(super) fn new(
        start: Start,
        config: &Arc<Config>,
        counters: &Arc<Counters>,
        now: Instant,
    ) -> Self {
        Self {
            side: start.side,
            addr: start.addr,
            local: start.local,
            config: Arc::clone(config),
            counters: Arc::clone(counters),
            quic: start.quic,
            probe: start.probe,
            phase: Phase::Handshaking {
                deadline: now + config.dial_timeout,
                refusal: None,
            },
            outbox: Outbox::new(start.side == Side::Dialed, config),
            peer: None,
            peer_boot: None,
            notices: VecDeque::new(),
            expected: start.expected,
            up_at: None,
            clock_started_at: None,
            peer_clock: PeerClock::new(now),
            is_on_lan: false,
            is_distance_in_doubt: false,
            health: Health::new(now),
            streams: BTreeMap::new(),
            stalled: BTreeSet::new(),
            acks: Acks::default(),
            confirmations: Confirmations::default(),
            refusals_reported_at: None,
            early_withdrawals: Early::default(),
            advertised_apps: None,
            datagrams_seen: 0,
            read_bytes: 0,
            closing: None,
            was_in_use: false,
            eviction: Eviction::default(),
            peer_drained: PeerDrained::NotYet,
            has_announced_stop: false,
            check_key_at: None,
            resets_seen: 0,
            black_hole: BlackHole::default(),
            windows: Windows::new(&config.budgets),
            pace: Pace::default(),
        }
    }

    fn count(&self, change: impl FnOnce(&mut TransportCounts)) {
        self.counters.count(change);
    }

    /// Processes the data that has arrived. Does not run application handlers: the caller runs them
    /// afterwards.
    pub(super) fn proceed(&mut self, turn: &mut Turn<'_>) {
        let stats = self.quic.stats();
        let usage = key_usage(&stats);
        if self.check_key_at.is_some_and(|at| usage >= at) {
            self.check_key_usage(usage);
        }

        let streams = self.streams.len() + self.outbox.streams.len();
        self.pace.note_repairs(&stats, streams, turn.now);
        if self.black_hole.note_losses(stats.lost, stats.lost_bytes) {
            self.quic.revalidate_pmtu();
        }
        if stats.reset_stream_count_remote != self.resets_seen {
            self.resets_seen = stats.reset_stream_count_remote;
            self.find_missed_ends();
        }

        self.note_path_size();
        if let Phase::Handshaking {
            deadline,
            refusal: None,
        } = self.phase
        {
            self.advance(turn, deadline);
        }

        self.announce_stop_if_due(turn.host);
        self.read_streams(turn);
        self.read_datagrams(turn.host);
        self.watch_unread(stats.recv_bytes);
        self.limit_enrollment(stats.recv_bytes);

        // Sends the list of this node's applications if it is new to the peer. The list must wait until the handshake
        // is complete, because the peer would treat an earlier list as a protocol error.
        if self.phase.is_established()
            && let Some((version, names)) = turn.host.new_apps(self.advertised_apps)
        {
            self.advertised_apps = Some(version);
            self.outbox.push_control(Control::Apps(Apps { names }));
        }

        if self.outbox.is_flooded() {
            self.close(CloseCode::Overloaded);
        }
        self.on_time(turn);
    }

    /// Returns whether the connection has a raw stream, on which applications exchange plain bytes. A stream counts
    /// until it has ended in both directions.
    fn has_raws(&self) -> bool {
        self.incoming().any(|(_, it)| it.is_open_raw()) || self.outbox.has_raws()
    }

    /// Returns true if an application of this node has used the connection.
    pub(super) fn is_used(&self) -> bool {
        self.pace.app_sent_at.is_some() || !self.outbox.requests.is_empty()
    }

    /// Returns whether this node has paused reading a stream, for example because an application's inbox is full.
    pub(super) fn is_stalled(&self) -> bool {
        !self.stalled.is_empty()
    }

    /// Returns the connection's state and statistics for the public API.
    #[cold]
    pub(super) fn info(&self, now: Instant) -> ConnectionInfo {
        let state = match self.phase {
            Phase::InUse => ConnectionState::Established,
            Phase::Draining(_) => ConnectionState::Draining,
            Phase::Ended(_) => ConnectionState::Down,
            _ => ConnectionState::Handshaking,
        };

        let stats = self.quic.stats();
        let outgoing = self.outbox.streams.iter().map(|it| &it.id);
        let streams: BTreeSet<_> = outgoing.chain(self.streams.keys()).collect();
        let mut info = ConnectionInfo {
            peer: self.peer.clone().or_else(|| self.expected.clone()),
            side: Some(self.side),
            sent_bytes: stats.sent_bytes,
            received_bytes: stats.recv_bytes,
            lost_bytes: stats.lost_bytes,
            sent_packets: stats.sent as u64,
            received_packets: stats.recv as u64,
            lost_packets: stats.lost as u64,
            streams: streams.len() as u64,
            last_error: self.phase.reason().map(CloseReason::to_string),
            up: self.up_at.map(|at| now.saturating_duration_since(at)),
            ..ConnectionInfo::empty(self.addr, state)
        };

        self.health.show(&mut info, now);
        if let Some(path) = self.quic.path_stats().next() {
            info.rtt = Some(path.rtt);
            info.min_rtt = path.min_rtt;
            info.cwnd_bytes = path.cwnd as u64;
            info.mtu_bytes = path.pmtu as u64;
        }
        info
    }
}

#[cfg(test)]
mod tests;
