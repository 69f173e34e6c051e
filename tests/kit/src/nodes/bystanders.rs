//! Puts the nodes of a test into a cluster that is larger than their `max_connections`, so that
//! they connect to each other only on demand. The other members are the bystanders.
//! `./run test --thorough` runs the tests of applications a second time in this way.

use std::{cell::RefCell, env, time::Instant};

use nodosum::{
    BootId, Node, Ready,
    unversioned::mesh::{self, Mesh},
};

use super::{Lab, id};
use crate::wait::TIMEOUT;

/// The lowest `max_connections`. It allows two persistent connections and one on demand.
pub const SMALLEST_LIMIT: usize = 3;
const PERSISTENT_CONNECTIONS: usize = 2;

thread_local! {
    static BYSTANDERS: RefCell<Vec<Node>> = const { RefCell::new(Vec::new()) };
}

pub(super) fn are_wanted() -> bool {
    env::var_os("NODOSUM_TEST_LARGE").is_some()
}

/// Returns the members that [`Lab::start`] has added for this test. There are none without
/// `NODOSUM_TEST_LARGE`.
pub fn bystanders() -> Vec<Node> {
    BYSTANDERS.with_borrow(Vec::clone)
}

/// Returns the names of members that keep the nodes `names` from being each other's persistent
/// peers.
pub fn bystanders_between(names: &[String]) -> Vec<String> {
    let mut bystanders = Vec::new();
    let mut connections = 0;
    let mut number = 0;
    while connections < PERSISTENT_CONNECTIONS * names.len() {
        number += 1;
        bystanders.push(format!("b{number}"));

        let with_candidate = connections_to_bystanders(names, &bystanders);
        if with_candidate > connections {
            connections = with_candidate;
        } else {
            bystanders.pop();
        }
    }
    bystanders
}

/// Counts the persistent connections that the nodes `names` would have to bystanders.
fn connections_to_bystanders(names: &[String], bystanders: &[String]) -> usize {
    let config = mesh::Config {
        max_connections: SMALLEST_LIMIT,
        ..mesh::Config::default()
    };
    let addr = "127.0.0.1:1".parse().unwrap();
    let boot = BootId([0; 16]);
    let now = Instant::now();

    let mut mesh = Mesh::new(config, id("observer"), addr, boot, 0, now);
    for name in names.iter().chain(bystanders) {
        mesh.member_up(now, &id(name), addr, boot);
    }

    names
        .iter()
        .flat_map(|name| mesh.near_members_of(&id(name)))
        .filter(|peer| peer.as_str().starts_with('b'))
        .count()
}

/// Starts and returns the nodes `names`. Their bystanders run until the test's thread exits.
pub(super) fn start_around(lab: &Lab, names: &[String]) -> Vec<Node> {
    let bystanders = bystanders_between(names);

    let mut nodes: Vec<Node> = Vec::new();
    for name in bystanders.iter().chain(names) {
        let seed = nodes.first().map(|first| first.quic_addr().to_string());
        let builder = lab.builder(name).max_connections(SMALLEST_LIMIT);
        nodes.push(builder.seeds(seed).start().unwrap());
    }
    for node in &nodes {
        node.wait_ready(Ready::Members(nodes.len()), TIMEOUT)
            .unwrap();
        node.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    }

    let named = nodes.split_off(bystanders.len());
    BYSTANDERS.with_borrow_mut(|running| running.extend(nodes));
    named
}
