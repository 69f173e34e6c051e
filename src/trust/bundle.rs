//! Lists of certificates, and what an identity knows about the CAs above it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use boring::x509::X509;

use super::{
    Identity,
    chain::{Chain, contains, contains_all, is_root, is_signer, longest_chain, not_after},
    flaws::{Flaw, check_anchor},
    leaf::{grants_of, is_ca, is_denied, is_of_a_node, validity_of},
    load::{Malformed, certificates},
    marks,
    proof::parse_chain,
};
use crate::{
    error::IdentityError,
    names::{CaId, Fingerprint},
    observe::{
        certificates::{CaExpiry, CertificateSource},
        rows::renewal_due,
    },
};

/// How long before a CA expires the warnings begin. It is the default lifetime of certificates, so
/// issuers shorten none before the first warning.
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

    /// Returns when the last certificate of each CA expires, in Unix time.
    pub fn expiries(&self) -> BTreeMap<CaId, u64> {
        let mut expiries = BTreeMap::new();
        for ca in &self.0 {
            let Some(id) = ca_id(ca) else { continue };
            let since_epoch = not_after(ca).duration_since(SystemTime::UNIX_EPOCH);
            let latest = expiries.entry(id).or_default();
            *latest = since_epoch.unwrap_or_default().as_secs().max(*latest);
        }
        expiries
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

pub(super) fn is_denied_ca(ca: &X509, denied: &BTreeSet<Fingerprint>) -> bool {
    ca.to_der().is_ok_and(|der| is_denied(&der, denied))
}

/// Compares keys, because a CA stays the same when its certificate is made again with later dates.
pub(super) fn has_same_key(a: &X509, b: &X509) -> bool {
    match (a.public_key(), b.public_key()) {
        (Ok(a), Ok(b)) => a.public_eq(&b),
        _ => false,
    }
}

impl Identity {
    /// Returns the CAs that this identity trusts.
    #[doc(hidden)]
    pub fn trusted(&self) -> Bundle {
        Bundle(self.authority().to_vec())
    }

    /// Returns the [anchors](Self::anchors) without those of shared secrets.
    pub(crate) fn anchors_without_secrets(&self) -> Bundle {
        let mut cas = self.anchors().0;
        cas.retain(|ca| marks::source(ca) != CertificateSource::Secret);
        Bundle(cas)
    }

    /// Returns the certificate and its intermediate ones.
    #[doc(hidden)]
    pub fn certificates(&self) -> Bundle {
        Bundle(self.chain().to_vec())
    }

    /// Returns whether this identity trusts `ca`, by itself or through a CA above it. `others` may
    /// lie in between.
    pub(super) fn trusts_ca(&self, ca: &X509, others: &[X509]) -> bool {
        if self.authority().iter().any(|it| has_same_key(it, ca)) {
            return true;
        }
        if is_root(ca) {
            return false;
        }

        let between = [others, &self.chain()[1..]].concat();
        longest_chain(self.authority(), ca, &between, None).is_ok()
    }

    /// Returns those of the `shown` certificates that lead from the first one to a trusted CA,
    /// whatever their dates are. Returns `None` unless the first one is a member's.
    pub(crate) fn chain_of_member(&self, shown: &[Vec<u8>]) -> Option<Vec<Vec<u8>>> {
        let leaf = shown.first()?;
        if !matches!(grants_of(leaf), Ok(None)) {
            return None;
        }
        let shown = parse_chain(shown).ok()?;
        let above = longest_chain(self.authority(), &shown[0], &shown[1..], None).ok()?;

        let mut chain = vec![leaf.clone()];
        chain.extend(above.cas.iter().filter_map(|ca| ca.to_der().ok()));
        Some(chain)
    }

    /// Returns what the node shows in a handshake: its certificate, and the intermediate ones above
    /// it. Of a CA's copies, the one that expires last comes first.
    pub(crate) fn presented(&self) -> Vec<X509> {
        let mut candidates = self.chain()[1..].to_vec();
        candidates.sort_by_key(|ca| Reverse(not_after(ca)));

        let mut presented = self.chain()[..1].to_vec();
        while let Some(next) = candidates.iter().find(|ca| {
            !contains(&presented, ca) && presented.iter().any(|below| is_signer(ca, below))
        }) {
            presented.push(next.clone());
        }
        presented
    }

    /// Returns the same in DER.
    #[doc(hidden)]
    pub fn presented_der(&self) -> Vec<Vec<u8>> {
        let presented = self.presented();
        presented.iter().filter_map(|it| it.to_der().ok()).collect()
    }

    /// Returns whether peers have yet to see something of what this identity shows, if they know
    /// what `before` has shown. That can be a CA alone, for example one that a new root has
    /// cross-signed.
    #[doc(hidden)]
    pub fn is_news_after(&self, before: &Self) -> bool {
        !contains_all(&before.presented(), &self.presented())
    }

    /// Returns a trusted CA whose certificates this node refuses, and why. A sound copy of the CA
    /// makes up for a flawed one.
    pub(crate) fn flawed_ca(&self) -> Option<(CaId, Flaw)> {
        let mut cas = self.authority().to_vec();
        cas.retain(|ca| !is_of_a_node(ca));

        let mut sound = cas.clone();
        sound.retain(|ca| check_anchor(ca, 0).is_ok());

        cas.iter()
            .filter(|ca| !sound.iter().any(|it| has_same_key(it, ca)))
            .find_map(|ca| Some((ca_id(ca)?, check_anchor(ca, 0).err()?)))
    }

    /// Returns a CA on the deny-list that this identity trusts or depends on.
    pub(crate) fn denied_ca(&self, denied: &BTreeSet<Fingerprint>) -> Option<CaId> {
        let cas = [&self.presented()[1..], self.authority()].concat();
        cas.iter()
            .find(|ca| is_ca(ca) && is_denied_ca(ca, denied))
            .and_then(ca_id)
    }

    fn chain_at(&self, now: Option<SystemTime>) -> Option<Chain> {
        let (own, intermediates) = self.chain().split_first()?;
        longest_chain(self.authority(), own, intermediates, now).ok()
    }

    /// Returns the chain whose expiry ends the certificate's use: the present one, or one that
    /// takes over without a gap.
    fn last_chain(&self, now: SystemTime) -> Option<Chain> {
        let mut chain = self.chain_at(Some(now)).or_else(|| self.chain_at(None))?;
        while let Some(end) = chain.expires_at()
            && let Some(next) = self.chain_at(Some(end))
        {
            chain = next;
        }
        Some(chain)
    }

    /// Returns the ids of the CAs above the certificate, up to the first trusted one, and when it
    /// loses its last chain.
    pub(crate) fn cas_above(&self, now: SystemTime) -> (Vec<CaId>, Option<CaExpiry>) {
        let mut cas = self.last_chain(now).unwrap_or_default().cas;

        let first = cas
            .iter()
            .filter_map(|ca| validity_of(ca).ok())
            .min_by_key(|(_, not_after)| *not_after);
        let expiry = first.map(|(not_before, expires_at)| {
            let mut due_at = expires_at.checked_sub(CA_NOTICE).unwrap_or(not_before);
            // A short-lived CA gets a share of its time, unless the certificate's own date would
            // mislead.
            if expires_at >= self.not_after() {
                due_at = due_at.max(renewal_due(not_before, expires_at));
            }
            CaExpiry { expires_at, due_at }
        });

        // A rotation asks which trusted CA is nearest. A root above it may be above the replaced CA
        // too.
        let trusted = ca_ids(self.authority());
        if let Some(nearest) = cas
            .iter()
            .position(|ca| ca_id(ca).is_some_and(|id| trusted.contains(&id)))
        {
            cas.truncate(nearest + 1);
        }
        (ca_ids(&cas), expiry)
    }
}
