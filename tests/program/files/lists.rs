//! Only a list that ends with the mark takes entries away.

use std::{fs::File, io::Write as _, net::UdpSocket};

use rustix::process::Signal;

use kit::wait::{TIMEOUT, eventually};

use super::*;

fn await_refusal(node: &Node<'_>, text: &str) {
    eventually(text, || refusals(node).contains(text));
}

fn await_no_refusal(node: &Node<'_>) {
    eventually("the files are in use", || refusals(node).is_empty());
}

fn has_logged(node: &Node<'_>, text: &str) -> bool {
    node.log()
        .iter()
        .any(|line| line.to_string().contains(text))
}

/// Starts a node that tries to join through `seed`.
fn newcomer<'site>(site: &'site Site, name: &str, seed: &Node<'_>) -> Node<'site> {
    started(site.node(name).flags(&["--seed", &seed.quic]))
}

#[track_caller]
fn assert_denied(site: &Site, name: &str, seed: &Node<'_>) {
    let node = newcomer(site, name, seed);
    eventually(&format!("{name} is denied"), || {
        node.status()["seeds"].to_string().contains("denied")
    });
}

#[track_caller]
fn assert_admitted(site: &Site, name: &str, seed: &Node<'_>) {
    let node = newcomer(site, name, seed);
    eventually(&format!("{name} is admitted"), || node.asks(&seed.name));
}

/// Starts a node with a state directory, which has saved `list` there.
fn guard<'site>(site: &'site Site, list: &str) -> Node<'site> {
    let settings = "denied_file = 'denied'\nstate_dir = 'state'\n";
    replace(site, "node.toml", settings);
    replace(site, "denied", list);
    let node = started(site.node("n1").flags(&["--config", "node.toml"]));
    node.text(&["reload"]);
    node
}

const KEPT: &str = "keeps 1 denial that the deny-list no longer has: node n2";
const REMEDY: &str = "with the line '# end'";

#[test]
fn only_the_mark_lifts_a_denial_also_across_a_reload_and_a_restart() {
    let site = Site::new(crate::PROGRAM, "marked");
    let mut n1 = guard(&site, "node n2\n# end\n");

    replace(&site, "denied", "# generated\n");
    await_refusal(&n1, KEPT);
    assert_says(&n1.client(&["reload"]), 5, KEPT);
    assert_denied(&site, "n2", &n1);

    n1.kill();
    n1.start();
    assert_denied(&site, "n2", &n1);

    replace(&site, "denied", "# generated\n# end\n");
    n1.text(&["reload"]);
    assert_admitted(&site, "n2", &n1);

    n1.kill();
    replace(&site, "denied", "");
    n1.start();
    assert_admitted(&site, "n2", &n1);
}

#[test]
fn a_changed_file_only_adds_until_a_reload_or_a_start_although_it_has_the_mark() {
    let site = Site::new(crate::PROGRAM, "rebuilt");
    let mut n1 = guard(&site, "node n2\n# end\n");

    replace(&site, "denied", "node n3\n# end\n");
    await_refusal(&n1, KEPT);
    await_refusal(&n1, "nodosum reload");
    assert_denied(&site, "n2", &n1);
    assert_denied(&site, "n3", &n1);

    n1.kill();
    n1.start();
    assert_admitted(&site, "n2", &n1);
}

#[test]
fn a_denial_that_is_appended_to_any_spelling_of_the_mark_counts() {
    let site = Site::new(crate::PROGRAM, "spelled");
    let n1 = guard(&site, "# END\n");

    for (mark, name) in [("# END", "n2"), ("#end", "n3"), ("#\tEnd", "n4")] {
        replace(&site, "denied", format!("{mark}node {name}\n"));
        n1.client(&["reload"]);
        assert_denied(&site, name, &n1);
    }
}

