//! Encrypted QUIC connections between nodes. Both nodes of a connection prove their names with
//! certificates.
//!
//! Each connection has a UDP socket and a *worker*. The worker is a thread that sleeps until the
//! socket has data or another thread wakes the worker. By default, each connection that applications use has its own
//! worker and its own socket. The *listener* is the socket on which a node accepts new connections.
//!
//! Other threads can use the socket without the worker. A thread that sends data usually writes the
//! datagrams to the socket itself. A thread that waits for a reply can read the socket itself. The
//! module `drive` describes both cases. The worker handles all other data that arrives. The module
//! `timer` handles the deadlines of QUIC, for example the idle time-out.
//!
//! The *reactor* is the thread that decides when to open and when to close a connection. The reactor sends a `Command`
//! to a connection, and a connection sends a `Notice` to the reactor. Each connection has a `Session`, which contains
//! the state of QUIC. A lock protects this state. The reactor never waits for this lock, so a busy connection cannot
//! delay the reactor.
//!
//! A connection begins with the TLS handshake. In the handshake, each node checks the certificate
//! of the other node. Then the dialling node sends the frame HELLO, which contains the names of the
//! node and its cluster. The accepting node answers with its own HELLO. The dialling node accepts
//! this answer with the frame READY. Now the connection is *up*.
//!
//! Two nodes can dial each other at the same time, and then have two connections. So the node whose name comes first in
//! alphabetical order decides which connection stays. That node sends the frame USE on this connection, and
//! applications can send data from then on.
//!
//! A connection ends when a node closes it, when the peer is silent for too long, or after an
//! error. A connection also ends if the peer no longer knows the connection, usually after a
//! restart. The peer then answers with a stateless reset. [`CloseReason`](crate::CloseReason) lists
//! all reasons.
//!
//! The transport does not know the members of the cluster. The reactor tells the transport which
//! address to dial. The transport tells the reactor which node has answered.

mod buffers;
mod calls;
pub(crate) mod connection;
mod delivery;
mod drive;
mod due;
mod ending;
pub(crate) mod endpoint;
mod past;
mod raw;
mod reader;
mod role;
mod sender;
mod session;
mod slot;
mod sync;
pub(crate) mod timer;
mod tls;
mod token;
mod workers;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::Sender;
use parking_lot::Mutex;

pub(crate) use calls::{SentRequest, Terms, Then, Untaken, end_of};
pub(crate) use connection::{Connection, Counted};
pub(crate) use endpoint::Endpoint;
pub(crate) use past::Past;
pub(crate) use role::{holds_lock, must_not_wait, run_inline};
pub(crate) use session::{
    MAX_RAW_STREAMS,
    send_stream::{Unit, process_queued},
};
use session::{outbox, withdrawal::Withdrawal};
pub(crate) use tls::{QUICHE_VERSION, quic_config};
pub(crate) use workers::IDLE_THREADS;

pub use crate::sys::udp::Offload;
use crate::{
    delivery::inbox::Registry,
    names::{BootId, ClusterName, ConnectionId, NodeId},
    observe::{
        counts::Durations,
        rows::{Doubt, Side, TransportCounts},
    },
    sys::{is_without, udp, waker::Waker},
    trust::DenyList,
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Pong, SyncFrame},
    },
};

/// Every network path that supports QUIC carries datagrams of this size (RFC 9000 §14).
const MIN_DATAGRAM_BYTES: usize = 1_200;

