//! Stores the certificates of all known nodes. This node needs the certificates to verify
//! signatures.
//!
//! The certificate of another node arrives in one of two ways:
//!
//! - A *proven* certificate comes from its owner, in a TLS handshake. TLS has already checked who
//!   issued the certificate.
//! - A *claimed* certificate comes from a third node. This module checks who issued the
//!   certificate.
//!
//! Every certificate must name a node of this cluster.
//!
//! The table [`Certificates`] keeps at most two certificates for each node: the old and the new
//! one. After a node has renewed its certificate, data that it signed with the old key may still
//! arrive.
//!
//! If a third certificate of a node arrives, it replaces one of the two. The certificate that has
//! signed the node's newest record stays, so old certificates cannot push out the one in use. The
//! dates of the certificates cannot decide this, because an operator may roll a renewal back.
//!
//! The table always keeps this node's own certificate. The table refuses certificates on the
//! deny-list, and those whose CA this node has stopped trusting. A full table also refuses new
//! certificates. The caller can make room with [`Certificates::retain`], which removes the
//! certificates of former members.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::SystemTime,
};

use boring::x509::X509;

use super::{
    DenyList, MAX_MEMBERS,
    bundle::{ca_id, is_denied_ca},
    chain::verify_chain,
    checked::Checked,
    identity::Identity,
    intermediates::Intermediates,
    issuers::Issuers,
    leaf::{Leaf, fingerprint},
    marks::{Ids, ids_of},
};
use crate::{
    grants::Grants,
    names::{CaId, Fingerprint, NodeId},
};

/// The maximum number of certificates for one node. One of them is the current certificate. The
/// other one is the previous or the next certificate.
const MAX_PER_NODE: usize = 2;

/// The maximum number of certificates in the table. A full table holds 16 MiB of typical
/// certificates, or 64 MiB of the largest allowed ones.
const MAX_CERTIFICATES: usize = MAX_PER_NODE * MAX_MEMBERS;

/// A cache of parsed certificates. All nodes of this process share it, so only one of them has to
/// check a certificate.
static KNOWN: Checked<Leaf> = Checked::new();

/// Where a certificate came from. The variants are sorted from the least to the most important.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// A third node has passed on the certificate.
    Claimed,
    /// The node that owns the certificate has presented it to this node in a TLS handshake.
    Proven,
    /// The certificate of this node.
    Own,
}

#[derive(Debug)]
struct Stored {
    leaf: Arc<Leaf>,
    origin: Origin,
    /// The highest incarnation among the verified records that this certificate has signed.
    signed: Option<u64>,
}

/// What a guest certificate allows, and for how long.
#[derive(Debug, Clone)]
pub(crate) struct GuestTerms {
    pub(crate) grants: Grants,
    pub(crate) expires_at: SystemTime,
}

/// A table that holds a limited number of certificates. The key of each entry is a hash of the
/// certificate, the *fingerprint*.
#[derive(Debug)]
pub struct Certificates {
    pub(super) identity: Identity,
    intermediates: Intermediates,
    issuers: Issuers,
    by_fingerprint: BTreeMap<[u8; 32], Stored>,
    by_node: BTreeMap<NodeId, Vec<[u8; 32]>>,
    denied: DenyList,
    /// The certificates whose CA this node has stopped trusting. Only certificates that this node
    /// had accepted before get here, which limits the size.
    distrusted: BTreeSet<[u8; 32]>,
}

impl Certificates {
    /// Creates a table that contains only this node's own certificate.
    pub fn new(identity: &Identity) -> Self {
        let mut certificates = Self {
            identity: identity.clone(),
            intermediates: Intermediates::default(),
            issuers: Issuers::new(&[], &[]),
            by_fingerprint: BTreeMap::new(),
            by_node: BTreeMap::new(),
            denied: DenyList::default(),
            distrusted: BTreeSet::new(),
        };
        certificates.renew(identity);
        certificates
    }

