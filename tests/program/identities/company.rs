//! The certificates of a company: intermediate CAs at several sites, extended CAs, and
//! cert-manager's files.

use std::process::Command;

use nodosum::{CommandError, Fingerprint, IdentityError, Ready};
use rcgen::{
    BasicConstraints, CustomExtension, DnType, GeneralSubtree, IsCa, Issuer, NameConstraints,
    SanType,
};

use super::*;
use kit::wait::TIMEOUT;

/// A CA of the cluster `shop`, which can have any number of certificates.
pub(super) struct Ca {
    params: CertificateParams,
    key: KeyPair,
}

impl Ca {
    pub(super) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.use_authority_key_identifier_extension = true;
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("shop.nodosum".into())],
            excluded_subtrees: Vec::new(),
        });
        let key = kit::certificates::p256_key();
        Self { params, key }
    }

    pub(super) fn certificate(&self, signer: &Self, from: SystemTime, until: SystemTime) -> String {
        let mut params = self.params.clone();
        params.not_before = from.into();
        params.not_after = until.into();
        signer.sign(&params, &self.key)
    }

    fn valid_for(&self, signer: &Self, length: Duration) -> String {
        let now = SystemTime::now();
        self.certificate(signer, now - 1_000 * DAY, now + length)
    }

    fn sign(&self, params: &CertificateParams, key: &KeyPair) -> String {
        let issuer = Issuer::from_params(&self.params, &self.key);
        params.signed_by(key, &issuer).unwrap().pem()
    }

    /// Returns a certificate that outlives every CA.
    pub(super) fn node_certificate(&self, name: &str, key: &KeyPair) -> String {
        self.sign(&of_node(name), key)
    }

    /// Returns an identity with a new key.
    fn identity(&self, name: &str, intermediates: &str, trusted: &str) -> Identity {
        let key = kit::certificates::p256_key();
        let chain = self.node_certificate(name, &key) + intermediates;
        Identity::from_pem(
            chain.as_bytes(),
            key.serialize_pem().as_bytes(),
            trusted.as_bytes(),
        )
        .unwrap()
    }

    fn install(&self, site: &Site, name: &str, intermediates: &str, trusted: &str) {
        let key = kit::certificates::p256_key();
        write(site, &format!("{name}/node.key"), key.serialize_pem());
        write(
            site,
            &format!("{name}/node.pem"),
            self.node_certificate(name, &key) + intermediates,
        );
        write(site, &format!("{name}/ca.pem"), trusted);
    }

    fn install_for_issuer(&self, site: &Site, certificates: &str) {
        write(site, "issuer/ca.pem", certificates);
        write(site, "issuer/ca.key", self.key.serialize_pem());
    }
}

fn of_node(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([format!("{name}.shop.nodosum")]).unwrap();
    params.use_authority_key_identifier_extension = true;
    params
}

/// Two sites with an intermediate CA each. Their nodes trust only the root.
struct Sites {
    root: String,
    cas: [(Ca, String); 2],
}

impl Sites {
    fn new() -> Self {
        let root = Ca::new("root");
        let cas = ["east", "west"].map(Ca::new).map(|ca| {
            let pem = ca.valid_for(&root, 900 * DAY);
            (ca, pem)
        });
        let root = root.valid_for(&root, 900 * DAY);
        Self { root, cas }
    }

    fn identity(&self, site: usize, name: &str) -> Identity {
        let (ca, pem) = &self.cas[site];
        ca.identity(name, pem, &self.root)
    }

    fn builder(&self, site: usize, name: &str) -> Builder {
        nodosum::Node::builder(self.identity(site, name))
    }
}

fn joined(builder: Builder, seed: &nodosum::Node) -> nodosum::Node {
    let node = builder.seed(seed.quic_addr().to_string()).start().unwrap();
    node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    node
}

