//! Counts and logs how connections end.

use std::{
    net::SocketAddr,
    time::{Duration, Instant, SystemTime},
};

use super::Connections;
use crate::{
    cluster::Cluster,
    names::{ConnectionId, NodeId},
    observe::rows::{ClosedConnection, Side},
    reactor::rate_limit::Rate,
    wire::close::{CloseCode, CloseReason},
};

/// Limits the warnings about handshakes in which a certificate was refused, so that strangers
/// cannot fill the log. In one minute, this node logs at most one warning for each remote address,
/// and at most 1,024 in total.
pub(super) const REFUSAL_LINES: Rate = Rate {
    max: 1_024,
    period: Duration::from_secs(60),
};

/// The rate limit for the warning that two running processes use the same node id: once a minute
/// for each id.
pub(super) const SUPERSEDED_LINES: Rate = Rate {
    max: 1_024,
    period: Duration::from_secs(60),
};

impl Connections {
    /// Handles the end of a connection or dial. Returns why it has ended, or `None` if it was
    /// parked, so that the cluster has forgotten it already.
    pub(in crate::reactor) fn handle_down(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        connection: ConnectionId,
        reason: CloseReason,
        unacknowledged: u64,
    ) -> Option<CloseReason> {
        let reason = self.explain_refusal(connection, reason);
        self.end_race_with_failure(cluster, connection, &reason);
        self.report_end(now, cluster, connection, &reason, unacknowledged);
        self.parked.remove(&connection).is_none().then_some(reason)
    }

    /// Returns the cause if a peer has refused this node because both have the same name. The peer
    /// sends only a code, but its certificate has shown the name. A node that has dialled itself
    /// gets another code.
    fn explain_refusal(&self, connection: ConnectionId, reason: CloseReason) -> CloseReason {
        let link = self.endpoint.connection(connection);
        let is_namesake = link.is_some_and(|link| link.peer() == Some(&self.shared.node));
        if is_namesake && reason == CloseReason::Peer(CloseCode::Identity) {
            return CloseReason::name_taken();
        }
        reason
    }

    /// Counts and logs the end of a connection.
    fn report_end(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        connection: ConnectionId,
        reason: &CloseReason,
        unacknowledged: u64,
    ) {
        let Some(link) = self.endpoint.connection(connection) else {
            return;
        };

        let info = link.info();
        let addr = link.addr;
        let side = link.side;
        let was_up = cluster.peer_of(connection).is_some() || self.parked.contains_key(&connection);
        let peer = info.peer.as_ref().map_or("unknown", NodeId::as_str);
        let what = if was_up {
            "connection closed"
        } else {
            "handshake ended"
        };
        log::debug!(target: "nodosum::transport", peer, addr:%, side = side.as_str(), reason:%; "{what}");
        self.shared.snapshot.fold(link);

        // Another node may use the last known address of a dead or former member now, so a wrong
        // certificate is normal there.
        let is_refusal = matches!(reason.kind(), "tls" | "identity" | "denied");
        let is_expected = is_refusal && cluster.mesh.is_long_shot(connection);
        // A late packet of an abandoned handshake looks like the first of a new one, which then
        // cannot be decrypted.
        let is_stray = side == Side::Accepted
            && info.received_bytes == 0
            && matches!(reason, CloseReason::Transport { .. });
        self.count_down(side, was_up, reason);
        if !is_expected && !is_stray {
            self.count_fault(reason);
        }

        self.shared.snapshot.note_closed(ClosedConnection {
            peer: info.peer.clone(),
            addr,
            side,
            at: SystemTime::now(),
            kind: reason.kind(),
            reason: reason.to_string(),
            up: if was_up { info.up } else { None },
            sent_bytes: info.sent_bytes,
            received_bytes: info.received_bytes,
            unacknowledged,
            count: 1,
            is_fault: reason.is_fault() && !is_stray,
        });

        if reason.outdated().is_some() || (is_refusal && !is_expected) {
            self.log_refused_handshake(now, addr, side, reason);
        }
        self.log_refused_guest(now, info.peer.as_ref(), addr, reason);

        if *reason == CloseReason::Local(CloseCode::NAME_OF_MEMBER)
            && let Some(peer) = &info.peer
        {
            cluster.mesh.handle_namesake(now, peer);
        }
    }

