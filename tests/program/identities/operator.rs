//! What the operator hears from a reload, a check and the list of problems is what the node really
//! does.

use std::{
    os::unix::{
        fs::{MetadataExt as _, chown, symlink},
        process::CommandExt as _,
    },
    process::Command,
};

use rustix::process::{Signal, geteuid};
use serde_json::Value;

use super::*;
use kit::{
    processes::Program,
    wait::{TIMEOUT, promptly},
    web,
};

fn problem(node: &Node<'_>, kind: &str) -> Option<Value> {
    let status = node.status();
    status["problems"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["kind"] == kind)
        .cloned()
}

fn get(node: &Node<'_>, path: &str) -> String {
    let http = node.status()["http"].as_str().unwrap().parse().unwrap();
    web::get(http, path).body
}

#[test]
fn status_doctor_page_and_metric_show_a_problem_until_it_ends() {
    const SERIES: &str = "nodosum_problems{kind=\"no_quorum\",severity=\"critical\"}";
    let site = Site::new(crate::PROGRAM, "problems");
    let node = started(
        site.node("n1")
            .flags(&words("--voter n2 --http 127.0.0.1:0")),
    );
    node.text(&["wait"]);

    let found = problem(&node, "no_quorum").unwrap();
    let [message, remedy] = ["message", "remedy"].map(|key| found[key].as_str().unwrap());
    assert!(node.text(&["status"]).contains(message));
    for shown in [
        exited(1, &node.client(&["doctor"])),
        get(&node, "/debug/quic"),
    ] {
        assert!(shown.contains(message) && shown.contains(remedy), "{shown}");
    }
    assert_eq!(field(&get(&node, "/metrics"), SERIES), "1.0");

    let _voter = started(
        site.node("n2")
            .flags(&["--voter", "n2", "--seed", &node.quic]),
    );
    eventually("the problem ends", || problem(&node, "no_quorum").is_none());
    assert_eq!(field(&get(&node, "/metrics"), SERIES), "0.0");
}

#[test]
fn a_reload_fails_and_is_a_problem_until_the_file_is_mended() {
    const GOOD: &str = "denied_file = 'denied'\n";
    let site = Site::new(crate::PROGRAM, "reloads");
    write(&site, "n1.toml", GOOD);
    write(&site, "denied", "");
    let node = started(site.node("n1").flags(&["--config", "n1.toml"]));

    for (file, wrong, mended) in [
        ("n1.toml", "log = debug\n", GOOD),
        ("denied", "nod n2\n", ""),
    ] {
        write(&site, file, wrong);
        assert!(exited(5, &node.client(&["reload"])).contains(&format!("{file}:1")));
        assert!(problem(&node, "reload_refused").is_some());

        write(&site, file, mended);
        exited(0, &node.client(&["reload"]));
        assert_eq!(problem(&node, "reload_refused"), None);
    }

    write(&site, "n1.toml", "workers = 1\n");
    assert!(exited(0, &node.client(&["reload"])).contains("need a restart: workers"));
}

#[test]
fn files_from_pipes_hold_at_the_start_and_after_a_reload() {
    let site = Site::new(crate::PROGRAM, "pipes");
    done(&site, "secret create --cluster pipes --out secret");
    let script = r#"exec "$@" --secret-file <(cat secret) --denied-file <(echo node n2) --config <(echo 'tags.a = "b"')"#;
    let node = started(
        bare(&site, "n1", "--node n1 --state-dir state").within(&["bash", "-c", script, "-"]),
    );
    exited(0, &node.client(&["reload"]));
    assert_eq!(node.member("n1")["tags"]["a"], "b");

    let [denied, other] = ["n2", "n3"].map(|name| {
        started(bare(
            &site,
            name,
            &format!("--node {name} --secret-file secret --seed {}", node.quic),
        ))
    });
    other.wait(2, 1, TIMEOUT);
    eventually("n2 is refused", || {
        denied.status()["seeds"].to_string().contains("denied")
    });
}

#[test]
fn doctor_finds_the_node_by_the_file_unless_a_flag_names_another_socket() {
    let site = Site::new(crate::PROGRAM, "found");
    done(&site, "secret create --cluster found --out secret");
    let _node = started(bare(&site, "n1", "--node n1 --secret-file secret"));
    write(&site, "n1.toml", "admin = 'n1.sock'\n");

    let report = printed(&run(&site, "doctor --config n1.toml"));
    assert!(report.contains("[ok]   node"), "{report}");

    let report = printed(&run(&site, "doctor --config n1.toml --admin none"));
    assert!(report.contains("[warn] node"), "{report}");
}

#[test]
fn doctor_names_the_running_node_although_the_secret_is_in_its_environment() {
    let site = Site::new(crate::PROGRAM, "running");
    done(&site, "secret create --cluster running --out secret");
    let node = started(bare(&site, "n1", "--node n1 --secret-file secret"));

    let mut doctor = node.command(&["doctor"]);
    let report = printed(
        &doctor
            .env("NODOSUM_SECRET", read(&site, "secret"))
            .output()
            .unwrap(),
    );
    assert!(
        field(&report, "[ok]   certificate").starts_with("n1, "),
        "{report}"
    );
}

