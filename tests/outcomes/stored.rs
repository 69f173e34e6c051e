//! Lets the earlier program write each kind of file, and then starts this checkout and the earlier
//! program on them.

use std::{fs, os::unix::fs::PermissionsExt as _};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, GeneralSubtree, IsCa,
    NameConstraints,
};
use rustix::process::Signal;

use crate::PROGRAM;
use kit::{
    certificates::p256_key,
    ports::free_addr,
    processes::{Node, Program, Site, meshed},
    wait::{TIMEOUT, eventually},
};

pub(crate) fn open_all(earlier: &str) {
    let path = earlier.to_owned().leak();
    let site = Site::new(Program { path, ..PROGRAM }, "stored");

    certificates(&site, earlier);
    println!("ok  a CA, certificates and state directories");
    secret(&site, earlier);
    println!("ok  a secret");
    token(&site, earlier);
    println!("ok  a token, an enrolled identity and denied keys");
    intermediates(&site, earlier);
    println!("ok  intermediate CAs");
}

fn certificates(site: &Site, earlier: &str) {
    let mut nodes = ["n1", "n2", "n3"].map(|name| site.node(name).flags(&["--voter", "n1,n2,n3"]));
    form(site, &mut nodes);
    reopen(site, &mut nodes, earlier, |nodes| {
        for node in nodes {
            node.text(&["wait", "--voting"]);
            node.text(&["lock", "job", "--timeout", "1m", "--", "true"]);
        }
    });

    // This checkout certifies with the earlier CA.
    let mut newcomer = site
        .node_without_certificate("n4")
        .flags(&["--tls-dir", "n4"]);
    newcomer.set_program(PROGRAM.path);
    newcomer.text(&[
        "tls", "cert", "create", "--ca", "ca", "--node", "n4", "--out", "n4",
    ]);
    newcomer.add_flags(&["--seed", &nodes[0].quic]);
    newcomer.start();
    newcomer.wait(4, 3, TIMEOUT);
}

fn secret(site: &Site, earlier: &str) {
    write(
        site,
        "secret",
        &site.done(&["secret", "create", "--cluster", "stored"]),
    );
    let mut nodes = ["s1", "s2"].map(|name| {
        site.node_without_certificate(name)
            .flags(&["--secret-file", "secret", "--node", name])
    });
    form(site, &mut nodes);
    reopen(site, &mut nodes, earlier, |_| {});
}

fn token(site: &Site, earlier: &str) {
    write(
        site,
        "token",
        &site.done(&["token", "create", "--ca", "ca", "--prefix", "web"]),
    );
    write(site, "denied", "");
    let mut nodes = [
        site.node_without_certificate("issuer").flags(&[
            "--ca",
            "ca",
            "--node",
            "issuer",
            "--denied-file",
            "denied",
        ]),
        site.node_without_certificate("web").flags(&[
            "--token-file",
            "token",
            "--denied-file",
            "denied",
        ]),
        site.node("stolen"),
    ];
    form(site, &mut nodes);
    let name = nodes[1].json(&["members"])["node"].clone();
    assert!(name.is_string());

    // The issuer stores the key of a denied certificate.
    let stolen = nodes[0].member("stolen");
    nodes[2].kill();
    write(
        site,
        "denied",
        stolen["fingerprint_sha256"].as_str().unwrap(),
    );
    for node in &nodes[..2] {
        node.text(&["reload"]);
    }
    let key = stolen["key_sha256"].as_str().unwrap();

    reopen(site, &mut nodes[..2], earlier, |nodes| {
        assert_eq!(nodes[1].json(&["members"])["node"], name);
        assert!(read(site, "issuer.state/denied-keys").contains(key));
    });

    restart(&mut nodes[0], PROGRAM.path);
    let mut newcomer = site.node_without_certificate("new").flags(&[
        "--token-file",
        "token",
        "--seed",
        &nodes[0].quic,
    ]);
    newcomer.set_program(PROGRAM.path);
    newcomer.spawn();
    newcomer.wait(3, 2, TIMEOUT);
}

fn intermediates(site: &Site, earlier: &str) {
    let root = CertifiedIssuer::self_signed(ca_params("root"), p256_key()).unwrap();
    let [_, of_west] = ["east", "west"].map(|name| {
        let ca = CertifiedIssuer::signed_by(ca_params(name), p256_key(), &root).unwrap();
        let key = p256_key();
        let params = CertificateParams::new([format!("{name}.stored.nodosum")]).unwrap();
        let chain = params.signed_by(&key, &ca).unwrap().pem() + &ca.pem();

        site.create_dir(name);
        write(site, &format!("{name}/ca.pem"), &root.pem());
        write(site, &format!("{name}/node.pem"), &chain);
        write(site, &format!("{name}/node.key"), &key.serialize_pem());
        ca.pem()
    });

    let mut nodes = ["east", "west"].map(|name| site.node(name));
    form(site, &mut nodes);
    reopen(site, &mut nodes, earlier, |_| {
        eventually("the other site's CA is stored", || {
            read(site, "east.state/intermediates.pem").contains(&of_west)
        });
    });
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("stored.nodosum".into())],
        excluded_subtrees: Vec::new(),
    });
    params
}

/// Starts the nodes with the first as their seed.
fn form(site: &Site, nodes: &mut [Node<'_>]) {
    for node in &mut *nodes {
        let addr = free_addr().to_string();
        node.bind(&addr);
        node.quic = addr;
        node.add_flags(&["--profile", "local", "--seeds-file", "seeds"]);
        node.add_flags(&["--state-dir", &format!("{}.state", node.name)]);
    }

    write(site, "seeds", &nodes[0].quic);
    nodes.iter_mut().for_each(Node::spawn);
    meshed(nodes, TIMEOUT);
}

/// Upgrades the nodes one after the other, and rolls them back. Then kills all, and does both at
/// once. They have no seed any more, so they find each other only by what they have stored.
fn reopen(site: &Site, nodes: &mut [Node<'_>], earlier: &str, check: impl Fn(&[Node<'_>])) {
    check(nodes);
    write(site, "seeds", "");
    for program in [PROGRAM.path, earlier] {
        for index in 0..nodes.len() {
            restart(&mut nodes[index], program);
            talk(nodes);
            check(nodes);
        }
    }

    for program in [PROGRAM.path, earlier] {
        nodes.iter_mut().for_each(Node::kill);
        for node in &mut *nodes {
            node.set_program(program);
            node.spawn();
        }
        talk(nodes);
        check(nodes);
    }
}

fn restart(node: &mut Node<'_>, program: &str) {
    node.signal(Signal::TERM);
    assert!(node.ended(TIMEOUT).success());
    node.set_program(program);
    node.spawn();
}

fn talk(nodes: &[Node<'_>]) {
    meshed(nodes, TIMEOUT);
    for node in nodes {
        node.text(&["broadcast", "--app", "echo", "--timeout", "1m"]);
        node.text(&["state", "set", "key", "value", "--wait", "1m"]);
    }
}

fn write(site: &Site, file: &str, text: &str) {
    fs::write(site.path(file), text).unwrap();
    fs::set_permissions(site.path(file), fs::Permissions::from_mode(0o600)).unwrap();
}

fn read(site: &Site, file: &str) -> String {
    fs::read_to_string(site.path(file)).unwrap_or_default()
}