    pub(super) fn count_up(&self, side: Side) {
        let mut stats = self.shared.connections.lock();
        match side {
            Side::Dialed => {
                stats.opened_dialed += 1;
                *stats.dials.entry("ok").or_default() += 1;
            }
            Side::Accepted => stats.opened_accepted += 1,
        }
    }

    pub(super) fn count_down(&self, side: Side, was_up: bool, reason: &CloseReason) {
        let mut stats = self.shared.connections.lock();
        let kind = reason.kind();
        if was_up {
            *stats.closed.entry(kind).or_default() += 1;
        } else if side == Side::Dialed {
            *stats.dials.entry(kind).or_default() += 1;
        }
    }

    pub(super) fn count_fault(&self, reason: &CloseReason) {
        if reason.is_fault() {
            let mut stats = self.shared.connections.lock();
            *stats.errors.entry(reason.kind()).or_default() += 1;
        }
    }

    /// Warns if a member has refused a guest, and this node is one of the two. A member that is
    /// full reports a problem instead.
    fn log_refused_guest(
        &mut self,
        now: Instant,
        peer: Option<&NodeId>,
        addr: SocketAddr,
        why: &CloseReason,
    ) {
        let message = match *why {
            CloseReason::Peer(CloseCode::TOO_MANY_GUESTS) => {
                "a member has no room for this guest; raise its max_guests"
            }
            CloseReason::Peer(CloseCode::NAME_OF_MEMBER) => {
                "refused, because a member has the name of this guest; give the guest its own with --node"
            }
            CloseReason::Local(CloseCode::NAME_OF_MEMBER) => {
                "refused a guest that has the name of a member; give the guest its own with --node"
            }
            CloseReason::Peer(CloseCode::HOLDS_TOO_MUCH) => {
                "a member has closed the connection, because this guest made it hold too much memory"
            }
            CloseReason::Local(CloseCode::HOLDS_TOO_MUCH) => {
                "closed the connection of a guest that made this node hold too much memory"
            }
            _ => return,
        };

        // A guest dials from a new port each time.
        let host = SocketAddr::new(addr.ip(), 0);
        if self.refusal_lines.try_acquire_for(now, &host) {
            let peer = peer.map_or("unknown", NodeId::as_str);
            log::warn!(target: "nodosum::transport", peer, addr:%; "{message}");
        }
    }

    /// Logs a warning that this node and a peer do not accept each other's certificate or protocol.
    /// Each address causes at most one such warning in a minute.
    fn log_refused_handshake(
        &mut self,
        now: Instant,
        addr: SocketAddr,
        side: Side,
        why: &CloseReason,
    ) {
        // Incoming connections come from a new port each time. So the rate limit ignores their
        // port.
        let key = match side {
            Side::Dialed => addr,
            Side::Accepted => SocketAddr::new(addr.ip(), 0),
        };
        if !self.refusal_lines.try_acquire_for(now, &key) {
            return;
        }

        if *why == CloseReason::name_taken() {
            log::warn!(target: "nodosum::transport", addr:%, node:% = self.shared.node;
                "two processes use one node name: the one at this address refuses this node");
        } else if let Some(outdated) = why.outdated() {
            log::warn!(target: "nodosum::transport", addr:%, side = side.as_str();
                "{}: {}", outdated.cause(), outdated.remedy());
        } else if self.shared.issuing.credentials().identity().trusts_secret()
            && why.kind() == "tls"
        {
            log::warn!(target: "nodosum::transport", addr:%, side = side.as_str(), error:% = why;
                "peer and this node do not accept each other: the secret is of another cluster, or not the same");
        } else {
            log::warn!(target: "nodosum::transport", addr:%, side = side.as_str(), error:% = why;
                "peer and this node do not accept each other");
        }
    }

    pub(in crate::reactor) fn log_superseded(&mut self, now: Instant, node: &NodeId) {
        if self.superseded_lines.try_acquire_for(now, node) {
            log::warn!(target: "nodosum::mesh", node:%;
                "an earlier process of this member has reconnected: two processes share one identity");
        }
    }
}
