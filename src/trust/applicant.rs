//! The side that asks for a certificate: it makes the request, and judges each reply.
//!
//! Issuers differ in their clocks, and while the CA is replaced, in their CAs. So an applicant
//! checks a new certificate as its peers will, and takes a bad one as a reason to ask elsewhere.

use std::time::SystemTime;

use boring::pkey::{PKey, Private};

use super::{
    Bundle, DenyList, Identity, JoinToken, Proof,
    bundle::ca_id,
    chain::append_missing,
    identity::Home,
    is_denied, keys,
    load::{MAX_PEM_CERTIFICATES, unusable_key},
    proof::parse_chain,
};
use crate::{
    error::IdentityError,
    grants::Grants,
    names::{ClusterName, NodeId},
    observe::certificates::IssuerRefusal,
    wire::enrollment::{Grant, Reply, Request},
};

/// Why an attempt has brought no certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Setback {
    /// An issuer has refused, or a member on the way to one.
    #[error("{0}")]
    Refused(IssuerRefusal),
    /// The issuer takes the token for expired or not yet valid, and this host does not.
    #[error("the issuer refuses the dates of the token; compare its clock with this host's")]
    Clocks,
    /// The issuer's certificate fails the checks here.
    #[error(
        "the issuer's certificate is unusable; compare its clock and its CA with this host's: {0}"
    )]
    Unusable(String),
    /// The node could not ask, or could not install the certificate.
    #[error("{0}")]
    Failed(String),
}

impl Setback {
    /// Returns the refusal, if asking again cannot help until a person acts.
    pub fn final_refusal(&self) -> Option<IssuerRefusal> {
        match self {
            Self::Refused(refusal) if refusal.is_final() => Some(*refusal),
            Self::Refused(_) | Self::Clocks | Self::Unusable(_) | Self::Failed(_) => None,
        }
    }
}

/// One request for a certificate, which can go to any number of members.
pub struct Applicant {
    proof: Proof,
    request: Request,
    purpose: Purpose,
    denied: DenyList,
}

enum Purpose {
    Join(Newcomer),
    Renew(Identity),
}

struct Newcomer {
    key: PKey<Private>,
    cluster: ClusterName,
    grants: Option<Grants>,
    token_expires_at: SystemTime,
    /// False if the operator has named the trusted CAs.
    trusts_token: bool,
}

impl Applicant {
    /// Returns the refusal, if asking the members again cannot help until a person acts.
    ///
    /// A member that has passed a renewal on trusts the applicant's CA. If no issuer does, the one
    /// for that CA may be down.
    pub fn final_refusal(&self, setback: &Setback) -> Option<IssuerRefusal> {
        match (setback.final_refusal()?, &self.purpose) {
            (IssuerRefusal::Untrusted, Purpose::Renew(_)) => None,
            (refusal, _) => Some(refusal),
        }
    }

    /// Makes a key, and the request to certify it. The new node trusts `trusted`, or else the CAs
    /// in the token.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Untrusted`] if the token's chain is unsafe. [`IdentityError::Malformed`] if
    /// BoringSSL fails.
    pub fn join(
        token: &JoinToken,
        trusted: Option<&Bundle>,
        name: Option<&NodeId>,
    ) -> Result<Self, IdentityError> {
        let key = keys::generate().map_err(unusable_key)?;
        Self::with_token(token, key, trusted, name)
    }

    /// Makes the request to certify the key of `held` with the role and the grants of `token`. The
    /// node goes on trusting the same CAs.
    pub(crate) fn rejoin(
        token: &JoinToken,
        held: &Identity,
        name: Option<&NodeId>,
    ) -> Result<Self, IdentityError> {
        let key = held.private_key().clone();
        Self::with_token(token, key, Some(&held.trusted()), name)
    }

