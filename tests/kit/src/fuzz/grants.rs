//! The fuzz target for the grants of a guest certificate.

use std::{sync::LazyLock, time::Duration};

use nodosum::{Grants, ca::CertificateAuthority, unversioned::trust};
use rcgen::{DnType, ExtendedKeyUsagePurpose, KeyPair, SanType};

use super::names::{cluster, node};
use crate::certificates;

const DAY: Duration = Duration::from_secs(86_400);

static AUTHORITY: LazyLock<CertificateAuthority> =
    LazyLock::new(|| CertificateAuthority::new(&cluster(), 1_000 * DAY).unwrap());

/// Reads the lines of the input as an operator's grants, and as the URIs of a certificate. Also
/// reads the input as a certificate.
pub(super) fn parse(data: &[u8]) {
    let _ = trust::grants_of(data);

    let text = String::from_utf8_lossy(data);
    let lines: Vec<&str> = text.lines().collect();
    let of_other_ca = certify(&lines);
    if let Ok(grants) = Grants::new(&lines) {
        let issued = AUTHORITY.issue_guest(&node(0), &grants, DAY).unwrap();
        assert_eq!(read(&issued.certificate_pem), Ok(Some(grants.clone())));
        let (certificate, _) = of_other_ca.as_ref().unwrap();
        assert_eq!(read(certificate), Ok(Some(grants)));
    }

    if let Some((certificate, key)) = of_other_ca {
        check_renewal(&certificate, &key);
    }
}

/// Returns a certificate for TLS clients and its key, or `None` if a line cannot be in a URI.
fn certify(lines: &[&str]) -> Option<(String, KeyPair)> {
    let mut uris = Vec::new();
    for line in lines {
        uris.push(SanType::URI(format!("nodosum:{line}").try_into().ok()?));
    }
    let (certificate, key) = certificates::issue(&AUTHORITY, node(0).as_str(), |params| {
        params.subject_alt_names.extend(uris);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

        // Issuers renew only a guest certificate that names the token from which it stems.
        let token = "ab".repeat(32);
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationalUnitName, token);
    });
    Some((certificate, KeyPair::from_pem(&key).unwrap()))
}

fn read(pem: &str) -> Result<Option<Grants>, String> {
    let certificate = boring::x509::X509::from_pem(pem.as_bytes()).unwrap();
    trust::grants_of(&certificate.to_der().unwrap())
}

/// An issuer writes the grants anew, and must arrive at the same ones and the same name.
fn check_renewal(certificate: &str, key: &KeyPair) {
    let Ok(identity) = nodosum::Identity::from_pem(
        certificate.as_bytes(),
        key.serialize_pem().as_bytes(),
        AUTHORITY.certificate_pem().as_bytes(),
    ) else {
        return;
    };
    assert!(identity.grants().is_some(), "a client became a member");

    let request = identity.renewal_request().unwrap().to_bytes();
    // The renewal of a certificate near the largest size can be too large.
    if let Ok(grant) = AUTHORITY.answer(&request) {
        let renewed = &grant.chain[0];
        assert_eq!(
            trust::grants_of(renewed).unwrap().as_ref(),
            identity.grants()
        );
        assert_eq!(trust::certified_names(renewed).unwrap().0, node(0));
    } else {
        assert!(identity.certificate_der().len() > 1_500, "no renewal");
    }
}
