//! The rules for a chain that BoringSSL leaves out, and that OpenSSL has at its security level 2.
//!
//! BoringSSL takes signatures with SHA-1 and RSA keys of 512 bits, although others can forge both.
//! And it reads hardly any extension of a trusted certificate.

use boring::{nid::Nid, pkey::Id, x509::X509Ref};

use super::leaf::{has_unknown_critical_extension, may_be_anchor, path_length, serves_both_ends};

const MIN_RSA_BITS: u32 = 2_048;

/// What is wrong with a certificate of a chain, and what its owner must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// Others can make a second certificate with the same hash.
    #[error("is signed with SHA-1 or MD5; sign it again with SHA-256")]
    Digest,
    /// BoringSSL reports a wrong signature and parameters that it does not take in the same way.
    #[error(
        "has an RSA-PSS signature that is wrong, or uses SHA-1 or another length of salt; sign it again with SHA-256 and a salt of 32 bytes"
    )]
    Pss,
    /// Others can factor the CA's key.
    #[error("has an RSA key of fewer than 2,048 bits; replace that CA")]
    ShortKey,
    /// The trusted certificate is not meant to sign.
    #[error("lacks CA:TRUE; make it again with that basic constraint")]
    NoCa,
    /// The trusted CA is not meant for nodes.
    #[error(
        "has an extended key usage without serverAuth or clientAuth; make it again with both, or trust the CAs below it"
    )]
    Purpose,
    /// The trusted CA is not meant to sign so many CAs.
    #[error(
        "allows fewer CAs below it; make it again with a greater path length, or trust the CAs below it"
    )]
    PathLength,
    /// The trusted certificate has a limit that nodes cannot apply.
    #[error(
        "has a critical extension that nodes do not know; make it again without that extension"
    )]
    CriticalExtension,
}

/// Checks the hash function with which `certificate` is signed.
pub(super) fn check_digest(certificate: &X509Ref) -> Result<(), Flaw> {
    let algorithms = algorithm(certificate).signature_algorithms();
    match algorithms.map(|it| it.digest) {
        Some(Nid::SHA1 | Nid::MD5 | Nid::MD4) => Err(Flaw::Digest),
        Some(_) | None => Ok(()),
    }
}

pub(super) fn is_signed_with_pss(certificate: &X509Ref) -> bool {
    algorithm(certificate) == Nid::RSASSAPSS
}

fn algorithm(certificate: &X509Ref) -> Nid {
    certificate.signature_algorithm().object().nid()
}

/// Checks the key with which `ca` signs. BoringSSL itself verifies no signature of DSA, or of a
/// curve that is weaker than RSA-2048.
pub(super) fn check_key(ca: &X509Ref) -> Result<(), Flaw> {
    let is_short = ca
        .public_key()
        .is_ok_and(|key| matches!(key.id(), Id::RSA | Id::RSAPSS) && key.bits() < MIN_RSA_BITS);
    if is_short {
        return Err(Flaw::ShortKey);
    }
    Ok(())
}

/// Checks that nodes understand all limits of a trusted certificate.
pub(super) fn check_extensions(trusted: &X509Ref) -> Result<(), Flaw> {
    if has_unknown_critical_extension(trusted) {
        return Err(Flaw::CriticalExtension);
    }
    Ok(())
}

/// Checks that the first trusted CA of a chain may sign it, with so many further CAs `below` it.
pub(super) fn check_anchor(ca: &X509Ref, below: usize) -> Result<(), Flaw> {
    check_key(ca)?;
    check_extensions(ca)?;
    if !may_be_anchor(ca) {
        return Err(Flaw::NoCa);
    }
    if !ca.to_der().is_ok_and(|der| serves_both_ends(&der).is_ok()) {
        return Err(Flaw::Purpose);
    }
    if path_length(ca).is_some_and(|most| below > most) {
        return Err(Flaw::PathLength);
    }
    Ok(())
}
