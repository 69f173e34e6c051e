//! Tells applications when messages from a peer may be missing ([`EventKind::MessagesMissed`]).
//!
//! There are two causes. A connection can end with messages in flight, which its session notices. Or a peer has
//! considered this node dead, and has therefore sent it nothing. Only the peer knows that, so it says so with the frame
//! `GaveUp` as soon as the two are in contact again. In a large cluster, it dials for that purpose, but only if a
//! broadcast has left the node out. Otherwise, the end of a partition would make half the cluster dial the other half.

use std::time::{Duration, Instant};

use crate::{
    apps::events::EventKind,
    membership,
    names::{BootId, NodeId},
    reactor::Reactor,
    wire::{close::CloseReason, control::Control},
};

/// How long this node keeps dialling a member only to tell it of a gap. Any later connection brings the news too.
const DIAL_FOR: Duration = Duration::from_secs(30);

/// A member that this node has considered dead.
pub(super) struct GivenUp {
    /// The process that seemed dead.
    boot: BootId,
    since: Instant,
}

impl Reactor {
    /// Keeps track of the members that this node has given up.
    pub(super) fn note_absence(&mut self, now: Instant, event: &membership::Event) {
        match event {
            membership::Event::Dead { node, .. } => {
                if let Some(member) = self.cluster.swim.member(node) {
                    let boot = member.record.record.boot;
                    let since = match self.given_up.get(node) {
                        Some(earlier) if earlier.boot == boot => earlier.since,
                        _ => now,
                    };
                    self.given_up.insert(node.clone(), GivenUp { boot, since });
                }
            }
            membership::Event::Up { node } => {
                self.confess_giving_up(node);
                if self.was_left_out(node) {
                    self.cluster.mesh.ask(now, node, now + DIAL_FOR);
                }
            }
            membership::Event::Forgotten { node } => {
                self.given_up.remove(node);
            }
            _ => {}
        }
    }

    /// Returns true if the present process of the member has missed a broadcast, and has not been told.
    fn was_left_out(&self, node: &NodeId) -> bool {
        let (Some(given_up), Some(member)) =
            (self.given_up.get(node), self.cluster.swim.member(node))
        else {
            return false;
        };
        let broadcast_at = *self.shared.snapshot.broadcast_at.lock();
        member.record.record.boot == given_up.boot
            && broadcast_at.is_some_and(|at| at >= given_up.since)
    }

    /// If this node had given up the member, and is now connected to it, tells the member so.
    pub(super) fn confess_giving_up(&mut self, node: &NodeId) {
        if let Some(connection) = self.cluster.mesh.current(node)
            && let Some(GivenUp { boot, .. }) = self.given_up.remove(node)
        {
            self.tell(connection, vec![Control::GaveUp(boot.0.to_vec())]);
        }
    }

    /// Handles the frame `GaveUp`. The death of an earlier process of this node is no news.
    pub(super) fn on_gave_up(&self, peer: NodeId, boot: &[u8]) {
        if BootId::from_slice(boot) == Some(self.shared.context.boot) {
            self.report_gap(peer, "it had considered this node dead".to_owned());
        }
    }

    /// Handles the end of a connection on which messages from the peer may have been in flight.
    pub(super) fn on_broken(&self, peer: NodeId, reason: &CloseReason) {
        self.report_gap(peer, format!("a connection ended: {reason}"));
    }

    fn report_gap(&self, node: NodeId, reason: String) {
        log::debug!(target: "transport", peer:% = node, reason = reason.as_str();
            "messages from the peer may be missing");
        self.emit(EventKind::MessagesMissed { node, reason });
    }
}
