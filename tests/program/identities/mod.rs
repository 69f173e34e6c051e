//! What happens to certificates after the first day.
//!
//! - `outsiders`: who is locked out stays out.
//! - `insiders`: who belongs to the cluster starts again, or is warned in time.
//! - `company` and `hierarchies`: roots, intermediate CAs, and their extended copies.
//! - `openssl`: nodes and OpenSSL agree on which chains are safe.
//! - `operator`: reloads, checks and the list of problems say what the node really does.
//! - `orders`: one command locks a host out, and one replaces the CA.
//! - `rotation`: the operator sees and drives the replacement of a CA or a secret.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "tests fail by panicking, run against the real clock, and say what they have measured"
)]

mod company;
mod hierarchies;
mod insiders;
mod openssl;
mod operator;
mod orders;
mod outsiders;
mod rotation;

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    process::Output,
    time::{Duration, SystemTime},
};

use nodosum::{Builder, Identity, JoinToken, NodeId, TokenScope, ca::CertificateAuthority};
use rcgen::{CertificateParams, KeyPair};

use kit::{
    processes::{Node, Site},
    wait::eventually,
};

const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// Replaces a file atomically, for this user alone.
fn write(site: &Site, name: &str, content: impl AsRef<[u8]>) {
    let temporary = site.path(&format!("{name}.new"));
    fs::create_dir_all(temporary.parent().unwrap()).unwrap();
    fs::write(&temporary, content).unwrap();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(temporary, site.path(name)).unwrap();
}

fn read(site: &Site, name: &str) -> String {
    fs::read_to_string(site.path(name)).unwrap()
}

/// Runs the program with the words of `line`.
fn run(site: &Site, line: &str) -> Output {
    site.run(&words(line))
}

/// Does the same for a command that must succeed, and returns its output.
fn done(site: &Site, line: &str) -> String {
    site.done(&words(line))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Returns all that a command has printed.
fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Checks that a command has ended with `code`, and returns all that it has printed.
#[track_caller]
fn exited(code: i32, output: &Output) -> String {
    assert_eq!(output.status.code(), Some(code), "{}", printed(output));
    printed(output)
}

/// Runs a node that must refuse to start, and returns its error.
#[track_caller]
fn refusal(site: &Site, flags: &str) -> String {
    let line = format!("run --bind 127.0.0.1:0 --admin refused.sock {flags}");
    exited(5, &run(site, &line))
}

/// Prepares a node whose directory has no certificate.
fn bare<'site>(site: &'site Site, name: &str, flags: &str) -> Node<'site> {
    site.create_dir(name);
    site.node(name).flags(&words(flags))
}

fn started(mut node: Node<'_>) -> Node<'_> {
    node.start();
    node
}

fn has_logged(site: &Site, node: &Node<'_>, text: &str) -> bool {
    read(site, &format!("{}.log", node.name)).contains(text)
}

fn await_logged(site: &Site, node: &Node<'_>, text: &str) {
    eventually(&format!("{} logs {text:?}", node.name), || {
        has_logged(site, node, text)
    });
}

/// Returns what follows `label` in the output of `token inspect` or `tls inspect`.
fn field(text: &str, label: &str) -> String {
    let value = text.lines().find_map(|line| line.strip_prefix(label));
    value.unwrap().trim().to_owned()
}

fn new_ca() -> CertificateAuthority {
    CertificateAuthority::new(&"shop".parse().unwrap(), 1_000 * DAY).unwrap()
}

fn ca_in(site: &Site, dir: &str) -> CertificateAuthority {
    let [certificate, key] = ["pem", "key"].map(|kind| read(site, &format!("{dir}/ca.{kind}")));
    CertificateAuthority::from_pem(&certificate, &key).unwrap()
}

/// Returns `own` with the certificate of `other` in its PEM.
fn accepting(own: &CertificateAuthority, other: &CertificateAuthority) -> CertificateAuthority {
    let both = own.certificate_pem() + &other.certificate_pem();
    CertificateAuthority::from_pem(&both, &own.key_pem()).unwrap()
}

fn member(ca: &CertificateAuthority, name: &str) -> Builder {
    nodosum::Node::builder(ca.identity(&id(name), DAY).unwrap())
}

fn token_of(ca: &CertificateAuthority) -> JoinToken {
    ca.join_token(&TokenScope::Prefix(id("web")), HOUR).unwrap()
}

/// Returns a certificate for `key` that expires at `not_after`, as the tools of another CA make it.
fn certify(ca: &CertificateAuthority, name: &str, key: &KeyPair, not_after: SystemTime) -> String {
    let ca_key = KeyPair::from_pem(&ca.key_pem()).unwrap();
    let signer = rcgen::Issuer::from_ca_cert_pem(&ca.certificate_pem(), ca_key).unwrap();

    let mut params = CertificateParams::new([format!("{name}.{}.nodosum", ca.cluster())]).unwrap();
    params.not_before = (not_after.min(SystemTime::now()) - HOUR).into();
    params.not_after = not_after.into();
    params.use_authority_key_identifier_extension = true;
    params.signed_by(key, &signer).unwrap().pem()
}

fn identity(
    ca: &CertificateAuthority,
    name: &str,
    key: &KeyPair,
    not_after: SystemTime,
) -> Identity {
    Identity::from_pem(
        certify(ca, name, key, not_after).as_bytes(),
        key.serialize_pem().as_bytes(),
        ca.certificate_pem().as_bytes(),
    )
    .unwrap()
}
