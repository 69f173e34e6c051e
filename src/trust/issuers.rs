//! Sums up the certificates against which a node checks others, as a key for the
//! [cache of results](super::checked).
//!
//! A node that joins a large cluster checks a certificate for each member. So it encodes and hashes
//! the issuers once.

use std::{ops::Range, time::SystemTime};

use boring::x509::X509;

use super::{leaf::validity_of, sha256};

#[derive(Debug)]
pub(super) struct Issuers {
    hash: [u8; 32],
    /// When each of them is valid. `None` if its dates cannot be read.
    validities: Vec<Option<Range<SystemTime>>>,
}

impl Issuers {
    pub(super) fn new(intermediates: &[X509], authorities: &[X509]) -> Self {
        // The count tells the two kinds apart, and DER has its own length.
        let mut encoded = intermediates.len().to_be_bytes().to_vec();
        let mut validities = Vec::new();
        for certificate in intermediates.iter().chain(authorities) {
            encoded.extend(certificate.to_der().unwrap_or_default());
            let validity = validity_of(certificate).ok();
            validities.push(validity.map(|(from, until)| from..until));
        }

        Self {
            hash: sha256(&[&encoded]),
            validities,
        }
    }

    /// Returns bytes that are the same for two nodes if they have the same issuers, and the same of
    /// them are valid.
    pub(super) fn key_at(&self, now: SystemTime) -> Vec<u8> {
        let mut key = self.hash.to_vec();
        for validity in &self.validities {
            let is_valid = validity.as_ref().is_some_and(|it| it.contains(&now));
            key.push(u8::from(is_valid));
        }
        key
    }
}
