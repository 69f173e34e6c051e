//! `nodosum tls inspect` shows the certificates in a file, as text or as JSON.

use std::{fs::File, path::Path, time::Duration};

use jiff::Timestamp;
use nodosum::{
    Fingerprint,
    unversioned::{json::Json, text_file, trust},
};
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
    args::DemoFormat,
    print::{Exit, Failure, clean, duration, plural, print},
};

/// The maximum size of a PEM file in bytes. This size is enough for hundreds of certificates.
const MAX_PEM_BYTES: u64 = 1024 * 1024;

pub(crate) fn run(path: &Path, output: DemoFormat) -> Result<Exit, Failure> {
    let node = path.join("node.pem");
    let file = match path.is_dir() {
        true if node.exists() => node,
        // The directory of a certificate authority has no `node.pem`.
        true => path.join("ca.pem"),
        false => path.to_owned(),
    };
    let shown = file.display();
    let text = File::open(&file).and_then(|file| text_file::read_bytes(file, MAX_PEM_BYTES));
    let text =
        text.map_err(|error| Failure::configuration(format!("cannot read {shown}: {error}")))?;
    let certificates = trust::pem::normalize(&text)
        .and_then(|text| certificates(&text, Timestamp::now()))
        .map_err(|why| Failure::configuration(format!("{shown}: {why}")))?;
    let pages = certificates.iter().map(page);
    let object = Json::object().with("schema", 1);
    let object = object.with("file", shown.to_string());
    print(&match output {
        DemoFormat::Text => pages.collect::<Vec<_>>().join("\n"),
        DemoFormat::Json => format!("{}\n", object.with_all("certificates", certificates)),
    })
}

/// Returns a JSON description of each certificate in a PEM file. Skips all other sections, such as keys.
fn certificates(text: &str, now: Timestamp) -> Result<Vec<Json>, String> {
    let mut views = Vec::new();
    let mut others = Vec::new();
    for section in Pem::iter_from_buffer(text.as_bytes()) {
        let section = section.map_err(|error| format!("not PEM: {error}"))?;
        if section.label != "CERTIFICATE" {
            others.push(section.label);
            continue;
        }
        let certificate = section.parse_x509();
        let certificate = certificate.map_err(|error| format!("not a certificate: {error}"))?;
        views.push(describe(&certificate, &section.contents, now)?);
    }
    match others.first() {
        _ if !views.is_empty() => Ok(views),
        Some(label) => Err(format!("has no certificate, but: {}", clean(label))),
        None => Err("has no certificate in PEM".to_owned()),
    }
}

/// Returns the JSON object that `tls inspect -o json` prints for a certificate.
///
/// - `node` and `cluster` are null if the certificate does not belong to a node.
/// - `remaining_seconds` is negative if the certificate has already expired.
/// - `permitted_names` are the domains in which a certificate authority can issue certificates, such as `prod.nodosum`.
fn describe(certificate: &X509Certificate<'_>, der: &[u8], now: Timestamp) -> Result<Json, String> {
    let time = |time: ASN1Time| {
        let time = Timestamp::from_second(time.timestamp());
        time.map_err(|error| format!("time of validity: {error}"))
    };
    let validity = certificate.validity();
    let (not_before, not_after) = (time(validity.not_before)?, time(validity.not_after)?);
    let names = certificate.subject_alternative_name();
    let names = names.map_err(|error| format!("alternative names: {error}"))?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let names: Vec<_> = names.map(general_name).collect();
    let permitted = certificate.name_constraints();
    let permitted = permitted.map_err(|error| format!("name constraints: {error}"))?;
    let permitted = permitted.and_then(|names| names.value.permitted_subtrees.as_ref());
    let permitted = permitted.into_iter().flatten();
    let permitted = permitted.map(|tree| general_name(&tree.base));
    let (node, cluster) = match names.as_slice() {
        [name] if !certificate.is_ca() => trust::split_name(name.as_bytes()).unzip(),
        _ => (None, None),
    };
    let remaining = not_after.as_second() - now.as_second();
    let fingerprint = Fingerprint(trust::fingerprint(der));
    Ok(Json::object()
        .with("subject", certificate.subject().to_string())
        .with("node", node.as_ref())
        .with("cluster", cluster.map(|cluster| cluster.to_string()))
        .with_all("names", names)
        .with("issuer", certificate.issuer().to_string())
        .with("not_before", not_before.to_string())
        .with("not_after", not_after.to_string())
        .with("remaining_seconds", Json::of(&remaining))
        .with("valid_now", (not_before..=not_after).contains(&now))
        .with("ca", certificate.is_ca())
        .with_all("permitted_names", permitted)
        .with("key_type", key_type(certificate.public_key()))
        .with("fingerprint_sha256", fingerprint.to_string()))
}

