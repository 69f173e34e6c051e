//! The operator sees and drives the replacement of a CA or a secret.

use std::{path::Path, process::Command};

use super::*;
use crate::operating::{HOSTS, typed_under};
use kit::{ports::free_addr, processes::meshed, wait::TIMEOUT};

#[test]
fn the_commands_show_the_same_ids_of_keys_and_cas() {
    let site = Site::new(crate::PROGRAM, "ids");
    let node = started(site.node("n1"));
    let ca = field(&done(&site, "tls inspect ca"), "CA id");
    let inspected = done(&site, "tls inspect n1");
    assert_eq!(field(&inspected, "signed by CA"), ca);

    let key = field(&inspected, "to deny it").replace("key ", "");
    let table = node.text(&["members", "-o", "wide"]);
    assert!(table.ends_with(&format!("{ca}  {key}\n")), "{table}");
    assert_eq!(node.json(&["tls", "status"])["members"][0]["ca"], ca);

    done(&site, "token create --ca ca --valid-for 1s --out token");
    let mut output = run(&site, "token inspect token");
    eventually("the token expires", || {
        output = run(&site, "token inspect token");
        !output.status.success()
    });
    let inspected = exited(5, &output);
    assert!(inspected.contains("the token expired"), "{inspected}");
    assert_eq!(field(&inspected, "CAs"), ca);
}

#[test]
fn each_round_of_a_new_secret_names_who_lags_until_it_is_complete() {
    let site = Site::new(crate::PROGRAM, "rounds");
    let [old, new] = [(); 2].map(|()| done(&site, "secret create --cluster rounds"));
    write(&site, "new", &new);
    let seed = free_addr().to_string();
    let mut nodes = ["n1", "n2"].map(|name| {
        write(&site, &format!("{name}.secret"), &old);
        bare(
            &site,
            name,
            &format!("--node {name} --secret-file {name}.secret --seed {seed}"),
        )
    });
    nodes[0].bind(&seed);
    for node in &mut nodes {
        node.start();
    }
    meshed(&nodes, TIMEOUT);
    let status = |round: u8, timeout: &str| {
        let line = format!("tls status --round {round} --to new --timeout {timeout}");
        nodes[0].client(&words(&line))
    };

    for (round, secrets, lag) in [
        (1, format!("{old}{new}"), "n2: it does not trust"),
        (
            2,
            format!("{new}{old}"),
            "n2: its certificate is not of the new CA",
        ),
        (3, new, "n2: it still trusts"),
    ] {
        write(&site, "n1.secret", &secrets);
        eventually("n2 alone lags", || {
            let shown = exited(4, &status(round, "100ms"));
            shown.contains(lag) && !shown.contains("n1: ")
        });
        write(&site, "n2.secret", &secrets);
        exited(0, &status(round, "60s"));
    }

    write(&site, "n2.secret", "damaged");
    eventually("a file that the next start would refuse counts too", || {
        printed(&status(3, "100ms")).contains("n2: the previous certificates stay in use")
    });
}

#[test]
fn renewing_now_names_the_members_that_get_nothing() {
    let site = Site::new(crate::PROGRAM, "renew-now");
    let mut issuer = started(site.node("n1").flags(&["--ca", "ca"]));
    let member = started(site.node("n2").flags(&["--seed", &issuer.quic]));
    member.wait(2, 1, TIMEOUT);
    let files = || ["n1/node.pem", "n2/node.pem"].map(|name| read(&site, name));

    let before = files();
    assert_eq!(
        issuer.text(&words("tls renew n2")),
        "1 certificate renewed\n"
    );
    let after_one = files();
    assert!(after_one[0] == before[0] && after_one[1] != before[1]);
    assert_eq!(
        member.text(&words("tls renew --all")),
        "2 certificates renewed\n"
    );
    let after_all = files();
    assert!(after_all[0] != after_one[0] && after_all[1] != after_one[1]);

    exited(4, &member.client(&words("tls renew n9")));
    issuer.kill();
    assert!(exited(4, &member.client(&words("tls renew"))).contains("n2: no issuer answers"));
    let round = member.client(&words("tls status --round 1 --to ca --timeout 1s"));
    assert!(exited(4, &round).contains("n1: "));
}

/// `replace-ca.sh` is the cluster and its operator. The blocks of the manual are files there, which
/// it runs unchanged.
#[test]
fn the_manual_replaces_the_ca_of_two_issuers_under_requests_while_token_nodes_come_and_go() {
    let site = Site::new(crate::PROGRAM, "replacement");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manual = fs::read_to_string(root.join("docs/internals/BY-HAND.md")).unwrap();
    let blocks = typed_under(&manual, "Replacing the CA");
    let names = [
        "begin", "token1", "round1", "round2", "by_hand", "token3", "round3", "end",
    ];
    assert_eq!(blocks.len(), names.len());
    for (name, block) in names.iter().zip(blocks) {
        write(&site, &format!("manual/{name}"), block);
    }

    let program = Path::new(env!("CARGO_BIN_EXE_nodosum")).parent().unwrap();
    let path = std::env::var("PATH").unwrap_or_default();
    let script = format!("{HOSTS}{}", include_str!("replace-ca.sh"));
    let output = Command::new("bash")
        .args(["-e", "-o", "pipefail", "-c", &script])
        .current_dir(site.path("."))
        .env_clear()
        .env("PATH", format!("{}:{path}", program.display()))
        .env("PACKAGED", root.join("docs/deployment/debian/nodosum.toml"))
        .envs(["n1", "n2", "n3"].map(|name| (format!("{name}_at"), free_addr().to_string())))
        .output()
        .unwrap();
    eprintln!("{}", exited(0, &output).lines().last().unwrap());
}
