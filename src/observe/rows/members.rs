//! The members of the cluster, as this node sees them.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use crate::{
    grants::Grants,
    names::{BootId, CaId, Fingerprint, NodeId},
};

named! {
    /// The status of a member in the view of this node. Other nodes can see a different status.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum MemberStatus {
        /// This node has no reason to think that the member is dead.
        Alive = "alive",
        /// The member did not answer, so it is possibly dead. The member still has some time to
        /// prove that it is alive.
        Suspect = "suspect",
        /// The member did not prove in time that it is alive.
        Dead = "dead",
        /// The member has left the cluster on purpose, or another member has forced it to leave.
        Left = "left",
    }
}

impl MemberStatus {
    /// Returns true for alive and suspected members. A suspected member still belongs to the
    /// cluster, because it may be alive.
    pub fn is_here(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

impl std::fmt::Display for MemberStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A member of the cluster. This node itself is also a member.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The member's name.
    pub node: NodeId,
    /// The member's status.
    pub status: MemberStatus,
    /// The address at which the member accepts QUIC connections. For another node that is a guest,
    /// both addresses are the one from which it connects.
    pub quic_addr: SocketAddr,
    /// The address to which other nodes send gossip datagrams for the member.
    pub gossip_addr: SocketAddr,
    /// The version number of the data that the member publishes about itself.
    pub incarnation: u64,
    /// The id of the member's current process. After a restart, the member has a new id.
    pub boot: BootId,
    /// The member's tags.
    pub tags: BTreeMap<String, String>,
    /// The member's software version.
    pub version: String,
    /// The highest protocol version that the member speaks.
    pub protocol: u32,
    /// The fingerprint of the member's certificate.
    pub certificate: Fingerprint,
    /// The fingerprint of the member's key, which renewals keep; see
    /// [`Node::set_denied`](crate::Node::set_denied).
    pub key: Option<Fingerprint>,
    /// The CA that has signed the certificate. `None` if the certificate does not say.
    pub ca: Option<CaId>,
    /// True if the member is this node.
    pub is_self: bool,
    /// True if this node is connected to the member.
    pub connected: bool,
    /// The smoothed round-trip time to the member. `None` if this node is not connected to the
    /// member.
    pub rtt: Option<Duration>,
    /// True if this node connects to the member only when an application needs the connection. This
    /// happens in a cluster with more members than
    /// [`max_connections`](crate::Builder::max_connections).
    pub on_demand: bool,
    /// True while the member finishes its work before it leaves; see
    /// [`Node::shutdown`](crate::Node::shutdown). It still votes and counts for majorities, but
    /// [takes no new work](Self::can_take_work).
    pub stopping: bool,
    /// True if the member is a [guest](crate::Builder::guest), which other nodes may not list.
    pub guest: bool,
    /// What the member may do if it has a guest certificate. `None` with any other certificate.
    pub grants: Option<Grants>,
    pub(crate) apps: Option<Arc<[String]>>,
    /// The lowest round-trip time. Unlike `rtt`, it does not include the delays of a busy host.
    pub(crate) min_rtt: Option<Duration>,
}

impl MemberInfo {
    /// Returns true if the member is alive or suspect, and is not [`stopping`](Self::stopping). A
    /// member event reports each change of that for another member.
    pub fn can_take_work(&self) -> bool {
        self.status.is_here() && !self.stopping
    }

    /// Returns true if the member is stopping, has left, or was forced out. One that only seems
    /// dead may still answer.
    pub(crate) fn has_withdrawn(&self) -> bool {
        !self.can_take_work() && self.status != MemberStatus::Dead
    }

    /// Returns the names of the applications on the member; see
    /// [`Node::register`](crate::Node::register).
    ///
    /// Returns `None` if this node does not know them. That can happen if the two nodes are not
    /// connected, or have connected only a moment ago.
    pub fn apps(&self) -> Option<&[String]> {
        self.apps.as_deref()
    }
}
