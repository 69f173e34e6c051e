//! A deny-list on the members reaches their guests, and a member without it is named.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{fs, path::Path};

use kit::{
    nodes::{Lab, id},
    wait::{TIMEOUT, eventually},
};
use nodosum::{Fingerprint, Node, ProblemKind, Ready};

pub(crate) fn is_connected(node: &Node, to: &str) -> bool {
    node.member(&id(to)).is_some_and(|member| member.connected)
}

pub(crate) fn is_refused_by_seed(node: &Node) -> bool {
    let seeds = node.status().seeds;
    format!("{seeds:?}").contains("denied")
}

fn lacking(node: &Node) -> Vec<String> {
    node.problems()
        .into_iter()
        .filter(|problem| problem.kind == ProblemKind::DenyListDiffers)
        .map(|problem| problem.member.unwrap().to_string())
        .collect()
}

#[test]
fn a_guest_follows_most_members_also_after_a_restart_and_until_they_lift_the_denial() {
    let lab = Lab::new("follow");
    let nodes = lab.start_as(&["n1", "n2", "n3"]);
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("follow-{}", std::process::id()));
    let identity = lab.load(&lab.issue_guest("edge", &["call:ingest"]));
    let start_guest = |seed: &Node| {
        let builder = Node::builder(identity.clone()).state_dir(&dir);
        builder.seed(seed.quic_addr().to_string()).start().unwrap()
    };
    let guest = start_guest(&nodes[0]);
    guest.wait_ready(Ready::Peers(3), TIMEOUT).unwrap();

    for node in &nodes[..2] {
        node.set_denied([Fingerprint::of_node(&id("n3"))]).unwrap();
    }
    eventually("the guest drops n3", || guest.member(&id("n3")).is_none());
    assert!(is_connected(&guest, "n1") && is_connected(&guest, "n2"));

    guest.shutdown(TIMEOUT);
    let guest = start_guest(&nodes[2]);
    eventually("the guest refuses its seed", || is_refused_by_seed(&guest));

    for node in &nodes[..2] {
        node.set_denied([]).unwrap();
    }
    eventually("the guest admits n3", || is_connected(&guest, "n3"));
    guest.shutdown(TIMEOUT);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn members_name_the_one_whose_list_lacks_entries_until_it_has_them() {
    let nodes = Lab::new("compare").start_as(&["n1", "n2"]);
    let [a, b] = ["a", "b"].map(|name| Fingerprint::of_node(&id(name)));

    nodes[0].set_denied([a]).unwrap();
    eventually("both name n2", || {
        nodes.iter().all(|node| lacking(node) == ["n2"])
    });

    nodes[1].set_denied([b]).unwrap();
    eventually("each names the other", || {
        lacking(&nodes[0]) == ["n2"] && lacking(&nodes[1]) == ["n1"]
    });

    for node in &nodes {
        node.set_denied([a, b]).unwrap();
    }
    eventually("the problem ends", || {
        nodes.iter().all(|node| lacking(node).is_empty())
    });
}
