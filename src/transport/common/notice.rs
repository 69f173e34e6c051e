//! What a connection reports to the reactor.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use crate::{
    error::StreamError,
    names::BootId,
    observe::rows::FailureSign,
    wire::{
        close::CloseReason,
        control::{Control, Handshake, Holdings, Pong, SyncFrame},
    },
};

/// A report from a connection to the reactor. The reactor's queue pairs each notice with the id of
/// its connection.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The peer's certificate and name are valid. If this node has dialled, the handshake now waits
    /// for the reactor: the peer does not use the connection until the reactor has given
    /// `Command::Accept`.
    Up {
        handshake: Handshake,
        /// The peer's own certificate, without the other certificates of its chain. TLS has
        /// verified this certificate.
        certificate: Vec<u8>,
        /// The other certificates that the peer has shown. Nobody has verified those that its chain
        /// does not need.
        intermediates: Vec<Vec<u8>>,
        keyring_digest: Vec<u8>,
        holdings: Option<Holdings>,
    },
    /// The peer has chosen this connection to carry the data of applications (the frame USE).
    Used,
    /// The peer has answered a health ping. The answer proves that the peer's reactor was running
    /// at the time `at` or later.
    Answered { at: Instant },
    /// The peer may be gone. This notice is a hint, not a proof.
    Doubted(FailureSign),
    /// The peer has sent a health ping, which asks whether this node's reactor still runs. If the
    /// reactor has run recently, the connection answers on its behalf. Otherwise, the connection
    /// sends this notice, and the reactor must send the enclosed answer.
    Pinged(Pong),
    /// Messages from the peer were dropped, because [another connection](crate::delivery::order)
    /// has brought some.
    Overtaken,
    /// Streams on which an application of this node has written did not arrive whole, or may not
    /// have.
    StreamsLost {
        app: Arc<str>,
        streams: u64,
        cause: StreamError,
    },
    /// The connection's key has encrypted many packets. The reactor must replace the connection
    /// before their number reaches `Config::max_packets`.
    Worn,
    /// The connection was made for a distant peer, but the peer is on the LAN. A new one would be
    /// faster.
    OnLan,
    /// The peer drains the connection, and no successor has come. The reactor must drain it too.
    Abandoned,
    /// The outcome of `Command::Evict`. If both ends are idle and have agreed, the reactor must
    /// drain the connection.
    Eviction { is_agreed: bool },
    /// The peer has sent a control frame that the reactor must handle.
    Control(Control),
    /// Somebody who is no peer asks for a certificate. The reactor must answer with
    /// [`Control::Enrolled`].
    Enroll { request: Vec<u8> },
    /// The peer has sent a frame of a sync.
    Sync { stream: u64, frame: SyncFrame },
    /// The peer sends no more frames of this sync. `is_whole` is false if the sync failed.
    SyncEnd { stream: u64, is_whole: bool },
    /// The sync that the reactor has asked for did not start, because too many syncs are running on
    /// the connection.
    SyncRefused,
    /// A datagram that arrived at the wrong socket. The datagram belongs to another connection or
    /// opens a new one.
    Stray { datagram: Datagram },
    /// The connection has ended for everything except its byte streams, which wait for the peer's
    /// process `boot`. The other fields are those of `Down`, which follows when the streams have
    /// ended too.
    Parked {
        boot: BootId,
        reason: CloseReason,
        unacknowledged: u64,
        may_have_missed: bool,
    },
    /// Somebody has connected to ask for a certificate, with a token or certificate that is on the
    /// deny-list.
    EnrollmentDenied,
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

/// A datagram that one thread passes to another thread.
#[derive(Debug)]
pub(crate) struct Datagram {
    pub(crate) from: SocketAddr,
    /// The local address to which the peer sent the datagram. `None` if the listener's socket is
    /// bound to a specific address instead of a wildcard address.
    pub(crate) asked: Option<IpAddr>,
    pub(crate) bytes: Vec<u8>,
}
