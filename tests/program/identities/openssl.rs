//! Chains and CAs that `openssl` makes. Nodes refuse the chains that it refuses, and it accepts the
//! certificates that nodes write.

use std::{path::PathBuf, process::Command};

use nodosum::{Enrollment, Ready, unversioned::trust::Certificates};

use super::*;
use kit::wait::TIMEOUT;

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const PSS: &str = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
const CA: &str = "basicConstraints=critical,CA:TRUE\nsubjectKeyIdentifier=hash\n";
const ONLY_SHOP: &str = "nameConstraints=critical,permitted;DNS:shop.nodosum\n";

/// How a certificate is made.
#[derive(Clone)]
struct Spec {
    /// The argument of `-newkey`.
    key: &'static str,
    /// The flags with which its issuer signs it.
    signature: String,
    /// Without any, the certificate has version 1.
    extensions: String,
}

impl Spec {
    fn ca() -> Self {
        Self {
            key: P256,
            signature: String::new(),
            extensions: CA.to_owned(),
        }
    }

    fn node(name: &str) -> Self {
        Self::ca().only(&format!("subjectAltName=DNS:{name}.shop.nodosum"))
    }

    fn key(self, key: &'static str) -> Self {
        Self { key, ..self }
    }

    fn signed(self, flags: &str) -> Self {
        let signature = flags.to_owned();
        Self { signature, ..self }
    }

    fn only(self, extensions: &str) -> Self {
        let extensions = extensions.to_owned();
        Self { extensions, ..self }
    }

    fn and(mut self, extension: &str) -> Self {
        self.extensions += extension;
        self
    }
}

struct Openssl {
    program: PathBuf,
    site: Site,
}

impl Openssl {
    fn find(test: &str) -> Option<Self> {
        Some(Self {
            program: kit::tools::find("openssl")?,
            site: Site::new(crate::PROGRAM, test),
        })
    }

    fn run(&self, line: &str) -> Output {
        let mut command = Command::new(&self.program);
        command.args(words(line)).current_dir(self.site.path(""));
        command.output().unwrap()
    }

    /// Writes `NAME.key` and `NAME.pem`. The certificate is self-signed if `signer` is `name`.
    fn make(&self, name: &str, signer: &str, spec: &Spec) -> String {
        let key = spec.key;
        let request = format!("req -newkey {key} -nodes -subj /CN={name} -keyout {name}.key");
        exited(0, &self.run(&format!("{request} -out csr")));

        let mut line = format!("x509 -req -in csr -out {name}.pem ");
        if signer == name {
            line += &format!("-days 99 -signkey {name}.key ");
        } else {
            line += &format!("-days 9 -CA {signer}.pem -CAkey {signer}.key -CAcreateserial ");
        }
        if !spec.extensions.is_empty() {
            write(&self.site, "extensions", &spec.extensions);
            line += "-extfile extensions ";
        }
        exited(0, &self.run(&(line + &spec.signature)));
        read(&self.site, &format!("{name}.pem"))
    }

    /// Makes a chain from a root to a node, and puts it into the directory `n1`. That node trusts
    /// the first `trusted` certificates.
    fn install(&self, chain: &[Spec], trusted: usize) {
        let mut made = Vec::new();
        for (index, spec) in chain.iter().enumerate() {
            let signer = format!("c{}", index.saturating_sub(1));
            made.push(self.make(&format!("c{index}"), &signer, spec));
        }

        let site = &self.site;
        let key = read(site, &format!("c{}.key", chain.len() - 1));
        write(site, "n1/node.key", key);
        write(site, "n1/ca.pem", made[..trusted].concat());
        let shown: String = made.into_iter().skip(1).rev().collect();
        write(site, "n1/node.pem", shown);
    }

    fn accepts(&self, dir: &str) -> bool {
        ["sslserver", "sslclient"].iter().all(|purpose| {
            let line = format!(
                "verify -auth_level 2 -partial_chain -purpose {purpose} \
                 -CAfile {dir}/ca.pem -untrusted {dir}/node.pem {dir}/node.pem"
            );
            self.run(&line).status.success()
        })
    }

    fn identity(&self, name: &str, trusted: &str) -> Identity {
        let [pem, key] = ["pem", "key"].map(|kind| read(&self.site, &format!("{name}.{kind}")));
        Identity::from_pem(pem.as_bytes(), key.as_bytes(), trusted.as_bytes()).unwrap()
    }
}

fn rsa() -> Spec {
    Spec::ca().key("rsa:2048")
}

fn n1() -> Spec {
    Spec::node("n1")
}

