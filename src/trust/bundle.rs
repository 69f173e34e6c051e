//! Lists of certificates, and what an identity knows about the CAs above it.

use std::time::Duration;

use boring::x509::X509;

use super::{
    Identity,
    chain::{clear_errors, has_signed, verify_chain},
    leaf::validity_of,
    load::{MAX_PEM_CERTIFICATES, Malformed, certificates},
    marks,
};
use crate::{
    error::IdentityError,
    names::CaId,
    observe::{
        certificates::{CaExpiry, CertificateSource},
        rows::renewal_due,
    },
};

/// How long before a CA expires the warnings begin. It is the default lifetime of certificates, so issuers shorten
/// none before the first warning.
const CA_NOTICE: Duration = Duration::from_secs(90 * 86_400);

/// The certificates of a PEM file: trusted CAs, or a certificate with its intermediate ones.
#[derive(Debug, Clone)]
pub struct Bundle(pub(super) Vec<X509>);

impl Bundle {
    /// Reads the certificates in `pem`.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Malformed`] if `pem` is unreadable or has no certificate.
    pub fn from_pem(pem: &[u8]) -> Result<Self, IdentityError> {
        certificates("authority", pem)
            .map(Self)
            .map_err(Malformed::into_error)
    }

    /// Returns the ids of the certificates, which are those of CAs.
    pub fn ids(&self) -> Vec<CaId> {
        ca_ids(&self.0)
    }

    /// Returns the ids of those that have signed another one in this list.
    pub fn parents(&self) -> Vec<CaId> {
        let mut parents = self.0.clone();
        parents.retain(|ca| self.0.iter().any(|it| !is_root(it) && is_signer(ca, it)));
        ca_ids(&parents)
    }
}

pub(super) fn ca_id(ca: &X509) -> Option<CaId> {
    marks::ids(ca).map(|ids| ids.own)
}

pub(super) fn ca_ids(cas: &[X509]) -> Vec<CaId> {
    let mut ids = Vec::new();
    for id in cas.iter().filter_map(ca_id) {
        if !ids.contains(&id) {
            ids.push(id);
        }
    }
    ids
}

pub(super) fn is_root(ca: &X509) -> bool {
    ca.issued(ca).is_ok()
}

pub(super) fn is_signer(ca: &X509, certificate: &X509) -> bool {
    let is_signer = ca.issued(certificate).is_ok() && has_signed(ca, certificate);
    clear_errors();
    is_signer
}

/// Compares keys, because a CA stays the same when its certificate is made again with later dates.
fn has_same_key(a: &X509, b: &X509) -> bool {
    match (a.public_key(), b.public_key()) {
        (Ok(a), Ok(b)) => a.public_eq(&b),
        _ => false,
    }
}

/// Returns the CA among `cas` that has signed `certificate`. Of several, it is the one that expires last.
fn signer_among<'a>(cas: &'a [X509], certificate: &X509) -> Option<&'a X509> {
    cas.iter()
        .filter(|ca| is_signer(ca, certificate))
        .max_by_key(|ca| validity_of(ca).ok().map(|(_, not_after)| not_after))
}

impl Identity {
    /// Returns the CAs that this identity trusts.
    #[doc(hidden)]
    pub fn trusted(&self) -> Bundle {
        Bundle(self.authority().to_vec())
    }

    /// Returns the same without those of shared secrets.
    pub(crate) fn trusted_without_secrets(&self) -> Bundle {
        let mut cas = self.authority().to_vec();
        cas.retain(|ca| marks::source(ca) != CertificateSource::Secret);
        Bundle(cas)
    }

    /// Returns the certificate and its intermediate ones.
    #[doc(hidden)]
    pub fn certificates(&self) -> Bundle {
        Bundle(self.chain().to_vec())
    }

    /// Returns whether this identity trusts `ca`, by itself or through a CA above it. `others` may lie in between.
    pub(super) fn trusts_ca(&self, ca: &X509, others: &[X509]) -> bool {
        if self.authority().iter().any(|it| has_same_key(it, ca)) {
            return true;
        }
        if is_root(ca) {
            return false;
        }

        let between = [others, &self.chain()[1..]].concat();
        let is_trusted = verify_chain(self.authority(), ca, &between, None).is_ok();
        clear_errors();
        is_trusted
    }

    /// Returns the ids of the CAs above the certificate, up to a trusted one, and when the first of them expires.
    pub(crate) fn cas_above(&self) -> (Vec<CaId>, Option<CaExpiry>) {
        let mut cas = Vec::new();
        let mut below = &self.chain()[0];
        while cas.len() < MAX_PEM_CERTIFICATES {
            if let Some(trusted) = signer_among(self.authority(), below) {
                cas.push(trusted.clone());
                break;
            }
            let Some(intermediate) = signer_among(&self.chain()[1..], below) else {
                break;
            };
            cas.push(intermediate.clone());
            below = intermediate;
        }

        let first = cas
            .iter()
            .filter_map(|ca| validity_of(ca).ok())
            .min_by_key(|(_, not_after)| *not_after);
        let expiry = first.map(|(not_before, expires_at)| {
            let mut due_at = expires_at.checked_sub(CA_NOTICE).unwrap_or(not_before);
            // A short-lived CA gets a share of its time, unless the certificate's own date would mislead.
            if expires_at >= self.not_after() {
                due_at = due_at.max(renewal_due(not_before, expires_at));
            }
            CaExpiry { expires_at, due_at }
        });
        (ca_ids(&cas), expiry)
    }
}
