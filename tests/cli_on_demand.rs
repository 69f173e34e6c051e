//! Tests the commands in a cluster that is larger than `max_connections`, where some members have no connection.

#![expect(clippy::unwrap_used, reason = "a test that cannot start has failed")]

#[path = "support/process.rs"]
mod process;

use process::{Lab, Node, PATIENCE, eventually};

const MEMBERS: usize = 10;

fn large_cluster(lab: &Lab) -> Vec<Node<'_>> {
    let mut nodes: Vec<Node<'_>> = Vec::new();
    for number in 0..MEMBERS {
        let mut node = lab.node(&format!("n{number}"));
        node.add_flags(&["--max-connections", "6"]);
        if let Some(previous) = nodes.last() {
            node.add_flags(&["--seed", &previous.quic]);
        }
        node.start();
        nodes.push(node);
    }
    for node in &nodes {
        node.wait(MEMBERS, 1, PATIENCE);
    }
    nodes
}

/// Returns a living member to which `node` has no connection now.
fn unconnected_member(node: &Node<'_>) -> String {
    let mut found = None;
    eventually("a member is connected only on demand", || {
        let members = node.json(&["members"]);
        let mut members = members["members"].as_array().unwrap().iter();
        let member = members.find(|it| it["on_demand"] == true && it["connected"] == false);
        found = member.map(|it| it["node"].as_str().unwrap().to_owned());
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn commands_treat_a_member_without_a_connection_like_any_other() {
    let lab = Lab::new("on-demand");
    let nodes = large_cluster(&lab);
    let node = nodes.last().unwrap();

    let member = unconnected_member(node);
    let output = node.client(&["wait", "--connected", "9", "--timeout", "100ms"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{error}");
    assert!(error.contains("larger than max_connections"), "{error}");

    let listed = node.text(&["members", "--app", "echo", "-o", "name"]);
    assert_eq!(listed.lines().count(), MEMBERS, "{listed}");
    let top = node.text(&["top", "-b", "-n", "1", "-d", "0.1", "--name", &member]);
    assert!(top.contains("on demand"), "{top}");
    let down = node.client(&["conns", "--status", "down", "--name", &member]);
    assert_eq!(down.status.code(), Some(4));

    for command in ["request", "send"] {
        let member = unconnected_member(node);
        node.text(&[
            command,
            "--to",
            &member,
            "--app",
            "echo",
            "--timeout",
            "60s",
        ]);
    }
}
