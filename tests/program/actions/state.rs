//! `nodosum state`.

use std::{fs, process::Command};

use rustix::process::Signal;
use serde_json::json;

use crate::actions::running::{cluster, error_of, open_gate, restart, with_input};
use kit::{
    ports::free_addr,
    processes::{Node, Running, Site},
    wait::eventually,
};

fn await_values(node: &Node<'_>, key: &str, values: &str) {
    eventually(&format!("{key} is {values:?} at {}", node.name), || {
        let output = node.client(&["state", "get", key]);
        let code = if values.is_empty() { 4 } else { 0 };
        output.stdout == values.as_bytes() && output.status.code() == Some(code)
    });
}

#[test]
fn entries_are_set_read_listed_and_deleted() {
    let site = Site::new(crate::PROGRAM, "state-entries");
    // One of two nodes could not tell the other's death from being cut off.
    let [n1, mut n2, _n3] = cluster(&site, ["n1", "n2", "n3"]);
    assert_eq!(n1.text(&["state", "list"]), "KEY  NODE  VALUE\n");
    assert_eq!(n1.exit_code(&["state", "list", "colour"]), 4);

    n1.text(&["state", "set", "colour", "red\x1b"]);
    n2.text(&[
        "state",
        "set",
        "colour",
        "blue",
        "colours",
        &"x".repeat(2_048),
    ]);
    await_values(&n1, "colour", "red\x1b\nblue\n");
    assert_eq!(
        n1.text(&["state", "list"]),
        format!(
            "KEY      NODE  VALUE\n\
             colour   n1    red\\u{{1b}}\n\
             colour   n2    blue\n\
             colours  n2    {}… (2.0 KiB)\n",
            "x".repeat(60)
        )
    );

    with_input(
        n2.command(&["state", "set", "logo", "-", "--delete", "colours"]),
        &[0, 255],
    );
    eventually("the bytes arrive", || {
        n1.client(&["state", "get", "logo", "--node", "n2"]).stdout == [0, 255]
    });
    assert_eq!(
        n1.json(&["state", "list", "--node", "n2"]),
        json!({"schema": 1, "node": "n1", "incomplete": null, "entries": [
            {"node": "n2", "key": "colour", "value": "blue"},
            {"node": "n2", "key": "logo", "value": null, "value_hex": "00ff"},
        ]})
    );

    n1.text(&["state", "delete", "colour", "missing"]);
    await_values(&n2, "colour", "blue\n");
    n2.kill();
    await_values(&n1, "colour", "");
}

#[test]
fn a_refused_update_changes_nothing() {
    let site = Site::new(crate::PROGRAM, "state-refused");
    let [n1] = cluster(&site, ["n1"]);
    let large = vec![0; nodosum::MAX_STATE_BYTES];
    error_of(
        &with_input(n1.command(&["state", "set", "a", "1", "b", "-"]), &large),
        2,
    );
    error_of(&n1.client(&["state", "set", "a", "1", "", "2"]), 2);
    error_of(&n1.client(&["state", "set", "a", "1", "--delete", "a"]), 2);
    let error = error_of(&n1.client(&["state", "set", "a", "1", "b"]), 2);
    assert!(error.contains("the key \"b\" has no value"), "{error}");
    assert_eq!(n1.json(&["state", "list"])["entries"], json!([]));
}

#[test]
fn watching_prints_each_change_whole_until_the_node_stops() {
    let site = Site::new(crate::PROGRAM, "state-watch");
    let [mut n1] = cluster(&site, ["n1"]);
    let mut list = Running::start(n1.command(&["state", "list", "--follow", "-o", "json"]));
    let get = Running::start(n1.command(&["state", "get", "a", "--follow"]));
    assert_eq!(list.json()["entries"], json!([]));
    assert_eq!(get.line(), "");

    n1.text(&["state", "set", "a", "1", "ab", "2"]);
    assert_eq!(list.json()["entries"].as_array().unwrap().len(), 2);
    assert_eq!([get.line(), get.line()], ["1", ""]);
    n1.text(&["state", "delete", "a", "ab"]);
    assert_eq!(list.json()["entries"], json!([]));
    assert_eq!(get.line(), "");

    n1.kill();
    assert_eq!(list.exit_code(), Some(3));
}