#[test]
fn root_hears_of_files_that_the_owner_of_the_state_directory_cannot_read() {
    if !geteuid().is_root() {
        return kit::skip("only root can check files for another user");
    }
    let site = Site::new(crate::PROGRAM, "owner");
    let give = |name: &str| chown(site.path(name), Some(4_711), Some(4_711)).unwrap();
    done(&site, "secret create --cluster owner --out secret");
    write(
        &site,
        "n1.toml",
        "node = 'n1'\nsecret_file = 'secret'\nstate_dir = 'state'\n",
    );
    fs::create_dir(site.path("state")).unwrap();
    exited(0, &run(&site, "config check n1.toml"));

    give("");
    give("state");
    assert!(exited(5, &run(&site, "config check n1.toml")).contains("cannot read secret"));
    assert!(
        exited(1, &run(&site, "doctor --config n1.toml --admin none"))
            .contains("cannot read secret")
    );

    give("secret");
    exited(0, &run(&site, "config check n1.toml"));
}

#[test]
fn a_node_that_was_first_tried_as_root_is_told_how_to_keep_its_identity() {
    const USER: u32 = 4_711;
    if !geteuid().is_root() {
        return kit::skip("only root can start a node as another user");
    }
    // That user may not be allowed to enter the directory of the build.
    let program = Program {
        scratch: "/tmp",
        ..crate::PROGRAM
    };
    let site = Site::new(program, "sudo");
    let copy = site.path("program");
    let copied = Command::new("cp").arg(program.path).arg(&copy).status();
    assert!(copied.unwrap().success());
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755)).unwrap();

    let give = |name: &str| chown(site.path(name), Some(USER), Some(USER)).unwrap();
    let refused = |flags: &str| {
        let mut command = Command::new(&copy);
        command.args(words("run --bind 127.0.0.1:0 --admin refused.sock"));
        command.args(words(flags)).current_dir(site.path(""));
        let output = command.uid(USER).gid(USER).output().unwrap();
        assert!(!output.status.success());
        printed(&output)
    };
    let assert_advises = |said: String, file: &str| {
        for part in [file, "belongs to user 0;", "run: chown -R 4711 '"] {
            assert!(said.contains(part), "no {part:?} in {said}");
        }
    };

    done(&site, "secret create --cluster sudo --out secret");
    for name in ["", "secret"] {
        give(name);
    }
    let flags = "--node n1 --secret-file secret --state-dir state";

    // Nothing shows that such a directory is a node's, so it must not be given away.
    fs::create_dir(site.path("state")).unwrap();
    fs::set_permissions(site.path("state"), fs::Permissions::from_mode(0o755)).unwrap();
    let said = refused(flags);
    assert!(
        said.contains("state/lock") && !said.contains("chown"),
        "{said}"
    );

    chown(site.path("state"), Some(USER + 1), None).unwrap();
    let said = refused(flags);
    assert!(
        said.contains("belongs to user 4712") && !said.contains("chown"),
        "{said}"
    );
    chown(site.path("state"), Some(0), None).unwrap();

    fs::set_permissions(site.path("state"), fs::Permissions::from_mode(0o700)).unwrap();
    let files = ["state/lock", "state/roster", "state/denied-keys"];
    for file in files {
        write(&site, file, "");
    }
    assert_advises(refused(flags), "state/lock");
    assert_advises(refused("--state-dir state"), "state/tls");

    give("state");
    for file in files {
        assert_advises(refused(flags), file);
        give(file);
    }

    let said = refusal(&site, flags);
    assert!(
        said.contains("belongs to user 4711; start the node as that user"),
        "{said}"
    );

    // The advice works as typed, even if the path is a symbolic link.
    symlink("state", site.path("link")).unwrap();
    chown(site.path("state/lock"), Some(0), None).unwrap();
    let said = refused("--node n1 --secret-file secret --state-dir link");
    let (_, advice) = said.split_once("run: ").unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", advice.lines().next().unwrap()]);
    assert!(shell.current_dir(site.path("")).status().unwrap().success());
    assert_eq!(fs::metadata(site.path("state/lock")).unwrap().uid(), USER);
}

#[test]
fn a_frozen_member_does_not_stretch_the_timeout_of_a_round_and_fails_its_own_doctor() {
    let site = Site::new(crate::PROGRAM, "frozen");
    let n1 = started(site.node("n1").flags(&["--profile", "wan"]));
    let n2 = started(
        site.node("n2")
            .flags(&["--profile", "wan", "--seed", &n1.quic]),
    );
    n1.wait(2, 1, TIMEOUT);
    for node in [&n2, &n1] {
        node.text(&words("wait --in-contact --timeout 60s"));
    }
    n2.signal(Signal::STOP);

    // Without a timeout, each member gets 3 s for its answer.
    promptly(Duration::from_secs(3), || {
        let round = n1.client(&words("tls status --round 1 --to ca --timeout 100ms"));
        let said = exited(4, &round);
        assert!(said.contains("n2: "), "{said}");
    });

    assert!(exited(1, &n2.client(&["doctor"])).contains("did not answer in time"));
}
