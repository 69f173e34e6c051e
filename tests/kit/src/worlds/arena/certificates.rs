//! A whole node uses a member's record only after it has seen that member's certificate. Until then
//! it keeps the record, and dials the address in it.

use std::{collections::VecDeque, sync::Arc};

use nodosum::unversioned::{membership::Message, wire::record::VerifiedRecord};

use super::{Arena, node::node_named};
use crate::sim::network::Hosts;

const MAX_WAITING: usize = 1_024;

/// The certificates that one node has, and the records that wait for others.
#[derive(Default)]
pub(super) struct Certificates {
    owners: Hosts,
    waiting: VecDeque<Waiting>,
}

struct Waiting {
    owner: usize,
    record: Arc<VerifiedRecord>,
}

impl Certificates {
    pub(super) fn of(owners: impl IntoIterator<Item = usize>) -> Self {
        Self {
            owners: Hosts::of(owners),
            waiting: VecDeque::new(),
        }
    }

    /// Adds the certificate of `owner`, and returns the records that have waited for it.
    pub(super) fn learn(&mut self, owner: usize) -> Vec<Arc<VerifiedRecord>> {
        let mut released = Vec::new();
        if self.owners.contains(owner) {
            return released;
        }

        self.owners.insert(owner);
        self.waiting.retain(|waiting| {
            if waiting.owner == owner {
                released.push(Arc::clone(&waiting.record));
            }
            waiting.owner != owner
        });
        released
    }

    fn keep_waiting(&mut self, owner: usize, record: &Arc<VerifiedRecord>) {
        let is_waiting = self
            .waiting
            .iter()
            .any(|waiting| Arc::ptr_eq(&waiting.record, record));
        if is_waiting {
            return;
        }

        if self.waiting.len() >= MAX_WAITING {
            self.waiting.pop_front();
        }
        self.waiting.push_back(Waiting {
            owner,
            record: Arc::clone(record),
        });
    }
}

/// A simulated fingerprint begins with the number of its node, and a simulated certificate with its
/// fingerprint.
pub(super) fn fingerprint_of(node: usize) -> [u8; 32] {
    let mut fingerprint = [0; 32];
    fingerprint[..4].copy_from_slice(&(node as u32).to_be_bytes());
    fingerprint
}

fn owner_of(certificate: &[u8]) -> usize {
    let number = certificate.first_chunk().expect("a whole certificate");
    u32::from_be_bytes(*number) as usize
}

impl Arena {
    /// Returns the records that a node can use now that it has this message.
    pub(super) fn verify_records(
        &mut self,
        node: usize,
        message: &Message,
    ) -> Vec<Arc<VerifiedRecord>> {
        let now = self.clock.instant();
        let node = &mut self.nodes[node];

        let mut verified = Vec::with_capacity(message.records.len());
        for certificate in &message.certificates {
            verified.extend(node.certificates.learn(owner_of(certificate)));
        }

        for signed in &message.records {
            let Some(found) = self.registry.find(signed) else {
                continue;
            };
            let record = &found.record;
            let owner = node_named(record.node.as_str());
            if node.certificates.owners.contains(owner) {
                verified.push(Arc::clone(found));
                continue;
            }

            node.certificates.keep_waiting(owner, found);
            if !record.left
                && let Some(cluster) = node.cluster_mut()
            {
                cluster
                    .mesh
                    .handle_hint(now, &record.node, record.quic_addr);
            }
        }
        verified
    }
}