#[test]
fn a_held_entry_follows_its_check_and_returns_after_a_restart() {
    let site = Site::new(crate::PROGRAM, "hold-check");
    let [n1, mut n2] = cluster(&site, ["n1", "n2"]);
    let args = ["state", "hold", "web", "up", "--interval", "100ms"];
    let mut hold = Running::script(&n2, &args, "test -e gate || { echo closed >&2; exit 7; }");
    hold.await_note("warning: web is unhealthy: the command exited with 7: closed");
    await_values(&n2, "web", "");

    open_gate(&site);
    await_values(&n1, "web", "up\n");
    for args in [
        &["set", "web", "x"][..],
        &["delete", "web"],
        &["hold", "web", "x"],
    ] {
        let error = error_of(&n2.client(&[&["state"], args].concat()), 5);
        assert!(error.contains("another client holds the key"), "{error}");
    }

    fs::remove_file(site.path("gate")).unwrap();
    await_values(&n1, "web", "");
    open_gate(&site);
    restart(&mut n2);
    await_values(&n2, "web", "up\n");
    await_values(&n1, "web", "up\n");

    assert_eq!(hold.stop(), Some(0));
    await_values(&n1, "web", "");
}

#[test]
fn rise_and_fall_count_checks_in_a_row() {
    let site = Site::new(crate::PROGRAM, "hold-streak");
    let [n1] = cluster(&site, ["n1"]);
    // Each check waits for its own verdict. So when check N + 1 has begun, the result of check N is
    // known.
    let script = "echo >> checks; n=$(($(wc -l < checks))); until [ -s verdict$n ]; do sleep 0.02; done; exit $(cat verdict$n)";
    let args = [
        "state",
        "hold",
        "web",
        "up",
        "--rise",
        "2",
        "--fall",
        "2",
        "--interval",
        "100ms",
        "--timeout",
        "10m",
    ];
    let _hold = Running::script(&n1, &args, script);

    let steps = [
        ("0", ""),
        ("1", ""),
        ("0", ""),
        ("0", "up\n"),
        ("1", "up\n"),
        ("0", "up\n"),
        ("1", "up\n"),
        ("1", ""),
    ];
    for (number, (verdict, values)) in (1..).zip(steps) {
        fs::write(site.path(&format!("verdict{number}")), verdict).unwrap();
        eventually("the next check begins", || {
            fs::read(site.path("checks")).unwrap_or_default().len() > number
        });
        await_values(&n1, "web", values);
    }
}

#[test]
fn a_held_entry_vanishes_if_its_holder_hangs_or_is_killed() {
    let site = Site::new(crate::PROGRAM, "hold-hangs");
    let [n1] = cluster(&site, ["n1"]);
    let args = [
        "state",
        "hold",
        "web",
        "up",
        "--interval",
        "100ms",
        "--timeout",
        "100ms",
    ];
    let hold = Running::start(n1.command(&args));
    await_values(&n1, "web", "up\n");

    hold.signal(Signal::STOP);
    await_values(&n1, "web", "");
    hold.signal(Signal::CONT);
    await_values(&n1, "web", "up\n");

    hold.signal(Signal::KILL);
    await_values(&n1, "web", "");
    eventually("the key is free", || {
        n1.exit_code(&["state", "set", "web", "x"]) == 0
    });
}

#[test]
fn a_view_says_while_entries_are_missing_for_lack_of_room() {
    let site = Site::new(crate::PROGRAM, "state-room");
    let [n1] = cluster(&site, ["n1"]);
    n1.text(&["state", "set", "web", "up"]);
    let mut n2 = site
        .node("n2")
        .flags(&["--seed", &n1.quic, "--state-capacity", "1"]);
    n2.start();
    let watch = Running::start(n2.command(&["watch", "--state", "web", "--debounce", "0s"]));
    let whole = watch.await_json(|view| view["entries"][0]["value"] == "up");
    assert!(whole["incomplete"].is_null(), "{whole}");

    with_input(
        n1.command(&["state", "set", "large", "-"]),
        &vec![0; 1_500_000],
    );
    let partial = watch.json();
    assert!(partial["incomplete"].is_string(), "{partial}");
    watch.await_note("entries may be missing");
    assert_eq!(n2.exit_code(&["state", "get", "web"]), 1);

    n1.text(&["state", "delete", "large"]);
    assert_eq!(watch.await_json(|view| view["incomplete"].is_null()), whole);
}

#[test]
fn get_names_a_missing_key_only_on_a_terminal() {
    let site = Site::new(crate::PROGRAM, "state-missing");
    let [n1] = cluster(&site, ["n1"]);
    n1.text(&["state", "set", "colour", "red"]);

    let in_script = n1.client(&["state", "get", "size"]);
    assert_eq!(in_script.status.code(), Some(4));
    assert_eq!((in_script.stdout, in_script.stderr), (vec![], vec![]));

    let cases = [
        ("size", 4, "no member has the key 'size'\r\n"),
        ("size >out", 4, "no member has the key 'size'\r\n"),
        ("size --node n1", 4, "n1 does not have the key 'size'\r\n"),
        ("size 2>err", 4, ""),
        ("colour", 0, "red\r\n"),
    ];
    for (words, code, shown) in cases {
        let line = format!("\"$NODOSUM\" state get --admin n1.sock {words}");
        let terminal = Command::new("script")
            .args(["-qec", &line, "/dev/null"])
            .env("NODOSUM", env!("CARGO_BIN_EXE_nodosum"))
            .current_dir(site.path("."))
            .output();
        let Ok(terminal) = terminal else {
            kit::skip("there is no script(1) to make a terminal");
            return;
        };
        assert_eq!(String::from_utf8_lossy(&terminal.stdout), shown, "{words}");
        assert_eq!(terminal.status.code(), Some(code), "{words}");
    }
    assert_eq!(fs::read(site.path("out")).unwrap(), b"");
    assert_eq!(fs::read(site.path("err")).unwrap(), b"");
}

