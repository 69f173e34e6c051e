//! Tests the keys that encrypt gossip between real nodes. The nodes replace keys during traffic,
//! and remove old keys. In one test, a node is absent while the other nodes do this.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic and print, in their helpers too"
)]

use std::thread;

use nodosum::{CommandError, Fingerprint, KeyId, MemberStatus, Node, Profile, Ready};

use kit::{
    nodes::{Chatter, Lab, full_mesh, id},
    wait::{TIMEOUT, eventually},
};

fn keys_of(node: &Node) -> Vec<KeyId> {
    let keys = node.keys().unwrap().keys;
    keys.iter().map(|key| key.id).collect()
}

fn sealing(node: &Node) -> Option<KeyId> {
    let keys = node.keys().unwrap().keys;
    keys.iter().find(|key| key.seals).map(|key| key.id)
}

/// Waits until every node encrypts with the key `newest` and knows that all others have it.
fn settled_on(nodes: &[Node], newest: KeyId) {
    eventually("the rotation is finished everywhere", || {
        nodes.iter().all(|node| {
            let keys = node.keys().unwrap();
            keys.is_settled() && keys.keys[0].id == newest && keys.members == nodes.len()
        })
    });
}

#[test]
fn rotations_and_removals_under_load_lose_nothing_and_kill_nobody() {
    let nodes = Lab::new("keys").start(3);
    let chatter = Chatter::begin(&nodes);
    let mut old = sealing(&nodes[0]).unwrap();
    for round in 0..12 {
        let new = nodes[round % 3].rotate_key().unwrap();
        settled_on(&nodes, new);
        let remover = &nodes[(round + 1) % 3];
        if round % 2 == 1 {
            remover.remove_key(old).unwrap();
            eventually("the old keys are gone everywhere", || {
                nodes.iter().all(|node| keys_of(node) == [new])
            });
            let gone = remover.remove_key(old).unwrap_err();
            assert_eq!(gone, CommandError::UnknownKey(old));
        }
        old = new;
    }
    chatter.end();
}

#[test]
fn what_cannot_be_removed_is_refused_with_the_reason() {
    let nodes = Lab::new("keys").start(2);
    let first = sealing(&nodes[0]).unwrap();
    let refused = nodes[0].remove_key(first).unwrap_err();
    assert_eq!(refused, CommandError::KeyInUse(first));
    let unknown = KeyId([7; 8]);
    let refused = nodes[0].remove_key(unknown).unwrap_err();
    assert_eq!(refused, CommandError::UnknownKey(unknown));
    eventually("the first key is everywhere", || {
        let keys = nodes[0].keys().unwrap();
        keys.is_settled() && !keys.fixed
    });
    for node in &nodes {
        node.shutdown(TIMEOUT);
        assert_eq!(node.rotate_key(), Err(CommandError::Stopped));
        assert_eq!(node.keys(), Err(CommandError::Stopped));
    }
}

#[test]
fn two_rotations_at_once_end_with_one_key_in_use_everywhere() {
    let nodes = Lab::new("keys").start(3);
    let made: Vec<KeyId> = thread::scope(|scope| {
        let rotating: Vec<_> = nodes
            .iter()
            .map(|node| scope.spawn(|| node.rotate_key().unwrap()))
            .collect();
        rotating.into_iter().map(|t| t.join().unwrap()).collect()
    });
    eventually("all seal with one of them", || {
        let used = sealing(&nodes[0]);
        used.is_some_and(|used| made.contains(&used))
            && nodes.iter().all(|node| sealing(node) == used)
            && nodes.iter().all(|node| node.keys().unwrap().is_settled())
    });
}

#[test]
fn a_node_that_was_killed_before_a_rotation_recovers_when_it_returns() {
    let lab = Lab::new("keys");
    let mut nodes = lab.start(3);
    let old = sealing(&nodes[0]).unwrap();
    nodes.remove(2).abort();
    // The other nodes must use the new keys, although the dead node cannot confirm them.
    let mut new = old;
    for _ in 0..3 {
        new = nodes[0].rotate_key().unwrap();
    }
    eventually("the two that are left use it", || {
        nodes.iter().all(|node| sealing(node) == Some(new))
    });
    nodes[1].remove_key(old).unwrap();
    let seed = nodes[0].quic_addr().to_string();
    nodes.push(lab.builder("n3").seed(seed).start().unwrap());
    full_mesh(&nodes, TIMEOUT);
    settled_on(&nodes, new);
    assert!(!keys_of(&nodes[2]).contains(&old));
}

#[test]
fn members_without_a_connection_confirm_a_rotation_and_a_removal_or_are_named() {
    const MEMBERS: usize = 9;
    let lab = Lab::new("keys");
    let mut nodes: Vec<Node> = Vec::new();
    for number in 1..=MEMBERS {
        let seed = nodes.first().map(|first| first.quic_addr().to_string());
        // With slow timers, a crashed member stays a member until the test has looked.
        let builder = lab.builder(&format!("n{number}")).profile(Profile::Wan);
        nodes.push(builder.max_connections(6).seeds(seed).start().unwrap());
    }
    let asker = nodes.pop().unwrap();
    asker.wait_ready(Ready::Members(MEMBERS), TIMEOUT).unwrap();

    let old = sealing(&asker).unwrap();
    let new = asker.rotate_key().unwrap();
    assert_eq!(asker.keys().unwrap().members, MEMBERS);
    eventually("all have confirmed the key", || {
        asker.keys().unwrap().is_settled()
    });
    assert!(nodes.iter().all(|node| keys_of(node).contains(&new)));

    asker.remove_key(old).unwrap();
    eventually("all have confirmed the removal", || {
        asker.keys().unwrap().removal_unconfirmed.is_empty()
    });
    assert!(nodes.iter().all(|node| keys_of(node) == [new]));

    let far = asker
        .members()
        .into_iter()
        .find(|member| member.on_demand)
        .unwrap()
        .node;
    nodes.iter().find(|node| *node.id() == far).unwrap().abort();
    asker.rotate_key().unwrap();
    let keys = asker.keys().unwrap();
    let is_dead = asker
        .members()
        .iter()
        .any(|member| member.node == far && member.status == MemberStatus::Dead);
    assert!(is_dead || keys.keys[0].missing.contains(&far), "{keys:?}");
}

#[test]
fn a_start_with_a_deny_list_makes_the_key_that_an_earlier_process_may_have_owed() {
    let lab = Lab::new("keys");
    let first = lab.builder("n1").start().unwrap();
    eventually("there is a key", || sealing(&first).is_some());
    let known = sealing(&first);

    let restarted = lab
        .builder("n2")
        .seed(first.quic_addr().to_string())
        .denied([Fingerprint::of_node(&id("n3"))])
        .start()
        .unwrap();
    eventually("both use another key", || {
        sealing(&first) != known && sealing(&restarted) == sealing(&first)
    });
    assert_eq!(keys_of(&first).len(), 2);
}
