//! Tells applications when messages from a peer may be missing ([`EventKind::MessagesMissed`]), or
//! when their own streams are lost ([`EventKind::StreamsLost`]).
//!
//! Messages go missing for two reasons. A connection can end, or be overtaken by another, with
//! messages in flight, which its session notices. Or a peer has considered this node dead, or has
//! forgotten it as a guest, and has therefore sent it nothing. Only the peer knows that, so it says
//! so with the frame `GaveUp` as soon as the two are in contact again. It repeats the frame on each
//! new connection until it is acknowledged, because the first connection may be a leftover that the
//! other end has closed.
//!
//! In a large cluster, a node dials for this purpose only if a broadcast has left the member out.
//! Otherwise, the end of a partition would make half the cluster dial the other half.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use super::Connections;
use crate::{
    apps::events::EventKind,
    cluster::Cluster,
    error::StreamError,
    membership,
    names::{BootId, ConnectionId, NodeId},
    observe::counts::DropReason,
    reactor::rate_limit::Rate,
    wire::{
        close::CloseReason,
        control::{Control, StreamRefusal},
        internal::InternalApp,
        record::NodeRole,
    },
};

/// How long this node keeps dialling a member only to tell it of a gap. Any later connection brings
/// the news too.
const DIAL_FOR: Duration = Duration::from_secs(30);

/// How many forgotten members this node would still tell of a gap. Most have been killed for good,
/// and each takes about 150 bytes.
const MAX_FORGOTTEN: usize = 1_024;

/// The rate limit for the warning that streams are lost: once a minute for each peer.
pub(super) const LOST_STREAM_LINES: Rate = Rate {
    max: 1_024,
    period: Duration::from_secs(60),
};

/// A member that this node has considered dead, or a guest that it has lost.
pub(super) struct GivenUp {
    /// The process that seemed dead.
    boot: BootId,
    since: Instant,
    /// The connection on which the member was told last.
    reported_on: Option<ConnectionId>,
}

impl Connections {
    /// Handles what an event about a member means for its connections, and for its messages.
    pub(in crate::reactor) fn on_member_event(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        event: &membership::Event,
    ) {
        match event {
            membership::Event::Up { node } => {
                self.report_giving_up(now, cluster, node);
                self.doubt(&cluster.mesh, node, false);
                self.end_streams_if_restarted(cluster, node);
            }
            membership::Event::Updated {
                node,
                boot_changed: true,
                ..
            } => self.end_streams_if_restarted(cluster, node),
            membership::Event::Dead { node, .. } => {
                if let Some(member) = cluster.swim.member(node) {
                    self.note_giving_up(now, node, member.record.record.boot);
                }
                self.doubt(&cluster.mesh, node, true);
            }
            membership::Event::Left { node, by: Some(_) } => self.end_streams_of(node),
            membership::Event::Forgotten { node } => {
                self.note_forgotten(cluster, node);
                self.pasts.remove(node);
            }
            _ => {}
        }
    }

    /// A forgotten member may still return, and must then learn that it has missed messages.
    fn note_forgotten(&mut self, cluster: &Cluster, node: &NodeId) {
        if !self.given_up.contains_key(node) {
            return;
        }

        if self.given_up_and_forgotten.len() == MAX_FORGOTTEN
            && let Some(oldest) = self.given_up_and_forgotten.pop_front()
            && cluster.swim.member(&oldest).is_none()
        {
            self.given_up.remove(&oldest);
        }
        self.given_up_and_forgotten.push_back(node.clone());
    }

    /// Notes that this node sends nothing more to the process `boot` of `node`.
    pub(in crate::reactor) fn note_giving_up(&mut self, now: Instant, node: &NodeId, boot: BootId) {
        let since = match self.given_up.get(node) {
            Some(earlier) if earlier.boot == boot => earlier.since,
            Some(_) | None => now,
        };
        let given_up = GivenUp {
            boot,
            since,
            reported_on: None,
        };
        self.given_up.insert(node.clone(), given_up);
    }

