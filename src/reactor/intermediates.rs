//! Keeps the intermediate CAs that peers show, passes them on, and saves them for the next start.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{reactor::Reactor, trust, wire::control::Control};

/// It has two locks, so that the reactor never waits for the disk, and the newest list is written last.
#[derive(Default)]
pub(super) struct IntermediatesFile {
    unsaved: Mutex<Option<Vec<Vec<u8>>>>,
    writing: Mutex<()>,
}

impl Reactor {
    pub(super) fn learn_intermediates(&mut self, offered: &[Vec<u8>]) {
        let learned = self.verifier.certificates.learn_intermediates(offered);
        if learned.is_empty() {
            return;
        }
        self.save_intermediates();

        // In a large cluster, most members hear of a joiner only from others, and need its CA before that.
        if self.cluster.swim.is_large() {
            for (_, connection) in self.cluster.mesh.connected() {
                self.tell(
                    connection,
                    learned.iter().cloned().map(Control::Intermediate).collect(),
                );
            }
        }
    }

    pub(super) fn save_intermediates(&self) {
        let all = self.verifier.certificates.intermediates();
        let Some(dir) = self.shared.issuing.state_dir.clone() else {
            return;
        };
        if all.is_empty() {
            return;
        }

        let file = Arc::clone(&self.saved.intermediates);
        *file.unsaved.lock() = Some(all);
        let started = self.shared.apps.workers.start(move || {
            let _writing = file.writing.lock();
            let Some(all) = file.unsaved.lock().take() else {
                return;
            };
            if let Err(error) = trust::save_intermediates(&dir, &all) {
                log::warn!(target: "node", error:%; "cannot save the intermediate CAs of the members");
            }
        });
        if let Err(error) = started {
            log::warn!(target: "node", error:%; "cannot save the intermediate CAs of the members");
        }
    }
}
