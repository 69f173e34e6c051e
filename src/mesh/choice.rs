//! Decides which connection stays if there are several connections to one peer.
//!
//! In each pair of nodes, the node with the lower id decides. It sends the frame USE on the
//! connection that stays, and the other node follows. Applications send no data on a connection
//! before USE. The decision depends on the current connection:
//!
//! - **The current connection leads to an earlier process of the peer.** The new connection wins,
//!   because it shows which process is running now. This node closes the old connection. While the
//!   new process is connected, this node refuses connections from the earlier process.
//! - **The current connection is at least [`DIAL_GRACE`] old.** The new connection wins, because a
//!   node had a reason to dial it. For example, the peer may have lost the current connection.
//! - **The current connection is younger.** Usually, the nodes dialled each other at the same time.
//!   The winner is the connection that the node with the lower id dialled. If one node dialled both
//!   connections, the older connection wins. But if the peer has moved, the connection to the new
//!   address wins.
//!
//! **Late frames.** USE frames on two connections can arrive in the wrong order. For example, A and B dial each other,
//! and A has the lower id. A first sends USE on the connection that B dialled, and then on the one that A dialled. If
//! the first frame arrives last, B must not follow it.
//!
//! So when B gets USE on a connection that A dialled, B notes which connections it has dialled up to that moment. For
//! the next [`DIAL_GRACE`], B ignores USE on the noted connections. After that time, A may really choose one of them.

use std::time::Instant;

use super::{
    Action, DIAL_GRACE, Event, Link, Mesh, Phase, STABLE_AFTER,
    dialling::Pace,
    peers::{Peer, PeerKind},
    seeds::STOPPING,
};
use crate::{
    names::{BootId, ConnectionId, NodeId},
    observe::rows::{ITSELF, Side},
    wire::close::{CloseCode, CloseReason},
};

/// The maximum number of open connections to one peer. At the limit, this node refuses further connections to the peer.
/// Several connections can exist, for example, if two nodes dial each other at the same time.
pub(super) const MAX_LINKS: usize = 4;

/// The maximum number of drained connections to one peer: connections that have been replaced, but still finish their
/// work. Above the limit, this node closes the oldest one, even if it has open streams.
pub(super) const MAX_DRAINING: usize = 16;

impl Mesh {
    /// Handles the frame USE, with which the peer chooses this connection.
    pub fn handle_used(&mut self, now: Instant, connection: ConnectionId) {
        let Some(Link { node, side, .. }) = self.link(connection) else {
            return;
        };
        // The node with the lower id chooses the connection. If that is this node, it ignores USE.
        if self.me < *node {
            return;
        }
        let (node, dialled_by_lower) = (node.clone(), *side == Side::Accepted);
        let begun = self.last_connection;
        let peer = self.peer_mut(&node);
        if peer.current == Some(connection) {
            return;
        }
        let dials_crossed = peer.used.is_some_and(|(at, last)| {
            connection <= last && now.saturating_duration_since(at) < DIAL_GRACE
        });
        if !dialled_by_lower && dials_crossed && peer.current.is_some() {
            // Both nodes dialled at the same time. The peer first chose this connection, and then the one that
            // it had dialled itself. The two USE frames arrived in the wrong order, so this one is outdated.
            self.drain(&node, connection);
            return;
        }
        if dialled_by_lower {
            peer.used = Some((now, begun));
        }
        let previous = peer.current.replace(connection);
        let mut losers = peer.links.clone();
        losers.retain(|link| {
            let is_rival = *link != connection && dialled_by_lower && self.is_dialled(*link);
            Some(*link) == previous || is_rival
        });
        for loser in losers {
            self.drain(&node, loser);
        }
        self.announce(&node, connection);
        self.start_dials(now);
    }

    /// Dials the peer again, so that a new connection can replace `connection`. This is needed
    /// because the keys of a connection may encrypt only a limited number of packets (the AEAD
    /// limit). Repeat this call while `connection` stays in use, because the new connection can
    /// fail. Does nothing if a newer connection is already up.
    pub fn replace(&mut self, now: Instant, connection: ConnectionId) {
        let Some(node) = self.link(connection).map(|link| link.node.clone()) else {
            return;
        };
        let peer = self.peer_mut(&node);
        if peer.dialing.is_some() || peer.links.last() != Some(&connection) {
            return;
        }
        if !std::mem::replace(&mut peer.verify, true) {
            // Resets the backoff. The peer is connected, so earlier failed dials must not delay the new dial.
            peer.failures = 0;
            self.schedule(now, &node, Pace::Soon);
        }
        if self.is_full() && self.peers[&node].due.is_some() {
            // Dials although this node has reached `max_connections`, because the new connection
            // soon replaces the old one.
            self.set_due(&node, None);
            self.dial_peer(&node);
        }
        self.start_dials(now);
    }

