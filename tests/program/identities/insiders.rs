//! Who belongs to the cluster starts again, or is warned in time.

use std::os::unix::fs::symlink;

use nodosum::{Enrollment, Ready};
use rcgen::{BasicConstraints, CertifiedIssuer, DnType, GeneralSubtree, IsCa, NameConstraints};

use super::*;
use kit::{ports::free_addr, wait::TIMEOUT, web};

#[test]
fn an_issuer_that_does_not_trust_its_ca_says_so_issues_nothing_and_still_starts() {
    let site = Site::new(crate::PROGRAM, "idle");
    done(&site, "tls ca create --cluster idle --out new");
    write(&site, "n1.toml", "tls_dir = 'n1'\nca = 'ca'\n");
    let mut node = started(site.node("n1").flags(&["--config", "n1.toml"]));
    node.kill();

    let both = read(&site, "new/ca.pem") + &read(&site, "ca/ca.pem");
    write(&site, "ca/ca.pem", &both);
    write(&site, "ca/ca.key", read(&site, "new/ca.key"));
    assert!(exited(5, &run(&site, "config check n1.toml")).contains("does not trust its CA"));
    node.start();
    await_logged(&site, &node, "this issuer cannot use its CA");
    assert!(exited(1, &node.client(&words("doctor --config n1.toml"))).contains("[fail] issuer"));
    assert_eq!(node.status()["issuers"], serde_json::json!([]));

    write(&site, "n1/ca.pem", &both);
    let new = field(&done(&site, "tls inspect new"), "CA id");
    eventually("it certifies itself with the new CA", || {
        node.status()["ca"] == new
    });
    done(&site, "config check n1.toml");
}

#[test]
fn an_issuer_that_was_forgotten_with_a_stolen_ca_keeps_its_new_certificate() {
    let site = Site::new(crate::PROGRAM, "forgotten");
    done(&site, "tls ca create --cluster forgotten --out new");
    done(&site, "tls cert create --ca new --node n1 --out n1");
    let certificate = read(&site, "n1/node.pem");
    let both = read(&site, "new/ca.pem") + &read(&site, "ca/ca.pem");

    for trusted in [both, read(&site, "new/ca.pem")] {
        write(&site, "n1/ca.pem", trusted);
        let node = started(site.node("n1").flags(&["--ca", "ca"]));
        let line = "tls status --round 2 --to new --timeout 1s";
        assert!(exited(4, &node.client(&words(line))).contains("n1: the node issues nothing"));
        assert_eq!(read(&site, "n1/node.pem"), certificate);
    }
}

#[test]
fn a_host_that_trusts_both_cas_joins_with_a_token_of_the_old_one() {
    let site = Site::new(crate::PROGRAM, "changing");
    done(&site, "token create --ca ca --node web --out token");
    done(&site, "tls ca create --cluster changing --out new");
    let both = read(&site, "new/ca.pem") + &read(&site, "ca/ca.pem");
    write(&site, "new/ca.pem", &both);
    let issuer = started(bare(&site, "n1", "--node n1 --ca new"));

    write(&site, "web/ca.pem", &both);
    let web = started(bare(
        &site,
        "web",
        &format!("--token-file token --seed {}", issuer.quic),
    ));
    web.wait(2, 1, TIMEOUT);
    assert_eq!(read(&site, "web/ca.pem"), both);
}

/// Returns the certificate of a company's root CA that expires at `not_after`, and two intermediate
/// CAs below it.
fn company(not_after: SystemTime) -> (String, [CertificateAuthority; 2]) {
    let params = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let mut root = params("company");
    root.not_before = (SystemTime::now() - HOUR).into();
    root.not_after = not_after.into();
    let root = CertifiedIssuer::self_signed(root, kit::certificates::p256_key()).unwrap();

    let mut own = params("shop");
    own.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("shop.nodosum".into())],
        excluded_subtrees: Vec::new(),
    });
    let cas = [(); 2].map(|()| {
        let key = kit::certificates::p256_key();
        let certificate = own.signed_by(&key, &root).unwrap().pem();
        CertificateAuthority::from_pem(&certificate, &key.serialize_pem()).unwrap()
    });
    (root.pem(), cas)
}

