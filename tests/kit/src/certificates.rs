//! Issues certificates that the library itself would not issue.

use nodosum::ca::CertificateAuthority;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose, SanType,
};

pub fn p256_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

/// Returns a certificate for `node` and its key, both in PEM. `change` can make the certificate
/// wrong.
pub fn issue(
    authority: &CertificateAuthority,
    node: &str,
    change: impl FnOnce(&mut CertificateParams),
) -> (String, String) {
    let ca_key = KeyPair::from_pem(&authority.key_pem()).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&authority.certificate_pem(), ca_key).unwrap();

    let mut params = CertificateParams::default();
    params.subject_alt_names = names(&[&format!("{node}.{}.nodosum", authority.cluster())]);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.use_authority_key_identifier_extension = true;
    change(&mut params);

    let key = p256_key();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    (certificate.pem(), key.serialize_pem())
}

/// Returns these DNS names as subject alternative names.
pub fn names(names: &[&str]) -> Vec<SanType> {
    names
        .iter()
        .map(|&name| SanType::DnsName(name.try_into().unwrap()))
        .collect()
}
