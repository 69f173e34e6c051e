//! The reactor's certificates: this node's identity, and all by which it believes other nodes.
//!
//! - This file stores certificates, and verifies what members have signed.
//! - `expiries` closes the connection of a guest certificate that has expired.
//! - `fetching` asks for a certificate that is missing.
//! - `removal` acts on a denial, and on the removal of a CA.
//! - `saved` restores the certificates in the roster file.

mod expiries;
mod fetching;
mod removal;
mod saved;

use std::{
    sync::Arc,
    time::{Instant, SystemTime},
};

use self::{fetching::Fetches, removal::Removals, saved::Saved};
use super::{shared::Shared, writer::Content};
use crate::{
    cluster::Cluster,
    credentials::Expiries,
    membership,
    names::NodeId,
    trust::{self, Identity, Verdict, Verifier},
    wire::{
        control::Control,
        record::{Signed, SignedRecord, VerifiedRecord},
    },
};

pub(crate) struct Certificates {
    shared: Arc<Shared>,
    identity: Identity,
    verifier: Verifier,
    expiries: Expiries,
    fetches: Fetches,
    removals: Removals,
    saved: Saved,
    /// True if the table may have the certificate of a node that this one has forgotten.
    has_strangers: bool,
}

impl Certificates {
    pub(super) fn new(shared: Arc<Shared>, identity: Identity) -> Self {
        let mut verifier = Verifier::new(&identity);
        verifier.certificates.deny(&shared.context.denied.lock());

        Self {
            shared,
            identity,
            verifier,
            expiries: Expiries::default(),
            fetches: Fetches::new(),
            removals: Removals::default(),
            saved: Saved::default(),
            has_strangers: false,
        }
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(super) fn verifier(&self) -> &Verifier {
        &self.verifier
    }

    /// Returns the certificates that this node knows.
    pub(crate) fn table(&self) -> &trust::Certificates {
        &self.verifier.certificates
    }

    #[cfg(all(test, feature = "ca"))]
    pub(super) fn fetches(&mut self) -> &mut Fetches {
        &mut self.fetches
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [self.removals.poll_timeout(), self.fetches.poll_timeout()];
        deadlines.into_iter().flatten().min()
    }

    // ---- storing

    /// Stores a certificate that another node has passed on. Then verifies the records that were
    /// waiting for this certificate, and returns the valid ones.
    pub(super) fn learn(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        certificate: &[u8],
    ) -> Vec<Arc<VerifiedRecord>> {
        let is_new = self.is_new_certificate(certificate);
        let fingerprint = match self
            .verifier
            .certificates
            .insert_claimed(certificate, SystemTime::now())
        {
            Ok(fingerprint) => fingerprint,
            Err(error) => {
                self.log_refused_certificate(now, cluster, certificate, &error);
                return Vec::new();
            }
        };

        if is_new && let Some(node) = self.verifier.certificates.owner(&fingerprint) {
            self.fetches.handle_certificate(now, node);
        }
        self.verifier.take_verified(&fingerprint)
    }

    /// Stores the certificate with which `peer` has proved its name. Returns the records that were
    /// waiting for it.
    pub(super) fn learn_from_handshake(
        &mut self,
        now: Instant,
        peer: &NodeId,
        certificate: &[u8],
    ) -> Vec<Arc<VerifiedRecord>> {
        let is_new = self.is_new_certificate(certificate);
        match self.verifier.certificates.insert_proven(certificate) {
            Ok(_) if is_new => self.fetches.handle_certificate(now, peer),
            Ok(_) => {}
            Err(error) => {
                log::warn!(target: "nodosum::swim", peer:%, error:%; "certificate not remembered")
            }
        }
        self.verifier
            .take_verified(&trust::fingerprint(certificate))
    }

    fn is_new_certificate(&self, der: &[u8]) -> bool {
        self.verifier
            .certificates
            .der(&trust::fingerprint(der))
            .is_none()
    }

    /// Stores the intermediate CAs that a peer has shown, and returns the new ones.
    pub(super) fn learn_intermediates(&mut self, offered: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let learned = self.verifier.certificates.learn_intermediates(offered);
        if !learned.is_empty() {
            self.on_intermediates_changed();
        }
        learned
    }

    /// Returns a frame for each CA that this node shows in a handshake. They have the order of the
    /// table, because the peer verifies them one by one.
    pub(super) fn own_intermediates(&self) -> Vec<Control> {
        let presented = self.identity.presented_der();
        let mut own = self.verifier.certificates.intermediates();
        own.retain(|der| presented.contains(der));
        own.into_iter().map(Control::Intermediate).collect()
    }

    /// Publishes the intermediate CAs, and saves them for the next start.
    fn on_intermediates_changed(&self) {
        self.shared.issuing.set_anchors(self.table());

        let all = self.table().intermediates();
        if !all.is_empty() {
            self.shared.writer.save(Content::Intermediates(all));
        }
    }

    /// Notes that this node has forgotten a member, or may have no use for it.
    pub(super) fn note_stranger(&mut self) {
        self.has_strangers = true;
    }

    /// Deletes the certificates of nodes that are neither members nor connected.
    pub(super) fn forget_strangers(&mut self, cluster: &Cluster) {
        if self.has_strangers {
            self.has_strangers = false;
            self.verifier.retain(|node| {
                cluster.swim.member(node).is_some() || cluster.mesh.life(node).is_some()
            });
        }
    }

    // ---- verifying

    /// Verifies the records of members, and returns the valid ones. A record is a node's signed
    /// description of itself.
    ///
    /// This node can verify a record only with the certificate of the record's node. If the
    /// certificate is missing, this node fetches it for a member. For a new node, it dials the
    /// address in the record, because the handshake brings the certificate.
    pub(super) fn verify(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        records: &[SignedRecord],
    ) -> Vec<Arc<VerifiedRecord>> {
        let mut verified = Vec::new();
        for signed in records {
            match self.verifier.verify(signed) {
                Verdict::Verified(record) => verified.push(record),
                Verdict::Waiting(record) => {
                    self.shared.counts.lock().refused.unproven_records += 1;
                    let is_news = cluster
                        .swim
                        .member(&record.node)
                        .is_some_and(|it| it.record.record.incarnation < record.incarnation);
                    if is_news && record.node != self.shared.node {
                        self.fetches.start(now, &record.node);
                    }
                    if !record.left && !record.guest {
                        cluster
                            .mesh
                            .handle_hint(now, &record.node, record.quic_addr);
                    }
                }
                Verdict::Refused(why) => {
                    self.shared.counts.lock().refused.records += 1;
                    log::debug!(target: "nodosum::swim", error:% = why; "record refused");
                }
            }
        }
        verified
    }

    /// Accepts an event of an application if the event is new and its signature is valid. Most
    /// events are copies of known events. So this function looks for copies first, and verifies the
    /// signature last.
    pub(super) fn handle_event(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        signed: membership::SignedEvent,
    ) {
        let refusal = match membership::UserEvent::decode(&signed.payload) {
            Ok(event) if !cluster.swim.is_new_event(&event) => return,
            Ok(event) => match self.verifier.verify_event(&event.origin, &signed) {
                Ok(()) => {
                    let event = membership::VerifiedEvent { event, signed };
                    cluster.handle_user_event(now, event);
                    return;
                }
                Err(refusal) => {
                    // The origin may have renewed its certificate.
                    self.fetches.hold_event(now, event.origin, signed);
                    refusal.to_string()
                }
            },
            Err(error) => error.to_string(),
        };
        self.shared.counts.lock().refused.events += 1;
        log::debug!(target: "nodosum::swim", error = refusal.as_str(); "event refused");
    }

    /// Handles forced leaves, which are signed statements that remove dead members. Verifying a
    /// signature is slow, so this function first skips every statement that would change nothing.
    /// Verifies at most `most` of the other statements, and refuses the rest.
    pub(super) fn handle_forced_leaves(
        &self,
        now: Instant,
        cluster: &mut Cluster,
        forced: Vec<membership::ForcedLeave>,
        most: usize,
    ) {
        let mut verified = 0;
        for leave in forced {
            if !cluster.swim.wants_forced_leave(&leave) {
                continue;
            }
            verified += 1;
            let signed = Signed {
                payload: leave.signed_bytes(),
                signature: leave.signature.clone(),
            };
            if verified <= most
                && self
                    .verifier
                    .verify_statement(&leave.issuer, &signed)
                    .is_ok()
            {
                cluster.swim.handle_forced_leave(now, leave);
            } else {
                self.shared.counts.lock().refused.statements += 1;
            }
        }
    }
}