    /// If this node had given up the member, tells it so, or asks for the connection that this
    /// takes.
    pub(in crate::reactor) fn report_giving_up(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        node: &NodeId,
    ) {
        let Some(given_up) = self.given_up.get_mut(node) else {
            return;
        };

        if let Some(connection) = cluster.mesh.current(node) {
            if given_up.reported_on != Some(connection) {
                given_up.reported_on = Some(connection);
                let frame = Control::GaveUp(given_up.boot.0.to_vec());
                self.tell(connection, vec![frame]);
            }
            return;
        }

        let member = cluster.swim.member(node);
        let is_same_process = member.is_some_and(|it| it.record.record.boot == given_up.boot);
        let broadcast_at = *self.shared.snapshot.broadcast_at.lock();
        if is_same_process && broadcast_at.is_some_and(|at| at >= given_up.since) {
            cluster.mesh.ask(now, node, now + DIAL_FOR);
        }
    }

    /// Handles the frame `GaveUp`. The death of an earlier process of this node is no news.
    pub(in crate::reactor) fn on_gave_up(
        &self,
        connection: ConnectionId,
        peer: NodeId,
        boot: &[u8],
    ) {
        self.tell(connection, vec![Control::GaveUpAck(true)]);
        if BootId::from_slice(boot) != Some(self.shared.context.boot) {
            return;
        }

        let reason = if self.shared.context.is_guest() {
            "it had forgotten this guest"
        } else {
            "it had considered this node dead"
        };
        self.report_gap(peer, reason.to_owned());
    }

    pub(in crate::reactor) fn on_gave_up_ack(&mut self, connection: ConnectionId, peer: &NodeId) {
        let reported_on = self.given_up.get(peer).and_then(|it| it.reported_on);
        if reported_on == Some(connection) {
            self.given_up.remove(peer);
        }
    }

    /// Handles the end of a connection on which messages from the peer may have been in flight.
    pub(in crate::reactor) fn on_broken(&self, peer: NodeId, reason: &CloseReason) {
        self.report_gap(peer, format!("a connection ended: {reason}"));
    }

    /// Handles messages that were dropped to keep the order. Their connection may still end as if
    /// nothing were missing.
    pub(in crate::reactor) fn on_overtaken(&self, cluster: &Cluster, connection: ConnectionId) {
        if let Some(peer) = cluster.peer_of(connection) {
            let reason = "messages on another connection have overtaken them";
            self.report_gap(peer.clone(), reason.to_owned());
        }
    }

    /// Counts and reports streams of this node that did not arrive whole, or may not have.
    pub(in crate::reactor) fn on_streams_lost(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        app: &str,
        streams: u64,
        cause: &StreamError,
    ) {
        let dropped = match cause {
            StreamError::NoApplication { .. } => DropReason::NoApplication,
            StreamError::Overloaded { .. } => DropReason::InboxFull,
            _ => DropReason::Unacknowledged,
        };
        let stats = self.shared.context.registry.stats_of(app);
        stats.drop_for(dropped, streams);
        // A stream that a member only relays is none of its program's, and both ends learn its
        // fate.
        if app == InternalApp::Relay.name() && self.shared.context.role == NodeRole::Member {
            return;
        }
        self.shared.streams_lost.fetch_add(streams, Relaxed);

        let link = self.endpoint.connection(connection);
        if let Some(node) = link.and_then(|link| link.peer().cloned()) {
            self.report_lost_streams(now, node, app, streams, cause);
        }
    }

    /// Reports the streams to this node itself that no application has taken. Their inbox has
    /// counted them as dropped.
    pub(in crate::reactor) fn report_refused_own_streams(&mut self, now: Instant) {
        let refused = std::mem::take(&mut *self.shared.snapshot.refused_own_streams.lock());
        for (app, streams) in refused {
            self.shared.streams_lost.fetch_add(streams, Relaxed);
            let node = self.shared.context.node.clone();
            let cause = StreamError::refused(StreamRefusal::NoApplication, &app);
            self.report_lost_streams(now, node, &app, streams, &cause);
        }
    }

    fn report_lost_streams(
        &mut self,
        now: Instant,
        node: NodeId,
        app: &str,
        streams: u64,
        cause: &StreamError,
    ) {
        if self.lost_stream_lines.try_acquire_for(now, &node) {
            log::warn!(target: "nodosum::transport", peer:% = node, app, streams, reason:% = cause;
                "streams may not have arrived whole");
        }
        self.shared.emit(EventKind::StreamsLost {
            node,
            app: app.to_owned(),
            streams,
            reason: cause.to_string(),
        });
    }

    fn report_gap(&self, node: NodeId, reason: String) {
        log::debug!(target: "nodosum::transport", peer:% = node, reason = reason.as_str();
            "messages from the peer may be missing");
        self.shared.emit(EventKind::MessagesMissed { node, reason });
    }
}