    /// Adds this node's new certificate. From now on, the table trusts only the CA in `identity`.
    ///
    /// If a CA is no longer trusted, the caller must pass the stored certificates to
    /// `recheck`.
    pub fn renew(&mut self, identity: &Identity) {
        if !self.identity.trusts_all_of(identity) {
            // The added CA may be one that was removed by mistake.
            self.distrusted.clear();
        }
        self.identity = identity.clone();
        self.review_intermediates();
        // `insert` never refuses this node's own certificate.
        let _ = self.insert(Arc::clone(identity.leaf()), Origin::Own);
    }

    fn review_intermediates(&mut self) {
        let trusted = self.identity.authority();
        self.intermediates.review(trusted, &self.denied);
        self.intermediates
            .learn(self.identity.intermediates(), trusted, &self.denied);
        self.issuers = Issuers::new(self.intermediates.all(), trusted);
    }

    /// Keeps those of the certificates that are intermediate CAs below a trusted one. Returns the
    /// new ones.
    pub fn learn_intermediates(&mut self, offered: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let offered: Vec<X509> = offered
            .iter()
            .filter_map(|der| X509::from_der(der).ok())
            .collect();
        let trusted = self.identity.authority();
        let learned = self.intermediates.learn(&offered, trusted, &self.denied);
        if !learned.is_empty() {
            self.issuers = Issuers::new(self.intermediates.all(), trusted);
        }
        learned.iter().filter_map(|ca| ca.to_der().ok()).collect()
    }

    /// Returns the known intermediate CAs in DER, each after those that have signed it.
    pub fn intermediates(&self) -> Vec<Vec<u8>> {
        self.intermediates
            .all()
            .iter()
            .filter_map(|ca| ca.to_der().ok())
            .collect()
    }

    /// Returns the intermediate CAs that this node would stop trusting with a single one of its
    /// several trusted CAs, each with that one.
    pub fn anchors(&self) -> BTreeMap<CaId, CaId> {
        self.intermediates.anchors(self.identity.authority())
    }

    /// Returns an intermediate CA on the deny-list that is above a trusted CA.
    pub fn denied_above_trusted(&self, denied: &BTreeSet<Fingerprint>) -> Option<CaId> {
        let above = self.intermediates.above(self.identity.authority());
        ca_id(above.iter().find(|ca| is_denied_ca(ca, denied))?)
    }

    /// Returns whether the certificate `der` leads to a trusted CA. Ignores all dates, because an
    /// expired certificate keeps its connections.
    pub fn trusts_issuer_of(&self, der: &[u8]) -> bool {
        let Ok(leaf) = X509::from_der(der) else {
            return false;
        };
        verify_chain(
            self.identity.authority(),
            &leaf,
            self.intermediates.all(),
            None,
        )
        .is_ok()
    }

    /// Adds the certificate of a peer after a TLS handshake, in which the peer has proven its
    /// identity. Returns the certificate's fingerprint.
    ///
    /// # Errors
    ///
    /// Returns the reason if the table refuses the certificate. The table does not change in this
    /// case.
    pub fn insert_proven(&mut self, der: &[u8]) -> Result<[u8; 32], String> {
        // While a cluster forms, a third node has usually passed on the certificate before the
        // handshake. The table then only marks it as proven.
        let key = fingerprint(der);
        // The handshake can use intermediate certificates that `recheck` does not have.
        self.distrusted.remove(&key);
        if let Some(stored) = self.by_fingerprint.get_mut(&key) {
            stored.origin = Origin::Proven.max(stored.origin);
            return Ok(key);
        }
        let leaf = KNOWN.once(&[der], || parse(der).map(|(leaf, _)| leaf))?;
        self.insert(leaf, Origin::Proven)
    }

