//! Restores the members from the roster file, which this node saved before its restart.
//!
//! The deny-list or the trusted CAs may have changed while this node was stopped. This node then
//! forgets the members that it no longer trusts. If their CA was removed, it rotates the gossip
//! key, as each start with a deny-list does.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Instant,
};

use super::Certificates;
use crate::{
    cluster::Cluster,
    roster::{Entry, Image},
    trust,
    wire::record::Record,
};

/// The maximum number of members from the roster file whose signatures the reactor verifies in one
/// cycle of its loop. Verifying 16 members takes a few milliseconds.
const SAVED_BUDGET: usize = 16;

/// The progress of verifying the roster file.
#[derive(Default)]
pub(super) struct Saved {
    unverified: VecDeque<Entry>,
    /// The fingerprints of the saved certificates that no trusted CA has issued.
    untrusted: BTreeSet<[u8; 32]>,
    /// True if a member that was alive at the last save is still trusted.
    has_trusted_member: bool,
}

impl Certificates {
    /// Prepares to dial the members in the roster file. Their signatures are verified later, a few
    /// at a time, because verifying all of them together would take too long.
    pub(in crate::reactor) fn remember(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        image: Image,
    ) {
        log::info!(target: "nodosum::node", members = image.entries.len(),
            incarnation = image.incarnation; "members restored from the state directory");

        if let Some(dir) = &self.shared.issuing.state_dir {
            self.verifier
                .certificates
                .learn_intermediates(&trust::read_intermediates(dir));
            self.shared.issuing.set_anchors(self.table());
        }

        let denied = Arc::clone(&self.shared.context.denied.lock());
        let mut roll = image.roll();
        for entry in image.entries {
            match Record::decode(&entry.record.payload) {
                Ok(record)
                    if self.verifier.certificates.is_denied(&record.certificate)
                        || trust::is_denied(&entry.certificate, &denied) =>
                {
                    log::debug!(target: "nodosum::swim", node:% = record.node; "saved member is denied");
                    roll.seats.retain(|node| *node != record.node);
                }
                Ok(record) => {
                    cluster.remember(now, &record, &entry);
                    self.saved.unverified.push_back(entry);
                }
                Err(error) => log::debug!(target: "nodosum::swim", error:%; "saved record refused"),
            }
        }
        cluster.remember_roll(&roll);
    }

    /// Verifies the next few members from the roster file. Returns `false` if no saved member
    /// remains.
    pub(in crate::reactor) fn verify_saved(&mut self, now: Instant, cluster: &mut Cluster) -> bool {
        for _ in 0..SAVED_BUDGET {
            let Some(entry) = self.saved.unverified.pop_front() else {
                self.forget_untrusted(now, cluster);
                return false;
            };
            // The roster file has no certificate for a member that has been dead for a long time.
            if !entry.certificate.is_empty() {
                self.verify_entry(now, cluster, &entry);
            }
        }
        true
    }

    /// Keeps the member's certificate, so that this node can immediately verify its gossip. If a
    /// valid record says that the member has left the cluster, this node remembers that.
    fn verify_entry(&mut self, now: Instant, cluster: &mut Cluster, entry: &Entry) {
        let records = self.learn(now, cluster, &entry.certificate);

        let fingerprint = trust::fingerprint(&entry.certificate);
        let is_stored = self.verifier.certificates.der(&fingerprint).is_some();
        if !is_stored
            && !self
                .verifier
                .certificates
                .trusts_issuer_of(&entry.certificate)
        {
            self.saved.untrusted.insert(fingerprint);
        } else if entry.status.is_here() {
            self.saved.has_trusted_member = true;
        }

        let record = self.verifier.verify(&entry.record).into_verified();
        let swim = &mut cluster.swim;
        if let Some(farewell) = record.filter(|record| record.record.left) {
            swim.handle_saved_farewell(now, farewell, entry.gone_for);
        }
        for record in records {
            swim.handle_heard(now, &self.shared.node, record);
        }
    }

    fn forget_untrusted(&mut self, now: Instant, cluster: &mut Cluster) {
        let untrusted = std::mem::take(&mut self.saved.untrusted);
        if untrusted.is_empty() {
            return;
        }

        self.removals.needs_rekey = true;

        // If no member is trusted, the whole cluster may have changed its CA while it was stopped.
        // The saved addresses are then the only way back.
        if !self.saved.has_trusted_member {
            return;
        }

        for node in cluster.forget_denied(now, |print| untrusted.contains(print)) {
            log::debug!(target: "nodosum::swim", node:%; "saved member is of a removed CA");
        }
    }
}
