//! A list that is empty or half-written takes no entries away, and one that is meant does.

use std::{fs::File, io::Write as _, net::UdpSocket};

use kit::wait::{TIMEOUT, eventually};

use super::*;

fn await_refusal(node: &Node<'_>, text: &str) {
    eventually(text, || refusals(node).contains(text));
}

fn await_no_refusal(node: &Node<'_>) {
    eventually("the files are in use", || refusals(node).is_empty());
}

fn has_logged(node: &Node<'_>, message: &str) -> bool {
    node.log().iter().any(|line| line["msg"] == message)
}

/// Starts a node that tries to join through `seed`.
fn newcomer<'site>(site: &'site Site, name: &str, seed: &Node<'_>) -> Node<'site> {
    started(site.node(name).flags(&["--seed", &seed.quic]))
}

#[track_caller]
fn assert_denied(site: &Site, name: &str, seed: &Node<'_>) {
    let node = newcomer(site, name, seed);
    eventually(&format!("{name} is denied"), || {
        node.json(&["status"])["seeds"]
            .to_string()
            .contains("denied")
    });
}

#[track_caller]
fn assert_admitted(site: &Site, name: &str, seed: &Node<'_>) {
    let node = newcomer(site, name, seed);
    eventually(&format!("{name} is admitted"), || node.asks(&seed.name));
}

#[test]
fn an_emptied_deny_list_counts_only_after_a_reload_also_across_a_restart() {
    let site = Site::new(crate::PROGRAM, "emptied");
    replace(
        &site,
        "node.toml",
        "denied_file = 'denied'\nstate_dir = 'state'\n",
    );
    replace(&site, "denied", "node n2\n");
    let mut n1 = started(site.node("n1").flags(&["--config", "node.toml"]));
    eventually("the list is saved", || {
        site.path("state/last-deny-list").exists()
    });

    replace(&site, "denied", "\n");
    await_refusal(
        &n1,
        "denied has become empty; if that is meant, run 'nodosum reload'",
    );
    assert_denied(&site, "n2", &n1);

    n1.kill();
    assert_says(&check(&site), 0, "keeps its last deny-list");
    n1.start();
    await_refusal(&n1, "has become empty");
    assert_denied(&site, "n2", &n1);

    n1.text(&["reload"]);
    assert_eq!(refusals(&n1), "");
    assert_admitted(&site, "n2", &n1);

    n1.kill();
    n1.start();
    assert_admitted(&site, "n2", &n1);
}

#[test]
#[cfg(target_os = "linux")]
fn a_reload_applies_a_deny_list_that_was_changed_without_being_opened() {
    let site = Site::new(crate::PROGRAM, "touched");
    replace(&site, "denied", "node n2\n");
    let n1 = started(site.node("n1").flags(&["--denied-file", "denied"]));
    n1.text(&["reload"]);

    // This looks like a write, and no close of a writer follows.
    let file = File::open(site.path("denied")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();

    n1.text(&["reload"]);
    await_no_refusal(&n1);
}

#[test]
fn a_deny_list_with_only_a_comment_applies_by_itself() {
    let site = Site::new(crate::PROGRAM, "commented");
    replace(&site, "denied", "node n2\n");
    let n1 = started(site.node("n1").flags(&["--denied-file", "denied"]));

    fs::write(site.path("denied"), "# nobody\n").unwrap();
    eventually("it applies", || has_logged(&n1, "deny-list changed"));
    assert_admitted(&site, "n2", &n1);
}

#[test]
#[cfg(target_os = "linux")]
fn a_half_written_deny_list_only_adds_its_whole_lines_until_it_is_closed() {
    let site = Site::new(crate::PROGRAM, "half-written");
    replace(&site, "denied", "node old\n");
    let n1 = started(site.node("n1").flags(&["--denied-file", "denied"]));
    n1.text(&["reload"]);

    let mut file = File::create(site.path("denied")).unwrap();
    file.write_all(b"node new\nnode web").unwrap();
    await_refusal(&n1, "still writing denied");
    assert_says(&n1.client(&["reload"]), 5, "still writing denied");
    assert_denied(&site, "old", &n1);
    assert_denied(&site, "new", &n1);
    assert_admitted(&site, "web", &n1);

    file.write_all(b"2").unwrap();
    drop(file);
    await_no_refusal(&n1);
    assert_admitted(&site, "old", &n1);
    assert_denied(&site, "web2", &n1);
}

#[test]
#[cfg(target_os = "linux")]
fn a_start_waits_for_the_writer_of_the_deny_list() {
    let site = Site::new(crate::PROGRAM, "awaited");
    replace(&site, "node.toml", "denied_file = 'denied'\n");
    let mut file = File::create(site.path("denied")).unwrap();
    assert_says(&check(&site), 5, "still writing denied");

    let mut n1 = site.node("n1").flags(&["--config", "node.toml"]);
    n1.spawn();
    eventually("the node waits", || {
        has_logged(&n1, "waiting for a program to finish a file")
    });

    file.write_all(b"node n2\n").unwrap();
    drop(file);
    eventually("the node runs", || has_logged(&n1, "running"));
    n1.read_ports();
    assert_denied(&site, "n2", &n1);
    assert!(!has_logged(&n1, "deny-list changed"));
}

#[test]
fn a_node_that_has_met_nobody_becomes_the_first_only_if_that_is_meant() {
    let site = Site::new(crate::PROGRAM, "cut-off");
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    replace(&site, "seeds", silent.local_addr().unwrap().to_string());
    let node = started(site.node("n1").flags(&["--seeds-file", "seeds"]));
    let assert_waits = |refusal: &str| {
        await_refusal(&node, refusal);
        let status = node.json(&["status"]);
        assert_eq!(status["seeds"].as_array().unwrap().len(), 1);
        assert_eq!(status["joined"], false);
    };

    if cfg!(target_os = "linux") {
        let mut file = File::create(site.path("seeds")).unwrap();
        file.write_all(b"# from the inventory\n").unwrap();
        assert_waits("still writing seeds");
        // Replaced before it is closed, because a comment alone is a finished list.
        replace(&site, "seeds", "");
    }
    replace(&site, "seeds", "");
    assert_waits("seeds has become empty");
    replace(&site, "seeds", "502 Bad Gateway\n");
    assert_waits("one HOST:PORT a line");

    replace(&site, "seeds", "");
    node.text(&["reload"]);
    node.text(&words("wait --joined --timeout 30s"));
}

#[test]
fn a_first_node_starts_with_empty_lists() {
    let site = Site::new(crate::PROGRAM, "first");
    replace(&site, "empty", "");
    let flags = words("--seeds-file empty --denied-file empty --state-dir state");
    let n1 = started(site.node("n1").flags(&flags));

    n1.text(&words("wait --joined --timeout 30s"));
    assert_eq!(refusals(&n1), "");
    newcomer(&site, "n2", &n1).wait(2, 1, TIMEOUT);
}