/// Writes the files of a node that trusts only `root`.
fn certify_below(site: &Site, name: &str, root: &str, ca: &CertificateAuthority) {
    let issued = ca.issue(&id(name), 90 * DAY).unwrap();
    let chain = issued.certificate_pem + &ca.certificate_pem();
    write(site, &format!("{name}/node.pem"), chain);
    write(site, &format!("{name}/node.key"), issued.key_pem);
    write(site, &format!("{name}/ca.pem"), root);
}

#[test]
fn a_token_of_an_intermediate_ca_works_where_members_trust_only_the_root() {
    let site = Site::new(crate::PROGRAM, "intermediate");
    let (root, [ca, _]) = company(SystemTime::now() + 1_000 * DAY);
    certify_below(&site, "n1", &root, &ca);
    let own = Identity::from_dir(site.path("n1")).unwrap();
    let issuer = nodosum::Node::builder(own).issuer(&ca).start().unwrap();

    let seed = issuer.quic_addr().to_string();
    let joined = Enrollment::new(token_of(&ca))
        .seeds([&seed])
        .identity(TIMEOUT);
    let node = nodosum::Node::builder(joined.unwrap())
        .seed(seed)
        .start()
        .unwrap();
    node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
}

#[test]
fn another_ca_below_the_same_root_does_not_count_as_the_new_one() {
    let site = Site::new(crate::PROGRAM, "siblings");
    let (root, [old, new]) = company(SystemTime::now() + 1_000 * DAY);
    let target = new.certificate_pem() + &root;
    certify_below(&site, "n1", &target, &old);
    let node = started(site.node("n1"));

    let shown = exited(
        4,
        &node.client(&words("tls status --round 3 --to n1/ca.pem --timeout 1s")),
    );
    assert!(
        shown.contains("n1: its certificate is not of the new CA"),
        "{shown}"
    );
    assert!(shown.contains("warning: every CA below"), "{shown}");
}

#[test]
fn a_root_that_expires_before_the_certificate_gets_a_warning_and_a_metric() {
    let site = Site::new(crate::PROGRAM, "root");
    let expires = SystemTime::now() + 30 * DAY;
    let (root, [ca, _]) = company(expires);
    certify_below(&site, "n1", &root, &ca);
    write(&site, "n1.toml", "tls_dir = 'n1'\nhttp = '127.0.0.1:0'\n");

    const WARNING: &str = "a CA above the certificate expires on";
    assert!(exited(0, &run(&site, "config check n1.toml")).contains(WARNING));
    assert!(printed(&run(&site, "doctor --tls-dir n1")).contains(WARNING));
    let node = started(site.node("n1").flags(&["--config", "n1.toml"]));
    await_logged(&site, &node, WARNING);

    let seconds = expires
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    assert_eq!(
        metric(&node, "nodosum_ca_expiry_timestamp_seconds "),
        seconds as f64
    );
}

fn metric(node: &Node<'_>, name: &str) -> f64 {
    let http = node.status()["http"].as_str().unwrap().parse().unwrap();
    field(&web::get(http, "/metrics").body, name)
        .parse()
        .unwrap()
}

#[test]
fn a_renewal_that_is_saved_nowhere_gets_a_warning_and_holds_up_a_round() {
    let site = Site::new(crate::PROGRAM, "unsaved");
    let issuer = started(site.node("n1").flags(&["--ca", "ca"]));
    site.certify("pod");
    fs::rename(site.path("pod/node.pem"), site.path("pod/mounted.pem")).unwrap();
    symlink("mounted.pem", site.path("pod/node.pem")).unwrap();
    let pod = started(
        site.node("pod")
            .flags(&["--seed", &issuer.quic, "--http", "127.0.0.1:0"]),
    );
    pod.wait(2, 1, TIMEOUT);
    assert_eq!(metric(&pod, "nodosum_certificate_unsaved "), 0.0);

    pod.text(&["tls", "renew"]);
    await_logged(&site, &pod, "certificate renewed, but not saved");
    assert!(printed(&pod.client(&["doctor"])).contains("[warn] renewal"));
    assert_eq!(metric(&pod, "nodosum_certificate_unsaved "), 1.0);
    let round = pod.client(&words("tls status --round 2 --to ca --timeout 1s"));
    assert!(exited(4, &round).contains("pod: its certificate is not saved"));
}