#[test]
fn a_node_that_has_reached_no_seed_does_not_call_a_key_missing() {
    let site = Site::new(crate::PROGRAM, "state-alone");
    let mut n1 = site.node("n1").flags(&["--seed", &free_addr().to_string()]);
    n1.start();

    let error = error_of(&n1.client(&["state", "get", "web"]), 1);
    assert!(error.contains("entries may be missing"), "{error}");
    assert!(n1.json(&["state", "list"])["incomplete"].is_string());
    let error = error_of(&n1.client(&["wait", "--joined", "--timeout", "100ms"]), 4);
    assert!(error.contains("seed"), "{error}");
}

#[test]
fn shared_state_has_a_log_target() {
    let site = Site::new(crate::PROGRAM, "state-log");
    let [n1] = cluster(&site, ["n1"]);
    assert_eq!(n1.exit_code(&["log", "set", "state=debug"]), 0);
}

#[test]
fn a_node_that_is_cut_off_says_so_in_status_waits_and_views() {
    let site = Site::new(crate::PROGRAM, "state-cut-off");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    n1.text(&["wait", "--in-contact", "--timeout", "60s"]);
    n1.text(&["state", "set", "web", "up", "--wait", "60s"]);
    assert_eq!(n2.text(&["state", "get", "web"]), "up\n");
    let members = Running::start(n1.command(&["watch"]));
    assert!(members.json()["incomplete"].is_null());

    n2.signal(Signal::STOP);
    let error = error_of(
        &n1.client(&["state", "delete", "web", "--wait", "100ms"]),
        4,
    );
    assert!(error.contains("not confirmed by n2"), "{error}");
    let alone = members.await_json(|view| view["members"][1].is_null());
    assert!(alone["incomplete"].is_string(), "{alone}");

    assert_eq!(n1.status()["no_contact_reason"], "minority");
    assert!(
        n1.text(&["status"])
            .contains("NO: this node reaches only 1 of 2")
    );
    assert_eq!(n1.exit_code(&["wait", "--ready", "--timeout", "1s"]), 0);
    let error = error_of(
        &n1.client(&["wait", "--in-contact", "--timeout", "100ms"]),
        4,
    );
    assert!(error.contains("only 1 of 2"), "{error}");
    assert!(error.contains("n2 may still be alive"), "{error}");
    n1.text(&["wait", "--joined", "--quorum"]);
    assert!(
        n1.text(&["status"])
            .contains("n2 until more members answer")
    );
    eventually("the loss is logged", || {
        n1.log()
            .iter()
            .any(|line| line["msg"] == "out of contact with the cluster")
    });

    n2.signal(Signal::CONT);
    members.await_json(|view| view["incomplete"].is_null() && view["members"][1].is_object());
    eventually("the return is logged", || {
        n1.log()
            .iter()
            .any(|line| line["msg"] == "in contact with the cluster again")
    });
}

#[test]
fn a_watch_keeps_a_missing_member_across_a_restart_of_its_node_and_still_follows_others() {
    let site = Site::new(crate::PROGRAM, "state-keep-missing");
    let mut lb = site.node("lb").flags(&["--state-dir", "lb-state"]);
    lb.start();
    let mut web = site.node("web").flags(&["--seed", &lb.quic]);
    web.start();
    web.text(&["state", "set", "web", "old"]);
    let watch = Running::start(lb.command(&["watch", "--state", "web", "--keep-missing"]));
    watch.await_json(|view| view["entries"][0]["value"] == "old");

    web.kill();
    watch.await_json(|view| view["entries"][0]["kept"] == true);
    restart(&mut lb);
    lb.text(&["state", "set", "web", "new"]);
    let both = watch.await_json(|view| view["entries"][0]["value"] == "new");
    assert!(both["entries"][0]["kept"].is_null(), "{both}");
    assert_eq!(both["entries"][1]["kept"], true, "{both}");

    lb.text(&["force-leave", "web"]);
    watch.await_json(|view| view["entries"][1].is_null());
}
