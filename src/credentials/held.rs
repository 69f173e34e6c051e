//! What a node holds: its identity, and for an issuer the CA.
//!
//! The node's trust limits its issuer. It signs only with a CA that the node trusts, and accepts
//! proofs only of such CAs. So removing a CA from the trusted ones is enough to end it, whatever
//! the issuer's directory still contains.

use std::{collections::BTreeSet, time::SystemTime};

use crate::{
    error::IdentityError,
    names::{CaId, Fingerprint},
    observe::certificates::{CaExpiry, CertificateSource, IssuerRefusal},
    trust::{Identity, Issuer, Setback},
};

/// The identity of a node, and what follows from it for the node's CA.
#[derive(Debug, Clone)]
pub struct Credentials {
    identity: Identity,
    /// The CA as the operator has given it.
    configured: Option<Issuer>,
    role: Issuance,
    chain: Vec<CaId>,
    trusted: Vec<CaId>,
    ca_expiry: Option<CaExpiry>,
}

#[derive(Debug, Clone)]
enum Issuance {
    Member,
    Issuer {
        issuer: Issuer,
        /// True if the node's certificate is of this CA, and tells the members that the node is an
        /// issuer.
        is_announced: bool,
        leftover: Option<Leftover>,
    },
    Idle(Idle),
}

/// Why a node that has a CA issues nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Idle {
    /// The node would refuse its own certificates.
    #[error("the node issues nothing, because it does not trust its CA {0}")]
    Untrusted(CaId),
    /// An issuer signs its own certificate, which would undo what the operator has just given it.
    #[error(
        "the node issues nothing, because its own certificate is of another CA than its CA {0}"
    )]
    OtherCertificate(CaId),
    /// No node would accept its certificates.
    #[error("the node issues nothing, because its CA {0} has expired")]
    Expired(CaId),
}

/// A CA in an issuer's directory that its node does not trust. It has no effect now. But an issuer
/// that has lost its other files trusts all CAs of that directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the issuer's directory still has the CA {0}, which the node does not trust")]
pub struct Leftover(pub CaId);

/// What a node must do before it can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Nothing, or nothing that an issuer could do for it.
    Ready,
    /// It is an issuer, and signs itself a new certificate.
    SignOwn,
    /// It asks for a renewal until an issuer answers.
    AwaitRenewal,
    /// It knows of no issuer, and asks once, because one may have come to the cluster.
    TryRenewal,
}

impl Credentials {
    /// Combines an identity with the CA that the operator has given to the node, if any.
    ///
    /// # Errors
    ///
    /// [`IdentityError::OtherCluster`] if the CA belongs to another cluster.
    pub fn new(
        identity: Identity,
        configured: Option<Issuer>,
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        let role = match &configured {
            Some(issuer) if issuer.cluster() != identity.cluster() => {
                return Err(IdentityError::OtherCluster {
                    what: "CA",
                    found: issuer.cluster().to_string(),
                    expected: identity.cluster().to_string(),
                });
            }
            Some(issuer) => role_of(&identity, issuer, now),
            None => Issuance::Member,
        };

        let (chain, ca_expiry) = identity.cas_above(now);
        Ok(Self {
            trusted: identity.trusted().ids(),
            identity,
            configured,
            role,
            chain,
            ca_expiry,
        })
    }

    /// Returns these credentials with another identity.
    ///
    /// # Errors
    ///
    /// The same as for [`new`](Self::new).
    pub fn with_identity(
        &self,
        identity: Identity,
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        Self::new(identity, self.configured.clone(), now)
    }

    /// Returns these credentials with the certificate of `renewed`. The operator may have changed
    /// the trusted CAs or the key while the node was asking, so the result is checked again.
    ///
    /// # Errors
    ///
    /// [`Setback::Unusable`] if the certificate does not fit any more.
    pub fn with_renewed(&self, renewed: &Identity, now: SystemTime) -> Result<Self, Setback> {
        self.identity
            .with_certificate_of(renewed)
            .and_then(|identity| identity.check(now).map(|()| identity))
            .and_then(|identity| self.with_identity(identity, now))
            .map_err(|error| Setback::Unusable(error.to_string()))
    }

    /// Returns the identity.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the CA as the operator has given it.
    pub fn configured(&self) -> Option<&Issuer> {
        self.configured.as_ref()
    }