#[test]
fn a_kept_denial_and_its_remedy_are_named_wherever_an_operator_looks() {
    let site = Site::new(crate::PROGRAM, "named");
    let mut n1 = guard(&site, "node n2\nnode n3\n");
    let assert_names = |output: Output| {
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let said = words(&said).join(" ");
        assert!(said.contains(KEPT) && said.contains(REMEDY), "{said}");
    };

    replace(&site, "denied", "node n3\n");
    for command in ["reload", "status", "doctor"] {
        assert_names(n1.client(&[command]));
    }
    eventually("the log has both", || {
        has_logged(&n1, KEPT) && has_logged(&n1, REMEDY)
    });

    n1.kill();
    assert_says(&check(&site), 0, KEPT);
    assert_names(n1.client(&words("doctor --config node.toml")));
}

#[test]
fn a_start_warns_of_a_list_without_the_mark_unless_it_has_saved_one() {
    const UNFINISHED: &str = "the deny-list may be unfinished";
    let count = |node: &Node<'_>| {
        let lines = node.log().into_iter();
        lines
            .filter(|it| it.to_string().contains(UNFINISHED))
            .count()
    };

    let marked = Site::new(crate::PROGRAM, "start-marked");
    assert_eq!(count(&guard(&marked, "node n2\n# end\n")), 0);

    let site = Site::new(crate::PROGRAM, "start-unmarked");
    let mut n1 = guard(&site, "node n2\n");
    eventually("the first start warns", || count(&n1) == 1);

    n1.kill();
    n1.start();
    n1.text(&["reload"]);
    assert_eq!(count(&n1), 1);
}

#[test]
fn a_line_after_the_mark_adds_without_a_complaint() {
    let site = Site::new(crate::PROGRAM, "appended");
    let n1 = guard(&site, "node n2\n# end\n");

    let mut file = File::options()
        .append(true)
        .open(site.path("denied"))
        .unwrap();
    file.write_all(b"node n3\n").unwrap();
    n1.text(&["reload"]);
    assert_denied(&site, "n2", &n1);
    assert_denied(&site, "n3", &n1);
}

#[test]
fn another_file_without_the_mark_adds_to_the_denials_and_stays_in_use() {
    let site = Site::new(crate::PROGRAM, "moved");
    let n1 = guard(&site, "node n2\n# end\n");

    replace(&site, "other", "node n3\n");
    replace(
        &site,
        "node.toml",
        "denied_file = 'other'\nstate_dir = 'state'\n",
    );
    assert_says(&n1.client(&["reload"]), 5, KEPT);

    replace(&site, "other", "node n3\n# end\n");
    n1.text(&["reload"]);
    assert_admitted(&site, "n2", &n1);
    assert_denied(&site, "n3", &n1);
}

#[test]
fn a_name_that_is_cut_off_is_denied_only_until_its_line_is_complete() {
    let site = Site::new(crate::PROGRAM, "cut-name");
    let mut n1 = guard(&site, "node old\nnode web");
    assert_denied(&site, "web", &n1);

    n1.kill();
    replace(&site, "denied", "node old\nnode web2\n");
    n1.start();
    n1.text(&["reload"]);
    assert_admitted(&site, "web", &n1);
    assert_denied(&site, "web2", &n1);
}

#[test]
fn a_start_in_the_middle_of_a_line_needs_the_last_list() {
    let site = Site::new(crate::PROGRAM, "cut-key");
    let mut n1 = guard(&site, "node n2\n");
    n1.kill();

    replace(&site, "denied", "node n3\nkey 0a1b");
    assert_says(&check(&site), 5, "denied:2");
    n1.start();
    await_refusal(&n1, "denied:2");
    assert_denied(&site, "n2", &n1);
    assert_denied(&site, "n3", &n1);

    n1.kill();
    fs::remove_file(site.path("state/last-deny-list")).unwrap();
    let run = words("run --config node.toml --tls-dir n1 --bind 127.0.0.1:0 --admin refused.sock");
    assert_says(&site.run(&run), 5, "denied:2");
}

