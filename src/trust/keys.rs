//! Makes and converts the ECDSA P-256 keys of nodes and join tokens.

use boring::{
    ec::{EcGroup, EcKey},
    error::ErrorStack,
    hash::MessageDigest,
    nid::Nid,
    pkey::{HasPublic, PKey, Private},
    sign::{Signer, Verifier},
};

use super::{chain::clear_errors, wipe};

/// The bytes of an ECPrivateKey (RFC 5915 §3) before and after the scalar.
const BEFORE_SCALAR: &[u8] = &[0x30, 0x31, 0x02, 0x01, 0x01, 0x04, 0x20];
const AFTER_SCALAR: &[u8] = &[
    0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07,
];

pub(crate) fn generate() -> Result<PKey<Private>, ErrorStack> {
    let curve = EcGroup::from_curve_name(Nid::X9_62_PRIME256V1)?;
    PKey::from_ec_key(EcKey::generate(&curve)?)
}

/// Returns the key with this scalar, or `None` if the scalar is zero or not below the order of the
/// curve.
pub(super) fn from_scalar(scalar: &[u8; 32]) -> Option<PKey<Private>> {
    let mut der = [BEFORE_SCALAR, scalar, AFTER_SCALAR].concat();
    let key = EcKey::private_key_from_der(&der).and_then(PKey::from_ec_key);
    wipe(&mut der);
    key.ok()
}

pub(super) fn scalar(key: &PKey<Private>) -> Result<Vec<u8>, ErrorStack> {
    key.ec_key()?.private_key().to_vec_padded(32)
}

pub(super) fn sign(key: &PKey<Private>, bytes: &[u8]) -> Result<Vec<u8>, ErrorStack> {
    Signer::new(MessageDigest::sha256(), key)?.sign_oneshot_to_vec(bytes)
}

/// Returns whether `key` is a P-256 key, and has made this signature.
pub(super) fn has_signed(key: &PKey<impl HasPublic>, bytes: &[u8], signature: &[u8]) -> bool {
    let is_p256 = key
        .ec_key()
        .is_ok_and(|key| key.group().curve_name() == Some(Nid::X9_62_PRIME256V1));
    let is_valid = is_p256
        && Verifier::new(MessageDigest::sha256(), key)
            .and_then(|mut verifier| verifier.verify_oneshot(signature, bytes))
            .unwrap_or(false);
    clear_errors();
    is_valid
}
