//! Who is locked out stays out.

use std::process::Command;

use nodosum::{EnrollError, Enrollment, IssuerRefusal, Ready, StartError};
use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::*;
use kit::{processes::Process, wait::TIMEOUT};

#[test]
fn a_removed_ca_counts_neither_at_an_issuer_nor_in_its_tokens() {
    let [old, new] = [new_ca(), new_ca()];
    let both = accepting(&new, &old);
    let issuer = member(&new, "issuer").issuer(&both).start().unwrap();
    let seed = issuer.quic_addr().to_string();

    let joined = Enrollment::new(token_of(&both)).seeds([&seed]);
    let trusted = joined.identity(TIMEOUT).unwrap().trusted().ids();
    assert_eq!(trusted, token_of(&new).cas());

    // This member has missed the removal, and passes on what the old CA has signed.
    let lagging = member(&both, "lagging").seed(&seed).start().unwrap();
    eventually("the member knows the issuer", || {
        !lagging.status().certificate.issuers.is_empty()
    });
    let through_it = Enrollment::new(token_of(&accepting(&old, &new)))
        .seeds([lagging.quic_addr().to_string()])
        .identity(TIMEOUT);
    assert!(
        matches!(
            through_it,
            Err(EnrollError::Refused(IssuerRefusal::Untrusted))
        ),
        "{through_it:?}"
    );
}

#[test]
fn round_three_is_not_complete_while_an_issuer_keeps_the_old_ca_in_its_directory() {
    let site = Site::new(crate::PROGRAM, "leftover");
    done(&site, "tls ca create --cluster leftover --out old");
    let node = site.node("n1").flags(&["--ca", "ca"]);
    let new = read(&site, "ca/ca.pem");
    write(&site, "ca/ca.pem", new.clone() + &read(&site, "old/ca.pem"));
    let node = started(node);
    await_logged(&site, &node, "the issuer's directory still has the CA");

    let round = |timeout| {
        let line = format!("tls status --round 3 --to n1/ca.pem --timeout {timeout}");
        node.client(&words(&line))
    };
    assert!(exited(4, &round("1s")).contains("n1: the issuer's directory still has"));
    write(&site, "ca/ca.pem", new);
    exited(0, &round("60s"));
}

/// Returns whether `issuer` refuses to renew the expired `identity` because of its deny-list.
fn is_denied(identity: &Identity, issuer: &str) -> bool {
    let mut builder = nodosum::Node::builder(identity.clone()).seed(issuer);
    let mut outcome = Ok(());
    // A node with a hand-made certificate asks only once, and a busy host may not answer in time.
    eventually("the issuer answers", || {
        outcome = builder.renew_if_expired(TIMEOUT);
        !matches!(outcome, Err(StartError::Identity(_)))
    });
    matches!(
        outcome,
        Err(StartError::Enroll(EnrollError::Refused(
            IssuerRefusal::Denied
        )))
    )
}

#[test]
fn a_denied_certificate_denies_its_key_also_if_the_list_is_set_after_the_start() {
    let site = Site::new(crate::PROGRAM, "late-list");
    let ca = new_ca();
    let key = kit::certificates::p256_key();
    let earlier = identity(&ca, "n3", &key, SystemTime::now() - HOUR);
    let present = identity(&ca, "n3", &key, SystemTime::now() + DAY);
    let list = [present.certificate_fingerprint()];
    let start = || {
        member(&ca, "n1")
            .issuer(&ca)
            .renewal_grace(DAY)
            .state_dir(site.path("state"))
            .start()
    };

    let issuer = start().unwrap();
    let seed = issuer.quic_addr().to_string();
    assert!(!is_denied(&earlier, &seed));
    let thief = nodosum::Node::builder(present).seed(&seed).start().unwrap();
    issuer.wait_ready(Ready::Members(2), TIMEOUT).unwrap();
    issuer.set_denied(list).unwrap();
    assert!(is_denied(&earlier, &seed));
    thief.abort();
    issuer.shutdown(TIMEOUT);

    let mut restarted = None;
    // A process that another test is starting can hold the directory's lock for a moment.
    eventually("the issuer starts again", || {
        restarted = start().ok();
        restarted.is_some()
    });
    let issuer = restarted.unwrap();
    issuer.set_denied(list).unwrap();
    assert!(is_denied(&earlier, &issuer.quic_addr().to_string()));
}