fn lists(node: &nodosum::Node, name: &str) -> bool {
    node.members()
        .iter()
        .any(|it| it.node == id(name) && it.status.is_here())
}

#[test]
fn a_renewal_below_the_intermediate_ca_of_another_site_is_accepted() {
    let sites = Sites::new();
    let east = sites.builder(0, "east").start().unwrap();
    let west = joined(sites.builder(1, "west"), &east);
    eventually("west is a member", || lists(&east, "west"));

    let renewed = sites.identity(1, "west");
    let fingerprint = renewed.certificate_fingerprint();
    west.renew_identity(renewed).unwrap();
    eventually("east accepts what the new key signs", || {
        east.members()
            .iter()
            .any(|it| it.certificate == fingerprint)
    });
}

#[test]
fn a_sync_brings_the_intermediate_ca_of_a_node_that_is_gone_and_the_state_directory_keeps_it() {
    let site = Site::new(crate::PROGRAM, "learned");
    let sites = Sites::new();
    let east = sites.builder(0, "east").start().unwrap();
    let west = joined(sites.builder(1, "west"), &east);
    eventually("west is a member", || lists(&east, "west"));
    west.shutdown(TIMEOUT);

    let _late = joined(
        sites.builder(0, "late").state_dir(site.path("state")),
        &east,
    );
    eventually("the CA of the west is saved", || {
        fs::read_to_string(site.path("state/intermediates.pem"))
            .is_ok_and(|it| it.contains(&sites.cas[1].1))
    });
}

#[test]
fn the_key_of_an_intermediate_ca_denies_its_nodes_and_those_refuse_the_list() {
    let site = Site::new(crate::PROGRAM, "denied-ca");
    let sites = Sites::new();
    let key = key_of(&site, &sites.cas[1].1);

    let east = sites.builder(0, "east").start().unwrap();
    let west = joined(sites.builder(1, "west"), &east);
    // Its file still has the CA below which it once was.
    let both = sites.cas[0].1.clone() + &sites.cas[1].1;
    let moved = sites.cas[0].0.identity("moved", &both, &sites.root);
    eventually("west is a member", || lists(&east, "west"));

    assert!(matches!(
        west.set_denied([key]),
        Err(CommandError::DeniedCa(_))
    ));
    east.set_denied([key]).unwrap();
    eventually("west is out", || {
        !lists(&east, "west") && east.peers().is_empty()
    });

    let thief = sites
        .builder(1, "thief")
        .seed(east.quic_addr().to_string())
        .start()
        .unwrap();
    eventually("a new certificate of that CA is refused", || {
        thief
            .status()
            .seeds
            .iter()
            .any(|it| it.trouble().is_some_and(|why| why.contains("denied")))
    });
    let _joined = joined(nodosum::Node::builder(moved), &east);
}

fn key_of(site: &Site, pem: &str) -> Fingerprint {
    write(site, "inspected.pem", pem);
    let entry = field(&done(site, "tls inspect inspected.pem"), "to deny it");
    field(&entry, "key").parse().unwrap()
}

#[test]
fn a_list_that_denies_a_ca_above_a_trusted_one_is_refused() {
    let site = Site::new(crate::PROGRAM, "denied-region");
    let [root, region, issuing] = ["root", "region", "issuing"].map(Ca::new);
    let region_pem = region.valid_for(&root, DAY);
    let issuing_pem = issuing.valid_for(&region, DAY);
    let trusted = root.valid_for(&root, DAY) + &issuing_pem;

    let east = nodosum::Node::builder(root.identity("east", "", &trusted));
    let east = east.start().unwrap();
    let own = issuing.identity("west", &(issuing_pem + &region_pem), &trusted);
    let _west = joined(nodosum::Node::builder(own), &east);
    eventually("west is a member", || lists(&east, "west"));

    let refused = east.set_denied([key_of(&site, &region_pem)]);
    assert!(matches!(refused, Err(CommandError::DeniedCa(_))));
    assert!(east.denied().is_empty());
}

