//! Signs and verifies orders, and applies those about CAs to an identity.
//!
//! A CA that adds its successor also signs a *link*: a certificate for the successor's key, under
//! the name that both CAs have. Such a self-issued certificate does not count for the path length
//! (RFC 5280 §4.2.1.9). Nodes with a certificate of the successor show the link in each handshake.
//! So a node that has missed the order, or knows no orders, accepts them as well.

use std::collections::BTreeSet;

use boring::{
    error::ErrorStack,
    pkey::Id as KeyKind,
    sign::{Signer, Verifier},
    x509::X509,
};

use super::{
    Bundle, Identity, Issuer,
    bundle::{ca_ids, has_same_key},
    chain::{append_missing, clear_errors, is_root, is_self_issued, longest_chain},
    draft::{self, Draft, HolderKind, digest_for},
    leaf::{fingerprints, is_of_a_node, may_be_anchor, validity_of},
    load::MAX_PEM_CERTIFICATES,
    marks, sha256,
};
use crate::{
    names::{CaId, Fingerprint, NAME_SUFFIX},
    observe::certificates::CertificateSource,
    wire::{
        orders::{Action, Denial, Denied, Id, Order},
        record::Signed,
    },
};

/// No certificate begins with these bytes, and nothing else that a CA signs.
const ORDER_CONTEXT: &[u8] = b"nodosum order v1\0";