fn general_name(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::DNSName(name) => (*name).to_owned(),
        other => other.to_string(),
    }
}

fn key_type(key: &SubjectPublicKeyInfo<'_>) -> String {
    let algorithm = &key.algorithm.algorithm;
    let parameters = key.algorithm.parameters.as_ref();
    let curve = parameters.and_then(|curve| curve.as_oid().ok());
    match curve {
        _ if *algorithm == OID_SIG_ED25519 => "Ed25519".to_owned(),
        _ if *algorithm == OID_PKCS1_RSAENCRYPTION => "RSA".to_owned(),
        _ if *algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY => algorithm.to_string(),
        Some(curve) if curve == OID_EC_P256 => "ECDSA P-256".to_owned(),
        Some(curve) => format!("ECDSA {curve}"),
        None => "ECDSA".to_owned(),
    }
}

fn page(view: &Json) -> String {
    let remaining = view["remaining_seconds"].to().unwrap_or_default();
    let validity = match (view.holds("valid_now"), remaining) {
        (true, left) => format!("{} left", lasting(left)),
        (false, gone) if gone < 0 => format!("expired {} ago", lasting(-gone)),
        (false, _) => "not valid yet".to_owned(),
    };
    let not_after = format!("{} ({validity})", view.text("not_after"));
    let (kind, label, names) = match view.holds("ca") {
        true => ("authority", "may issue for", view.names("permitted_names")),
        false => ("leaf", "names", view.names("names")),
    };
    let names = if names.is_empty() { "none" } else { &names };
    let lines = [
        ("subject", view["subject"].as_str()),
        ("node", view["node"].as_str()),
        ("cluster", view["cluster"].as_str()),
        ("kind", Some(kind)),
        (label, Some(names)),
        ("issuer", view["issuer"].as_str()),
        ("not before", view["not_before"].as_str()),
        ("not after", Some(&not_after)),
        ("key", view["key_type"].as_str()),
        ("sha-256", view["fingerprint_sha256"].as_str()),
    ];
    let known = lines.into_iter().filter_map(|(name, value)| {
        let value = clean(value?);
        Some(format!("{name:<15}{value}\n"))
    });
    known.collect()
}

/// Formats a duration. If the duration is one day or longer, the text contains only whole days. People plan the
/// validity of certificates in days.
fn lasting(seconds: i64) -> String {
    match seconds / 86_400 {
        0 => duration(Duration::from_secs(seconds.unsigned_abs())),
        days => plural(days, "day"),
    }
}

#[cfg(test)]
mod tests {
    use nodosum::{ClusterName, ca::Authority};

    use super::*;

    fn day(days: u64) -> Duration {
        Duration::from_secs(days * 86_400)
    }

    #[test]
    fn an_authority_and_its_leaf_are_described_as_what_they_are() {
        let cluster: ClusterName = "prod".parse().unwrap();
        let authority = Authority::new(&cluster, day(100)).unwrap();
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
        assert_eq!((leaf.text("node"), leaf.text("cluster")), ("n1", "prod"));
        assert_eq!(leaf.names("names"), "n1.prod.nodosum");
        assert!(leaf.holds("valid_now") && !leaf.holds("ca"));
        assert!(leaf.number("remaining_seconds") > 89 * 86_400);
        assert_eq!(
            (leaf.text("key_type"), leaf.text("fingerprint_sha256").len()),
            ("ECDSA P-256", 64)
        );
        assert!(ca.holds("ca") && ca["node"].is_null());
        assert_eq!(ca.names("permitted_names"), "prod.nodosum");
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
        let key = Authority::new(&cluster, day(1)).unwrap().key_pem();
        assert_eq!(
            certificates(&key, Timestamp::now()).unwrap_err(),
            "has no certificate, but: PRIVATE KEY"
        );
        assert_eq!(
            certificates("", Timestamp::now()).unwrap_err(),
            "has no certificate in PEM"
        );
        let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert!(certificates(broken, Timestamp::now()).is_err());
    }

    #[test]
    fn an_expired_certificate_says_since_when() {
        let cluster: ClusterName = "prod".parse().unwrap();
        let pem = Authority::new(&cluster, day(10)).unwrap().certificate_pem();
        let later = Timestamp::now() + jiff::SignedDuration::from_hours(24 * 13);
        let views = certificates(&pem, later).unwrap();
        assert!(!views[0].holds("valid_now"));
        assert!(
            page(&views[0]).contains("(expired 3 days ago)"),
            "{}",
            page(&views[0])
        );
    }
}