#[test]
fn the_denial_of_a_ca_that_is_too_large_to_be_remembered_removes_its_nodes() {
    let site = Site::new(crate::PROGRAM, "denied-large");
    let [root, mut large] = ["root", "large"].map(Ca::new);
    let filler = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 32_473, 1], vec![0; 4_200]);
    large.params.custom_extensions.push(filler);
    let [trusted, large_pem] = [&root, &large].map(|ca| ca.valid_for(&root, DAY));

    let east = nodosum::Node::builder(root.identity("east", "", &trusted));
    let east = east.start().unwrap();
    let own = large.identity("west", &large_pem, &trusted);
    let _west = joined(nodosum::Node::builder(own), &east);
    eventually("west is a member", || lists(&east, "west"));

    east.set_denied([key_of(&site, &large_pem)]).unwrap();
    eventually("west is out", || {
        !lists(&east, "west") && east.peers().is_empty()
    });
}

#[test]
fn a_root_is_replaced_by_cross_signing_without_the_loss_of_a_member() {
    let site = Site::new(crate::PROGRAM, "cross-signed");
    let [old, new] = ["old", "new"].map(Ca::new);
    let old_pem = old.valid_for(&old, 400 * DAY);
    let new_pem = new.valid_for(&new, 900 * DAY);
    write(&site, "new.pem", &new_pem);

    let cas = ["n1", "n2"].map(|name| (name, Ca::new(name)));
    for (name, ca) in &cas {
        ca.install(&site, name, &ca.valid_for(&old, 400 * DAY), &old_pem);
    }
    let n1 = started(site.node("n1"));
    let n2 = started(site.node("n2").flags(&["--seed", &n1.quic]));
    n1.wait(2, 1, TIMEOUT);

    for round in 1..=3 {
        for ((name, ca), node) in cas.iter().zip([&n1, &n2]) {
            let chain = read(&site, &format!("{name}/node.pem"));
            let (file, content) = match round {
                1 => ("ca.pem", old_pem.clone() + &new_pem),
                2 => ("node.pem", chain + &ca.valid_for(&new, 900 * DAY)),
                _ => ("ca.pem", new_pem.clone()),
            };
            write(&site, &format!("{name}/{file}"), content);
            node.text(&["reload"]);
        }
        n1.text(&words(&format!("tls status --round {round} --to new.pem")));
    }

    assert!(n1.asks("n2") && n2.asks("n1"));
    for node in [&n1, &n2] {
        assert!(!has_logged(&site, node, "member removed"));
    }
}

#[test]
fn intermediate_cas_that_could_not_be_saved_are_a_problem_until_they_are() {
    let site = Site::new(crate::PROGRAM, "unsaved-cas");
    let sites = Sites::new();
    let east = sites.builder(0, "east").state_dir(site.path("state"));
    let east = east.start().unwrap();
    let is_unsaved = || {
        let problems = east.problems();
        problems.iter().any(|it| it.message.contains("cannot save"))
    };

    // No file can be created in the place of a directory.
    let obstacle = site.path("state/intermediates.pem.tmp");
    eventually("no write is under way", || {
        fs::create_dir(&obstacle).is_ok()
    });
    let _west = joined(sites.builder(1, "west"), &east);
    eventually("the node says so", is_unsaved);

    fs::remove_dir(obstacle).unwrap();
    eventually("the problem ends", || !is_unsaved());
    assert!(read(&site, "state/intermediates.pem").contains(&sites.cas[1].1));
}