    /// Adds a certificate that another node has passed on. The CA must have issued the certificate,
    /// and the certificate must be valid at `now`. Returns the certificate's fingerprint.
    ///
    /// # Errors
    ///
    /// Returns the reason if the table refuses the certificate. The table does not change in this
    /// case.
    pub fn insert_claimed(&mut self, der: &[u8], now: SystemTime) -> Result<[u8; 32], String> {
        // Does not parse a known certificate again. Other nodes often send all certificates that
        // they know. Parsing all of them would take a tenth of the CPU time while fifty nodes form
        // a cluster.
        if let Some(known) = self.get(&fingerprint(der)) {
            check_validity(known, now)?;
            return Ok(known.fingerprint);
        }

        let leaf = KNOWN.once(&[&self.issuers.key_at(now), der], || {
            let (leaf, x509) = parse(der)?;
            if let Err(why) = verify_chain(
                self.identity.authority(),
                &x509,
                self.intermediates.all(),
                Some(now),
            ) {
                return Err(format!(
                    "certificate of {} is not trusted: {why}",
                    leaf.node
                ));
            }
            Ok(leaf)
        })?;

        check_validity(&leaf, now)?;
        // Its intermediate CA may have been denied for a while.
        self.distrusted.remove(&leaf.fingerprint);
        self.insert(leaf, Origin::Claimed)
    }

    pub(super) fn get(&self, fingerprint: &[u8; 32]) -> Option<&Leaf> {
        self.by_fingerprint
            .get(fingerprint)
            .map(|stored| &*stored.leaf)
    }