/// Settings of the QUIC transport.
#[derive(Debug, Clone)]
pub struct Config {
    /// The time limit for opening a connection. This time includes the TLS handshake and the HELLO
    /// frames, in which both nodes send their names. Default: 5 s.
    pub dial_timeout: Duration,
    /// The connection ends if the peer sends nothing for this time. Default: 15 s.
    pub idle_timeout: Duration,
    /// The time between two health pings on a connection. With a health ping, a node tests whether
    /// its peer still answers. Default: 1 s.
    ///
    /// A node can choose a longer interval than this setting, in these steps:
    ///
    /// - The interval grows with the cluster: it is 100 ms per other member, but at most 400 ms per connection of the
    ///   node, and at least `ping_interval`.
    /// - The node lengthens the interval while the host is short of processor time.
    /// - The node limits the interval to a third of [`idle_timeout`](Self::idle_timeout), so that idle connections do
    ///   not time out between two pings.
    ///
    /// If the peer has chosen a shorter interval, the connection uses that one, but not less than `ping_interval`.
    ///
    /// If the interval is above 1.25 times `ping_interval`, each connection makes it up to 20 % longer or shorter at
    /// random, so that peers do not all ping together.
    pub ping_interval: Duration,
    /// A new connection to a peer can replace an older one. The older connection finishes its messages, requests and
    /// streams without a time limit, as long as the peer answers. Once it has no work, it waits this long for the peer
    /// to confirm that. Default: 10 s.
    ///
    /// The messages and requests of an application stay in order. A new message waits until the
    /// peer has received the earlier messages on the older connection. A new request waits until
    /// the earlier requests have been sent on the older connection.
    pub drain_timeout: Duration,
    /// The maximum size of a UDP payload that this node sends. Default: 1,452 bytes, the largest size that Ethernet
    /// carries over IPv6. Values from 1,200 to 65,507 are allowed. But whatever the value, the QUIC library quiche
    /// never makes a datagram larger than 16,383 bytes.
    ///
    /// A connection begins with 1,200 bytes, because every network path carries this size (RFC 9000 §14). Then path MTU
    /// discovery finds the largest size that the path carries. If the path MTU later shrinks, the connection switches
    /// to a smaller size. It keeps that size until the connection is replaced by a new one.
    pub max_datagram_bytes: usize,
    /// The flow-control window of one stream: the maximum number of unread bytes from the peer. At this limit, the peer
    /// must wait until the application reads. Default: 512 KiB.
    pub stream_window: u64,
    /// The flow-control window of a connection: the maximum number of unread bytes from the peer on all streams
    /// together. Default: 102 MiB.
    ///
    /// If an application does not read, its streams fill up to [`stream_window`](Self::stream_window). The default
    /// leaves room even if the streams of all applications are full. So an application that does not read never blocks
    /// another application.
    pub connection_window: u64,
    /// The maximum number of bidirectional streams that a peer can have open at the same time.
    /// Default: 1,024.
    pub max_bidi_streams: u64,
    /// The maximum number of unidirectional streams that a peer can have open at the same time.
    /// Default: 256.
    pub max_uni_streams: u64,
    /// The maximum size of a message, a request or a reply. Default: 16 MiB. Use the same value on
    /// all nodes, because a node closes a connection on which something larger arrives.
    pub max_message_bytes: usize,
    /// The maximum number of requests to one peer that wait for their reply at the same time.
    /// Default: 1,024.
    pub max_requests_in_flight: usize,
    /// The time for which a thread busy-polls a socket before the thread sleeps. Default: 0. Maximum: 10 ms.
    ///
    /// A thread that waits for a reply polls first, and then sleeps. The thread that receives for a connection also
    /// polls while the peer sends requests in a loop. Polling avoids the delay of waking a thread, which is tens of
    /// microseconds. But polling keeps a CPU busy. Use 20 to 100 µs if the node has only a few connections, and its
    /// peers answer fast. Threads that serve several connections ([`workers`](Self::workers)) do not poll.
    pub spin: Duration,
    /// The maximum amount of data that a connection encrypts with one AES-GCM key, in units of 2,048
    /// bytes. Each packet counts as its length plus 16 bytes.
    ///
    /// The QUIC library quiche never changes the key, so the node opens a new connection long before
    /// the limit. Open streams stay on the old connection, and fail if it reaches the limit.
    ///
    /// Default: 2^28 - 2^16, which allows 549 GB in each direction. 2^28 is the limit of RFC 9001
    /// appendix B.1.1. The margin is needed because the node does not check before each packet.
    pub max_packets: u64,
    /// The number of threads that all connections share. With 0, each connection that applications
    /// use has its own thread. See [`Builder::workers`](crate::Builder::workers). Default: 0, or 1 if the
    /// environment variable `NODOSUM_WITHOUT` contains `threads`. Maximum: [`MAX_WORKERS`].
    pub workers: usize,
    /// If true, the node uses X25519MLKEM768 for the key exchange. If false, the node uses X25519
    /// alone. Default: true.
    ///
    /// X25519MLKEM768 protects connections that somebody records now and tries to decrypt with a
    /// quantum computer later. X25519 alone needs less computing time than X25519MLKEM768, and
    /// makes the first packets of a handshake smaller. Two nodes with different settings can
    /// connect, and then use X25519 alone.
    pub post_quantum: bool,
    /// The optional features of the operating system that the node uses. Default: all, except those
    /// in the environment variable `NODOSUM_WITHOUT`.
    pub offload: Offload,
}

/// The maximum value of [`Config::spin`]. Waking a thread takes much less time than this, so longer
/// polling would only waste CPU time.
const MAX_SPIN_MS: u64 = 10;

