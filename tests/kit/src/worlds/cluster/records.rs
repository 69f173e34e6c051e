//! Verifies the records that a node receives.
//!
//! A node refuses a record that was never signed. If it does not know the certificate of the
//! record's owner, the record must wait. The node may then dial the owner.

use std::{collections::VecDeque, sync::Arc};

use nodosum::unversioned::{
    ConnectionId,
    membership::Message,
    wire::{
        control::Join,
        record::{SignedRecord, VerifiedRecord},
    },
};

use super::simulation::Simulation;
use crate::sim::network::Hosts;

/// The maximum number of records that wait for their owner's certificate.
const MAX_WAITING: usize = 1_024;

/// The certificates that one process knows, and the records that wait for others.
pub(super) struct Certificates {
    known: Hosts,
    waiting: VecDeque<Waiting>,
}

struct Waiting {
    owner: usize,
    record: Arc<VerifiedRecord>,
}

impl Certificates {
    pub(super) fn new(own: usize) -> Self {
        Self {
            known: Hosts::of([own]),
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn knows(&self, owner: usize) -> bool {
        self.known.contains(owner)
    }

    /// Returns the records that have waited for this certificate.
    pub(super) fn learn(&mut self, owner: usize) -> Vec<Arc<VerifiedRecord>> {
        self.known.insert(owner);

        let mut released = Vec::new();
        self.waiting.retain(|waiting| {
            if waiting.owner == owner {
                released.push(Arc::clone(&waiting.record));
            }
            waiting.owner != owner
        });
        released
    }

    fn hold_back(&mut self, owner: usize, record: Arc<VerifiedRecord>) {
        if self
            .waiting
            .iter()
            .any(|waiting| Arc::ptr_eq(&waiting.record, &record))
        {
            return;
        }
        if self.waiting.len() >= MAX_WAITING {
            self.waiting.pop_front();
        }
        self.waiting.push_back(Waiting { owner, record });
    }
}

/// A simulated certificate and its fingerprint begin with the index of their node.
pub(super) fn fingerprint_of(node: usize) -> [u8; 32] {
    let mut fingerprint = [0; 32];
    fingerprint[..8].copy_from_slice(&(node as u64).to_be_bytes());
    fingerprint
}

fn owner_of_certificate(certificate: &[u8]) -> usize {
    certificate
        .first_chunk()
        .map_or(0, |index| u64::from_be_bytes(*index) as usize)
}

impl Simulation {
    /// Returns the records that a node can use after it has received this message.
    pub(super) fn verify_records(
        &mut self,
        node: usize,
        message: &Message,
    ) -> Vec<Arc<VerifiedRecord>> {
        let mut verified = Vec::new();
        if let Some(process) = self.process_mut(node) {
            for certificate in &message.certificates {
                verified.extend(
                    process
                        .certificates
                        .learn(owner_of_certificate(certificate)),
                );
            }
        }

        for signed in &message.records {
            verified.extend(self.verify_record(node, signed));
        }
        verified
    }

    pub(super) fn receive_join(&mut self, node: usize, connection: ConnectionId, join: &Join) {
        let now = self.local_now(node);
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let Some(peer) = process.cluster.peer_of(connection).cloned() else {
            return;
        };

        let mut records = process
            .certificates
            .learn(owner_of_certificate(&join.certificate));
        records.extend(self.verify_record(node, &join.record));
        self.tally.count("joins_relayed");

        let cluster = self.cluster_mut(node).expect("it ran just now");
        for record in records {
            cluster.swim.handle_heard(now, &peer, record);
        }
    }

    /// Returns a record if it is signed, and the node has the certificate of its owner. Without
    /// that, the record waits.
    pub(super) fn verify_record(
        &mut self,
        node: usize,
        signed: &SignedRecord,
    ) -> Option<Arc<VerifiedRecord>> {
        let Some(verified) = self.registry.find(signed).cloned() else {
            self.tally.count("records_refused");
            return None;
        };
        let now = self.local_now(node);
        let owner = self.node_named(&verified.record.node)?;
        let process = self.process_mut(node)?;
        if process.certificates.knows(owner) {
            return Some(verified);
        }

        let claim = &verified.record;
        if !claim.left && !claim.guest {
            process
                .cluster
                .mesh
                .handle_hint(now, &claim.node, claim.quic_addr);
        }
        process.certificates.hold_back(owner, verified);
        None
    }
}
