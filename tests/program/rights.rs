//! A host has the role and the grants that its operator has last given it, and no advice widens
//! them.

use std::{fs, os::unix::fs::symlink, time::Duration};

use kit::{
    processes::{Node, Site},
    wait::{TIMEOUT, eventually},
};
use nodosum::{EnrollError, Enrollment, Identity, JoinToken};
use rustix::process::Signal;
use serde_json::{Value, json};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn issuer(site: &Site) -> Node<'_> {
    fs::write(site.path("denied"), "# end\n").unwrap();
    let mut node = site
        .node("n1")
        .flags(&words("--ca ca --denied-file denied"));
    node.start();
    node
}

/// Replaces the file `token` with a new token for the prefix `edge`.
fn new_token(site: &Site, flags: &[&str]) -> JoinToken {
    let create = words("token create --ca ca --prefix edge --out token.new");
    site.done(&[&create, flags].concat());
    fs::rename(site.path("token.new"), site.path("token")).unwrap();
    JoinToken::from_bytes(&fs::read(site.path("token")).unwrap()).unwrap()
}

fn guest_token(site: &Site, grants: &str) -> JoinToken {
    new_token(site, &["--guest", "--allow", grants])
}

const HOST: &str = "--token-file token --state-dir edge";

/// Starts a host that has joined with `token`.
fn host<'site>(site: &'site Site, token: JoinToken, seed: &Node<'_>) -> Node<'site> {
    site.create_dir("edge");
    let enrollment = Enrollment::new(token).seeds([&seed.quic]);
    let identity = enrollment
        .dir(site.path("edge/tls"))
        .identity(TIMEOUT)
        .unwrap();

    let mut node = site
        .node_without_certificate(identity.node().as_str())
        .flags(&words(HOST));
    node.add_flags(&["--seed", &seed.quic]);
    start(&mut node);
    node
}

fn start(node: &mut Node<'_>) {
    node.start();
    node.text(&words("wait --in-contact --timeout 60s"));
}

fn stop(node: &mut Node<'_>) {
    node.signal(Signal::TERM);
    assert!(node.ended(TIMEOUT).success());
}

fn stored(site: &Site) -> Identity {
    Identity::from_dir(site.path("edge/tls")).unwrap()
}

/// Returns what a node prints when it refuses to start.
fn refusal(site: &Site, flags: &str) -> String {
    let mut node = site
        .node_without_certificate("refused")
        .flags(&words(flags));
    let _ = fs::remove_file(site.path("refused.log"));
    node.spawn();
    assert_eq!(node.ended(TIMEOUT).code(), Some(5));
    fs::read_to_string(site.path("refused.log")).unwrap()
}

fn certify_guest(site: &Site, flags: &[&str]) {
    let create = words("tls cert create --ca ca --node ci --out ci --guest");
    site.done(&[&create, flags].concat());
}

#[test]
fn a_start_takes_the_rights_of_its_token_and_keeps_its_name() {
    let site = Site::new(crate::PROGRAM, "rights");
    let n1 = issuer(&site);
    let first = new_token(&site, &[]);
    let mut edge = host(&site, first.clone(), &n1);
    let name = edge.name.clone();

    let mut restart_with = |grants: Value| {
        stop(&mut edge);
        start(&mut edge);
        assert_eq!(edge.status()["grants"], grants);
        eventually("the member lists the host so", || {
            let members = n1.json(&["members"])["members"].take();
            let mut members = members.as_array().unwrap().iter();
            members
                .any(|it| it["node"] == name && it["grants"] == grants && it["connected"] == true)
        });
        edge.asks("n1")
    };

    let second = guest_token(&site, "call:ingest");
    assert!(!restart_with(json!(["call:ingest"])));
    new_token(&site, &[]);
    assert!(restart_with(Value::Null));
    guest_token(&site, "call:echo");
    assert!(restart_with(json!(["call:echo"])));

    let [first, second] = [first, second].map(|token| token.fingerprint());
    let denied = format!("token {first}\ntoken {second}\n");
    fs::write(site.path("denied"), denied).unwrap();
    n1.text(&["reload"]);
    assert!(edge.asks("n1"));
    stop(&mut edge);
    start(&mut edge);
    assert!(edge.asks("n1"));
}