/// The maximum value of `dial_timeout`, `drain_timeout` and `ping_interval`: one day.
const MAX_WAIT_MS: u64 = 86_400_000;

/// The maximum value of [`Config::max_message_bytes`]: 1 GiB. One connection can need four times
/// this much memory for incomplete messages.
const MAX_MESSAGE_BYTES: u64 = 1 << 30;

/// The maximum value of `idle_timeout` in milliseconds, and of `stream_window`, `max_bidi_streams`
/// and `max_uni_streams`. A node sends these settings to its peer as QUIC transport parameters. quiche has only 128
/// bytes for all transport parameters, and larger numbers need a longer encoding, which may not fit.
const MAX_SETTING: u64 = (1 << 30) - 1;
/// The maximum value of [`Config::connection_window`], and the largest number that QUIC can encode.
const MAX_CONNECTION_WINDOW: u64 = (1 << 62) - 1;

/// The maximum value of [`Config::workers`].
pub const MAX_WORKERS: usize = 256;

impl Default for Config {
    fn default() -> Self {
        Self {
            dial_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(15),
            ping_interval: Duration::from_secs(1),
            drain_timeout: Duration::from_secs(10),
            max_datagram_bytes: 1_452,
            stream_window: 512 << 10,
            connection_window: 102 << 20,
            max_bidi_streams: 1_024,
            max_uni_streams: 256,
            max_message_bytes: 16 << 20,
            max_requests_in_flight: 1_024,
            spin: Duration::ZERO,
            max_packets: (1 << 28) - (1 << 16),
            // With `NODOSUM_WITHOUT=threads`, one thread serves all connections of a node. The
            // tests also run with this setting.
            workers: usize::from(is_without("threads")),
            post_quantum: true,
            offload: Offload::default(),
        }
    }
}

impl Config {
    /// Returns `max_datagram_bytes`, but at most 16,383, because quiche never makes a larger datagram.
    fn max_packet_bytes(&self) -> usize {
        self.max_datagram_bytes.min(16_383)
    }

    /// Checks the settings. The error message names the settings that are wrong or do not fit
    /// together.
    pub(crate) fn check(&self) -> Result<(), String> {
        // Unread data must not fill `connection_window`, or it would block the whole connection.
        // Applications can leave up to `stalling` streams unread, each with `stream_window` bytes.
        // `needed` adds four streams for replies and control data, which the node reads at once.
        let in_line = 2 * (crate::delivery::inbox::MAX_APPS + MAX_RAW_STREAMS);
        let stalling = (in_line + outbox::MAX_LARGE_STREAMS) as u64;
        let needed = (stalling + 4).saturating_mul(self.stream_window);
        let window = format!("connection_window, with room for {stalling} stalled streams,");
        let max = MAX_CONNECTION_WINDOW;
        within(&window, self.connection_window, needed, max)?;
        for (name, value, min) in [
            ("stream_window", self.stream_window, 0),
            ("max_bidi_streams", self.max_bidi_streams, 1),
            ("max_uni_streams", self.max_uni_streams, 1),
            ("idle_timeout in ms", millis(self.idle_timeout), 1),
        ] {
            within(name, value, min, MAX_SETTING)?;
        }
        for (name, wait) in [
            ("dial_timeout", self.dial_timeout),
            ("drain_timeout", self.drain_timeout),
            ("ping_interval", self.ping_interval),
        ] {
            within(&format!("{name} in ms"), millis(wait), 0, MAX_WAIT_MS)?;
        }
        within("spin in ms", millis(self.spin), 0, MAX_SPIN_MS)?;
        within("workers", self.workers as u64, 0, MAX_WORKERS as u64)?;
        let (message, datagram) = (self.max_message_bytes, self.max_datagram_bytes);
        within("max_message_bytes", message as u64, 0, MAX_MESSAGE_BYTES)?;
        let (min, max) = (MIN_DATAGRAM_BYTES as u64, udp::MAX_BATCH_BYTES as u64);
        within("max_datagram_bytes", datagram as u64, min, max)
    }
}

fn within(name: &str, value: u64, min: u64, max: u64) -> Result<(), String> {
    let error = || format!("{name} is {value}, but must be from {min} to {max}");
    let is_valid = (min..=max).contains(&value);
    is_valid.then_some(()).ok_or_else(error)
}

