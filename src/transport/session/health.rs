//! Detects that the peer is gone. There are three signs:
//!
//! - The peer does not answer health pings.
//! - Nothing arrives from the peer.
//! - The peer's host reports that the peer's port is closed.
//!
//! Each ping wakes threads on both nodes, so the nodes send few pings. A ping and its answer show each node
//! that the other node is alive. So the two nodes normally take turns, and each node sends a ping after about
//! two intervals ([`Config::ping_interval`](crate::transport::Config::ping_interval)). If nothing has arrived
//! for about one interval, a node sends its ping earlier.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crossbeam_channel::Sender;

use super::{Phase, Session, Turn};
use crate::{
    observe::rows::{ConnectionInfo, Doubt, Side},
    transport::Notice,
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Ping, Pong},
    },
};

/// The peer's host can report that the peer's port is closed, or that the peer does not know the connection.
/// Anybody can forge this report. So the connection closes only if nothing arrives from the peer for this time.
const REFUSED_PATIENCE: Duration = Duration::from_secs(1);

/// After this number of unanswered health pings in a row, the peer may be gone.
const PINGS_MISSED: u64 = 3;

/// The maximum number of unanswered pings that this node remembers. Answers to older pings are ignored.
const MAX_PINGS: usize = 64;

/// If the peer does not acknowledge a packet in time, QUIC sends a probe. After this number of probes without
/// any packet from the peer, the peer may be gone. One probe proves little, because QUIC also sends a probe
/// after a single lost packet.
const PROBE_TIMEOUTS: usize = 3;

/// A health ping asks whether the main thread of a node still runs. If the main thread has run within this
/// time, or within a tenth of the ping interval, another thread answers the ping. Otherwise, the main thread must answer
/// the ping itself.
const REACTOR_FRESH: Duration = Duration::from_millis(100);

pub(super) struct Health {
    pub(super) heard_at: Instant,
    /// When the peer's host reported that the peer's port is closed, or that the peer does not know this
    /// connection. The next datagram from the peer clears this value.
    refused: Option<(Instant, CloseReason)>,
    /// The unanswered pings by id, with the time at which each ping was sent. If a caller waits for the
    /// answer, the channel passes the round-trip time to the caller.
    pub(super) pings: BTreeMap<u64, (Instant, Option<Sender<Duration>>)>,
    next_ping: u64,
    /// The time from which this node counts the interval until its next regular ping.
    asked_at: Instant,
    last_ping: Option<Duration>,
    missed: u64,
    missed_total: u64,
    /// True if the cluster considers the peer dead. The connection then closes sooner if the peer is silent.
    pub(super) is_doubtful: bool,
    /// Two counters of QUIC, as they were when `note_silence` last found a new packet from the peer. The
    /// first counts the received packets. The second counts how often an acknowledgement from the peer was
    /// late.
    silence: (usize, usize),
}

impl Health {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            heard_at: now,
            refused: None,
            pings: BTreeMap::new(),
            next_ping: 1,
            asked_at: now,
            last_ping: None,
            missed: 0,
            missed_total: 0,
            is_doubtful: false,
            silence: (0, 0),
        }
    }

    pub(super) fn heard(&mut self, now: Instant) {
        self.heard_at = now;
        self.refused = None;
    }

    /// Forgets the unanswered pings, and restarts the interval until this node's next regular ping. Keeps a
    /// ping if a caller waits for the answer.
    #[cold]
    pub(super) fn begin_anew(&mut self, now: Instant) {
        self.missed = 0;
        self.pings.retain(|_, (_, waiter)| waiter.is_some());
        self.asked_at = now;
    }

    /// Returns true if the cluster considers the peer dead, or if the peer's host has reported a closed port and
    /// nothing has arrived since then.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.is_doubtful || self.refused.is_some()
    }

    /// Returns true if the peer answers no pings and sends nothing else. Unanswered pings alone prove little,
    /// because a ping may wait behind other data.
    pub(super) fn is_silent(&self, now: Instant, interval: Duration) -> bool {
        self.missed >= PINGS_MISSED && now >= self.heard_at + 2 * interval
    }

    pub(super) fn show(&self, info: &mut ConnectionInfo, now: Instant) {
        info.idle = Some(now.saturating_duration_since(self.heard_at));
        info.last_ping = self.last_ping;
        info.ping_failures = self.missed;
        info.ping_failures_total = self.missed_total;
    }
}