    /// Returns all certificates in DER.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<[u8]>> {
        self.by_fingerprint.values().map(|stored| &stored.leaf.der)
    }

    /// Notes that a certificate has signed a valid record with this incarnation.
    pub(super) fn note_signed(&mut self, fingerprint: &[u8; 32], incarnation: u64) {
        if let Some(stored) = self.by_fingerprint.get_mut(fingerprint) {
            stored.signed = stored.signed.max(Some(incarnation));
        }
    }

    /// Checks a certificate again that this node has accepted earlier. If no trusted CA has issued
    /// it, removes it and treats it as denied from now on.
    pub(crate) fn recheck(&mut self, der: &[u8]) {
        if self.trusts_issuer_of(der) {
            return;
        }
        let key = fingerprint(der);
        self.distrusted.insert(key);

        let Some(removed) = self.by_fingerprint.remove(&key) else {
            return;
        };
        let node = &removed.leaf.node;
        if let Some(held) = self.by_node.get_mut(node) {
            held.retain(|other| *other != key);
            if held.is_empty() {
                self.by_node.remove(node);
            }
        }
    }

    /// Returns whether [`recheck`](Self::recheck) has refused the certificate with this
    /// fingerprint.
    pub(crate) fn is_distrusted(&self, fingerprint: &[u8; 32]) -> bool {
        self.distrusted.contains(fingerprint)
    }

    /// Looks up a certificate by its fingerprint. Returns it in DER, so that the caller can pass it
    /// on.
    pub fn der(&self, fingerprint: &[u8; 32]) -> Option<&[u8]> {
        self.get(fingerprint).map(|leaf| &*leaf.der)
    }

    /// Returns the node that the certificate with this fingerprint names.
    pub(crate) fn owner(&self, fingerprint: &[u8; 32]) -> Option<&NodeId> {
        self.get(fingerprint).map(|leaf| &leaf.node)
    }

    /// Returns whether the certificate with this fingerprint says that its node is an issuer.
    pub(crate) fn is_issuer(&self, fingerprint: &[u8; 32]) -> bool {
        self.get(fingerprint).is_some_and(|leaf| leaf.is_issuer)
    }

    /// Returns whether `entries` deny the certificate `der`. Parses it only if it is not in the
    /// table.
    pub(crate) fn is_on(&self, der: &[u8], entries: &BTreeSet<Fingerprint>) -> bool {
        match self.get(&fingerprint(der)) {
            Some(leaf) => leaf.is_on(entries),
            None => super::is_denied(der, entries),
        }
    }

    /// Returns the grants of the certificate `der`, if it is a guest certificate.
    pub(crate) fn grants(&self, fingerprint: &[u8; 32], der: &[u8]) -> Option<Grants> {
        match self.get(fingerprint) {
            Some(leaf) => leaf.grants.clone(),
            None => super::grants_of(der).ok()?,
        }
    }

    /// Returns the terms of the certificate `der`, if it is a guest certificate.
    pub(crate) fn guest_terms(&self, der: &[u8]) -> Option<GuestTerms> {
        let terms_of = |leaf: &Leaf| {
            Some(GuestTerms {
                grants: leaf.grants.clone()?,
                expires_at: leaf.not_after,
            })
        };
        match self.get(&fingerprint(der)) {
            Some(leaf) => terms_of(leaf),
            None => terms_of(&Leaf::parse(der).ok()?.0),
        }
    }

    /// Returns the ids of the certificate `der`, which has this fingerprint. Parses it only if it
    /// is not in the table.
    pub(crate) fn ids(&self, fingerprint: &[u8; 32], der: &[u8]) -> Option<Ids> {
        match self.get(fingerprint) {
            Some(leaf) => Some(leaf.ids),
            None => ids_of(der),
        }
    }

    /// Returns the certificates of a node. There are at most two.
    pub(super) fn of(&self, node: &NodeId) -> impl Iterator<Item = &Leaf> {
        self.by_node
            .get(node)
            .into_iter()
            .flatten()
            .filter_map(|key| self.get(key))
    }

    /// Replaces the deny-list. Removes the denied certificates and refuses them from now on. Always
    /// keeps this node's own certificate.
    ///
    /// A certificate can have two fingerprints (see `leaf::is_denied`), and `denied` may list only
    /// one. So the result is `denied` plus the fingerprint under which each denied certificate was
    /// stored.
    pub fn deny(&mut self, denied: &DenyList) -> DenyList {
        let mut all = BTreeSet::clone(denied);
        for stored in self.by_fingerprint.values() {
            if stored.leaf.is_on(denied) {
                all.insert(Fingerprint(stored.leaf.fingerprint));
            }
        }
        self.denied = Arc::new(all);
        self.review_intermediates();

        let own = self.identity.certificate_fingerprint().0;
        self.keep(|leaf| leaf.fingerprint == own || !leaf.is_on(denied));
        Arc::clone(&self.denied)
    }

    /// Returns whether the deny-list contains this fingerprint, or this node has stopped trusting
    /// the certificate's CA.
    pub fn is_denied(&self, fingerprint: &[u8; 32]) -> bool {
        self.denied.contains(&Fingerprint(*fingerprint)) || self.is_distrusted(fingerprint)
    }

    /// Removes the certificates of every node for which `keep` returns false. Always keeps this
    /// node's own certificates.
    pub fn retain(&mut self, mut keep: impl FnMut(&NodeId) -> bool) {
        let own = self.identity.node().clone();
        self.keep(|leaf| leaf.node == own || keep(&leaf.node));
    }

    fn keep(&mut self, mut is_kept: impl FnMut(&Leaf) -> bool) {
        self.by_fingerprint
            .retain(|_, stored| is_kept(&stored.leaf));
        self.by_node.retain(|_, held| {
            held.retain(|key| self.by_fingerprint.contains_key(key));
            !held.is_empty()
        });
    }

    fn insert(&mut self, leaf: Arc<Leaf>, origin: Origin) -> Result<[u8; 32], String> {
        let fingerprint = leaf.fingerprint;
        if origin != Origin::Own {
            if leaf.is_on(&self.denied) {
                return Err(format!("certificate of {} is denied", leaf.node));
            }
            if leaf.cluster != *self.identity.cluster() {
                let named = leaf.cluster.as_str();
                return Err(format!("certificate names cluster {named:?}"));
            }
        }

        if let Some(stored) = self.by_fingerprint.get_mut(&fingerprint) {
            stored.origin = origin.max(stored.origin);
            return Ok(fingerprint);
        }

        if let Some(evicted) = self.to_evict(&leaf.node) {
            self.by_fingerprint.remove(&evicted);
        } else if self.by_fingerprint.len() >= MAX_CERTIFICATES && origin != Origin::Own {
            return Err(format!("more than {MAX_CERTIFICATES} certificates"));
        }

        let held = self.by_node.entry(leaf.node.clone()).or_default();
        held.retain(|key| self.by_fingerprint.contains_key(key));
        held.push(fingerprint);
        let stored = Stored {
            leaf,
            origin,
            signed: None,
        };
        self.by_fingerprint.insert(fingerprint, stored);
        Ok(fingerprint)
    }

    /// Returns the certificate that must make room for another one of `node`, if there is no room.
    fn to_evict(&self, node: &NodeId) -> Option<[u8; 32]> {
        let held = self.by_node.get(node)?;
        if held.len() < MAX_PER_NODE {
            return None;
        }
        let own = self.identity.certificate_fingerprint().0;
        held.iter()
            .filter(|key| **key != own)
            .filter_map(|key| self.by_fingerprint.get(key))
            .min_by_key(|stored| (stored.signed, stored.origin, stored.leaf.not_before))
            .map(|stored| stored.leaf.fingerprint)
    }
}

