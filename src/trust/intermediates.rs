//! The intermediate CAs that a node has seen below its trusted ones.
//!
//! A handshake brings a certificate with its chain, but a certificate that another member passes on
//! comes alone. So a node keeps the intermediate CAs of all members. That adds no trust: their
//! certificates would pass a handshake too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use boring::x509::X509;

use super::{
    bundle::{ca_id, ca_ids, is_denied_ca},
    chain::{contains, is_root, is_signer, longest_chain, not_after},
    leaf::is_ca,
};
use crate::names::{CaId, Fingerprint};

/// The maximum number of certificates. It allows for thirty sites that all replace their CAs at
/// once.
const MAX_INTERMEDIATES: usize = 64;

/// The maximum size of one, so that it fits into a frame of a sync. A usual one has a third of
/// that.
const MAX_BYTES: usize = 4_096;

/// Each CA stands after those that have signed it, so another node can verify them one by one.
#[derive(Debug, Default)]
pub(super) struct Intermediates(Vec<X509>);

impl Intermediates {
    pub(super) fn all(&self) -> &[X509] {
        &self.0
    }

    /// Adds those of `offered` that lead to `trusted`. Returns the new ones.
    pub(super) fn learn(
        &mut self,
        offered: &[X509],
        trusted: &[X509],
        denied: &BTreeSet<Fingerprint>,
    ) -> Vec<X509> {
        let mut pending = offered.to_vec();
        pending.retain(|ca| {
            !contains(&self.0, ca)
                && is_ca(ca)
                && !is_root(ca)
                && ca.to_der().is_ok_and(|der| der.len() <= MAX_BYTES)
                && !is_denied_ca(ca, denied)
        });

        let mut learned = Vec::new();
        while let Some(next) = pending
            .iter()
            .position(|ca| longest_chain(trusted, ca, &self.0, None).is_ok())
        {
            let ca = pending.remove(next);
            if !contains(&self.0, &ca) && self.make_room(not_after(&ca)) {
                self.0.push(ca.clone());
                learned.push(ca);
            }
        }
        learned
    }

    /// A full list gives up the CA that expires first, unless the new one expires even earlier.
    fn make_room(&mut self, expires_at: SystemTime) -> bool {
        if self.0.len() < MAX_INTERMEDIATES {
            return true;
        }
        match (0..self.0.len()).min_by_key(|index| not_after(&self.0[*index])) {
            Some(first) if not_after(&self.0[first]) < expires_at => {
                self.0.remove(first);
                true
            }
            Some(_) | None => false,
        }
    }

    /// Returns the CAs that have signed one of `trusted`, directly or through others.
    pub(super) fn above(&self, trusted: &[X509]) -> Vec<X509> {
        let mut above: Vec<X509> = Vec::new();
        while let Some(next) = self.0.iter().find(|ca| {
            let mut below = trusted.iter().chain(&above);
            !contains(&above, ca) && below.any(|it| !is_root(it) && is_signer(ca, it))
        }) {
            above.push(next.clone());
        }
        above
    }

    /// Returns the CAs that would lose their last chain with a single trusted CA, each with that
    /// one.
    pub(super) fn anchors(&self, trusted: &[X509]) -> BTreeMap<CaId, CaId> {
        let mut anchors = BTreeMap::new();
        for anchor in ca_ids(trusted) {
            let mut others = trusted.to_vec();
            others.retain(|ca| ca_id(ca) != Some(anchor));
            if others.is_empty() {
                continue;
            }

            let mut remaining = self.0.clone();
            remaining.retain(|ca| longest_chain(&others, ca, &self.0, None).is_ok());
            let remaining = ca_ids(&[remaining, others].concat());
            for ca in ca_ids(&self.0) {
                if !remaining.contains(&ca) {
                    anchors.insert(ca, anchor);
                }
            }
        }
        anchors
    }

    /// Removes the CAs that are denied, or no longer lead to `trusted`.
    pub(super) fn review(&mut self, trusted: &[X509], denied: &BTreeSet<Fingerprint>) {
        let before = std::mem::take(&mut self.0);
        self.learn(&before, trusted, denied);
    }
}