impl Session {
    /// Returns true if this node must find out quickly whether the peer is gone. There are two cases:
    ///
    /// - The cluster considers the peer dead.
    /// - A new connection replaces this one, and callers wait until this one has closed.
    fn is_watched(&self) -> bool {
        self.phase == Phase::Draining || self.health.is_doubtful
    }

    /// Returns the time between two health pings. Normally, this is `stretched`, which grows with the number
    /// of peers. If this node must find out quickly whether the peer is gone, this is the shorter configured
    /// interval.
    fn ping_interval(&self, stretched: Duration) -> Duration {
        if self.is_watched() {
            self.config.ping_interval
        } else {
            stretched
        }
    }

    /// Returns the time at which the connection closes if nothing arrives from the peer.
    pub(super) fn refused_until(&self) -> Option<Instant> {
        let refused = self.health.refused.as_ref();
        refused.map(|(at, _)| *at + REFUSED_PATIENCE)
    }

    /// Returns the time at which this node must send its next health ping.
    pub(super) fn next_ping_at(&self, stretched: Duration) -> Option<Instant> {
        self.up_at?;
        let interval = self.ping_interval(stretched);
        if self.is_watched() {
            return Some(self.health.asked_at + interval);
        }
        // The two nodes wait for different times. Otherwise, both nodes would always send their pings at the
        // same moment. One ping is enough, because the ping and its answer show each node that the other one
        // is alive.
        let (own, quiet) = match self.side {
            Side::Dialed => (interval * 2, interval),
            Side::Accepted => (interval * 19 / 10, interval * 5 / 4),
        };
        let silent_at = (self.health.heard_at + quiet).max(self.health.asked_at + interval);
        Some(silent_at.min(self.health.asked_at + own))
    }

    /// Closes the connection if the peer is gone. Otherwise, sends a health ping if it is time for one.
    #[cold]
    pub(super) fn look_after_peer(&mut self, stretched: Duration, now: Instant) {
        // Anybody can forge the report that the peer's port is closed. So this node waits for
        // `REFUSED_PATIENCE` before it closes the connection. If the cluster also considers the peer dead,
        // this node does not wait.
        let is_over = self.refused_until().is_some_and(|at| now >= at);
        if (is_over || self.health.is_doubtful)
            && let Some((_, reason)) = self.health.refused.clone()
        {
            self.close_for(CloseCode::AddressChanged, reason);
        }
        if self.next_ping_at(stretched).is_some_and(|at| now >= at) {
            self.send_health_ping(now);
        }
        let is_ending = self.closing.is_some() || self.phase == Phase::Draining;
        let interval = self.ping_interval(stretched);
        let is_silent = self.health.is_silent(now, interval);
        if self.health.is_doubtful && !is_ending && is_silent {
            self.close_for(CloseCode::Overloaded, CloseReason::Idle);
        }
    }

    /// Sends a regular health ping. If the previous one has no answer yet, counts it as missed.
    #[cold]
    fn send_health_ping(&mut self, now: Instant) {
        let mut pings = self.health.pings.values();
        if pings.any(|(_, waiter)| waiter.is_none()) {
            self.health.missed += 1;
            self.health.missed_total += 1;
            if self.health.missed == PINGS_MISSED {
                self.doubt(Doubt::Unanswered);
            }
        }
        self.find_missed_ends();
        self.ping_now(now);
    }

    /// Sends a health ping, and waits a full interval before the next one.
    pub(super) fn ping_now(&mut self, now: Instant) {
        self.health.asked_at = now;
        self.ping(now, None);
    }