#[test]
fn a_running_node_whose_certificate_has_expired_asks_a_seed_that_has_become_an_issuer() {
    let site = Site::new(crate::PROGRAM, "expired-member");
    for name in ["n1", "n2"] {
        let line = format!("tls cert create --ca ca --node {name} --out {name} --valid-for 12s");
        done(&site, &line);
    }
    let mut n1 = started(site.node("n1"));
    n1.keep_ports();
    let n2 = started(site.node("n2").flags(&["--seed", &n1.quic]));
    let is_expired = || n2.text(&["status"]).contains("has expired");
    eventually("the certificate expires", is_expired);

    n1.kill();
    n1.add_flags(&["--ca", "ca", "--renewal-grace", "1h"]);
    n1.start();
    eventually("the certificate is renewed", || !is_expired());
    n1.wait(2, 1, 2 * TIMEOUT);
}

#[test]
fn nodes_connect_although_an_expired_copy_of_each_ca_comes_first() {
    let [root, middle] = ["root", "middle"].map(Ca::new);
    let now = SystemTime::now();
    let copies =
        |ca: &Ca| ca.certificate(&root, now - 2 * DAY, now - DAY) + &ca.valid_for(&root, DAY);
    let builder =
        |name| nodosum::Node::builder(middle.identity(name, &copies(&middle), &copies(&root)));

    let first = builder("n1").start().unwrap();
    let _joined = joined(builder("n2"), &first);
}

#[test]
fn an_extended_ca_counts_in_rounds_and_for_an_issuer_only_once_the_node_has_it() {
    let site = Site::new(crate::PROGRAM, "extended");
    let ca = Ca::new("shop");
    let [old, new] = [10, 900].map(|days| ca.valid_for(&ca, days * DAY));
    ca.install(&site, "n1", "", &old);
    ca.install_for_issuer(&site, &old);
    write(&site, "new.pem", &new);
    let node = started(site.node("n1").flags(&["--ca", "issuer"]));

    let round = words("tls status --round 1 --to new.pem --timeout 2s");
    assert!(exited(4, &node.client(&round)).contains("expires earlier"));

    write(&site, "n1/ca.pem", old + &new);
    node.text(&["reload"]);
    exited(0, &node.client(&round));
    node.text(&["tls", "renew"]);
    let remaining = node.status()["certificate_remaining_seconds"]
        .as_f64()
        .unwrap();
    assert!(remaining > (80 * DAY).as_secs_f64(), "{remaining}");
}

#[test]
fn an_intermediate_ca_below_a_constrained_root_issues() {
    let site = Site::new(crate::PROGRAM, "constrained");
    let [root, ca] = ["root", "shop"].map(Ca::new);
    let pem = ca.valid_for(&root, 900 * DAY);
    ca.install(&site, "n1", &pem, &root.valid_for(&root, 900 * DAY));
    ca.install_for_issuer(&site, &pem);
    let issuer = started(site.node("n1").flags(&["--ca", "issuer"]));

    done(&site, "token create --ca issuer --node web --out token");
    let web = started(bare(
        &site,
        "web",
        &format!("--token-file token --seed {}", issuer.quic),
    ));
    web.wait(2, 1, TIMEOUT);
}

#[test]
fn an_issuer_whose_ca_has_expired_runs_as_a_member_and_says_so() {
    let site = Site::new(crate::PROGRAM, "expired-ca");
    let [old, new] = ["shop", "shop"].map(Ca::new);
    let now = SystemTime::now();
    let expired = old.certificate(&old, now - 2 * DAY, now - DAY);
    old.install_for_issuer(&site, &expired);
    new.install(
        &site,
        "n1",
        "",
        &(expired + &new.valid_for(&new, 900 * DAY)),
    );

    let node = started(site.node("n1").flags(&["--ca", "issuer"]));
    assert!(exited(1, &node.client(&["doctor"])).contains("has expired"));
    exited(
        5,
        &run(&site, "tls cert create --ca issuer --node n2 --out n2"),
    );
}

