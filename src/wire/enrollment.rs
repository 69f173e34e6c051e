//! The request for a certificate, and an issuer's reply. Joining with a token and renewing use the
//! same two messages.

use prost::Message as _;

use crate::{
    names::CaId,
    observe::certificates::IssuerRefusal,
    wire::{
        DecodeError, decode,
        trust::{read_ids, write_ids},
    },
};

/// The maximum size of a request. Its certificate has at most 2,048 bytes.
const MAX_REQUEST_BYTES: usize = 3_072;

/// The maximum size of a reply, which has a node's certificate and a CA's.
const MAX_REPLY_BYTES: usize = 7_168;

/// The maximum number of certificates in a reply.
const MAX_CHAIN: usize = 4;

/// Asks an issuer to certify a key. It contains no secret, so any member may pass it on.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Request {
    /// The requester's certificate or that of its join token, in DER.
    #[prost(bytes = "vec", tag = "1")]
    pub proof: Vec<u8>,
    /// The SubjectPublicKeyInfo of the key to certify, in DER.
    #[prost(bytes = "vec", tag = "2")]
    pub key_info: Vec<u8>,
    /// The name that the requester expects. Empty if it accepts any.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The signature of the fields above by the key of the proof.
    #[prost(bytes = "vec", tag = "4")]
    pub proof_signature: Vec<u8>,
    /// The same signature by the key to certify.
    #[prost(bytes = "vec", tag = "5")]
    pub key_signature: Vec<u8>,
}

/// The new certificate, or why there is none.
pub type Reply = Result<Grant, IssuerRefusal>;

/// What an issuer gives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The new certificate and any intermediate ones, in DER.
    pub chain: Vec<Vec<u8>>,
    /// The CAs that the issuer's node trusts. Empty if the issuer, or the member in between, does
    /// not know this field.
    pub trusted: Vec<CaId>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReplyWire {
    #[prost(bytes = "vec", repeated, tag = "1")]
    chain: Vec<Vec<u8>>,
    #[prost(string, tag = "2")]
    refusal: String,
    #[prost(bytes = "vec", tag = "3")]
    trusted: Vec<u8>,
}

impl Request {
    /// Encodes the request.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes a request.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the bytes are malformed or too many.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode("certificate request", bytes, MAX_REQUEST_BYTES)
    }
}

/// Encodes a reply.
pub fn encode_reply(reply: Reply) -> Vec<u8> {
    let wire = match reply {
        Ok(grant) => ReplyWire {
            chain: grant.chain,
            trusted: write_ids(&grant.trusted),
            ..ReplyWire::default()
        },
        Err(refusal) => ReplyWire {
            refusal: refusal.as_str().to_owned(),
            ..ReplyWire::default()
        },
    };
    wire.encode_to_vec()
}

/// Decodes a reply.
///
/// # Errors
///
/// [`DecodeError`] if the bytes are malformed or too many, or if this version does not know the
/// refusal.
pub fn decode_reply(bytes: &[u8]) -> Result<Reply, DecodeError> {
    let wire: ReplyWire = decode("certificate reply", bytes, MAX_REPLY_BYTES)?;
    if (1..=MAX_CHAIN).contains(&wire.chain.len()) {
        return Ok(Ok(Grant {
            chain: wire.chain,
            trusted: read_ids("certificate reply", &wire.trusted)?,
        }));
    }

    IssuerRefusal::ALL
        .into_iter()
        .find(|refusal| refusal.as_str() == wire.refusal)
        .map(Err)
        .ok_or_else(|| DecodeError::field("certificate reply", "refusal"))
}