#[test]
fn a_token_with_the_same_rights_changes_nothing_and_may_expire_or_go() {
    let site = Site::new(crate::PROGRAM, "same");
    let n1 = issuer(&site);
    let mut edge = host(&site, guest_token(&site, "call:echo"), &n1);
    let before = stored(&site).certificate_fingerprint();

    stop(&mut edge);
    new_token(&site, &words("--guest --allow call:echo --valid-for 1s"));
    await_expiry_of_token(&site);
    start(&mut edge);

    stop(&mut edge);
    fs::remove_file(site.path("token")).unwrap();
    start(&mut edge);
    assert_eq!(stored(&site).certificate_fingerprint(), before);
    edge.await_no_problems();
}

fn await_expiry_of_token(site: &Site) {
    eventually("the token expires", || {
        !site.run(&words("token inspect token")).status.success()
    });
}

#[test]
fn a_node_that_cannot_take_the_rights_of_its_token_does_not_run_with_its_old_ones() {
    let site = Site::new(crate::PROGRAM, "stale");
    let n1 = issuer(&site);
    let mut edge = host(&site, new_token(&site, &[]), &n1);
    stop(&mut edge);
    let before = stored(&site).certificate_fingerprint();
    let flags = format!("{HOST} --seed {}", n1.quic);
    let assert_refuses = |more: &str, cause: &str| {
        let said = refusal(&site, &format!("{flags}{more}"));
        assert!(said.contains(cause), "{said}");
        assert_eq!(stored(&site).certificate_fingerprint(), before);
    };

    new_token(&site, &words("--guest --valid-for 1s"));
    await_expiry_of_token(&site);
    assert_refuses("", "another role or other grants");

    guest_token(&site, "call:echo");
    assert_refuses(" --role member", "is for a guest");
    assert_refuses(" --ca ca", "is for a guest");

    fs::rename(site.path("edge/tls/node.pem"), site.path("managed.pem")).unwrap();
    symlink(site.path("managed.pem"), site.path("edge/tls/node.pem")).unwrap();
    assert_refuses("", "cannot save");

    fs::remove_file(site.path("token")).unwrap();
    site.done(&words(
        "token create --ca ca --prefix other --guest --out token",
    ));
    assert_refuses("", "the state directory belongs to node edge-");
}

#[test]
fn a_running_node_reports_a_token_that_it_does_not_follow() {
    let site = Site::new(crate::PROGRAM, "running");
    let n1 = issuer(&site);
    let edge = host(&site, new_token(&site, &[]), &n1);
    let await_problem = |text: &str| {
        eventually(text, || {
            edge.status()["problems"].to_string().contains(text)
        });
    };

    guest_token(&site, "call:ingest");
    await_problem("another role or other grants");
    fs::write(site.path("token"), "damaged").unwrap();
    await_problem("cannot compare");
    assert!(edge.asks("n1"));
}

#[test]
fn an_enrollment_takes_the_rights_of_its_token_and_keeps_its_key() {
    let site = Site::new(crate::PROGRAM, "library");
    let mut n1 = issuer(&site);
    let seed = n1.quic.clone();
    let enrollment = |token| {
        let enrollment = Enrollment::new(token).seeds([&seed]);
        enrollment.dir(site.path("edge/tls"))
    };
    let enroll = |token| enrollment(token).identity(TIMEOUT).unwrap();

    let member = enroll(new_token(&site, &[]));
    let guest = enroll(guest_token(&site, "call:a"));
    assert_eq!(guest.grants().unwrap().to_string(), "call:a");
    assert_eq!(guest.node(), member.node());
    assert_eq!(guest.key_fingerprint(), member.key_fingerprint());

    n1.kill();
    let same = enroll(guest_token(&site, "call:a"));
    let fingerprint = guest.certificate_fingerprint();
    assert_eq!(same.certificate_fingerprint(), fingerprint);
    let other = enrollment(guest_token(&site, "call:b")).identity(Duration::from_secs(1));
    assert!(matches!(other, Err(EnrollError::Unavailable { .. })));
}

#[test]
fn each_advice_for_an_expired_guest_keeps_its_grants() {
    let site = Site::new(crate::PROGRAM, "advice");
    let n1 = issuer(&site);
    certify_guest(
        &site,
        &words("--allow call:logs,lease:ci/* --valid-for 10s"),
    );
    let mut guest = site.node("ci").flags(&["--seed", &n1.quic]);
    guest.start();
    let assert_keeps_grants = |said: &str| {
        let said = said.replace("\\\"", "\"");
        let said = Vec::from_iter(said.split_whitespace()).join(" ");
        let flags = "--node ci --out DIR --guest --allow \"call:logs,lease:ci/*\"";
        assert!(said.contains(flags), "{said}");
        let commands = said.matches("tls cert create").count();
        assert_eq!(said.matches(flags).count(), commands, "{said}");
    };
    let printed = |output: std::process::Output| String::from_utf8(output.stdout).unwrap();

    let problems = || guest.status()["problems"].to_string();
    eventually("it expires", || problems().contains("certificate_expired"));
    assert_keeps_grants(&problems());
    assert_keeps_grants(&printed(guest.client(&["doctor"])));

    guest.kill();
    assert_keeps_grants(&refusal(&site, &format!("--tls-dir ci --seed {}", n1.quic)));
    assert_keeps_grants(&printed(site.run(&words("doctor --tls-dir ci"))));
}