fn parse(der: &[u8]) -> Result<(Leaf, X509), String> {
    Leaf::parse(der).map_err(|why| format!("certificate {why}"))
}

fn check_validity(leaf: &Leaf, now: SystemTime) -> Result<(), String> {
    if now < leaf.not_before || now >= leaf.not_after {
        return Err(format!("certificate of {} is not valid now", leaf.node));
    }
    Ok(())
}

#[cfg(test)]
#[cfg(feature = "ca")]
mod tests {
    use rcgen::date_time_ymd;

    use super::*;
    use crate::{
        rng::Rng,
        trust::testing::{Authority, mutate, node, now},
    };

    /// Issues a certificate for `n2` that is valid from 1 January of `year`.
    fn issued_in(authority: &Authority, year: i32) -> Vec<u8> {
        let change = |params: &mut rcgen::CertificateParams| {
            params.not_before = date_time_ymd(year, 1, 1);
        };
        authority.issue_with(&["n2.test.nodosum"], change).der
    }

    #[test]
    fn the_own_certificate_is_always_there() {
        let identity = Authority::new().identity("n1");
        let mut certificates = Certificates::new(&identity);
        assert_eq!(
            certificates.der(&identity.certificate_fingerprint().0),
            Some(identity.certificate_der())
        );
        certificates.retain(|_| false);
        assert_eq!(
            certificates
                .get(&identity.certificate_fingerprint().0)
                .unwrap()
                .node,
            *identity.node()
        );
    }

    #[test]
    fn of_this_nodes_own_certificates_the_new_one_and_the_one_before_are_kept() {
        let authority = Authority::new();
        let lives = [(); 3].map(|()| authority.identity("n1"));
        let mut certificates = Certificates::new(&lives[0]);
        certificates.renew(&lives[1]);
        certificates.renew(&lives[1]);
        assert_eq!(certificates.by_fingerprint.len(), 2);
        certificates.renew(&lives[2]);
        let kept = lives.map(|life| {
            certificates
                .get(&life.certificate_fingerprint().0)
                .is_some()
        });
        assert_eq!(kept, [false, true, true]);
    }

