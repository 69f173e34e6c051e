//! `nodosum tls inspect` shows the certificates in a file, as text or as JSON.

use std::{fs::File, path::Path, time::Duration};

use jiff::Timestamp;
use nodosum::{
    ClusterName, Fingerprint, NodeId,
    unversioned::{
        json, text_file,
        trust::{fingerprint, grants_of, identity::IdentityFiles, ids_of, pem, split_name},
    },
};
use serde::Serialize;
use x509_parser::{
    certificate::X509Certificate,
    extensions::GeneralName,
    oid_registry::{
        OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
    },
    pem::Pem,
    time::ASN1Time,
    x509::SubjectPublicKeyInfo,
};

use crate::{
    args::TextOrJson,
    print::{Exit, Failure, clean, duration, join, plural, print},
};

/// The maximum size of a PEM file in bytes. This size is enough for hundreds of certificates.
const MAX_PEM_BYTES: u64 = 1024 * 1024;

#[derive(Serialize)]
struct Inspection {
    schema: u32,
    file: String,
    certificates: Vec<Certificate>,
}

#[derive(Debug, Serialize)]
struct Certificate {
    subject: String,
    /// `None` if the certificate does not belong to a node, like `cluster`.
    node: Option<NodeId>,
    cluster: Option<ClusterName>,
    names: Vec<String>,
    /// `None` unless this is a guest certificate.
    grants: Option<Vec<String>>,
    issuer: String,
    not_before: String,
    not_after: String,
    /// Negative if the certificate has expired.
    remaining_seconds: i64,
    valid_now: bool,
    ca: bool,
    /// The domains in which a CA can issue certificates, such as `prod.nodosum`.
    permitted_names: Vec<String>,
    key_type: String,
    fingerprint_sha256: String,
    key_sha256: Option<String>,
    /// The id of a CA itself.
    ca_id: Option<String>,
    /// The id of the CA that has signed the certificate.
    signed_by: Option<String>,
}

pub(crate) fn run(path: &Path, output: TextOrJson) -> Result<Exit, Failure> {
    let files = IdentityFiles::in_dir(path);
    let file = if !path.is_dir() {
        path.to_owned()
    } else if files.certificate.exists() {
        files.certificate
    } else {
        // The directory of a CA has no `node.pem`.
        files.authority
    };

    let shown = file.display();
    let text = File::open(&file)
        .and_then(|file| text_file::read_bytes(file, MAX_PEM_BYTES))
        .map_err(|error| Failure::configuration(format!("cannot read {shown}: {error}")))?;
    let certificates = pem::normalize(&text)
        .and_then(|text| certificates(&text, Timestamp::now()))
        .map_err(|why| Failure::configuration(format!("{shown}: {why}")))?;

    print(&match output {
        TextOrJson::Text => join(certificates.iter().map(page), "\n"),
        TextOrJson::Json => json::line(&Inspection {
            schema: json::SCHEMA,
            file: shown.to_string(),
            certificates,
        }),
    })
}

/// Returns a description of each certificate in a PEM file. Skips all other sections, such as keys.
fn certificates(text: &str, now: Timestamp) -> Result<Vec<Certificate>, String> {
    let mut views = Vec::new();
    let mut others = Vec::new();
    for section in Pem::iter_from_buffer(text.as_bytes()) {
        let section = section.map_err(|error| format!("not PEM: {error}"))?;
        if section.label != "CERTIFICATE" {
            others.push(section.label);
            continue;
        }
        let certificate = section
            .parse_x509()
            .map_err(|error| format!("not a certificate: {error}"))?;
        views.push(describe(&certificate, &section.contents, now)?);
    }

    if !views.is_empty() {
        return Ok(views);
    }
    match others.first() {
        Some(label) => Err(format!("has no certificate, but: {}", clean(label))),
        None => Err(
            "has no certificate in PEM; 'openssl x509 -inform der' converts one in DER".to_owned(),
        ),
    }
}

