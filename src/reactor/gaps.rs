//! Tells applications when messages from a peer may be missing ([`EventKind::MessagesMissed`]).
//!
//! There are two causes. A connection can end with messages in flight, which its session notices. Or a peer has
//! considered this node dead, and has therefore sent it nothing. Only the peer knows that, so it says so with the frame
//! `GaveUp` as soon as the two are in contact again.

use crate::{
    apps::events::EventKind,
    membership,
    names::{BootId, NodeId},
    reactor::Reactor,
    wire::{close::CloseReason, control::Control},
};

impl Reactor {
    /// Keeps track of the members that this node has given up.
    pub(super) fn note_absence(&mut self, event: &membership::Event) {
        match event {
            membership::Event::Dead { node, .. } => {
                if let Some(member) = self.cluster.swim.member(node) {
                    self.given_up
                        .insert(node.clone(), member.record.record.boot);
                }
            }
            membership::Event::Up { node } => self.confess_giving_up(node),
            membership::Event::Forgotten { node } => {
                self.given_up.remove(node);
            }
            _ => {}
        }
    }

    /// If this node had given up the member, and is now connected to it, tells the member so.
    pub(super) fn confess_giving_up(&mut self, node: &NodeId) {
        if let Some(connection) = self.cluster.mesh.current(node)
            && let Some(boot) = self.given_up.remove(node)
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