    #[test]
    fn a_claimed_certificate_must_lead_to_the_authority_now() {
        let authority = Authority::new();
        let mut certificates = Certificates::new(&authority.identity("n1"));
        let der = authority.identity("n2").certificate_der().to_vec();
        let fingerprint = certificates.insert_claimed(&der, now()).unwrap();
        assert_eq!(certificates.der(&fingerprint), Some(der.as_slice()));
        let stranger = Authority::new().identity("n3");
        let refused = certificates.insert_claimed(stranger.certificate_der(), now());
        let refused = refused.unwrap_err();
        assert!(
            refused.starts_with("certificate of n3 is not trusted: "),
            "{refused}"
        );
        let late = certificates.get(&fingerprint).unwrap().not_after;
        let refused = certificates.insert_claimed(&der, late);
        assert_eq!(refused.unwrap_err(), "certificate of n2 is not valid now");
        assert_eq!(certificates.by_fingerprint.len(), 2);
    }

    #[test]
    fn certificates_of_other_clusters_and_of_nobody_stay_out() {
        let authority = Authority::unconstrained();
        let mut certificates = Certificates::new(&authority.identity("n1"));
        let foreign = authority.issue(&["n2.other.nodosum"]).der;
        let nobody = authority.issue(&["www.example.com"]).der;
        for insert in [
            |table: &mut Certificates, der: &[u8]| table.insert_proven(der),
            |table: &mut Certificates, der: &[u8]| table.insert_claimed(der, now()),
        ] {
            let refused = insert(&mut certificates, &foreign).unwrap_err();
            assert_eq!(refused, "certificate names cluster \"other\"");
            let refused = insert(&mut certificates, &nobody).unwrap_err();
            assert!(
                refused.starts_with("certificate is for \"www.example.com\""),
                "{refused}"
            );
        }
        assert_eq!(certificates.by_fingerprint.len(), 1);
    }

    #[test]
    fn a_third_certificate_is_taken_whatever_its_age_and_the_one_in_use_stays() {
        let authority = Authority::new();
        let mut certificates = Certificates::new(&authority.identity("n1"));
        let [oldest, old, in_use, newest] =
            [2_001, 2_002, 2_003, 2_004].map(|year| issued_in(&authority, year));
        let newest_key = certificates.insert_proven(&newest).unwrap();
        certificates.note_signed(&newest_key, 1);
        let in_use_key = certificates.insert_claimed(&in_use, now()).unwrap();
        certificates.note_signed(&in_use_key, 2);

        for other in [&old, &oldest, &newest] {
            let key = certificates.insert_claimed(other, now()).unwrap();
            assert!(certificates.get(&key).is_some());
            assert!(certificates.get(&in_use_key).is_some());
            assert_eq!(certificates.of(&node("n2")).count(), 2);
        }
        assert_eq!(certificates.by_fingerprint.len(), 3);
    }

    #[test]
    fn a_certificate_of_a_removed_ca_counts_as_denied_until_the_ca_returns() {
        let [old, new] = [(); 2].map(|()| Authority::new());
        let trusts_both = new.identity_that_trusts("n1", [&old, &new]);
        let mut certificates = Certificates::new(&trusts_both);
        let peers = [old.identity("n2"), new.identity("n3")];
        for peer in &peers {
            certificates.insert_proven(peer.certificate_der()).unwrap();
        }

        certificates.renew(&new.identity("n1"));
        for peer in &peers {
            certificates.recheck(peer.certificate_der());
        }
        assert!(certificates.is_denied(&peers[0].certificate_fingerprint().0));
        assert!(!certificates.is_denied(&peers[1].certificate_fingerprint().0));
        assert_eq!(certificates.of(&node("n2")).count(), 0);

        certificates.renew(&trusts_both);
        assert!(!certificates.is_denied(&peers[0].certificate_fingerprint().0));
    }