    /// Returns the issuer, if the node may sign.
    pub fn issuer(&self) -> Option<&Issuer> {
        match &self.role {
            Issuance::Issuer { issuer, .. } => Some(issuer),
            Issuance::Member | Issuance::Idle(_) => None,
        }
    }

    /// Returns why the node issues nothing, although it has a CA.
    pub fn idle(&self) -> Option<Idle> {
        match self.role {
            Issuance::Idle(idle) => Some(idle),
            Issuance::Member | Issuance::Issuer { .. } => None,
        }
    }

    /// Returns a CA that the operator should take out of the issuer's directory.
    pub fn leftover(&self) -> Option<Leftover> {
        match self.role {
            Issuance::Issuer { leftover, .. } => leftover,
            Issuance::Member | Issuance::Idle(_) => None,
        }
    }

    /// Returns the CA with which the node signs.
    pub fn signs_with(&self) -> Option<CaId> {
        self.issuer().map(Issuer::id)
    }

    /// Returns the CAs above the certificate.
    pub fn chain(&self) -> &[CaId] {
        &self.chain
    }

    /// Returns the CAs that the node trusts.
    pub fn trusted(&self) -> &[CaId] {
        &self.trusted
    }

    /// Returns when the first of the CAs above the certificate expires.
    pub fn ca_expiry(&self) -> Option<CaExpiry> {
        self.ca_expiry
    }

    /// Returns whether the certificate must be replaced, however long it is still valid.
    pub(super) fn is_unfit(&self, now: SystemTime) -> bool {
        match self.role {
            // An issuer whose clock was ahead has signed itself a certificate that is not valid
            // yet.
            Issuance::Issuer { is_announced, .. } => {
                !is_announced || !self.identity.is_current(now)
            }
            // A former issuer must lose its mark, or the members would go on counting on it.
            Issuance::Member | Issuance::Idle(_) => {
                self.identity.has_issuer_mark() || self.identity.is_postdated(now)
            }
        }
    }

    /// Returns what the node must do before it can start. `has_met_issuers` tells whether its
    /// roster has any.
    pub fn step(&self, has_met_issuers: bool, now: SystemTime) -> Step {
        if self.issuer().is_some() && self.is_unfit(now) {
            return Step::SignOwn;
        }

        if now < self.identity.not_after() && !self.identity.is_postdated(now) {
            return Step::Ready;
        }
        if self.identity.is_hand_made_guest() {
            return Step::Ready;
        }
        if has_met_issuers || self.identity.source() == CertificateSource::Issuer {
            return Step::AwaitRenewal;
        }
        Step::TryRenewal
    }

    /// Returns the issuer's identity with a new certificate.
    ///
    /// # Errors
    ///
    /// [`Setback`] if the node is no issuer or is denied, or if the CA has expired or would gain it
    /// no time.
    pub fn sign_own(
        &self,
        denied: &BTreeSet<Fingerprint>,
        now: SystemTime,
    ) -> Result<Identity, Setback> {
        let issuer = self
            .issuer()
            .ok_or(Setback::Refused(IssuerRefusal::NoIssuer))?;
        if !self.is_unfit(now) && self.identity.not_after() == issuer.not_after() {
            return Err(Setback::Refused(IssuerRefusal::CaExpiring));
        }

        let grant = issuer
            .approve_own(&self.identity, denied, now)
            .and_then(|approval| issuer.issue(&approval, denied, now))
            .map_err(Setback::Refused)?;
        self.identity
            .with_issued(&grant.chain)
            .and_then(|identity| identity.check(now).map(|()| identity))
            .map_err(|error| Setback::Unusable(error.to_string()))
    }
}

fn role_of(identity: &Identity, configured: &Issuer, now: SystemTime) -> Issuance {
    let Some(issuer) = configured.within_trust_of(identity) else {
        return Issuance::Idle(Idle::Untrusted(configured.id()));
    };

    // Without a usable certificate, the node cannot be a member either. Its attempt to sign one
    // then names the cause.
    if now >= issuer.not_after() && identity.check(now).is_ok() {
        return Issuance::Idle(Idle::Expired(configured.id()));
    }

    let has_mark = identity.has_issuer_mark();
    if !has_mark && !configured.accepts(&identity.chain()[0]) {
        return Issuance::Idle(Idle::OtherCertificate(configured.id()));
    }
    Issuance::Issuer {
        is_announced: has_mark && issuer.has_signed(identity),
        leftover: configured.missing_in(&issuer, identity).map(Leftover),
        issuer,
    }
}
