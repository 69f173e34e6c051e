//! Keeps the intermediate CAs that peers show, passes them on, and saves them for the next start.

pub(super) mod expiries;
pub(super) mod fetching;
pub(super) mod removal;
pub(super) mod saved;

use crate::{
    reactor::{Reactor, writer::Content},
    wire::control::Control,
};

impl Reactor {
    pub(super) fn learn_intermediates(&mut self, offered: &[Vec<u8>]) {
        let learned = self.verifier.certificates.learn_intermediates(offered);
        if learned.is_empty() {
            return;
        }
        self.on_intermediates_changed();

        // In a large cluster, most members hear of a joiner only from others, and need its CA
        // before that.
        if self.cluster.swim.is_large() {
            for (_, connection) in self.cluster.mesh.connected() {
                self.tell(
                    connection,
                    learned.iter().cloned().map(Control::Intermediate).collect(),
                );
            }
        }
    }

    /// Returns a frame for each CA that this node shows in a handshake. They have the order of the
    /// table, because the peer verifies them one by one.
    pub(super) fn own_intermediates(&self) -> Vec<Control> {
        let presented = self.identity.presented_der();
        let mut own = self.verifier.certificates.intermediates();
        own.retain(|der| presented.contains(der));
        own.into_iter().map(Control::Intermediate).collect()
    }

    pub(super) fn on_intermediates_changed(&self) {
        self.publish_anchors();

        let all = self.verifier.certificates.intermediates();
        if !all.is_empty() {
            self.shared.writer.save(Content::Intermediates(all));
        }
    }
}