/// The counters of the transport.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    counts: Mutex<TransportCounts>,
    /// Datagrams that the listener dropped without sending an answer.
    pub(crate) refused_datagrams: AtomicU64,
    /// Connections that this node closed because the peer had started too many syncs.
    pub(crate) sync_floods: AtomicU64,
    /// How long the handshake of each successful connection took.
    pub(crate) handshakes: Mutex<Durations>,
    /// The round-trip times of the health pings that peers answered.
    pub(crate) pings: Mutex<Durations>,
}

impl Counters {
    /// Returns the current values of the counters for the public API.
    pub(crate) fn counts(&self) -> TransportCounts {
        TransportCounts {
            buffered_bytes: process_queued().0 as u64,
            ..*self.counts.lock()
        }
    }

    /// Changes the counters. A lock is cheap enough here, because they count only rare events.
    fn count(&self, change: impl FnOnce(&mut TransportCounts)) {
        change(&mut self.counts.lock());
    }

    fn note_given_up(&self, withdrawal: Withdrawal) {
        self.count(|counts| match withdrawal {
            Withdrawal::Unsent => counts.requests_unsent += 1,
            Withdrawal::UnderWay => counts.requests_given_up += 1,
        });
    }
}

/// The state that all connections of a node share.
pub(crate) struct Context {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterName,
    pub(crate) boot: BootId,
    pub(crate) config: Arc<Config>,
    /// quiche needs mutable access to these settings to open or accept a connection, so a lock
    /// protects them.
    pub(crate) quic: Mutex<quiche::Config>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) notices: Sender<Box<(ConnectionId, Notice)>>,
    pub(crate) reactor: Arc<Waker>,
    pub(crate) started_at: Instant,
    /// When the reactor last ran, in milliseconds after `started_at`.
    pub(crate) reactor_turned_ms: AtomicU64,
    /// A hash of the keys that encrypt gossip. Each new connection sends the hash to its peer, so
    /// that two nodes notice if their keys differ.
    pub(crate) keyring_digest: Mutex<Vec<u8>>,
    /// The certificates that this node refuses in handshakes. The reactor updates this list.
    pub(crate) denied: Mutex<DenyList>,
    /// `None` below the hard limit of connections. At the limit, the only peers that may connect. The reactor updates
    /// this value.
    pub(crate) admitted: Mutex<Option<BTreeSet<NodeId>>>,
    /// The time between two health pings. The reactor increases this time if the node has many peers.
    pub(crate) ping_interval_ms: AtomicU64,
    pub(crate) counters: Arc<Counters>,
    /// The optional features of the operating system that this node uses.
    pub(crate) offload: Offload,
    pub(crate) timer: Arc<timer::Timer>,
}

impl Context {
    fn count(&self, change: impl FnOnce(&mut TransportCounts)) {
        self.counters.count(change);
    }

    /// Returns how long ago the reactor last ran.
    fn reactor_age(&self, now: Instant) -> Duration {
        let turned_after = Duration::from_millis(self.reactor_turned_ms.load(Relaxed));
        let age = now.saturating_duration_since(self.started_at);
        age.saturating_sub(turned_after)
    }

    fn ping_interval(&self) -> Duration {
        Duration::from_millis(self.ping_interval_ms.load(Relaxed))
    }