/// Returns the id of an order. It leaves the signature out, because anybody can turn an ECDSA
/// signature into another valid one.
pub fn order_id(order: &Signed) -> Id {
    let hash = sha256(&[ORDER_CONTEXT, &order.payload]);
    Id(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
}

/// A CA whose orders can count.
#[derive(Debug, Clone)]
pub struct Authority {
    certificate: X509,
    /// The hash of its key, by which orders name it.
    pub key: Fingerprint,
    /// The id by which people know it.
    pub id: CaId,
}

impl Authority {
    /// Returns `None` for what must not give orders: a node's own certificate, and the CA of a
    /// shared secret, whose key every node has.
    fn of(certificate: &X509) -> Option<Self> {
        if is_of_a_node(certificate)
            || !may_be_anchor(certificate)
            || marks::source(certificate) == CertificateSource::Secret
        {
            return None;
        }
        let ids = marks::ids(certificate)?;
        Some(Self {
            certificate: certificate.clone(),
            key: ids.key,
            id: ids.own,
        })
    }

    pub(crate) fn from_der(der: &[u8]) -> Option<Self> {
        let certificate = X509::from_der(der).ok();
        clear_errors();
        Self::of(&certificate?)
    }

    /// Ignores the CA's dates, so that no clock decides whether an order counts.
    pub(crate) fn has_signed(&self, order: &Signed) -> bool {
        let message = [ORDER_CONTEXT, &order.payload].concat();
        let verified = self.certificate.public_key().and_then(|key| {
            let mut verifier = match key.id() {
                KeyKind::ED25519 => Verifier::new_without_digest(&key)?,
                _ => Verifier::new(digest_for(&key), &key)?,
            };
            verifier.verify_oneshot(&order.signature, &message)
        });
        clear_errors();
        verified.unwrap_or(false)
    }
}

impl Bundle {
    /// Returns those of the CAs that can give orders.
    pub fn authorities(&self) -> Vec<Authority> {
        self.0.iter().filter_map(Authority::of).collect()
    }
}

impl Denial {
    /// Makes a denial with a new id.
    ///
    /// # Errors
    ///
    /// Fails if the system has no random numbers.
    pub fn new(denied: Denied, key: Option<Fingerprint>) -> Result<Self, ErrorStack> {
        let id = Id(draft::random_serial()?);
        Ok(Self { id, denied, key })
    }

    /// Returns the entries of a deny-list that this denial stands for.
    pub fn entries(&self) -> impl Iterator<Item = Fingerprint> + use<> {
        let entry = match &self.denied {
            Denied::Node(node) => Fingerprint::of_node(node),
            Denied::Key(hash) | Denied::Token(hash) => *hash,
            Denied::Joins(token) => token.of_joins(),
        };
        [entry].into_iter().chain(self.key)
    }
}

impl Issuer {
    /// Returns this CA as the signer of orders, unless it cannot be one.
    pub fn authority(&self) -> Option<Authority> {
        Authority::of(self.certificate())
    }

    /// Signs an order.
    ///
    /// # Errors
    ///
    /// Fails if BoringSSL fails.
    pub fn sign_order(&self, action: Action) -> Result<Signed, ErrorStack> {
        let key = self.private_key();
        let order = Order {
            cluster: self.cluster().clone(),
            signer: Fingerprint(sha256(&[&key.public_key_to_der()?])),
            action,
        };
        let payload = order.encode();

        let mut signer = match key.id() {
            KeyKind::ED25519 => Signer::new_without_digest(key)?,
            _ => Signer::new(digest_for(key), key)?,
        };
        let signature = signer.sign_oneshot_to_vec(&[ORDER_CONTEXT, &payload].concat())?;
        Ok(Signed { payload, signature })
    }

    /// Returns the action that adds `successor`.
    pub(crate) fn adding(&self, successor: &Self) -> Result<Action, Box<dyn std::error::Error>> {
        let own = self.certificate();
        let new = successor.certificate();
        let (not_before, not_after) = validity_of(new)?;
        let draft = Draft {
            serial: draft::random_serial()?,
            issuer: own.subject_name(),
            issuer_key_id: own.subject_key_id().map(|id| id.as_slice()),
            subject: new.subject_name(),
            key_info: &new.public_key()?.public_key_to_der()?,
            not_before,
            not_after,
            role: HolderKind::Authority {
                domain: &format!("{}.{NAME_SUFFIX}", self.cluster()),
                key_id: new.subject_key_id().map(|id| id.as_slice()),
            },
        };
        let link = draft.sign(self.private_key())?;

        // A link that does not hold would strand the absent nodes, and nobody would notice in time.
        let probe = successor.first_identity(&"probe".parse()?, not_before)?;
        let links = std::slice::from_ref(&link);
        longest_chain(std::slice::from_ref(own), &probe.chain()[0], links, None)
            .map_err(|why| format!("the old CA cannot vouch for the new one: {why}"))?;
        Ok(Action::Add {
            ca: new.to_der()?,
            link: link.to_der()?,
        })
    }
}

/// Returns whether `certificate` is a link for the key of `ca`.
pub(super) fn is_link_for(ca: &X509, certificate: &X509) -> bool {
    !is_root(certificate) && is_self_issued(certificate) && has_same_key(ca, certificate)
}

/// How orders change the CAs that a node trusts.
#[derive(Debug, Clone, Default)]
pub struct Succession {
    added: Vec<X509>,
    links: Vec<X509>,
    retired: BTreeSet<Fingerprint>,
}

impl Succession {
    pub(crate) fn add(&mut self, ca: &Authority, link: &[u8]) {
        self.added.push(ca.certificate.clone());
        let link = X509::from_der(link).ok();
        clear_errors();
        self.links
            .extend(link.filter(|link| is_link_for(&ca.certificate, link)));
    }

    pub(crate) fn retire(&mut self, key: Fingerprint) {
        self.retired.insert(key);
    }

    fn is_retired(&self, ca: &X509) -> bool {
        marks::ids(ca).is_some_and(|ids| self.retired.contains(&ids.key))
    }
}

impl Identity {
    /// Returns this identity with the trust that `succession` makes of its own CAs.
    ///
    /// A node that still has a certificate of a retired CA keeps that CA. Its peers refuse it, but
    /// it can start, and can be given a new certificate.
    #[doc(hidden)]
    pub fn under(&self, succession: &Succession) -> Self {
        let mut authority = self.anchors().0;
        append_missing(&mut authority, &succession.added);
        let mut retired: Vec<X509> = authority
            .extract_if(.., |ca| succession.is_retired(ca))
            .collect();

        // The newest links come first, in case the chain has no room for all.
        let mut chain = self.chain().to_vec();
        let links: Vec<X509> = succession.links.iter().rev().cloned().collect();
        append_missing(&mut chain, &links);
        chain.truncate(MAX_PEM_CERTIFICATES);

        let leads_to = |cas: &[X509]| longest_chain(cas, &chain[0], &chain[1..], None).is_ok();
        if !retired.is_empty()
            && !leads_to(&authority)
            && let Some(own) = retired
                .iter()
                .rposition(|ca| leads_to(std::slice::from_ref(ca)))
        {
            authority.push(retired.remove(own));
        }
        self.with_ordered_trust(chain, authority, ca_ids(&retired))
    }

    /// Returns the entries of a deny-list that would deny this node.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Fingerprint> {
        self.leaf().entries()
    }

    /// Returns the entries of a deny-list that would deny a CA on which this identity depends.
    pub(crate) fn entries_of_cas(&self) -> BTreeSet<Fingerprint> {
        let mut entries = BTreeSet::new();
        for ca in self.presented()[1..].iter().chain(self.authority()) {
            if !is_of_a_node(ca) {
                entries.extend(marks::aliases(ca));
                entries.extend(fingerprints(&ca.to_der().unwrap_or_default()));
            }
        }
        entries
    }
}