fn describe(
    certificate: &X509Certificate<'_>,
    der: &[u8],
    now: Timestamp,
) -> Result<Certificate, String> {
    let not_before = timestamp(certificate.validity().not_before)?;
    let not_after = timestamp(certificate.validity().not_after)?;

    let names: Vec<_> = certificate
        .subject_alternative_name()
        .map_err(|error| format!("alternative names: {error}"))?
        .iter()
        .flat_map(|names| &names.value.general_names)
        .map(general_name)
        .collect();
    let permitted_names = certificate
        .name_constraints()
        .map_err(|error| format!("name constraints: {error}"))?
        .and_then(|names| names.value.permitted_subtrees.as_ref())
        .into_iter()
        .flatten()
        .map(|tree| general_name(&tree.base))
        .collect();
    let nodes: Vec<_> = names
        .iter()
        .filter_map(|name| split_name(name.as_bytes()))
        .collect();
    let (node, cluster) = match nodes.as_slice() {
        [only] if !certificate.is_ca() => Some(only.clone()).unzip(),
        _ => (None, None),
    };

    let grants = match node {
        Some(_) => grants_of(der).map_err(|why| format!("the certificate {why}"))?,
        None => None,
    };

    let ids = ids_of(der);
    let ca_id = match ids {
        Some(ids) if certificate.is_ca() => Some(ids.own.to_string()),
        Some(_) | None => None,
    };

    Ok(Certificate {
        subject: certificate.subject().to_string(),
        node,
        cluster,
        names,
        grants: grants.map(|grants| grants.iter().map(str::to_owned).collect()),
        issuer: certificate.issuer().to_string(),
        not_before: not_before.to_string(),
        not_after: not_after.to_string(),
        remaining_seconds: not_after.as_second() - now.as_second(),
        valid_now: (not_before..=not_after).contains(&now),
        ca: certificate.is_ca(),
        permitted_names,
        key_type: key_type(certificate.public_key()),
        fingerprint_sha256: Fingerprint(fingerprint(der)).to_string(),
        key_sha256: ids.map(|ids| ids.key.to_string()),
        ca_id,
        signed_by: ids.and_then(|ids| ids.signer).map(|ca| ca.to_string()),
    })
}

fn timestamp(time: ASN1Time) -> Result<Timestamp, String> {
    Timestamp::from_second(time.timestamp()).map_err(|error| format!("time of validity: {error}"))
}

fn general_name(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::DNSName(name) => (*name).to_owned(),
        other => other.to_string(),
    }
}

fn key_type(key: &SubjectPublicKeyInfo<'_>) -> String {
    let algorithm = &key.algorithm.algorithm;
    if *algorithm == OID_SIG_ED25519 {
        return "Ed25519".to_owned();
    }
    if *algorithm == OID_PKCS1_RSAENCRYPTION {
        return "RSA".to_owned();
    }
    if *algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY {
        return algorithm.to_string();
    }

    let curve = key
        .algorithm
        .parameters
        .as_ref()
        .and_then(|curve| curve.as_oid().ok());
    match curve {
        Some(curve) if curve == OID_EC_P256 => "ECDSA P-256".to_owned(),
        Some(curve) => format!("ECDSA {curve}"),
        None => "ECDSA".to_owned(),
    }
}

fn page(view: &Certificate) -> String {
    let validity = if view.valid_now {
        format!("{} left", lasting(view.remaining_seconds))
    } else if view.remaining_seconds < 0 {
        format!("expired {} ago", lasting(-view.remaining_seconds))
    } else {
        "not valid yet".to_owned()
    };
    let not_after = format!("{} ({validity})", view.not_after);

    let (kind, label, names) = if view.ca {
        ("CA", "may issue for", &view.permitted_names)
    } else {
        ("leaf", "names", &view.names)
    };
    let names = if names.is_empty() && view.ca {
        "any name, unless it or a CA above it excludes that".to_owned()
    } else if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    };

    // A root is taken out of ca.pem instead.
    let entry = match &view.key_sha256 {
        Some(key) if !view.ca || view.signed_by != view.ca_id => Some(format!("key {key}")),
        Some(_) | None => None,
    };

    let role = view.grants.as_ref().map(|grants| match grants.as_slice() {
        [] => "guest, with nothing".to_owned(),
        grants => format!("guest, with {}", grants.join(",")),
    });

    let lines = [
        ("subject", Some(view.subject.as_str())),
        ("node", view.node.as_ref().map(NodeId::as_str)),
        ("cluster", view.cluster.as_ref().map(ClusterName::as_str)),
        ("kind", Some(kind)),
        ("role", role.as_deref()),
        ("CA id", view.ca_id.as_deref()),
        (label, Some(&names)),
        ("issuer", Some(&view.issuer)),
        ("signed by CA", view.signed_by.as_deref()),
        ("not before", Some(&view.not_before)),
        ("not after", Some(&not_after)),
        ("key", Some(&view.key_type)),
        ("to deny it", entry.as_deref()),
        ("sha-256", Some(&view.fingerprint_sha256)),
    ];
    lines
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name:<15}{}\n", clean(value?))))
        .collect()
}

