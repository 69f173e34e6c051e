//! Tests three of the examples under restarts and partitions, with `nodosum::testing`:
//! `cargo test --example testing`.

#![cfg(test)]
#![allow(
    unfulfilled_lint_expectations,
    reason = "the examples expect lints that tests are free of"
)]
#![expect(clippy::disallowed_methods, reason = "a test starts its own threads")]

#[expect(dead_code, reason = "its `main` is not called")]
mod chat;
#[expect(dead_code, reason = "its `main` is not called")]
mod registry;
#[expect(dead_code, reason = "its `main` is not called")]
mod setting;

use std::{net::SocketAddr, sync::Arc, thread};

use nodosum::testing::{Cluster, TIMEOUT, eventually};
use parking_lot::Mutex;

#[test]
fn a_client_of_the_registry_follows_restarts_and_partitions() {
    let mut cluster = Cluster::run(3, |_, builder| {
        let state = builder.state();
        let node = builder.start()?;
        registry::register(&state, "orders", node.quic_addr())?;
        registry::register(&state, "orders-old", node.gossip_addr())?;
        registry::register(&state, "orders/v2", node.gossip_addr())?;
        Ok((node, ()))
    });
    let mut client = registry::Client::new(&cluster.node("n1").state(), "orders");
    let known = Arc::new(Mutex::new(Vec::new()));
    let written = Arc::clone(&known);
    let follower = thread::spawn(move || {
        while let Some(instances) = client.next_instances() {
            *written.lock() = instances;
        }
    });
    let expect = |cluster: &Cluster, names: &[&str]| {
        let addrs: Vec<SocketAddr> = names
            .iter()
            .map(|it| cluster.node(it).quic_addr())
            .collect();
        eventually(&format!("the client has {names:?}"), || {
            *known.lock() == addrs
        });
    };

    cluster.restart("n2");
    expect(&cluster, &["n1", "n2", "n3"]);
    cluster.partition(&["n3"]);
    expect(&cluster, &["n1", "n2"]);
    cluster.heal();
    expect(&cluster, &["n1", "n2", "n3"]);
    registry::deregister(&cluster.node("n2").state(), "orders").unwrap();
    expect(&cluster, &["n1", "n3"]);

    cluster.partition(&["n1"]);
    cluster.wait_converged();
    expect(&cluster, &["n1", "n3"]);

    drop(cluster);
    follower.join().unwrap();
}

#[test]
fn a_setting_outlives_every_node_that_has_seen_it() {
    let mut cluster = Cluster::run(3, |_, builder| Ok((setting::start(builder)?, ())));
    let all_have = |cluster: &Cluster, value: &str| {
        eventually(value, || {
            cluster
                .nodes()
                .all(|node| setting::get(node).as_deref() == Some(value))
        });
    };
    setting::set(cluster.node("n1"), "blue").unwrap();
    all_have(&cluster, "blue");

    cluster.partition(&["n1"]);
    setting::set(cluster.node("n2"), "green").unwrap();
    assert_eq!(setting::get(cluster.node("n1")).unwrap(), "blue");
    cluster.heal();
    all_have(&cluster, "green");

    for name in ["n2", "n1", "n3"] {
        let node = cluster.restart(name);
        node.state().wait_synced(TIMEOUT).unwrap();
        assert_eq!(setting::get(node).as_deref(), Some("green"));
        eventually("it is republished", || {
            node.state().get(node.id(), "setting").is_some()
        });
        cluster.wait_converged();
    }

    setting::set(cluster.node("n3"), "red").unwrap();
    cluster.stop("n3");
    all_have(&cluster, "red");
}

#[test]
fn a_chat_shows_who_is_there_also_after_a_quick_restart() {
    let mut cluster = Cluster::run(2, |_, builder| {
        chat::set_presence(&builder.state(), "here")?;
        Ok((builder.start()?, ()))
    });
    let presence = cluster.node("n1").state().watch(chat::PRESENCE);
    let await_line = |line: &str| loop {
        let changes = presence.recv_timeout(TIMEOUT).expect(line);
        if changes.iter().any(|change| chat::describe(change) == line) {
            break;
        }
    };

    await_line("* n2 is here");
    chat::set_presence(&cluster.node("n2").state(), "at lunch").unwrap();
    await_line("* n2 is at lunch");
    cluster.restart("n2");
    await_line("* n2 is here");
    cluster.crash("n2");
    await_line("* n2 is gone");
}