#[track_caller]
fn assert_waits(node: &Node<'_>, refusal: &str, seeds: usize) {
    await_refusal(node, refusal);
    assert_says(&node.client(&["reload"]), 5, refusal);
    node.text(&words("wait --ready --timeout 30s"));

    let status = node.status();
    assert_eq!(status["seeds"].as_array().unwrap().len(), seeds);
    assert_eq!(status["joined"], false);
}

#[test]
fn a_node_that_has_met_nobody_becomes_the_first_only_if_that_is_meant() {
    let site = Site::new(crate::PROGRAM, "cut-off");
    let silent = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let [wrong, other] = silent
        .each_ref()
        .map(|it| it.local_addr().unwrap().to_string());
    replace(&site, "seeds", &wrong);
    let node = started(site.node("n1").flags(&["--seeds-file", "seeds"]));

    // A correction needs no mark.
    replace(&site, "seeds", format!("{}\n{other}\n", node.quic));
    node.text(&["reload"]);
    assert!(!node.status()["seeds"].to_string().contains(&wrong));
    eventually("the node has found itself", || {
        node.status()["seeds"].as_array().unwrap().len() == 1
    });

    for unfinished in ["", "# from the inventory\n", &node.quic] {
        replace(&site, "seeds", unfinished);
        assert_waits(&node, "keeps its previous seeds", 1);
    }
    replace(&site, "seeds", "502 Bad Gateway\n# end\n");
    assert_waits(&node, "one HOST:PORT a line", 1);

    replace(&site, "seeds", "# end\n");
    node.text(&words("wait --joined --timeout 30s"));
}

#[test]
fn a_node_that_starts_before_its_seeds_are_written_waits_for_them() {
    let site = Site::new(crate::PROGRAM, "early");
    replace(&site, "node.toml", "seeds_file = 'seeds'");
    replace(&site, "seeds", "# from the inventory\n");
    replace(&site, "none", "");
    assert_says(&check(&site), 0, REMEDY);

    let first = started(site.node("n1").flags(&["--seeds-file", "none"]));
    let second = started(site.node("n2").flags(&["--config", "node.toml"]));
    for node in [&first, &second] {
        assert_waits(node, "has no seed", 0);
    }

    replace(&site, "none", "# end\n");
    first.text(&words("wait --joined --timeout 30s"));
    replace(&site, "seeds", &first.quic);
    second.text(&words("wait --joined --members 2 --timeout 30s"));

    // A node that has joined takes the file as it is.
    replace(&site, "seeds", "");
    second.text(&["reload"]);
    assert_eq!(second.status()["seeds"], serde_json::json!([]));
}

#[test]
fn a_node_without_a_seed_joins_a_member_that_it_remembers() {
    let site = Site::new(crate::PROGRAM, "remembered");
    let n1 = started(site.node("n1"));
    replace(&site, "seeds", &n1.quic);
    let mut n2 = started(
        site.node("n2")
            .flags(&words("--seeds-file seeds --state-dir state")),
    );
    n2.wait(2, 1, TIMEOUT);

    n2.signal(Signal::TERM);
    n2.ended(TIMEOUT);
    replace(&site, "seeds", "");
    n2.start();
    n2.text(&words("wait --joined --members 2 --timeout 30s"));
    await_no_refusal(&n2);
}

#[test]
fn a_first_node_starts_with_empty_lists() {
    let site = Site::new(crate::PROGRAM, "first");
    replace(&site, "seeds", "# end\n");
    replace(&site, "denied", "");
    let flags = words("--seeds-file seeds --denied-file denied --state-dir state");
    let n1 = started(site.node("n1").flags(&flags));

    n1.text(&words("wait --joined --timeout 30s"));
    assert_eq!(refusals(&n1), "");
    newcomer(&site, "n2", &n1).wait(2, 1, TIMEOUT);
}