    /// Sends a health ping. When the peer answers, `waiter` gets the round-trip time.
    #[cold]
    pub(crate) fn ping(&mut self, now: Instant, waiter: Option<Sender<Duration>>) {
        // An application can see the connection before the command `Accept` arrives here. READY must come first.
        self.accept(now);
        let id = self.health.next_ping;
        self.health.next_ping += 1;
        self.health.pings.insert(id, (now, waiter));
        while self.health.pings.len() > MAX_PINGS {
            self.health.pings.pop_first();
        }
        self.outbox.push_control(Control::Ping(Ping { id }));
    }

    #[cold]
    pub(super) fn on_ping(&mut self, turn: &Turn<'_>, id: u64) {
        let age = turn.host.reactor_age();
        if age <= REACTOR_FRESH.max(turn.host.ping_interval() / 10) {
            let reactor_age_ms = age.as_millis() as u64;
            let pong = Control::Pong(Pong { id, reactor_age_ms });
            self.outbox.push_control(pong);
        } else if self.notices.len() <= super::MAX_KEPT_NOTICES {
            self.notices.push_back(Notice::Pinged { id });
        }
    }

    #[cold]
    pub(super) fn on_pong(&mut self, now: Instant, pong: &Pong) {
        let Some((sent_at, waiter)) = self.health.pings.remove(&pong.id) else {
            return;
        };
        let took = now.saturating_duration_since(sent_at);
        self.health.last_ping = Some(took);
        self.health.missed = 0;
        self.counters.pings.lock().add(took);
        // The peer's main thread last ran `reactor_age_ms` before the peer answered. The peer answered after
        // `sent_at`. So the main thread last ran at the time `at` or later.
        if let Some(at) = sent_at.checked_sub(Duration::from_millis(pong.reactor_age_ms)) {
            self.notices.push_back(Notice::Answered { at });
        }
        if let Some(waiter) = waiter {
            let _ = waiter.try_send(took);
        }
    }

    /// Handles a report that nobody serves this connection at the peer's address: an ICMP message, or a reset
    /// with a wrong token. Anybody can forge both. So this node normally sends a packet that a living peer
    /// acknowledges. If nothing arrives from the peer within [`REFUSED_PATIENCE`], this node closes the
    /// connection for `reason`.
    #[cold]
    pub(crate) fn note_refused(&mut self, now: Instant, reason: CloseReason) {
        if self.health.refused.is_some() {
            return;
        }
        let is_dial = self.up_at.is_none() && self.side == Side::Dialed;
        if is_dial || self.health.is_doubtful {
            // There is no need to wait for the peer. Either this node failed to open the connection and will
            // try again, or the cluster already considers the peer dead.
            self.close_for(CloseCode::AddressChanged, reason);
            return;
        }
        self.health.refused = Some((now, reason));
        let _ = self.quic.send_ack_eliciting();
        self.pace.must_send = true;
        self.doubt(Doubt::Refused);
    }

    /// Checks whether the peer still reacts to QUIC's probes. After [`PROBE_TIMEOUTS`] probes without a
    /// reaction, reports that the peer may be gone. QUIC sends a probe if the peer does not acknowledge a
    /// packet in time.
    #[cold]
    pub(super) fn note_silence(&mut self) {
        let Some(path) = self.quic.path_stats().next() else {
            return;
        };
        if path.recv != self.health.silence.0 {
            self.health.silence = (path.recv, path.total_pto_count);
        }
        let timeouts = path.total_pto_count.saturating_sub(self.health.silence.1);
        if timeouts >= PROBE_TIMEOUTS {
            // Reports this only once, until the next packet from the peer.
            self.health.silence.1 = usize::MAX;
            self.doubt(Doubt::Stalled);
        }
    }

    /// Reports to the node's main thread that the peer may be gone. Does nothing during the handshake.
    #[cold]
    fn doubt(&mut self, doubt: Doubt) {
        if self.up_at.is_some() {
            self.notices.push_back(Notice::Doubted(doubt));
        }
    }
}