#[test]
fn a_node_whose_certificate_has_expired_becomes_an_issuer_at_a_reload() {
    let site = Site::new(crate::PROGRAM, "late-issuer");
    write(&site, "n1.toml", "");
    done(
        &site,
        "tls cert create --ca ca --node n1 --out n1 --valid-for 8s",
    );
    let node = started(site.node("n1").flags(&["--config", "n1.toml"]));
    let is_expired = || node.text(&["status"]).contains("has expired");
    eventually("the certificate expires", is_expired);
    exited(5, &node.client(&["reload"]));

    write(&site, "n1.toml", "ca = 'ca'\n");
    node.text(&["reload"]);
    eventually("the certificate is renewed", || !is_expired());
}

#[test]
fn a_further_name_is_accepted_and_does_not_evade_the_deny_list() {
    let ca = Ca::new("shop");
    let trusted = ca.valid_for(&ca, DAY);
    let key = kit::certificates::p256_key();
    let mut params = of_node("n2");
    params.subject_alt_names.insert(
        0,
        SanType::URI("spiffe://example.org/n2".try_into().unwrap()),
    );
    let own = Identity::from_pem(
        ca.sign(&params, &key).as_bytes(),
        key.serialize_pem().as_bytes(),
        trusted.as_bytes(),
    );

    let first = nodosum::Node::builder(ca.identity("n1", "", &trusted))
        .start()
        .unwrap();
    let _second = joined(nodosum::Node::builder(own.unwrap()), &first);
    eventually("n2 is a member", || lists(&first, "n2"));
    first.set_denied([Fingerprint::of_node(&id("n2"))]).unwrap();
    eventually("n2 is out", || !lists(&first, "n2"));
}

#[test]
fn certificates_that_all_name_each_other_end_the_search() {
    let [root, a, b] = ["root", "a", "b"].map(Ca::new);
    let mut circle = String::new();
    for _ in 0..7 {
        circle += &(a.valid_for(&b, DAY) + &b.valid_for(&a, DAY));
    }

    let identity = a.identity("n1", &circle, &root.valid_for(&root, DAY));
    assert!(matches!(
        identity.check(SystemTime::now()),
        Err(IdentityError::Untrusted { .. })
    ));
}

#[test]
fn the_files_of_cert_manager_are_read_and_each_wrong_default_is_named() {
    let site = Site::new(crate::PROGRAM, "cert-manager");
    site.certify("n1");
    for (ours, theirs) in [
        ("node.pem", "tls.crt"),
        ("node.key", "tls.key"),
        ("ca.pem", "ca.crt"),
    ] {
        fs::rename(site.path("n1").join(ours), site.path("n1").join(theirs)).unwrap();
    }
    Identity::from_dir(site.path("n1")).unwrap();
    started(site.node("n1"));

    let set_mode = |mode| {
        fs::set_permissions(site.path("n1/tls.key"), fs::Permissions::from_mode(mode)).unwrap()
    };
    set_mode(0o644);
    assert!(refusal(&site, "--tls-dir n1").contains("defaultMode: 0440"));
    set_mode(0o600);

    let line = "req -x509 -newkey rsa:2048 -nodes -subj /CN=n1 -keyout tls.key -out tls.crt \
                -addext subjectAltName=DNS:n1.shop.nodosum -addext basicConstraints=CA:FALSE";
    let Ok(made) = Command::new("openssl")
        .args(words(line))
        .current_dir(site.path("n1"))
        .output()
    else {
        return kit::skip("openssl is not installed");
    };
    exited(0, &made);
    let error = refusal(&site, "--tls-dir n1");
    assert!(
        error.contains("has an RSA key") && error.contains("algorithm: ECDSA"),
        "{error}"
    );
}

#[test]
fn a_ca_without_constraints_is_shown_to_issue_for_any_name() {
    let site = Site::new(crate::PROGRAM, "unconstrained");
    let mut ca = Ca::new("root");
    ca.params.name_constraints = None;
    write(&site, "root.pem", ca.valid_for(&ca, DAY));

    assert!(field(&done(&site, "tls inspect root.pem"), "may issue for").starts_with("any name"));
}
