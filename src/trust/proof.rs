//! What a node shows to get a certificate, and the request that it signs with that.

use std::time::SystemTime;

use boring::{
    error::ErrorStack,
    pkey::{PKey, Private},
    ssl::SslContextBuilder,
    x509::X509,
};

use super::{
    Identity,
    chain::{longest_chain, verify_handshake},
    keys,
    load::{Malformed, unusable_key},
    sha256,
};
use crate::{error::IdentityError, names::NodeId, wire::enrollment::Request};

/// A certificate with its key, and the CAs that its holder trusts. The certificate is a node's,
/// valid or expired, or a join token's.
#[derive(Clone)]
pub(crate) struct Proof {
    /// The certificate, followed by any intermediate ones.
    pub(super) chain: Vec<X509>,
    pub(super) key: PKey<Private>,
    pub(super) authority: Vec<X509>,
}

impl Proof {
    /// Returns the request to certify `key`. With `name`, the issuer refuses to give another name.
    pub(super) fn request(
        &self,
        key: &PKey<Private>,
        name: Option<&NodeId>,
    ) -> Result<Request, ErrorStack> {
        let mut request = Request {
            proof: self.chain[0].to_der()?,
            key_info: key.public_key_to_der()?,
            name: name.map(NodeId::to_string).unwrap_or_default(),
            ..Request::default()
        };
        let signed = signed_bytes(&request);
        request.proof_signature = keys::sign(&self.key, &signed)?;
        request.key_signature = keys::sign(key, &signed)?;
        Ok(request)
    }

    /// Checks that members will not refuse the chain for a flaw, whatever its dates are. They may
    /// trust other CAs than the holder, so a missing chain is no error.
    pub(super) fn check_flaws(&self, name: String) -> Result<(), IdentityError> {
        match longest_chain(&self.authority, &self.chain[0], &self.chain[1..], None) {
            Err(error) if error.is_flaw() => {
                let why = error.to_string();
                Err(IdentityError::Untrusted { name, why })
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns the day and the time at which the certificate expires, for people.
    pub(crate) fn expiry_in_words(&self) -> String {
        self.chain[0].not_after().to_string()
    }

    /// Makes a TLS client show this proof, and trust only servers of its CAs that are valid at
    /// `now`.
    pub(crate) fn configure(
        &self,
        tls: &mut SslContextBuilder,
        now: SystemTime,
    ) -> Result<(), ErrorStack> {
        let authority = self.authority.clone();
        tls.set_cert_verify_callback(move |context| {
            verify_handshake(context, &authority, Some(now))
        });

        tls.set_certificate(&self.chain[0])?;
        for intermediate in &self.chain[1..] {
            tls.add_extra_chain_cert(intermediate.clone())?;
        }
        tls.set_private_key(&self.key)
    }
}

impl Identity {
    pub(super) fn proof(&self) -> Proof {
        Proof {
            chain: self.chain().to_vec(),
            key: self.private_key().clone(),
            authority: self.authority().to_vec(),
        }
    }

    /// Returns the request for a new certificate with the same name and key.
    #[doc(hidden)]
    pub fn renewal_request(&self) -> Result<Request, IdentityError> {
        self.proof()
            .request(self.private_key(), Some(self.node()))
            .map_err(unusable_key)
    }

    /// Returns this identity with the certificate of `other`, which has the same name and key.
    pub(crate) fn with_certificate_of(&self, other: &Self) -> Result<Self, IdentityError> {
        self.with_chain(other.chain().to_vec())
    }

    /// Returns this identity with the certificate from an issuer's reply.
    pub(crate) fn with_issued(&self, chain: &[Vec<u8>]) -> Result<Self, IdentityError> {
        self.with_chain(parse_chain(chain)?)
    }
}

pub(super) fn parse_chain(chain: &[Vec<u8>]) -> Result<Vec<X509>, IdentityError> {
    chain
        .iter()
        .map(|der| X509::from_der(der))
        .collect::<Result<_, _>>()
        .map_err(|error| Malformed::new("certificate", error.to_string()).into_error())
}

/// Returns the bytes that both keys of a request sign.
pub(super) fn signed_bytes(request: &Request) -> Vec<u8> {
    [
        &b"nodosum certificate request v1\0"[..],
        &sha256(&[&request.proof]),
        &sha256(&[&request.key_info]),
        request.name.as_bytes(),
    ]
    .concat()
}
