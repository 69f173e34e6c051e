//! A node trusts no CA that another user has put into its directory, and keeps its key private.

use std::os::unix::fs::{chown, lchown, symlink};

use nodosum::{EnrollError, Enrollment, IdentityError, JoinToken};
use rustix::process::geteuid;

use kit::wait::{TIMEOUT, eventually};

use super::*;

const KEY: &str = "state/tls/node.key";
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

fn set_mode(site: &Site, name: &str, mode: u32) {
    fs::set_permissions(site.path(name), fs::Permissions::from_mode(mode)).unwrap();
}

fn mode(site: &Site, name: &str) -> u32 {
    fs::metadata(site.path(name)).unwrap().permissions().mode() & 0o777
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
        (KEY, 0o660),
    ] {
        set_mode(&site, name, mode);
    }
    assert_says(&check(&site), 0, "");
    assert_eq!(mode(&site, KEY), 0o660);

    node.start();
    node.wait(2, 1, TIMEOUT);
    assert_eq!(mode(&site, KEY), 0o600);
}

#[test]
fn a_key_that_is_open_to_all_or_is_the_operators_is_still_refused() {
    let site = Site::new(crate::PROGRAM, "open-key");
    let _issuer = issuer(&site);
    started(joiner(&site)).kill();
    site.certify("n1");

    for (flags, key, open) in [
        ("--config node.toml", KEY, 0o664),
        ("--tls-dir n1", "n1/node.key", 0o660),
    ] {
        set_mode(&site, key, open);
        let run = format!("run {flags} --bind 127.0.0.1:0 --admin refused.sock");
        assert_says(&site.run(&words(&run)), 5, "0600");
        assert_eq!(mode(&site, key), open);
    }
}

#[test]
fn root_checks_a_volume_of_root_for_the_user_that_has_locked_it() {
    if !geteuid().is_root() {
        return kit::skip("only root can give a file to another user");
    }
    const USER: u32 = 4_711;
    let site = Site::new(crate::PROGRAM, "root-volume");
    let _issuer = issuer(&site);
    started(joiner(&site)).kill();

    set_mode(&site, "", 0o755);
    chown(site.path("state"), Some(0), Some(USER)).unwrap();
    set_mode(&site, "state", 0o2770);
    for name in ["lock", "tls", "tls/ca.pem", "tls/node.pem", "tls/node.key"] {
        chown(site.path(&format!("state/{name}")), Some(USER), Some(USER)).unwrap();
    }
    assert_says(&check(&site), 0, "");

    give(&site, "state/tls/ca.pem", COLLEAGUE);
    assert_says(&check(&site), 5, REFUSAL);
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