#[test]
fn an_issuer_of_the_library_renews_no_expired_certificate_by_default() {
    let ca = new_ca();
    let issuer = member(&ca, "n1").issuer(&ca).start().unwrap();
    let key = kit::certificates::p256_key();
    let expired = identity(&ca, "n2", &key, SystemTime::now() - Duration::from_secs(1));

    let builder = nodosum::Node::builder(expired).seed(issuer.quic_addr().to_string());
    let error = builder.start().unwrap_err();
    assert!(
        matches!(
            error,
            StartError::Enroll(EnrollError::Refused(IssuerRefusal::Expired))
        ),
        "{error}"
    );
}

#[test]
fn an_expired_host_stays_out_and_both_ends_say_why_until_a_reload_grants_it_grace() {
    let site = Site::new(crate::PROGRAM, "retired");
    let ca = ca_in(&site, "ca");
    let key = kit::certificates::p256_key();
    let expired = certify(&ca, "n2", &key, SystemTime::now() - 300 * DAY - HOUR);
    write(&site, "n2/node.pem", &expired);
    write(&site, "n2/node.key", key.serialize_pem());
    write(&site, "n2/ca.pem", ca.certificate_pem());
    write(&site, "n1.toml", "ca = 'ca'\n");
    let issuer = started(site.node("n1").flags(&["--config", "n1.toml"]));
    let reload = |settings: &str| {
        write(&site, "n1.toml", format!("ca = 'ca'\n{settings}\n"));
        issuer.client(&["reload"])
    };
    let ask = || refusal(&site, &format!("--tls-dir n2 --seed {}", issuer.quic));

    let said = ask();
    assert!(
        said.contains("has expired") && said.contains("renewal_grace"),
        "{said}"
    );
    await_logged(&site, &issuer, r#""node":"n2","expired_days_ago":300"#);

    exited(0, &reload("renewal_grace = '300d'"));
    ask();
    // A reload that the node refuses changes none of the issuer's settings.
    exited(5, &reload("renewal_grace = '301d'\ncert_lifetime = '1s'"));
    ask();

    exited(0, &reload("renewal_grace = '301d'\ncert_lifetime = '2d'"));
    let mut n2 = started(site.node("n2").flags(&["--seed", &issuer.quic]));
    issuer.wait(2, 1, TIMEOUT);
    let renewed = Identity::from_dir(site.path("n2")).unwrap();
    assert!(renewed.not_after() <= SystemTime::now() + 2 * DAY);
    n2.kill();

    exited(0, &reload(""));
    write(&site, "n2/node.pem", &expired);
    ask();
    assert_eq!(read(&site, "n1.log").matches("expired_days_ago").count(), 1);
}

#[test]
fn a_new_issuer_warns_of_a_bare_fingerprint_and_obeys_the_entry_that_the_commands_print() {
    let site = Site::new(crate::PROGRAM, "new-issuer");
    let ca = ca_in(&site, "ca");
    let key = kit::certificates::p256_key();
    write(
        &site,
        "n3.pem",
        certify(&ca, "n3", &key, SystemTime::now() + DAY),
    );
    let inspected = done(&site, "tls inspect n3.pem");

    write(&site, "denied", field(&inspected, "sha-256"));
    write(
        &site,
        "n1.toml",
        "node = 'n1'\nca = 'ca'\ndenied_file = 'denied'\n",
    );
    let checked = exited(0, &run(&site, "config check n1.toml"));
    assert!(checked.contains("warning: the deny-list"), "{checked}");
    let issuer = started(bare(&site, "n1", "--config n1.toml"));
    await_logged(&site, &issuer, "bare fingerprints");
    let doctor = || printed(&issuer.client(&["doctor"]));
    eventually("the doctor warns", || doctor().contains("[warn] deny-list"));

    let entry = field(&inspected, "to deny it");
    write(&site, "denied", format!("{entry}\n# end\n"));
    issuer.text(&["reload"]);
    eventually("the warning is gone", || !doctor().contains("deny-list"));
    let earlier = identity(&ca, "n3", &key, SystemTime::now() - HOUR);
    assert!(is_denied(&earlier, &issuer.quic));
}

#[test]
fn doctor_points_a_denied_node_to_the_deny_list_until_it_is_let_in() {
    let site = Site::new(crate::PROGRAM, "denied-doctor");
    write(&site, "denied", "node n2\n");
    let n1 = started(site.node("n1").flags(&["--denied-file", "denied"]));
    let n2 = started(site.node("n2").flags(&["--seed", &n1.quic]));

    let has_hint =
        |node: &Node<'_>| printed(&node.client(&["doctor"])).contains("on its deny-list");
    eventually("the denied node gets the hint", || has_hint(&n2));
    assert!(!has_hint(&n1));
    // A member that dials has asked for no certificate.
    assert_eq!(n1.status()["certificate_requests_refused"], 0);

    write(&site, "denied", "# end\n");
    n1.text(&["reload"]);
    eventually("the hint is gone", || !has_hint(&n2));
}

#[test]
fn a_closed_token_admits_nobody_and_its_nodes_stay_and_renew() {
    let site = Site::new(crate::PROGRAM, "closed");
    write(&site, "denied", "");
    let issuer = started(
        site.node("n1")
            .flags(&words("--ca ca --denied-file denied")),
    );
    done(&site, "token create --ca ca --prefix web --out token");
    let with_token = format!("--token-file token --seed {}", issuer.quic);
    let mut web = bare(&site, "web", &with_token);
    web.spawn();
    web.wait(2, 1, TIMEOUT);

    let inspected = done(&site, "token inspect token");
    let entry = field(&inspected, "to close it");
    assert!(has_logged(&site, &issuer, words(&entry)[1]));
    write(&site, "denied", entry);
    await_logged(&site, &issuer, "deny-list changed");
    let refused = || issuer.status()["certificate_requests_refused"].as_u64();
    let before = refused();
    assert!(refusal(&site, &with_token).contains("on the deny-list"));
    eventually("the issuer counts the refusal", || refused() > before);
    await_logged(&site, &issuer, "request for a certificate refused");
    assert_eq!(web.text(&["tls", "renew"]), "1 certificate renewed\n");
    assert!(web.asks("n1"));

    write(&site, "denied", field(&inspected, "to expel all"));
    eventually("its node is expelled", || {
        issuer.text(&["members", "-o", "name"]) == "n1\n"
    });
    assert!(!has_logged(&site, &issuer, "bare fingerprints"));
}

#[test]
fn a_secret_that_the_users_of_the_socket_can_read_gets_a_warning() {
    // The default directory of root's socket is /run/nodosum, so the check runs with a /run of its
    // own.
    let can_mount = Command::new("unshare").args(["--mount", "true"]).output();
    if !geteuid().is_root() || !can_mount.is_ok_and(|output| output.status.success()) {
        kit::skip("only root with a mount namespace can lay out the package's directories");
        return;
    }
    let site = Site::new(crate::PROGRAM, "shared-group");
    done(&site, "secret create --cluster shop --out secret");
    write(&site, "n1.toml", "node = 'n1'\nsecret_file = 'secret'\n");

    let check = |mode: &str| {
        let script = format!(
            "mount -t tmpfs tmpfs /run && install -d -g 990 -m 750 /run/nodosum && chgrp 990 secret && \
             chmod {mode} secret && exec setpriv --groups 990 \"$0\" \"$@\""
        );
        let within = ["unshare", "--mount", "sh", "-c", &script];
        let mut command =
            bare(&site, "n1", "").command_within(&within, &words("config check n1.toml"));
        exited(0, &command.env_remove("NODOSUM_ADMIN").output().unwrap())
    };
    assert!(check("640").contains("every user of the admin socket can read secret"));
    assert!(!check("600").contains("warning"));
}

#[test]
fn the_log_names_the_user_and_the_process_behind_a_change() {
    let site = Site::new(crate::PROGRAM, "who");
    let node = started(site.node("n1"));
    node.text(&["tags"]);
    let mut client = node.follow(&words("tags --set zone=a"));
    assert!(client.wait().unwrap().success());

    await_logged(&site, &node, "change requested");
    let mut changes = node.log();
    changes.retain(|line| line["msg"] == "change requested");
    let [change] = &changes[..] else {
        panic!("{changes:?}")
    };
    assert_eq!(change["command"], "tags");
    assert_eq!(change["uid"], geteuid().as_raw());
    if cfg!(target_os = "linux") {
        assert_eq!(change["pid"], client.id());
    }
}

#[test]
fn a_node_without_a_directory_stops_trusting_a_removed_secret() {
    let site = Site::new(crate::PROGRAM, "no-directory");
    let issuer = started(site.node("n1").flags(&["--ca", "ca"]));
    done(&site, "token create --ca ca --out token");
    done(&site, "secret create --cluster no-directory --out secret");
    write(&site, "web.toml", "secret_file = 'secret'\n");

    let web = bare(&site, "web", "");
    let line = format!(
        "run --config web.toml --token-file token --bind 127.0.0.1:0 --log off --seed {}",
        issuer.quic
    );
    let process = Process(web.command(&words(&line)).spawn().unwrap());
    web.wait(2, 1, TIMEOUT);
    assert_eq!(web.status()["trusts_secret"], true);

    write(&site, "web.toml", "");
    kill_process(Pid::from_child(&process), Signal::HUP).unwrap();
    eventually("the secret is no longer trusted", || {
        web.status()["trusts_secret"] == false
    });
    assert!(web.asks("n1"));
}

#[test]
fn a_key_a_secret_or_a_token_in_the_wrong_setting_is_never_printed() {
    let site = Site::new(crate::PROGRAM, "misplaced");
    let node = site.node("n1");
    let key = read(&site, "ca/ca.key");
    let texts = [
        key.clone(),
        key.replace('\n', "\\n"),
        boring::base64::encode_block(key.as_bytes()),
        done(&site, "secret create --cluster misplaced"),
        done(&site, "token create --ca ca"),
    ];

    for text in texts {
        let check = |output: Output| {
            let shown = printed(&output);
            assert!(!output.status.success(), "{shown}");
            let middle = &text.as_bytes()[35..text.len() - 10];
            for piece in middle.as_chunks::<16>().0 {
                let piece = str::from_utf8(piece).unwrap();
                assert!(!shown.contains(piece), "{piece} in {shown}");
            }
        };

        for variable in [
            "NODOSUM_CA",
            "NODOSUM_SEED",
            "NODOSUM_TLS_DIR",
            "NODOSUM_NODE",
        ] {
            for line in ["run", "config show", "doctor"] {
                check(
                    node.command(&words(line))
                        .env(variable, &text)
                        .output()
                        .unwrap(),
                );
            }
        }
        check(site.run(&["run", &format!("--ca={text}")]));
        check(site.run(&["doctor", &format!("--tls-dir={text}")]));

        write(&site, "text", &text);
        for setting in ["seeds_file", "denied_file"] {
            write(
                &site,
                "n1.toml",
                format!("tls_dir = 'n1'\n{setting} = 'text'\n"),
            );
            for line in ["run --config", "config check", "doctor --config"] {
                check(run(&site, &format!("{line} n1.toml")));
            }
        }
        check(run(&site, "config check text"));
    }
}