#[test]
fn a_refused_start_with_a_token_leaves_no_identity() {
    let site = Site::new(crate::PROGRAM, "refused");
    let issuer = started(site.node("n1").flags(&["--ca", "ca"]));
    done(&site, "token create --ca ca --out token");
    done(&site, "secret create --cluster refused --out secret");
    let mut owner = started(bare(
        &site,
        "n2",
        "--node n2 --secret-file secret --state-dir state",
    ));
    eventually("the roster is saved", || site.path("state/roster").exists());

    let with_token = format!(
        "--token-file token --state-dir state --seed {}",
        issuer.quic
    );
    assert!(refusal(&site, &with_token).contains("belongs to node n2"));
    owner.kill();
    assert!(refusal(&site, &with_token).contains("belongs to node n2"));
    assert!(!site.path("state/tls").exists());
    owner.start();
}

#[test]
fn a_waiting_node_answers_keeps_a_second_start_out_and_notices_a_certificate() {
    let site = Site::new(crate::PROGRAM, "waiting");
    done(&site, "token create --ca ca --node n2 --out token");
    let flags = format!(
        "--token-file token --state-dir state --seed {}",
        free_addr()
    );
    let mut node = bare(&site, "n2", &flags);
    node.spawn();
    eventually("the node says what it waits for", || {
        exited(3, &node.client(&["status"])).contains("waits for a certificate")
    });
    assert!(refusal(&site, &flags).contains("another process uses it"));

    site.certify("n2");
    node.wait(1, 0, TIMEOUT);
    assert_eq!(node.status()["certificate_source"], "manual");
}

#[test]
fn a_token_that_a_stored_identity_beats_is_named() {
    let site = Site::new(crate::PROGRAM, "beaten");
    done(&site, "tls ca create --cluster beaten --out second");
    done(&site, "token create --ca second --out token");
    write(&site, "n1.toml", "tls_dir = 'n1'\ntoken_file = 'token'\n");
    let mut node = started(site.node("n1").flags(&["--config", "n1.toml"]));
    await_logged(&site, &node, "the token is not used");
    assert!(exited(0, &run(&site, "config check n1.toml")).contains("the token is not used"));
    node.kill();

    done(&site, "tls ca create --cluster staging --out staging");
    write(&site, "token", done(&site, "token create --ca staging"));
    assert!(refusal(&site, "--config n1.toml").contains("the token is of another cluster"));
    exited(5, &run(&site, "config check n1.toml"));
}

/// An issuer with a wrong clock refuses what others accept, or signs what nobody can use. Here, its
/// grace period and its CA have these effects.
#[test]
fn one_odd_issuer_ends_no_join_and_no_renewal_beside_a_healthy_one() {
    let [old, new] = [new_ca(), new_ca()];
    let both = accepting(&old, &new);
    let healthy = member(&both, "healthy").issuer(&old).renewal_grace(DAY);
    let healthy = healthy.start().unwrap();
    let seed = healthy.quic_addr().to_string();
    let odd = member(&both, "odd")
        .issuer(&accepting(&new, &old))
        .renewal_grace(Duration::from_secs(1));
    let _odd = odd.seed(&seed).start().unwrap();
    let relay = member(&both, "relay").seed(&seed).start().unwrap();
    relay.wait_ready(Ready::Peers(2), TIMEOUT).unwrap();
    eventually("the member knows both issuers", || {
        relay.status().certificate.issuers.len() == 2
    });

    let seed = relay.quic_addr().to_string();
    for number in 0..10 {
        let enrollment = Enrollment::new(token_of(&old)).seeds([&seed]);
        enrollment.identity(TIMEOUT).unwrap();

        let key = kit::certificates::p256_key();
        let expired = identity(&old, &format!("n{number}"), &key, SystemTime::now() - HOUR);
        let mut builder = nodosum::Node::builder(expired).seed(&seed);
        eventually("the certificate is renewed", || {
            let outcome = builder.renew_if_expired(TIMEOUT);
            assert!(
                !matches!(outcome, Err(nodosum::StartError::Enroll(_))),
                "{outcome:?}"
            );
            outcome.is_ok()
        });
    }
}