/// Formats a duration. If the duration is one day or longer, the text contains only whole days.
/// People plan the validity of certificates in days.
fn lasting(seconds: i64) -> String {
    match seconds / 86_400 {
        0 => duration(Duration::from_secs(seconds.unsigned_abs())),
        days => plural(days, "day"),
    }
}

#[cfg(test)]
mod tests {
    use nodosum::ca::CertificateAuthority;

    use super::*;

    fn day(days: u64) -> Duration {
        Duration::from_secs(days * 86_400)
    }

    #[test]
    fn an_authority_and_its_leaf_are_described_as_what_they_are() {
        let cluster: ClusterName = "prod".parse().unwrap();
        let authority = CertificateAuthority::new(&cluster, day(100)).unwrap();
        let issued = authority.issue(&"n1".parse().unwrap(), day(90)).unwrap();
        let both = format!(
            "{}{}{}",
            issued.key_pem,
            issued.certificate_pem,
            authority.certificate_pem()
        );
        let views = certificates(&both, Timestamp::now()).unwrap();
        let [leaf, ca] = views.as_slice() else {
            panic!("{views:?}")
        };
        assert_eq!(leaf.node, "n1".parse().ok());
        assert_eq!(leaf.cluster, Some(cluster));
        assert_eq!(leaf.names, ["n1.prod.nodosum"]);
        assert!(leaf.valid_now && !leaf.ca);
        assert!(leaf.remaining_seconds > 89 * 86_400);
        assert_eq!(leaf.key_type, "ECDSA P-256");
        assert_eq!(leaf.fingerprint_sha256.len(), 64);
        assert!(ca.ca && ca.node.is_none());
        assert_eq!(ca.permitted_names, ["prod.nodosum"]);
        assert!(page(leaf).contains("days left)"), "{}", page(leaf));
        assert!(
            page(ca).contains("may issue for  prod.nodosum"),
            "{}",
            page(ca)
        );
    }

    #[test]
    fn a_file_without_a_certificate_says_what_it_has_instead() {
        let cluster: ClusterName = "prod".parse().unwrap();
        let key = CertificateAuthority::new(&cluster, day(1))
            .unwrap()
            .key_pem();
        assert_eq!(
            certificates(&key, Timestamp::now()).unwrap_err(),
            "has no certificate, but: PRIVATE KEY"
        );
        assert_eq!(
            certificates("", Timestamp::now()).unwrap_err(),
            "has no certificate in PEM; 'openssl x509 -inform der' converts one in DER"
        );
        let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert!(certificates(broken, Timestamp::now()).is_err());
    }

    #[test]
    fn an_expired_certificate_says_since_when() {
        let cluster: ClusterName = "prod".parse().unwrap();
        let pem = CertificateAuthority::new(&cluster, day(10))
            .unwrap()
            .certificate_pem();
        let later = Timestamp::now() + jiff::SignedDuration::from_hours(24 * 13);
        let views = certificates(&pem, later).unwrap();
        assert!(!views[0].valid_now);
        assert!(
            page(&views[0]).contains("(expired 3 days ago)"),
            "{}",
            page(&views[0])
        );
    }
}