    /// Checks whether this node accepts the new `connection` to `node`. A node gets a new boot id
    /// when its process restarts, so `boot` shows which process is at the other end. The error
    /// contains the close code and the reason for the refusal.
    pub(super) fn check(
        &self,
        node: &NodeId,
        connection: ConnectionId,
        boot: BootId,
    ) -> Result<(), (CloseCode, &'static str)> {
        let unknown = Peer::default();
        let peer = self.peers.get(node).map_or(&unknown, Box::as_ref);
        let is_of_other = peer.boot.is_some_and(|known| known != boot);
        let is_crowded = peer.links.len() >= MAX_LINKS && !is_of_other;
        let is_counted = peer.links.is_empty() && !self.clingy.contains(node);
        // At `max_connections`, this node still accepts the new connection if it can end another peer's connection to
        // make room. A refusal would abort the requests that the new peer may already be sending.
        let can_make_room = || self.linked().iter().any(|other| !self.is_needed(other));
        let is_full = is_counted && self.has_reached_limit() && !can_make_room();
        Err(if *node == self.me && boot == self.boot {
            (CloseCode::SelfDial, ITSELF)
        } else if *node == self.me {
            let why = "another process has this node's identity";
            (CloseCode::Superseded, why)
        } else if self.stopped {
            (CloseCode::Shutdown, STOPPING)
        } else if peer.superseded.contains(&boot) && !peer.links.is_empty() {
            let why = "a past life of the node answered";
            (CloseCode::Superseded, why)
        } else if is_of_other && Some(connection) <= peer.met {
            let why = "another life of the node was met meanwhile";
            (CloseCode::Duplicate, why)
        } else if is_crowded || is_full {
            (CloseCode::Overloaded, "too many connections here")
        } else {
            return Ok(());
        })
    }

    /// Returns true if this node is connected to `max_connections` peers or more.
    fn has_reached_limit(&self) -> bool {
        self.is_too_many(self.up) && self.is_too_many(self.linked().len())
    }

    /// Stores a new connection as a link to its peer. If this node's id is lower than the peer's, also
    /// decides whether the new connection or an existing one stays.
    pub(super) fn take_in(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        boot: BootId,
        link: Link,
    ) {
        let (node, side, addr) = (link.node.clone(), link.side, link.addr);
        self.connections.insert(connection, Phase::Up(link));
        self.up += 1;
        let begun = self.last_connection;
        // Adds an unknown peer regardless of `max_peers`. That is safe because the peer is stored only while it is
        // connected, and the number of connections is limited.
        let peer = self.peers.entry(node.clone()).or_default();
        if peer.kind == PeerKind::Hint {
            peer.kind = PeerKind::Stranger;
        }
        if side == Side::Dialed {
            peer.addr.get_or_insert(addr);
        }
        peer.recorded_boot = Some(boot);
        let earlier = peer.boot.replace(boot);
        if earlier != Some(boot) {
            // The peer may have restarted. A slow handshake with its old process can still finish later.
            // So `check` refuses any other boot id on connections whose id is at most `met`.
            peer.met = Some(if side == Side::Dialed {
                begun
            } else {
                connection
            });
        }
        if let Some(earlier) = earlier.filter(|earlier| *earlier != boot) {
            let ghosts = peer.supersede(earlier);
            for ghost in ghosts {
                self.up -= 1;
                self.close(ghost, CloseCode::Superseded);
            }
        }
        let peer = self.peer_mut(&node);
        let rival = peer.current;
        peer.verify = false;
        peer.asked_until = None;
        peer.has_given_way = false;
        peer.is_full = false;
        peer.links.push(connection);
        self.schedule(now, &node, Pace::Backoff);
        self.make_room();
        if self.me > node {
            return;
        }
        if rival.is_some_and(|rival| !self.wins(now, connection, rival)) {
            self.drain(&node, connection);
            return;
        }
        self.actions.push_back(Action::Use { connection });
        self.peer_mut(&node).current = Some(connection);
        if let Some(rival) = rival {
            self.drain(&node, rival);
        }
        self.announce(&node, connection);
    }

