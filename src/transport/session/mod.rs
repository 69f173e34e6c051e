//! The state of one connection, as a state machine without a socket, a lock or a thread.
//!
//! The caller passes in received datagrams, commands and the current time. The session returns datagrams to send, and
//! *notices*, which are reports for the reactor. The session passes received data to applications through the [`Host`].
//! Only the QUIC library (quiche) reads the clock itself.
//!
//! The *peer* is the other node of the connection. The *dialler* is the node that has opened the connection,
//! and the *acceptor* is the other one.

mod abort;
mod acks;
mod batch;
mod bbr;
mod black_hole;
mod confirmations;
mod drain;
mod enrollment;
mod eviction;
mod handshake;
mod health;
mod incoming;
mod last_probe;
pub(super) mod outbox;
mod pace;
mod peer_clock;
mod phase;
mod probe;
mod raw_ends;
mod raw_read;
mod raw_table;
pub(super) mod send_buffer;
pub(super) mod send_stream;
mod silence;
mod stop;
mod window_frames;
mod windows;
pub(super) mod withdrawal;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

pub(super) use self::acks::LITTLE_BYTES;
pub(super) use self::pace::MIN_ROOM_BYTES;
pub(super) use self::phase::Phase;
pub(super) use self::probe::Probe;
pub(super) use self::raw_read::RawRead;
use self::{
    acks::Acks,
    black_hole::BlackHole,
    confirmations::Confirmations,
    drain::PeerDrained,
    eviction::Eviction,
    health::Health,
    incoming::Incoming,
    last_probe::LastProbe,
    outbox::{CONTROL, Outbox},
    pace::Pace,
    peer_clock::PeerClock,
    windows::Windows,
    withdrawal::{Early, Withdrawal},
};
use super::{
    Command, Config, Counters, Datagram, Notice,
    quic::{DATAGRAM_QUEUE, Quic},
    requests::{Awaited, Outcome},
    token::ID_BYTES,
};
use crate::{
    delivery::{inbox::Permit, order::StreamOrder},
    error::RequestError,
    names::{BootId, ConnectionId, NodeId},
    observe::{
        counts::DropReason,
        rows::{ConnectionInfo, ConnectionState, Side, TransportCounts},
    },
    schedule::Timing,
    wire::{
        close::{AEAD_LIMIT_REACHED, CloseCode, CloseReason, UNACKNOWLEDGED},
        control::{Apps, Control, Hello, MAX_CONTROL_BYTES, StreamRefusal},
        framing::{FramingError, RequestHead, StreamKind},
    },
};

/// While the reactor's queue is full, a connection buffers its notices to the reactor. If it has
/// more than this many, it stops reading the control stream and the sync streams, which cause new
/// notices.
pub(super) const MAX_KEPT_NOTICES: usize = 64;

/// The maximum number of unfinished syncs on one connection, started by either node. The limit
/// bounds memory, because this node keeps the frames of a sync until the peer has received them.
///
/// At the limit, this node starts no further sync. If the peer exceeds the limit, this node closes
/// the connection.
const MAX_SYNCS: usize = 4;

/// The maximum number of datagrams that QUIC retransmits after each timeout of an unanswered handshake.
const HANDSHAKE_PROBES: usize = 2;

/// The unit of [`Config::max_packets`], which limits how much data one key may encrypt. This many
/// bytes count as one packet, whatever size the real packets have.
const FULL_PACKET_BYTES: u64 = 2_048;