#[test]
fn config_check_names_the_flaw_of_each_chain_that_openssl_refuses() {
    let Some(openssl) = Openssl::find("flawed-chains") else {
        return;
    };
    let site = &openssl.site;
    write(site, "n1.toml", "tls_dir = 'n1'\n");
    let ca = Spec::ca;
    let sha1 = "SHA-1 or MD5; sign it again";
    let short = "fewer than 2,048 bits; replace that CA";
    let no_ca = "lacks CA:TRUE; make it again";
    let no_room = "basicConstraints=CA:TRUE,pathlen:0";

    for (chain, flaw) in [
        (vec![ca(), n1().signed("-sha1")], sha1),
        (vec![rsa(), n1().signed("-sha1")], sha1),
        (vec![rsa(), n1().signed("-md5")], sha1),
        (vec![ca(), ca().signed("-sha1"), n1()], sha1),
        (
            vec![rsa(), n1().signed(&format!("-sha1 {PSS}"))],
            "RSA-PSS signature",
        ),
        (vec![ca().key("rsa:512"), n1()], short),
        (vec![ca().key("rsa:1024"), n1().signed(PSS)], short),
        (vec![ca().key("rsa:1024"), ca(), n1()], short),
        (vec![ca(), ca().key("rsa:1024"), n1()], short),
        (vec![ca().only("basicConstraints=CA:FALSE"), n1()], no_ca),
        (vec![ca().only("subjectKeyIdentifier=hash"), n1()], no_ca),
        (vec![ca().only(no_room), ca(), n1()], "greater path length"),
        (
            vec![ca().and("extendedKeyUsage=serverAuth"), n1()],
            "extended key usage",
        ),
        (
            vec![ca().and("1.3.6.1.4.1.32473.1=critical,DER:0500"), n1()],
            "critical extension",
        ),
    ] {
        openssl.install(&chain, 1);
        assert!(!openssl.accepts("n1"), "{flaw}");
        let said = exited(5, &run(site, "config check n1.toml"));
        assert!(said.contains(flaw), "{flaw}: {said}");
        assert!(said.contains("meet the requirements"), "{said}");
    }
}

#[test]
fn a_ca_with_another_kind_of_weak_key_signs_nothing() {
    let Some(openssl) = Openssl::find("weak-keys") else {
        return;
    };
    exited(0, &openssl.run("dsaparam -out dsa 1024"));

    for key in [
        "ec -pkeyopt ec_paramgen_curve:prime192v1",
        "dsa:dsa",
        "rsa-pss -pkeyopt rsa_keygen_bits:1024",
    ] {
        openssl.install(&[Spec::ca().key(key), n1()], 1);
        assert!(!openssl.accepts("n1"), "{key}");
        let said = refusal(&openssl.site, "--tls-dir n1");
        assert!(said.contains("does not lead to the given CA"), "{said}");
    }
}

#[test]
fn chains_that_only_look_old_or_unusual_are_accepted_without_a_warning() {
    let Some(openssl) = Openssl::find("sound-chains") else {
        return;
    };
    let site = &openssl.site;
    write(site, "n1.toml", "tls_dir = 'n1'\n");
    let ca = Spec::ca;
    let room = |cas: u8| ca().only(&format!("basicConstraints=CA:TRUE,pathlen:{cas}"));

    for (what, chain, trusted) in [
        ("RSA-2048", vec![rsa(), n1()], 1),
        ("PSS", vec![rsa(), n1().signed(PSS)], 1),
        ("a root's own SHA-1", vec![ca().signed("-sha1"), n1()], 1),
        (
            "SHA-1 on a trusted CA",
            vec![ca(), ca().signed("-sha1"), n1()],
            2,
        ),
        ("a root of version 1", vec![ca().only(""), n1()], 1),
        (
            "keyCertSign alone",
            vec![ca().only("keyUsage=keyCertSign"), n1()],
            1,
        ),
        ("room for one CA", vec![room(1), ca(), n1()], 1),
        ("a limit above a trusted CA", vec![room(0), ca(), n1()], 2),
        (
            "both purposes",
            vec![ca().and("extendedKeyUsage=serverAuth,clientAuth"), n1()],
            1,
        ),
        (
            "critical policies",
            vec![ca().and("certificatePolicies=critical,1.2.3"), n1()],
            1,
        ),
        (
            "a critical Netscape type",
            vec![ca().and("nsCertType=critical,sslCA"), n1()],
            1,
        ),
    ] {
        openssl.install(&chain, trusted);
        assert!(openssl.accepts("n1"), "{what}");
        let said = exited(0, &run(site, "config check n1.toml"));
        assert!(!said.contains("refuses"), "{what}: {said}");
    }
}

