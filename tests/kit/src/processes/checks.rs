//! Conditions on all nodes of a cluster.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::Node;
use crate::wait::eventually;

/// Waits until all nodes are connected to each other.
pub fn meshed(nodes: &[Node<'_>], timeout: Duration) {
    let deadline = Instant::now() + timeout;
    for node in nodes {
        let remaining = deadline.saturating_duration_since(Instant::now());
        node.wait(nodes.len(), nodes.len() - 1, remaining);
    }
}

/// Waits until each pair of nodes has exactly one connection and both nodes use the same one.
pub fn one_connection_per_pair(nodes: &[Node<'_>]) {
    eventually("one connection per pair", || {
        has_one_connection_per_pair(nodes)
    });
}

fn has_one_connection_per_pair(nodes: &[Node<'_>]) -> bool {
    let conns: Vec<Vec<Value>> = nodes.iter().map(Node::conns).collect();
    if conns.iter().any(|rows| rows.len() != nodes.len() - 1) {
        return false;
    }

    for here in 0..nodes.len() {
        for there in 0..here {
            let ours = side_towards(&conns[here], &nodes[there].name);
            let theirs = side_towards(&conns[there], &nodes[here].name);
            match (ours, theirs) {
                (Some("dialed"), Some("accepted")) | (Some("accepted"), Some("dialed")) => {}
                _ => return false,
            }
        }
    }
    true
}

/// Returns the side of the connection to `peer`, if there is exactly one and it is established.
fn side_towards<'a>(conns: &'a [Value], peer: &str) -> Option<&'a str> {
    let rows: Vec<&Value> = conns.iter().filter(|row| row["peer"] == peer).collect();
    match rows[..] {
        [row] if row["state"] == "established" => row["side"].as_str(),
        _ => None,
    }
}

/// Checks that no log contains a warning or an error.
pub fn nothing_alarming(nodes: &[Node<'_>]) {
    for node in nodes {
        let mut lines = node.log();
        lines.retain(|line| line["level"] == "WARN" || line["level"] == "ERROR");
        assert!(lines.is_empty(), "{}: {lines:#?}", node.name);
    }
}
