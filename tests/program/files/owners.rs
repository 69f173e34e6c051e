//! A node trusts no CA that another user has put into its directory.

use std::os::unix::fs::{chown, lchown, symlink};

use nodosum::{EnrollError, Enrollment, IdentityError, JoinToken};
use rustix::process::geteuid;

use kit::wait::{TIMEOUT, eventually};

use super::*;

const COLLEAGUE: u32 = 4_712;
const REFUSAL: &str = "belongs to user 4712, so this node has not written it";

/// Starts an issuer, and writes a token and the configuration of a node that joins with it.
fn issuer(site: &Site) -> Node<'_> {
    let issuer = started(site.node("issuer").flags(&["--ca", "ca"]));
    site.done(&words("token create --ca ca --node web --out token"));
    let seed = &issuer.quic;
    let settings = format!("token_file = 'token'\nstate_dir = 'state'\nseeds = ['{seed}']\n");
    replace(site, "node.toml", settings);
    issuer
}

fn joiner(site: &Site) -> Node<'_> {
    site.node_without_certificate("web")
        .flags(&["--config", "node.toml"])
}

fn give(site: &Site, name: &str, user: u32) {
    lchown(site.path(name), Some(user), None).unwrap();
}

#[test]
fn a_file_of_another_user_in_the_state_directory_is_refused() {
    if !geteuid().is_root() {
        return kit::skip("only root can give a file to another user");
    }
    let site = Site::new(crate::PROGRAM, "planted");
    let _issuer = issuer(&site);
    let mut node = started(joiner(&site));

    for file in ["ca.pem", "node.pem", "node.key"] {
        let path = format!("state/tls/{file}");
        give(&site, &path, COLLEAGUE);
        assert_says(&check(&site), 5, &format!("{path} {REFUSAL}"));
        give(&site, &path, 0);
    }

    // Root may check the files of another user's node, but its own node does not take them.
    give(&site, "state", COLLEAGUE);
    give(&site, "state/tls/ca.pem", COLLEAGUE);
    eventually("the node refuses", || refusals(&node).contains(REFUSAL));
    give(&site, "state", 0);

    node.kill();
    let run = words("run --config node.toml --bind 127.0.0.1:0 --admin refused.sock");
    assert_says(&site.run(&run), 5, REFUSAL);

    // The same holds before the node has joined.
    fs::remove_file(site.path("state/tls/node.pem")).unwrap();
    assert_says(&check(&site), 5, REFUSAL);
}

#[test]
fn files_that_kubernetes_has_opened_to_the_group_still_work() {
    let site = Site::new(crate::PROGRAM, "volume");
    let _issuer = issuer(&site);
    let mut node = started(joiner(&site));
    node.kill();

    for (name, mode) in [
        ("state", 0o2770),
        ("state/tls", 0o2770),
        ("state/tls/ca.pem", 0o660),
    ] {
        fs::set_permissions(site.path(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    node.start();
    node.wait(2, 1, TIMEOUT);
}

#[test]
fn an_enrollment_takes_files_and_links_of_root_but_not_of_another_user() {
    if !geteuid().is_root() {
        return kit::skip("only root can give a file to another user");
    }
    let site = Site::new(crate::PROGRAM, "enrolled");
    let issuer = issuer(&site);
    let token = JoinToken::from_bytes(&fs::read(site.path("token")).unwrap()).unwrap();
    let enrollment = Enrollment::new(token)
        .seeds([&issuer.quic])
        .dir(site.path("tls"));
    let assert_refused = || {
        let error = enrollment.identity(TIMEOUT).unwrap_err();
        let EnrollError::Identity(IdentityError::ForeignOwner { owner, .. }) = error else {
            panic!("{error}");
        };
        assert_eq!(owner, COLLEAGUE);
    };

    site.create_dir("tls");
    fs::copy(site.path("ca/ca.pem"), site.path("mounted.pem")).unwrap();
    symlink("../mounted.pem", site.path("tls/ca.pem")).unwrap();

    // The first round joins, and the second one loads what that has saved.
    for _ in 0..2 {
        for change_owner in [lchown, chown] {
            change_owner(site.path("tls/ca.pem"), Some(COLLEAGUE), None).unwrap();
            assert_refused();
            change_owner(site.path("tls/ca.pem"), Some(0), None).unwrap();
        }
        enrollment.identity(TIMEOUT).unwrap();
    }
}