    fn with_token(
        token: &JoinToken,
        key: PKey<Private>,
        trusted: Option<&Bundle>,
        name: Option<&NodeId>,
    ) -> Result<Self, IdentityError> {
        let mut proof = token.proof().clone();
        if let Some(trusted) = trusted {
            proof.authority.clone_from(&trusted.0);
        }
        proof.check_flaws("the token".to_owned())?;

        Ok(Self {
            request: proof.request(&key, name).map_err(unusable_key)?,
            proof,
            purpose: Purpose::Join(Newcomer {
                key,
                cluster: token.cluster().clone(),
                grants: token.grants().cloned(),
                token_expires_at: token.expires(),
                trusts_token: trusted.is_none(),
            }),
            denied: DenyList::default(),
        })
    }

    /// Makes the request for a new certificate with the name and the key of `identity`.
    ///
    /// # Errors
    ///
    /// The same as for [`join`](Self::join).
    pub fn renew(identity: &Identity) -> Result<Self, IdentityError> {
        let proof = identity.proof();
        proof.check_flaws(identity.certificate_name())?;
        Ok(Self {
            proof,
            request: identity.renewal_request()?,
            purpose: Purpose::Renew(identity.clone()),
            denied: DenyList::default(),
        })
    }

    /// Keeps the applicant from asking the members on this deny-list, and from taking a certificate
    /// that the list refuses. A member without the list may pass the request on to a denied issuer.
    pub(crate) fn avoiding(self, denied: DenyList) -> Self {
        Self { denied, ..self }
    }

    /// Returns true if the applicant must not ask the member that has shown this chain.
    pub(crate) fn avoids(&self, chain: &[&[u8]]) -> bool {
        chain.iter().any(|der| is_denied(der, &self.denied))
    }

    /// Returns the request.
    pub fn request(&self) -> &Request {
        &self.request
    }

    /// Returns the CAs that the applicant trusts while it asks.
    pub fn trusted(&self) -> Bundle {
        Bundle(self.proof.authority.clone())
    }

    pub(crate) fn proof(&self) -> &Proof {
        &self.proof
    }

    /// Returns the identity that a reply gives.
    ///
    /// # Errors
    ///
    /// [`Setback`] for a refusal, and for a certificate that is unusable at `now`.
    pub fn accept(&self, reply: Reply, now: SystemTime) -> Result<Identity, Setback> {
        let identity = match (reply, &self.purpose) {
            (Ok(grant), Purpose::Join(newcomer)) => self.first_identity(&grant, newcomer),
            (Ok(grant), Purpose::Renew(identity)) => identity.with_issued(&grant.chain),
            (Err(IssuerRefusal::Expired), Purpose::Join(newcomer))
                if now < newcomer.token_expires_at =>
            {
                return Err(Setback::Clocks);
            }
            (Err(refusal), _) => return Err(Setback::Refused(refusal)),
        };

        identity
            .and_then(|identity| {
                identity.check(now)?;
                identity.check_not_denied(&self.denied)?;
                Ok(identity)
            })
            .map_err(|error| Setback::Unusable(error.to_string()))
    }

    fn first_identity(
        &self,
        grant: &Grant,
        newcomer: &Newcomer,
    ) -> Result<Identity, IdentityError> {
        let mut chain = parse_chain(&grant.chain)?;
        append_missing(&mut chain, &self.proof.chain[1..]);
        chain.truncate(MAX_PEM_CERTIFICATES);

        // A token outlives the removal of a CA. The issuer's list can only take CAs away, so a
        // member that forges it on the way gains nothing.
        let mut authority = self.proof.authority.clone();
        if newcomer.trusts_token && !grant.trusted.is_empty() {
            authority.retain(|ca| ca_id(ca).is_some_and(|id| grant.trusted.contains(&id)));
        }

        let identity = Identity::from_parts(chain, newcomer.key.clone(), authority, Home::Nowhere)?;
        if *identity.cluster() != newcomer.cluster {
            return Err(IdentityError::OtherCluster {
                what: "token",
                found: newcomer.cluster.to_string(),
                expected: identity.cluster().to_string(),
            });
        }
        // A member on the way could answer with an earlier certificate of the same key.
        if identity.grants() != newcomer.grants.as_ref() {
            let why = "has another role or other grants than the token";
            return Err(IdentityError::Name(why.into()));
        }
        Ok(identity)
    }
}