    /// Stores `now` as the time when the reactor last ran.
    pub(crate) fn reactor_turned(&self, now: Instant) {
        let age = millis(now.saturating_duration_since(self.started_at));
        self.reactor_turned_ms.store(age, Relaxed);
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A datagram that one thread passes to another thread.
#[derive(Debug)]
pub(crate) struct Datagram {
    pub(crate) from: SocketAddr,
    /// The local address to which the peer sent the datagram. `None` if the listener's socket is bound
    /// to a specific address instead of a wildcard address.
    pub(crate) asked: Option<IpAddr>,
    pub(crate) bytes: Vec<u8>,
}

/// A report from a connection to the reactor. The reactor's queue pairs each notice with the id of its connection.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The peer's certificate and name are valid. If this node has dialled, the handshake now waits for the reactor:
    /// the peer does not use the connection until the reactor has given [`Command::Accept`].
    Up {
        peer: NodeId,
        boot: BootId,
        side: Side,
        addr: SocketAddr,
        /// The peer's own certificate, without the other certificates of its chain. TLS has
        /// verified this certificate.
        certificate: Vec<u8>,
        keyring_digest: Vec<u8>,
        /// True if the peer speaks only protocol version 1. That version does not have the frame
        /// [`Control::GivesWay`].
        is_old: bool,
    },
    /// The peer has chosen this connection to carry the data of applications (the frame USE).
    Used,
    /// The peer has answered a health ping. The answer proves that the peer's reactor was running at the time `at` or
    /// later.
    Answered { at: Instant },
    /// The peer may be gone. This notice is a hint, not a proof.
    Doubted(Doubt),
    /// The peer has sent a health ping, which asks whether this node's reactor still runs. If the reactor has run
    /// recently, the connection answers on its behalf. Otherwise, the connection sends this notice, and the reactor
    /// must send the enclosed answer.
    Pinged(Pong),
    /// The connection's key has encrypted many packets. The reactor must replace the connection before their number
    /// reaches [`Config::max_packets`].
    Worn,
    /// The outcome of [`Command::Evict`]. If both ends are idle and have agreed, the reactor must drain the connection.
    Eviction { is_agreed: bool },
    /// The peer has sent a control frame that the reactor must handle.
    Control(Control),
    /// The peer has sent a frame of a sync.
    Sync { stream: u64, frame: SyncFrame },
    /// The peer sends no more frames of this sync. `is_whole` is false if the sync failed.
    SyncEnd { stream: u64, is_whole: bool },
    /// A datagram that arrived at the wrong socket. The datagram belongs to another connection or
    /// opens a new one.
    Stray { datagram: Datagram },
    /// The connection has ended. Only the notice `Gone` follows.
    Down {
        reason: CloseReason,
        /// The number of this node's messages that the peer has not acknowledged.
        unacknowledged: u64,
        /// True if messages from the peer may have been in flight.
        may_have_missed: bool,
    },
    /// The reactor can now forget the ended connection. The timer thread (`nd-time`) has finished
    /// retransmitting CONNECTION_CLOSE, and has dropped its reference to the connection.
    Gone,
}

/// A command to a connection. Most commands come from the reactor.
#[derive(Debug)]
pub(crate) enum Command {
    /// Handle this datagram, which arrived at the listener's socket.
    Inject(Datagram),
    /// Send these control frames in this order.
    Controls(Vec<Control>),
    /// Approve the identity of the peer that this node has dialled, and send it the frame READY.
    Accept,
    /// Allow applications to send data on this connection, and send the frame USE to the peer.
    Use,
    /// This connection is replaced or evicted. Finish all open requests, messages and streams. Then close it.
    Drain,
    /// A call waits for this new connection. Do not agree to an eviction before the call has used it.
    Reserve,
    /// Find out whether both ends are idle, and report that with [`Notice::Eviction`].
    Evict,
    /// Tells the connection whether the cluster considers the peer dead (`true`) or alive again
    /// (`false`). While the peer is considered dead, the connection closes sooner if it is silent.
    Doubt(bool),
    /// Send a health ping now.
    Ping,
    /// Close the connection with this code.
    Close(CloseCode),
    /// Start a sync by sending these frames.
    StartSync(Vec<Vec<u8>>),
    /// The peer has started a sync on this stream. Answer with these frames.
    AnswerSync { stream: u64, frames: Vec<Vec<u8>> },
    /// Apply this change to the session. A thread sends this command if it cannot make the change
    /// itself: it holds a connection's lock already, and must not take a second one.
    Change(Change),
    /// End the connection without informing the peer, like a killed process.
    Abandon,
    #[cfg(test)]
    Panic,
}

type Act = dyn FnOnce(&mut session::Session, Instant) + Send;

pub(crate) struct Change(Box<Act>);

impl std::fmt::Debug for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Change")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_be_meant_are_refused() {
        let refused = |change: fn(&mut Config)| {
            let mut config = Config::default();
            change(&mut config);
            config.check().is_err()
        };
        assert!(!refused(|_| {}));
        assert!(!refused(
            |config| config.spin = Duration::from_millis(MAX_SPIN_MS)
        ));
        assert!(refused(
            |config| config.spin = Duration::from_millis(2 * MAX_SPIN_MS)
        ));
        assert!(refused(|config| config.workers = MAX_WORKERS + 1));
        assert!(refused(|config| config.max_datagram_bytes = 1));
        assert!(refused(|config| config.connection_window = 1));
        assert!(refused(|config| config.connection_window = u64::MAX));
        assert!(refused(|config| config.max_uni_streams = 1 << 30));
        assert!(refused(|config| config.idle_timeout = Duration::MAX));
        assert!(refused(|config| config.idle_timeout = Duration::ZERO));
        assert!(refused(|config| config.dial_timeout = Duration::MAX));
        assert!(refused(|config| config.max_message_bytes = usize::MAX));
    }
}