/// The functions with which a connection reaches the rest of its node, for example the applications.
pub(super) trait Host {
    fn hello(&self) -> Hello;
    fn is_denied(&self, leaf: &[u8]) -> bool;
    /// Returns false if this node has reached its hard limit of connections, and `peer` would add one.
    fn admits(&self, peer: &NodeId) -> bool;
    /// Returns true once the reactor has chosen this connection for what applications send.
    fn has_chosen(&self) -> bool;
    /// Returns how long ago the reactor last ran.
    fn reactor_age(&self) -> Duration;
    /// Returns the time between two health pings. This time is longer if the node has many peers.
    fn ping_interval(&self) -> Duration;
    /// Returns the version of this node's list of applications, and the names in that list. Returns `None` if the
    /// version still equals the argument `known`.
    fn new_apps(&self, known: Option<u64>) -> Option<(u64, Vec<String>)>;
    /// Stores the names of the peer's applications.
    fn take_apps(&mut self, names: Vec<String>);
    /// Registers a new stream of messages from the peer. If this node has no such application, counts the peer's data
    /// as dropped and returns `None`.
    fn open_messages(&mut self, app: &str) -> Option<StreamOrder>;
    fn take_message(&mut self, app: &str, payload: Cow<'_, [u8]>) -> Taken;
    fn take_request(
        &mut self,
        app: &str,
        head: &RequestHead,
        timing: &Timing,
        unit: Cow<'_, [u8]>,
        outbox: &mut Outbox,
    ) -> Result<Taken, Refusal>;
    fn take_reply(&mut self, awaited: Awaited, outcome: Outcome);
    fn take_datagram(&mut self, datagram: Vec<u8>);
    /// Gives an application a stream on which the peer sends plain bytes, or counts it as dropped.
    fn take_stream(&mut self, app: &str, id: u64) -> Result<(), StreamRefusal>;
    /// Charges an application for a stream that outlives its connection, until the result is dropped.
    fn keep_stream(&mut self, app: &str, bytes: usize) -> Option<Permit>;
    fn has_app(&self, app: &str) -> bool;
    fn is_stopping(&self) -> bool;
    /// Counts messages of this node that the peer has refused.
    fn count_refused(&self, app: &str, messages: u64);
    /// Counts all unacknowledged messages as lost, and returns their number.
    fn lose_messages(&self, outbox: &Outbox) -> u64;
    fn count_dropped(&self, app: &str, reason: DropReason, count: u64);
}

/// The result of offering a message or a request to an application.
pub(super) enum Taken {
    Yes,
    /// The application has no room now. The caller must offer these bytes again later.
    Later(Vec<u8>),
    /// This node has no such application.
    Unwanted,
}

/// Why this node closes a connection: the error code for the peer, and a more exact reason for this node's
/// own reports.
#[derive(Debug)]
pub(crate) struct Refusal {
    code: CloseCode,
    reason: CloseReason,
}

/// What most functions of [`Session`] need during a turn.
pub(super) struct Turn<'a> {
    pub(super) host: &'a mut dyn Host,
    /// A buffer for the bytes that the session reads from a stream.
    pub(super) piece: &'a mut [u8],
    pub(super) now: Instant,
}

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

    // ---- receiving

    /// Handles the datagrams that one system call has read from the connection's own socket. `bytes` contains
    /// datagrams of `segment` bytes each. Only the last one may be shorter.
    pub(super) fn receive(
        &mut self,
        bytes: &mut [u8],
        segment: usize,
        from: SocketAddr,
        host: &mut dyn Host,
        now: Instant,
    ) {
        let is_from_peer = from == self.addr;
        if bytes.is_empty() && is_from_peer {
            // An empty datagram is not a QUIC packet, so it does not prove that the peer is alive.
            return;
        }

        if self.probe.is_some() && is_from_peer {
            return self.take_probe_answer(bytes, now);
        }

        self.acks.note_packets(bytes.len());
        for datagram in bytes.chunks_mut(segment) {
            let is_ours = self.is_ours(datagram);
            if is_from_peer && (is_ours || self.side == Side::Dialed) {
                self.take_in(datagram, is_ours, now);
                if self.quic.dgram_recv_queue_len() >= DATAGRAM_QUEUE / 2 {
                    // Delivers the application datagrams now. QUIC drops datagrams when its queue is full.
                    self.read_datagrams(host);
                }
                continue;
            }

            // The datagram belongs to another connection, so the reactor must route it. This happens in two
            // cases: the datagram arrived between this socket's `bind` and `connect`, or the peer is opening a
            // new connection from the same address.
            self.count(|counts| counts.strays += 1);
            if self.notices.len() <= MAX_KEPT_NOTICES {
                let bytes = datagram.to_vec();
                let asked = Some(self.local.ip().to_canonical());
                let datagram = Datagram { from, asked, bytes };
                self.notices.push_back(Notice::Stray { datagram });
            }
        }
    }

    fn take_in(&mut self, datagram: &mut [u8], is_ours: bool, now: Instant) {
        let is_reset = !is_ours && datagram.first().is_some_and(|first| first & 0x80 == 0);
        let info = quiche::RecvInfo {
            from: self.addr,
            to: self.local,
        };

        // The copy of a probe is no sign that the connection works. Asking quiche for each datagram would be slow.
        let received = self.health.has_missed().then(|| self.quic.stats().recv);

        // The result can be ignored. If an error ends the connection, the QUIC library stores that error itself. All
        // other errors do not matter.
        let _ = self.quic.recv(datagram, info);
        if !is_reset {
            if received.is_none_or(|before| self.quic.stats().recv > before) {
                self.health.heard(now);
            }
        } else if !self.quic.is_closed() {
            // The datagram looks like a stateless reset, but its token is wrong. Either it is forged, or the
            // peer has restarted with a new private key, which changes its tokens. So this node treats it only
            // as a hint that the connection is gone.
            self.note_refused(now, CloseReason::Reset);
        }
    }

    /// Returns false if the datagram belongs to another connection. This can happen after a restart of the peer,
    /// because its new process may open a connection from the same address. Always returns true during the TLS
    /// handshake.
    fn is_ours(&self, datagram: &[u8]) -> bool {
        if !self.quic.is_established() {
            return true;
        }
        let Some(&first) = datagram.first() else {
            return true;
        };
        // Finds the packet's destination connection id. In a short header, the id follows the first byte. In a long
        // header, the version and the length of the id come first (RFC 9000 §17).
        let id = if first & 0x80 == 0 {
            datagram.get(1..=ID_BYTES)
        } else {
            let length = datagram.get(5).copied().unwrap_or(0).into();
            datagram.get(6..).and_then(|rest| rest.get(..length))
        };
        id.is_none_or(|id| self.quic.source_id().as_ref() == id)
    }

    /// Carries out a command from the reactor.
    #[cold]
    pub(super) fn handle_command(&mut self, turn: &Turn<'_>, command: Command) {
        match command {
            Command::Controls(frames) => {
                for frame in frames {
                    if let Control::LeaveAck(_) = frame {
                        self.outbox.reported_unanswered.get_or_insert(0);
                        self.outbox.report_unanswered();
                    }
                    self.outbox.push_control(frame);
                }
            }
            Command::Change(change) => (change.0)(self, turn.now),
            Command::Accept => self.accept(turn.now),
            Command::Use if matches!(self.phase, Phase::Up) => {
                self.outbox.push_control(Control::Use(true));
                self.enter(Phase::InUse);
            }
            // The peer does not use this connection yet, so there is no work to finish.
            Command::Drain
                if matches!(self.phase, Phase::Approving { .. } | Phase::Ready { .. }) =>
            {
                self.close(CloseCode::Duplicate)
            }
            Command::Drain if matches!(self.phase, Phase::Up | Phase::InUse) => {
                self.begin_drain(turn);
            }
            Command::Use | Command::Drain => {}
            Command::Reserve => self.reserve(turn.now),
            Command::Evict => self.propose_eviction(turn.now),
            Command::Doubt(is_doubtful) => self.health.is_doubtful = is_doubtful,
            Command::Ping => self.ping_now(turn.now),
            Command::Close(code) => self.close(code),
            Command::StartSync(frames) => {
                if self.syncs() < MAX_SYNCS {
                    let stream = self.outbox.start_sync(&frames);
                    // Registers the stream as a sync stream now, because the peer's answer does not say what kind of
                    // stream it is.
                    self.expect(stream, StreamKind::Sync, "", MAX_CONTROL_BYTES);
                } else {
                    self.notices.push_back(Notice::SyncRefused);
                }
            }
            Command::AnswerSync { stream, frames } => {
                // Each answer stays in memory until the peer has read the answer. Without the limit
                // `MAX_SYNCS`, a peer could start many syncs and fill this node's memory.
                if self.syncs() > MAX_SYNCS {
                    self.counters.sync_floods.fetch_add(1, Relaxed);
                    self.close(CloseCode::Overloaded);
                } else {
                    self.outbox.finish_sync(stream, &frames);
                }
            }
            Command::Inject(mut datagram) => {
                self.pace.must_send = true;
                let is_ours = self.is_ours(&datagram.bytes);
                self.take_in(&mut datagram.bytes, is_ours, turn.now);
            }
            // The worker carries out this command itself.
            Command::Abandon => {}
            #[cfg(test)]
            Command::Panic => panic!("asked to panic"),
        }
    }

    /// Returns the number of unfinished syncs on this connection, whichever node has started them.
    fn syncs(&self) -> usize {
        let all: BTreeSet<u64> = self
            .incoming()
            .filter(|(_, stream)| stream.is(StreamKind::Sync))
            .map(|(id, _)| id)
            .chain(self.outbox.syncs())
            .collect();
        all.len()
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

    /// Does the work of all timers that have expired, except QUIC's.
    pub(super) fn on_time(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        self.drop_quic_events();
        if self.acks.expire(now) {
            self.pace.must_send = true;
        }
        if self.up_at.is_none() && self.phase.is_late(now) && self.closing.is_none() {
            let after = self.config.dial_timeout;
            self.close_for(CloseCode::Overloaded, CloseReason::HandshakeTimeout(after));
        }

        self.look_after_peer(turn.host.ping_interval(), turn.now);
        if self.is_watched() || self.config.keep_streams_for.is_some() {
            self.check_silence(turn);
        }
        if self.outbox.requests.next_expiry.is_some_and(|at| now >= at) {
            self.expire_requests(turn);
        }
        if !self.outbox.congested.is_empty() {
            self.shed_requests(turn);
        }
        if !self.outbox.raws.refused.is_empty() {
            self.report_refusals_if_due(now);
        }

        self.outbox.report_unanswered();
        if self.phase.is_draining() {
            self.continue_drain(now);
        } else if self.abandoned_at().is_some_and(|at| now >= at) {
            self.report_abandoned();
        }
    }

    #[cold]
    fn expire_requests(&mut self, turn: &mut Turn<'_>) {
        for (awaited, withdrawal) in self.outbox.expire(turn.now) {
            self.counters.note_given_up(withdrawal);
            if let Some(peer) = &self.peer {
                let outcome = Err(RequestError::Timeout {
                    peer: peer.clone(),
                    timeout: awaited.timeout,
                });
                turn.host.take_reply(awaited, outcome);
            }
        }
    }

    #[cold]
    fn shed_requests(&mut self, turn: &mut Turn<'_>) {
        for awaited in self.outbox.shed(turn.now) {
            self.counters.note_given_up(Withdrawal::Unsent);
            if let Some(peer) = self.peer.clone() {
                turn.host.take_reply(awaited, Err(RequestError::Busy(peer)));
            }
        }
    }

    /// Empties the queues that quiche keeps for its user, and that have no limit. Each change of the path MTU adds a
    /// path event. This node needs none of them, because it uses one path and one connection id.
    fn drop_quic_events(&mut self) {
        while self.quic.path_event_next().is_some() {}
        while self.quic.retired_scid_next().is_some() {}
    }

    /// Handles QUIC's timeout if it is due.
    pub(super) fn on_quic_time(&mut self, now: Instant) {
        if self.quic.timeout_instant().is_none_or(|at| now < at) {
            return;
        }
        self.quic.on_timeout();
        self.pace.expect_repairs(now);
        self.pace.must_send = true;
        self.note_silence();
        if self.config.keep_streams_for.is_some() {
            self.health.last_probe = LastProbe::Expected;
        }
        // The timeout may mean that the path MTU has shrunk (a black hole). This call makes QUIC probe the path MTU
        // again, and send small datagrams meanwhile. Otherwise, QUIC would retransmit the lost data forever in
        // datagrams that are too large.
        self.quic.revalidate_pmtu();
    }

    /// Returns the time at which the next timer expires.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        [
            self.quic.timeout_instant(),
            self.acks.due_at,
            self.pace.paused_until,
            self.phase.deadline().or_else(|| self.abandoned_at()),
            self.probe.as_ref().and_then(|probe| probe.deadline),
            self.outbox.requests.next_expiry,
            self.refused_until(),
            self.refusals_due(),
            self.health.ping_at,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns whether the connection has a raw stream, on which applications exchange plain bytes. A stream counts
    /// until it has ended in both directions.
    fn has_raws(&self) -> bool {
        self.incoming().any(|(_, it)| it.is_open_raw()) || self.outbox.has_raws()
    }

    /// Keeps the connection's keys from encrypting too much data. `usage` is the number of packets that
    /// the send key or the receive key has encrypted, whichever is more.
    ///
    /// Below `max_packets`, asks the reactor for a new connection, which has new keys. At
    /// `max_packets`, closes this connection.
    ///
    /// While raw streams are open, does not ask before `usage` reaches half of `max_packets`. Such
    /// streams keep a replaced connection open, so frequent replacements would pile up connections.
    #[cold]
    fn check_key_usage(&mut self, usage: u64) {
        let max = self.config.max_packets;
        if usage >= max {
            self.check_key_at = None;
            self.pace.must_send = true;
            // `close` returns an error if the connection has already ended. Then there is nothing to do.
            let _ = self.quic.close(false, AEAD_LIMIT_REACHED, b"");
            return;
        }
        self.check_key_at = Some(max.min(usage + max / 64));
        let may_wait = usage < max / 2 && self.has_raws();
        if self.phase.is_in_use() && !may_wait {
            self.notices.push_back(Notice::Worn);
        }
    }

    // ---- closing

    /// Closes the connection. If the connection is already closing, keeps the earlier reason.
    pub(super) fn close(&mut self, code: CloseCode) {
        self.close_for(code, CloseReason::Local(code));
    }

    /// Notes that this node closes the connection. The next call of [`fill`](Self::fill) tells QUIC to close.
    #[cold]
    fn close_for(&mut self, code: CloseCode, reason: CloseReason) {
        self.closing.get_or_insert(Refusal { code, reason });
        self.pace.must_send = true;
    }

    #[cold]
    fn close_quic(&mut self, code: CloseCode) {
        // Drops the handshake packets that wait for retransmission. Otherwise, quiche 0.30 would produce them endlessly
        // after `close`, and this thread would hang. The loop may also drop one other packet. That is harmless, because
        // QUIC sends no data after `close` anyway.
        let mut dropped = vec![0; self.quic.max_send_udp_payload_size()];
        for _ in 0..HANDSHAKE_PROBES {
            let is_handshake = self.quic.send(&mut dropped).is_ok() && dropped[0] & 0x80 != 0;
            if !is_handshake {
                break;
            }
        }

        let mut phrase: &[u8] = &[];
        if self
            .outbox
            .unacknowledged_by_app()
            .any(|it| !it.was_refused)
        {
            phrase = UNACKNOWLEDGED;
        }

        // `close` returns an error if the connection has already ended. Then there is nothing to do.
        let _ = self.quic.close(true, code.to_wire(), phrase);
    }

    /// Returns whether this node has closed the connection, or has decided to close it.
    pub(super) fn is_closing(&self) -> bool {
        self.closing.is_some() || self.quic.local_error().is_some()
    }

    /// Tells all waiting callers that the connection has ended. Keeps the raw streams (plain byte
    /// streams), because applications can still read what has arrived on them.
    #[cold]
    pub(super) fn end(&mut self, turn: &mut Turn<'_>, reason: &CloseReason) {
        self.open_waiting_raws(turn);
        let host = &mut *turn.host;
        self.enter(Phase::Ended(reason.clone()));
        self.end_raws(host, reason);

        // `NotConnected` sends the caller to another node. A peer that lives on will soon be connected again.
        let is_peer_gone = matches!(
            reason,
            CloseReason::Local(CloseCode::Shutdown)
                | CloseReason::Peer(CloseCode::Shutdown)
                | CloseReason::Idle
                | CloseReason::Refused
                | CloseReason::Reset
        );
        let incomplete = self.outbox.incomplete_requests();
        for awaited in self.outbox.close() {
            let Some(peer) = self.peer.clone() else {
                continue;
            };
            let error = if is_peer_gone && incomplete.contains(&awaited.id) {
                RequestError::NotConnected(peer)
            } else {
                let reason = reason.to_string();
                RequestError::Disconnected { peer, reason }
            };
            host.take_reply(awaited, Err(error));
        }

        self.streams
            .retain(|_, stream| stream.as_ref().is_some_and(|it| it.is(StreamKind::Raw)));
        for raw in self.streams.values_mut().flatten() {
            raw.wake_readers();
        }

        self.stalled.clear();
        self.windows.release();
        // Dropping the pings closes their channels, so callers stop waiting for the answers.
        self.health.pings.clear();
    }

    /// Returns true if an application of this node has used the connection.
    pub(super) fn is_used(&self) -> bool {
        self.pace.app_sent_at.is_some() || !self.outbox.requests.is_empty()
    }

    /// Returns whether this node has paused reading a stream, for example because an application's inbox is full.
    pub(super) fn is_stalled(&self) -> bool {
        !self.stalled.is_empty()
    }

    /// Returns whether the connection is closing or closed.
    pub(super) fn is_over(&self) -> bool {
        self.is_closing() || self.quic.is_draining() || self.quic.is_closed()
    }

    /// Returns the reason why the connection has ended. `own` is the name of this node.
    #[cold]
    pub(super) fn close_reason(&self, own: &NodeId) -> CloseReason {
        let quic = &self.quic;
        let reason = if let Some(error) = quic.peer_error() {
            classify(error.is_app, error.error_code, true)
        } else if let Some(closing) = &self.closing {
            closing.reason.clone()
        } else if let Some(error) = quic.local_error() {
            classify(error.is_app, error.error_code, false)
        } else if quic.is_timed_out() {
            CloseReason::Idle
        } else {
            // There was no error and no timeout. So the peer has sent a *stateless reset*, which means that
            // the peer does not know the connection.
            CloseReason::Reset
        };

        match reason {
            // The peer has refused this node's certificate because it wanted to reach a node with another name.
            CloseReason::Tls { by_peer: true, .. } if self.is_mistaken(own) => {
                CloseReason::Peer(CloseCode::Identity)
            }
            // Older peers have no code for an eviction.
            CloseReason::Peer(CloseCode::Duplicate) if self.eviction.is_agreed => {
                CloseReason::Peer(CloseCode::EVICTED)
            }
            reason => reason,
        }
    }

    /// Returns true if messages from the peer may have been in flight when the connection ended for `reason`. `own` is
    /// the name of this node.
    #[cold]
    pub(super) fn may_have_missed_messages(&self, own: &NodeId, reason: &CloseReason) -> bool {
        // The node with the lower name allows the use of a connection. So it knows if the peer cannot have used it.
        let is_lower = Some(own) < self.peer.as_ref();
        if is_lower && !self.was_in_use {
            return false;
        }
        // A dialler needs only this node's HELLO. Its first messages can be lost together with its READY.
        if self.up_at.is_none() && !matches!(self.phase, Phase::Ready { .. }) {
            return false;
        }
        if *reason == CloseReason::Local(CloseCode::Shutdown) || self.has_peer_finished() {
            return false;
        }
        // The peer had nothing in flight when the eviction was agreed, and has begun nothing since. So it does not matter
        // that the connection may end before the peer's `Drained`, which needs the reactors of both nodes.
        if self.eviction.is_agreed && self.eviction.is_negotiated {
            return false;
        }

        match reason {
            CloseReason::Peer(_) if self.eviction.is_negotiated => {
                let error = self.quic.peer_error();
                error.is_some_and(|error| error.reason == UNACKNOWLEDGED)
            }
            // An older peer does not say what it leaves behind, so this node judges by what it has received.
            CloseReason::Peer(CloseCode::Shutdown | CloseCode::Duplicate | CloseCode::EVICTED) => {
                self.incoming()
                    .any(|(_, it)| it.is(StreamKind::Messages) && it.is_unfinished())
            }
            _ => true,
        }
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

/// Returns how much data the connection has sent or received, whichever is more. The unit is
/// packets of `FULL_PACKET_BYTES`.
///
/// A key may encrypt only a limited amount, and only a new connection brings new keys. Received
/// data counts too, because the peer may be unable to dial that new connection itself.
fn key_usage(stats: &quiche::Stats) -> u64 {
    // AES encrypts blocks of 16 bytes. A packet's last block may be incomplete, so this adds 16 bytes to the length of
    // each packet.
    let sealed = |packets: usize, bytes: u64| (16 * packets as u64 + bytes) / FULL_PACKET_BYTES;
    sealed(stats.sent, stats.sent_bytes).max(sealed(stats.recv, stats.recv_bytes))
}

#[cold]
pub(super) fn refusal(code: CloseCode) -> Refusal {
    Refusal {
        code,
        reason: CloseReason::Local(code),
    }
}

#[cold]
pub(super) fn protocol(_: FramingError) -> Refusal {
    refusal(CloseCode::Protocol)
}

/// Converts an error code of QUIC into the reason why a connection ended. The codes 0x100 to 0x1ff are TLS
/// alerts (RFC 9001 §4.8).
#[cold]
pub(super) fn classify(is_app: bool, code: u64, by_peer: bool) -> CloseReason {
    match (is_app, by_peer) {
        (true, true) => CloseReason::Peer(CloseCode::from_wire(code)),
        (true, false) => CloseReason::Local(CloseCode::from_wire(code)),
        (false, by_peer) => match u8::try_from(code.wrapping_sub(0x100)) {
            Ok(alert) => CloseReason::Tls { alert, by_peer },
            Err(_) => CloseReason::Transport { code, by_peer },
        },
    }
}

#[cfg(test)]
mod tests;