    /// Returns true if the new `connection` should replace `rival`, the connection in use. Both lead to
    /// the same process of the peer.
    fn wins(&self, now: Instant, connection: ConnectionId, rival: ConnectionId) -> bool {
        let (Some(new), Some(old)) = (self.link(connection), self.link(rival)) else {
            return true;
        };
        let is_settled = now.saturating_duration_since(old.since) >= DIAL_GRACE;
        is_settled
            || match (old.side, new.side) {
                (Side::Accepted, Side::Dialed) => true,
                // This node dialled both connections. The new one wins only if the peer has changed its address:
                // the new connection goes to the current address, and the old one does not.
                (Side::Dialed, Side::Dialed) => {
                    self.peers[&new.node].addr == Some(new.addr) && old.addr != new.addr
                }
                (Side::Dialed | Side::Accepted, Side::Accepted) => false,
            }
    }

    pub(super) fn is_dialled(&self, connection: ConnectionId) -> bool {
        let link = self.link(connection);
        link.is_some_and(|link| link.side == Side::Dialed)
    }

    /// Emits `Connected` or `Replaced`, to report that `connection` is now in use.
    ///
    /// A peer that has left the cluster may still accept a connection, but closes it at once. So for
    /// such a peer, the event waits until `member_up` reports that the peer is back.
    pub(super) fn announce(&mut self, node: &NodeId, connection: ConnectionId) {
        let peer = self.peer_mut(node);
        if !peer.announced && peer.kind == PeerKind::Gone && peer.has_left {
            return;
        }
        let was_connected = std::mem::replace(&mut peer.announced, true);
        let node = node.clone();
        self.events.push_back(if was_connected {
            Event::Replaced { node, connection }
        } else {
            Event::Connected { node, connection }
        });
    }

    /// Drains a connection: it gets no new work, and ends when its current work is done.
    pub(super) fn drain(&mut self, node: &NodeId, connection: ConnectionId) {
        self.peer_mut(node).links.retain(|link| *link != connection);
        self.up -= 1;
        let draining = Phase::Draining(node.clone());
        self.connections.insert(connection, draining);
        self.actions.push_back(Action::Drain { connection });
        self.make_room();
        let mut drained = self.connections.iter().filter_map(|(connection, phase)| {
            matches!(phase, Phase::Draining(of) if of == node).then_some(*connection)
        });
        if let Some(oldest) = drained.next()
            && drained.count() >= MAX_DRAINING
        {
            self.close(oldest, CloseCode::Duplicate);
        }
    }

    /// Notes whether a peer that has just finished its handshake runs an old version of nodosum.
    ///
    /// A node with too many connections ends some of them; see [`give_way`](Self::give_way). It never
    /// picks a peer with an old version, because that peer would redial even without need.
    pub fn handle_version(&mut self, node: &NodeId, is_old: bool) {
        self.clingy.remove(node);
        if is_old {
            self.clingy.insert(node.clone());
        }
    }

    /// Returns true if [`handle_version`](Self::handle_version) has noted that the peer runs an old
    /// version of nodosum.
    pub fn is_old(&self, node: &NodeId) -> bool {
        self.clingy.contains(node)
    }

    pub(super) fn close(&mut self, connection: ConnectionId, code: CloseCode) {
        self.connections.insert(connection, Phase::Ending);
        self.actions.push_back(Action::Close { connection, code });
    }

    /// Handles the end of an open connection, and plans the next dial of the peer.
    pub(super) fn on_link_lost(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        reason: &CloseReason,
    ) {
        let Some(Phase::Up(link)) = self.connections.remove(&connection) else {
            return;
        };
        self.up -= 1;
        let lasted = now.saturating_duration_since(link.since);
        let node = link.node;
        let grace_until = self.draw_grace(now, &node);
        let peer = self.peer_mut(&node);
        peer.links.retain(|link| *link != connection);
        peer.current.take_if(|current| *current == connection);
        peer.last_error = Some(reason.to_string());
        if lasted >= STABLE_AFTER {
            peer.failures = 0;
            peer.dials = 0;
        }
        if !peer.links.is_empty() {
            return;
        }
        peer.grace_until = grace_until;
        if std::mem::take(&mut peer.announced) {
            let (node, reason) = (node.clone(), reason.clone());
            self.events.push_back(Event::Disconnected { node, reason });
        }
        self.seeds_lost(now, &node, lasted, reason);
        let pace = match reason.kind() {
            // One of the two nodes has denied the other's certificate. That certificate may soon be replaced,
            // so this node redials with the normal backoff. `Pace::after` would choose `Pace::Slow`.
            "denied" => Pace::Backoff,
            _ => Pace::after(reason),
        };
        self.count_failure(now, &node, pace);
    }
}