#[test]
fn the_hint_after_a_token_or_certificate_names_the_role_only_for_a_guest() {
    let site = Site::new(crate::PROGRAM, "hints");
    for (command, is_for_guest) in [
        ("token create --ca ca", false),
        ("token create --ca ca --guest", true),
        ("tls cert create --ca ca --node a --out a", false),
        ("tls cert create --ca ca --node b --out b --guest", true),
    ] {
        let hint = String::from_utf8(site.run(&words(command)).stderr).unwrap();
        assert_eq!(hint.contains("--role guest"), is_for_guest, "{hint}");
        assert_eq!(hint.contains("--bind"), !is_for_guest, "{hint}");
    }
}

#[test]
fn members_tells_a_guest_with_grants_from_one_without_limits() {
    let site = Site::new(crate::PROGRAM, "listed");
    let n1 = issuer(&site);
    assert!(!n1.text(&["members"]).contains("GRANTS"));
    n1.text(&words("tags --set a=b"));

    certify_guest(&site, &["--allow", "call:logs,tag:a=b"]);
    let _guests = ["ci", "job"].map(|name| {
        let mut guest = site
            .node(name)
            .flags(&["--role", "guest", "--seed", &n1.quic, "--tag", "a=b"]);
        start(&mut guest);
        guest
    });
    eventually("both are listed", || {
        n1.text(&words("members -o name")).lines().count() == 3
    });

    let table = n1.text(&["members"]);
    let last_cells = |back| {
        let cells = table.lines().map(|it| it.split_whitespace().nth_back(back));
        Vec::from_iter(cells.flatten())
    };
    let wanted = ["GRANTS", "call:logs,tag:a=b", "unlimited", "-"];
    assert_eq!(last_cells(1), wanted, "{table}");
    assert_eq!(last_cells(0), ["TAGS", "a=b", "a=b", "a=b"], "{table}");

    let wide = n1.text(&words("members -o wide"));
    assert!(wide.lines().next().unwrap().ends_with("GRANTS"), "{wide}");
}

#[test]
fn a_guest_certificate_contradicts_the_role_member_and_each_start_logs_its_role() {
    let site = Site::new(crate::PROGRAM, "roles");
    certify_guest(&site, &[]);
    let said = refusal(&site, "--tls-dir ci --role member");
    assert!(said.contains("is for a guest"), "{said}");

    fs::write(site.path("ci.toml"), "tls_dir = 'ci'\nrole = 'member'").unwrap();
    let checked = site.run(&words("config check ci.toml"));
    assert_eq!(checked.status.code(), Some(5), "{checked:?}");

    // What `config show` prints is a configuration too, and must not claim a role.
    fs::write(
        site.path("shown.toml"),
        site.done(&words("config show --tls-dir ci")),
    )
    .unwrap();
    site.done(&words("config check shown.toml"));

    for (name, flags, role) in [
        ("ci", &[][..], "guest"),
        ("n1", &["--role", "member"], "member"),
    ] {
        let mut node = site.node(name).flags(flags);
        node.start();
        eventually("the log has the role", || {
            node.log().iter().any(|line| line["role"] == role)
        });
    }
}

#[test]
fn a_list_in_a_flag_may_have_spaces_after_its_commas() {
    let site = Site::new(crate::PROGRAM, "spaces");
    let token = guest_token(&site, "call:a, lease:ci/a+b@c");
    assert_eq!(token.grants().unwrap().to_string(), "call:a,lease:ci/a+b@c");

    // The error names the first invalid item.
    for (command, list) in [
        ("receive --app a --from", "n1, edge-*"),
        ("members --status", "alive, dead"),
        ("conns --status", "down, draining"),
        ("watch --status", "alive, dead"),
        ("config show --voter", "n1, n2"),
        ("bench --peers", "1, 2"),
    ] {
        let list = format!("{list}, no good");
        let output = site.run(&[&words(command)[..], &[list.as_str()]].concat());
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("invalid value 'no good'"), "{error}");
    }
}