#[test]
fn a_certificate_with_sha1_opens_no_connection_signs_no_record_and_is_not_renewed() {
    let Some(openssl) = Openssl::find("sha1-peer") else {
        return;
    };
    let trusted = openssl.make("shop", "shop", &Spec::ca().and(ONLY_SHOP));
    let ca = CertificateAuthority::from_pem(&trusted, &read(&openssl.site, "shop.key")).unwrap();
    let member = member(&ca, "member").start().unwrap();

    for (name, digest, is_admitted) in [("weak", "-sha1", false), ("sound", "-sha256", true)] {
        // The peer trusts its own certificate, so that it starts with either.
        let own = openssl.make(name, "shop", &Spec::node(name).signed(digest));
        let identity = openssl.identity(name, &(own + &trusted));

        let mut table = Certificates::new(&member.identity());
        let claimed = table.insert_claimed(identity.certificate_der(), SystemTime::now());
        assert_eq!(claimed.is_ok(), is_admitted, "{claimed:?}");

        let renewed = ca.answer(&identity.renewal_request().unwrap().to_bytes());
        assert_eq!(renewed.is_ok(), is_admitted);

        let peer = nodosum::Node::builder(identity).start().unwrap();
        match peer.join_cluster(&[member.quic_addr().to_string()], TIMEOUT) {
            Ok(_) => assert!(is_admitted),
            Err(error) => {
                assert!(!is_admitted, "{error}");
                assert!(error.to_string().contains("unsafe chain"), "{error}");
            }
        }
    }
}

#[test]
fn config_check_warns_of_a_trusted_ca_whose_nodes_would_be_refused() {
    let Some(openssl) = Openssl::find("weak-second-ca") else {
        return;
    };
    let site = &openssl.site;
    write(site, "n1.toml", "tls_dir = 'n1'\n");
    openssl.install(&[Spec::ca(), n1()], 1);
    let weak = openssl.make("old", "old", &Spec::ca().key("rsa:1024"));
    write(site, "n1/ca.pem", read(site, "n1/ca.pem") + &weak);

    let said = exited(0, &run(site, "config check n1.toml"));
    assert!(said.contains("fewer than 2,048 bits"), "{said}");
}

#[test]
fn config_check_refuses_a_token_whose_chain_the_members_would_refuse() {
    let Some(openssl) = Openssl::find("weak-token") else {
        return;
    };
    let site = &openssl.site;
    let root = openssl.make("root", "root", &Spec::ca());
    let pem = openssl.make("shop", "root", &Spec::ca().and(ONLY_SHOP).signed("-sha1"));
    let ca = CertificateAuthority::from_pem(&pem, &read(site, "shop.key")).unwrap();
    write(site, "token", token_of(&ca).expose());
    write(site, "new/ca.pem", root);
    write(site, "new.toml", "tls_dir = 'new'\ntoken_file = 'token'\n");

    let said = exited(5, &run(site, "config check new.toml"));
    assert!(said.contains("SHA-1"), "{said}");
}

#[test]
fn cas_with_every_kind_of_key_certify_by_hand_and_as_issuers() {
    let Some(openssl) = Openssl::find("kinds-of-keys") else {
        return;
    };
    let site = &openssl.site;
    let root = openssl.make("root", "root", &Spec::ca());

    for (key, signer) in [
        (P256, "root"),
        ("ec -pkeyopt ec_paramgen_curve:P-384", "root"),
        ("ec -pkeyopt ec_paramgen_curve:P-521", "shop"),
        ("rsa:2048", "shop"),
        ("ed25519", "shop"),
    ] {
        let pem = openssl.make("shop", signer, &Spec::ca().and(ONLY_SHOP).key(key));
        let ca = CertificateAuthority::from_pem(&pem, &read(site, "shop.key")).unwrap();
        let by_hand = ca.issue(&id("n1"), DAY).unwrap().certificate_pem;

        let issuer = member(&ca, "issuer").issuer(&ca).start().unwrap();
        let seed = issuer.quic_addr().to_string();
        let _ = fs::remove_dir_all(site.path("web"));
        let enrollment = Enrollment::new(token_of(&ca)).seeds([&seed]);
        let identity = enrollment.dir(site.path("web")).identity(TIMEOUT).unwrap();
        let web = nodosum::Node::builder(identity).seed(seed).start().unwrap();
        web.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();

        let anchor = if signer == "root" { &root } else { &pem };
        for chain in [by_hand + &pem, read(site, "web/node.pem")] {
            write(site, "made/ca.pem", anchor);
            write(site, "made/node.pem", chain);
            assert!(openssl.accepts("made"), "{key}");
        }
    }
}

#[test]
fn a_new_ca_and_its_certificates_pass_the_strict_checks_of_openssl() {
    let Some(openssl) = Openssl::find("strict") else {
        return;
    };
    done(&openssl.site, "tls cert create --ca ca --node n1 --out n1");
    let line = "verify -x509_strict -check_ss_sig -CAfile ca/ca.pem n1/node.pem";
    exited(0, &openssl.run(line));
}