    #[test]
    fn a_full_table_refuses_new_nodes_until_others_are_dropped() {
        let authority = Authority::new();
        let mut certificates = Certificates::new(&authority.identity("n1"));
        let (two, three) = (authority.identity("n2"), authority.identity("n3"));
        certificates.insert_proven(two.certificate_der()).unwrap();
        for i in certificates.by_fingerprint.len()..MAX_CERTIFICATES {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&i.to_be_bytes());
            let other = Stored {
                leaf: Arc::clone(two.leaf()),
                origin: Origin::Claimed,
                signed: None,
            };
            certificates.by_fingerprint.insert(key, other);
        }
        let refused = certificates.insert_proven(three.certificate_der());
        assert_eq!(refused.unwrap_err(), "more than 32768 certificates");
        assert_eq!(
            certificates.insert_proven(two.certificate_der()),
            Ok(two.certificate_fingerprint().0)
        );
        certificates.retain(|name| *name != node("n2"));
        certificates.insert_proven(three.certificate_der()).unwrap();
        assert_eq!(certificates.of(&node("n2")).count(), 0);
    }

    #[test]
    fn a_denied_certificate_goes_and_does_not_return_until_it_is_allowed_again() {
        let authority = Authority::new();
        let own = authority.identity("n1");
        let mut certificates = Certificates::new(&own);
        let [stolen, renewed] = [(); 2].map(|()| authority.identity("n2"));
        certificates
            .insert_proven(stolen.certificate_der())
            .unwrap();
        certificates
            .insert_proven(renewed.certificate_der())
            .unwrap();
        // The table keeps this node's own certificate, although the deny-list contains its
        // fingerprint.
        let list = [&stolen, &own].map(|identity| identity.certificate_fingerprint());
        certificates.deny(&DenyList::new(list.into()));
        let known: Vec<_> = certificates
            .of(&node("n2"))
            .map(|leaf| &*leaf.der)
            .collect();
        assert_eq!(known, [renewed.certificate_der()]);
        assert!(certificates.get(&own.certificate_fingerprint().0).is_some());
        let refused = certificates.insert_proven(stolen.certificate_der());
        assert_eq!(refused.unwrap_err(), "certificate of n2 is denied");
        let refused = certificates.insert_claimed(stolen.certificate_der(), now());
        assert_eq!(refused.unwrap_err(), "certificate of n2 is denied");
        certificates.deny(&DenyList::default());
        assert!(certificates.insert_proven(stolen.certificate_der()).is_ok());
    }

    #[test]
    fn damaged_certificates_are_never_taken_as_claimed() {
        let authority = Authority::new();
        let mut certificates = Certificates::new(&authority.identity("n1"));
        let good = authority.identity("n2").certificate_der().to_vec();
        let mut rng = Rng::new(2);
        for _ in 0..5_000 {
            let bytes = mutate(&mut rng, &good);
            assert!(bytes == good || certificates.insert_claimed(&bytes, now()).is_err());
        }
    }

    #[test]
    fn a_passed_on_certificate_counts_again_after_the_denial_of_its_intermediate_ca_has_ended() {
        let root = Authority::new();
        let middle = root.intermediate();
        let offered = [X509::from_pem(middle.pem().as_bytes())
            .unwrap()
            .to_der()
            .unwrap()];
        let der = middle.issue(&["n2.test.nodosum"]).der;
        let mut table = Certificates::new(&root.identity("n1"));
        assert!(table.insert_claimed(&der, now()).is_err());
        assert_eq!(table.learn_intermediates(&offered), offered);
        let key = table.insert_claimed(&der, now()).unwrap();

        table.deny(&Arc::new([ids_of(&offered[0]).unwrap().key].into()));
        table.recheck(&der);
        assert!(table.learn_intermediates(&offered).is_empty());
        assert!(table.insert_claimed(&der, now()).is_err() && table.is_denied(&key));

        table.deny(&DenyList::default());
        table.learn_intermediates(&offered);
        table.insert_claimed(&der, now()).unwrap();
        assert!(!table.is_denied(&key));

        let mut foreign = Certificates::new(&Authority::new().identity("n1"));
        assert!(foreign.learn_intermediates(&offered).is_empty());
    }
}
