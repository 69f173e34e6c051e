//! The summary of a node.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use super::{
    ConnectionCounts, DroppedCounts, EventCounts, MemberCounts, RefusedCounts, SeedInfo,
    TransportCounts,
};
use crate::{
    grants::Grants,
    names::{ClusterName, NodeId},
    observe::{
        certificates::CertificateStatus,
        contact::{Incomplete, MissingMember, NoContact},
        counts::StreamStats,
    },
};

/// The status of a node.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Status {
    /// The name of this node.
    pub node: NodeId,
    /// The name of the cluster.
    pub cluster: ClusterName,
    /// The version of nodosum.
    pub version: &'static str,
    /// The series of the QUIC library quiche, such as `0.30`. Cargo chooses the release within it.
    pub quiche: &'static str,
    /// The time since the node started.
    pub uptime: Duration,
    /// True if the node has [started](crate::Ready::Started), is not leaving, and no other process
    /// has taken its place. It may be alone; [`contact`](Self::contact) is the stricter condition.
    pub ready: bool,
    /// Whether the node is in contact with its cluster; see
    /// [`Node::contact`](crate::Node::contact).
    pub contact: Result<(), NoContact>,
    /// True if the node has [joined](crate::Ready::Joined).
    pub joined: bool,
    /// If the node is a voter, whether more than half of the voters are alive and within its reach.
    pub reaches_quorum: Option<bool>,
    /// The first 64 members that the node misses.
    pub missing: Vec<MissingMember>,
    /// Why the node's view of the shared state is incomplete, if it is; see
    /// [`State::incomplete`](crate::State::incomplete).
    pub state_incomplete: Option<Incomplete>,
    /// True if the node is leaving the cluster, has left it, or was shut down.
    pub leaving: bool,
    /// The number of members with each status, including this node.
    pub members: MemberCounts,
    /// The number of [guests](crate::Builder::guest) that this node lists. A guest lists only
    /// itself.
    pub guests: usize,
    /// True if this node is a guest.
    pub is_guest: bool,
    /// What this node may do if it has a guest certificate. `None` with any other certificate.
    pub grants: Option<Grants>,
    /// The number of connections in each state.
    pub connections: ConnectionCounts,
    /// The seeds, in alphabetical order: the addresses through which this node joins its cluster.
    /// The list omits addresses of this node itself, unless there are no other seeds.
    pub seeds: Vec<SeedInfo>,
    /// How many events and queries of applications this node has sent, received and dropped.
    pub events: EventCounts,
    /// True if other members answer over QUIC connections, but not over gossip datagrams. A
    /// firewall probably blocks the UDP port for gossip. While this is true, news about members
    /// spreads slowly, and this node sends its own events over its connections too.
    pub gossip_blocked: bool,
    /// This node's estimate of its own health ("local health" in Lifeguard). 0 means healthy. With
    /// a higher score, this node is probably slow, so it waits longer for the answers of other
    /// members.
    pub health_score: u32,
    pub(crate) scheduling_lag: Duration,
    /// The number of threads of this node. In `nodosum run`, these are all threads of the process.
    pub threads: usize,
    /// The data that this node has refused.
    pub refused: RefusedCounts,
    pub(crate) dropped: DroppedCounts,
    /// The data that is waiting to be sent, and the data that was not delivered.
    pub transport: TransportCounts,
    /// The streams of each application that has had any.
    pub(crate) streams: BTreeMap<String, StreamStats>,
    /// The number of times that this node has saved the list of known members in the state
    /// directory.
    pub roster_saves: u64,
    /// The number of times that this node could not save the list of known members. After such a
    /// failure, the previously saved list stays intact.
    pub roster_failures: u64,
    /// The address of the HTTP server, if the node has one.
    pub http_addr: Option<SocketAddr>,
    /// The QUIC address that this node advertises. Other nodes dial this address.
    pub quic_addr: SocketAddr,
    /// Where the certificate comes from, and how its renewals go.
    pub certificate: CertificateStatus,
    pub(crate) certificate_valid_from: SystemTime,
    pub(crate) certificate_expires: SystemTime,
}

/// Returns the time from which a certificate should be renewed: after two thirds of its validity
/// period, whether that period is a day or a year.
pub(crate) fn renewal_due(begins: SystemTime, ends: SystemTime) -> SystemTime {
    ends - ends.duration_since(begins).unwrap_or_default() / 3
}

impl Status {
    /// Returns the longest delay with which a timer of this node fired in the last two seconds.
    /// More than about 0.1 s means that the host is short of CPU time. The node then does fewer
    /// things at the same time, and waits longer for answers.
    pub fn scheduling_lag(&self) -> Duration {
        self.scheduling_lag
    }

    /// Returns what the membership protocol has dropped, such as gossip datagrams and member
    /// records.
    pub fn dropped(&self) -> DroppedCounts {
        self.dropped
    }

    /// Returns the time from which this node's certificate is valid.
    pub fn certificate_valid_from(&self) -> SystemTime {
        self.certificate_valid_from
    }

    /// Returns the time at which this node's certificate expires.
    pub fn certificate_expires(&self) -> SystemTime {
        self.certificate_expires
    }

    /// Returns the time from which this node's certificate should be renewed: after two thirds of
    /// its validity period.
    pub fn renewal_due(&self) -> SystemTime {
        renewal_due(self.certificate_valid_from, self.certificate_expires)
    }

    /// Returns true if this node has seeds and is not leaving, but is connected to no peer.
    /// [`seeds`](Self::seeds) tells why each seed is not connected.
    pub fn is_alone(&self) -> bool {
        !self.leaving && !self.seeds.is_empty() && self.connections.established == 0
    }
}
