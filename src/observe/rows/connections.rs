//! The connections of a node.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use crate::{names::NodeId, observe::obstacle::Obstacle};

named! {
    /// Evidence from a connection that the peer may be dead.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum FailureSign {
        /// The peer's host sent an ICMP "port unreachable" or a QUIC stateless reset. This normally
        /// means that the peer's process has exited. But anybody can forge the ICMP message.
        Refused = "refused",
        /// The connection, or an attempt to connect, ended because of a timeout or a fatal error.
        Lost = "lost",
        /// The connection is open, but the peer acknowledges no data.
        Stalled = "stalled",
        /// The connection is open, but the peer does not answer pings.
        Unanswered = "unanswered",
    }

    /// The node that opened a connection.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Side {
        /// This node opened the connection.
        Dialed = "dialed",
        /// The peer opened the connection.
        Accepted = "accepted",
    }

    /// The state of a connection.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum ConnectionState {
        /// The connection is not ready for applications yet. The two nodes are still proving their
        /// identity. Or they have opened two connections, and are choosing which one to keep.
        Handshaking = "handshaking",
        /// Both nodes have proved their identity, and applications can use the connection.
        Established = "established",
        /// The connection will close soon, for example because another connection has replaced it.
        /// Open requests and messages can finish.
        Draining = "draining",
        /// This node is not connected to the member.
        Down = "down",
    }
}

/// Describes a connection of this node, or a member to which this node has no connection. For such
/// a member, the state is [`Down`](ConnectionState::Down).
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ConnectionInfo {
    /// The peer. `None` if the connection is new and this node does not know the name of the peer
    /// yet.
    pub peer: Option<NodeId>,
    /// The node that opened the connection. `None` if there is no connection.
    pub side: Option<Side>,
    /// The state of the connection.
    pub state: ConnectionState,
    /// The address of the peer.
    pub addr: SocketAddr,
    /// The smoothed round-trip time, a moving average that QUIC calculates.
    pub rtt: Option<Duration>,
    /// The shortest round-trip time so far.
    pub min_rtt: Option<Duration>,
    /// The congestion window of QUIC, in bytes.
    pub cwnd_bytes: u64,
    /// The maximum UDP payload that this connection sends in one datagram, in bytes.
    pub mtu_bytes: u64,
    /// The number of UDP payload bytes that this node has sent.
    pub sent_bytes: u64,
    /// The number of UDP payload bytes that this node has received.
    pub received_bytes: u64,
    /// The number of QUIC packets that this node has sent.
    pub sent_packets: u64,
    /// The number of QUIC packets that this node has received.
    pub received_packets: u64,
    /// The number of sent QUIC packets that were lost.
    pub lost_packets: u64,
    /// The number of bytes in the sent QUIC packets that were lost.
    pub lost_bytes: u64,
    /// The number of open QUIC streams, including those that carry messages, requests and control
    /// frames.
    pub streams: u64,
    /// The time since this node received the last datagram from the peer.
    pub idle: Option<Duration>,
    /// The time since the connection was established.
    pub up: Option<Duration>,
    /// The time that the peer took to answer the latest health ping. This node regularly sends such
    /// pings over the connection.
    pub last_ping: Option<Duration>,
    /// The number of health pings in a row that the peer has not answered. The next answer sets
    /// this number to 0.
    pub ping_failures: u64,
    /// The number of all health pings on this connection that the peer has not answered.
    pub ping_failures_total: u64,
    /// The number of times that this node has tried to connect to the member. A connection that
    /// stays open for 30 s sets this number back to 0.
    pub dials: u64,
    /// The reason why the previous connection ended, or why the previous attempt to connect failed.
    pub last_error: Option<String>,
    /// The time until this node tries to connect to the member again. `None` if no attempt is
    /// planned.
    pub next_dial: Option<Duration>,
    /// What `last_error` means, if that has a remedy of its own.
    pub(crate) obstacle: Option<Obstacle>,
}

/// Returns one row for each peer. If a peer has several rows, prefers the row of an established
/// connection.
pub(crate) fn by_peer(rows: &[ConnectionInfo]) -> BTreeMap<&NodeId, &ConnectionInfo> {
    let mut by_peer: BTreeMap<&NodeId, &ConnectionInfo> = BTreeMap::new();
    for row in rows {
        let Some(peer) = &row.peer else { continue };
        let chosen = by_peer.entry(peer).or_insert(row);
        if row.is_up() && !chosen.is_up() {
            *chosen = row;
        }
    }
    by_peer
}

impl ConnectionInfo {
    pub(crate) fn is_up(&self) -> bool {
        self.state == ConnectionState::Established
    }

    /// Returns a row with the given address and state, in which all counters are 0.
    pub(crate) fn empty(addr: SocketAddr, state: ConnectionState) -> Self {
        Self {
            peer: None,
            side: None,
            state,
            addr,
            rtt: None,
            min_rtt: None,
            cwnd_bytes: 0,
            mtu_bytes: 0,
            sent_bytes: 0,
            received_bytes: 0,
            sent_packets: 0,
            received_packets: 0,
            lost_packets: 0,
            lost_bytes: 0,
            streams: 0,
            idle: None,
            up: None,
            last_ping: None,
            ping_failures: 0,
            ping_failures_total: 0,
            dials: 0,
            last_error: None,
            next_dial: None,
            obstacle: None,
        }
    }
}

/// A connection that has ended, or a handshake that has failed.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ClosedConnection {
    /// The peer. `None` if this node never learned the name of the peer.
    pub peer: Option<NodeId>,
    /// The address of the peer.
    pub addr: SocketAddr,
    /// The node that opened the connection.
    pub side: Side,
    /// The time at which the connection ended or the handshake failed. If this entry describes
    /// several failed handshakes, this is the time of the latest failure.
    pub at: SystemTime,
    /// One word for the reason why the connection ended. The metrics use the same words.
    pub kind: &'static str,
    /// The reason why the connection ended, as text.
    pub reason: String,
    /// The time for which the connection was open. `None` if the handshake failed.
    pub up: Option<Duration>,
    /// The number of UDP payload bytes that this node has sent.
    pub sent_bytes: u64,
    /// The number of UDP payload bytes that this node has received.
    pub received_bytes: u64,
    /// The number of messages that the peer had not acknowledged when the connection ended.
    pub unacknowledged: u64,
    /// The number of failed handshakes that this entry describes. Failed handshakes share an entry
    /// if they have the same peer, host and reason. If the entry describes a connection that was
    /// open, this number is 1.
    pub count: u64,
    /// False if the end belongs to normal operation, as that of a duplicate does.
    pub(crate) is_fault: bool,
}

/// A connected peer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerInfo {
    /// The peer.
    pub node: NodeId,
    /// The address of the peer.
    pub addr: SocketAddr,
    /// The node that opened the connection.
    pub side: Side,
    /// The smoothed round-trip time, a moving average that QUIC calculates.
    pub rtt: Option<Duration>,
}
