//! Tests which trusted certificates may sign others. A CA may, and a node may not.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes run against the real clock; tests panic, in their helpers too"
)]

use std::time::SystemTime;

use nodosum::{
    Identity, Node, Profile, ca::CertificateAuthority, unversioned::trust::Certificates,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};

use kit::{
    nodes::{Lab, full_mesh},
    wait::TIMEOUT,
};

/// A certificate with its key.
type Holder = CertifiedIssuer<'static, KeyPair>;

/// Describes a certificate without basic constraints and key usage.
fn plain(subject: &str, names: Vec<String>) -> CertificateParams {
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.push(DnType::CommonName, subject);
    params
}

fn of_node(node: &str) -> CertificateParams {
    plain(node, vec![format!("{node}.signers.nodosum")])
}

fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

fn self_signed(params: CertificateParams) -> Holder {
    Holder::self_signed(params, new_key()).unwrap()
}

fn signed_by(signer: &Holder, params: CertificateParams) -> Holder {
    Holder::signed_by(params, new_key(), signer).unwrap()
}

fn identity(own: &Holder, trusted: &[&Holder]) -> Identity {
    let trusted: String = trusted.iter().map(|it| it.pem()).collect();
    let key = own.key().serialize_pem();
    Identity::from_pem(own.pem().as_bytes(), key.as_bytes(), trusted.as_bytes()).unwrap()
}

fn start(identity: Identity) -> Node {
    let builder = Node::builder(identity).profile(Profile::Local);
    builder.start().unwrap()
}

fn why_untrusted(identity: &Identity) -> String {
    identity.check(SystemTime::now()).unwrap_err().to_string()
}

#[test]
fn hosts_that_trust_each_other_connect_but_admit_no_name_that_one_of_them_has_signed() {
    let a = self_signed(of_node("a"));
    let b = self_signed(of_node("b"));
    let hosts = [&a, &b].map(|own| start(identity(own, &[&a, &b])));
    let seed = [hosts[0].quic_addr().to_string()];
    hosts[1].join_cluster(&seed, TIMEOUT).unwrap();
    full_mesh(&hosts, TIMEOUT);

    // The guest can start only because it trusts its own certificate.
    let guest = signed_by(&b, of_node("guest"));
    let guest = start(identity(&guest, &[&guest, &a]));

    let error = guest.join_cluster(&seed, TIMEOUT).unwrap_err().to_string();
    assert!(error.contains("unknown certificate authority"), "{error}");
    assert_eq!(hosts[0].members().len(), 2);
}

#[test]
fn a_certificate_that_comes_with_a_record_is_refused_if_a_node_has_signed_it() {
    let a = self_signed(of_node("a"));
    let b = self_signed(of_node("b"));
    let guest = signed_by(&b, of_node("guest"));
    let mut certificates = Certificates::new(&identity(&a, &[&a, &b]));

    let now = SystemTime::now();
    certificates.insert_claimed(b.der(), now).unwrap();
    let error = certificates.insert_claimed(guest.der(), now).unwrap_err();
    assert!(error.contains("its issuer is a node"), "{error}");
}

#[test]
fn an_issuer_renews_no_certificate_that_a_node_has_signed() {
    let lab = Lab::new("signers");
    let b = self_signed(of_node("b"));
    let trusted = lab.authority.certificate_pem() + &b.pem();
    let issuer = CertificateAuthority::from_pem(&trusted, &lab.authority.key_pem()).unwrap();
    let renew = |own: &Holder| {
        let request = identity(own, &[own]).renewal_request().unwrap();
        issuer.answer(&request.to_bytes())
    };

    renew(&b).unwrap();
    let refusal = renew(&signed_by(&b, of_node("guest"))).unwrap_err();
    assert_eq!(refusal.as_str(), "untrusted");
}

#[test]
fn a_node_whose_certificate_another_node_has_signed_is_told_so() {
    let b = self_signed(of_node("b"));
    let guest = signed_by(&b, of_node("guest"));
    let error = why_untrusted(&identity(&guest, &[&b]));
    assert!(error.contains("its issuer is a node"), "{error}");

    // The trusted certificate has the issuer's name, but another key.
    let error = why_untrusted(&identity(&self_signed(of_node("b")), &[&b]));
    assert!(error.contains("issuer is missing"), "{error}");
}

#[test]
fn a_trusted_certificate_signs_nothing_unless_it_says_that_it_is_a_ca() {
    for is_ca in [IsCa::NoCa, IsCa::ExplicitNoCa] {
        let mut params = plain("ca", vec!["signers.nodosum".to_owned()]);
        params.is_ca = is_ca;
        let ca = self_signed(params);

        let error = why_untrusted(&identity(&signed_by(&ca, of_node("a")), &[&ca]));
        assert!(error.contains("lacks CA:TRUE"), "{error}");
    }
}

#[test]
fn a_ca_whose_key_usage_forbids_signing_is_named_as_the_cause() {
    let mut params = plain("ca", Vec::new());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let ca = self_signed(params);

    let error = why_untrusted(&identity(&signed_by(&ca, of_node("a")), &[&ca]));
    assert!(error.contains("lacks keyCertSign"), "{error}");
}
