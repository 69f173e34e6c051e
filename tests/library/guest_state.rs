//! When a guest fetches the shared state.

use nodosum::{
    Incomplete, Node,
    testing::{Cluster, TIMEOUT, eventually},
};

use kit::nodes::id;

const LARGE_BYTES: usize = 200_000;

/// Starts two members with a large entry each, and the guests `n3` to `n6`.
fn members_with_state() -> Cluster {
    Cluster::start_with(6, |name, builder| {
        if !["n1", "n2"].contains(&name.as_str()) {
            return builder.guest();
        }
        builder.state().set("large", vec![7; LARGE_BYTES]).unwrap();
        builder
    })
}

fn received_bytes(node: &Node) -> u64 {
    node.state().stats().received_bytes
}

#[test]
fn a_guest_that_never_reads_the_state_gets_none_and_holds_up_no_writer() {
    let cluster = members_with_state();
    let [writer, guest] = ["n1", "n3"].map(|name| cluster.node(name));

    writer.state().set("colour", "red").unwrap();
    writer.state().wait_replicated(TIMEOUT).unwrap();

    assert_eq!(received_bytes(guest), 0);
    eventually("the guest says why its view is incomplete", || {
        guest.status().state_incomplete == Some(Incomplete::NotFetched)
    });
    let problems = guest.problems();
    assert!(
        !problems.iter().any(|it| it.message.contains("state")),
        "{problems:?}"
    );
}

#[test]
fn the_first_read_of_a_guest_finds_what_the_members_have() {
    let cluster = members_with_state();
    let writer = cluster.node("n1").state();
    writer.set("colour", "red").unwrap();
    writer.wait_replicated(TIMEOUT).unwrap();
    let [getter, scanner, watcher, waiter] =
        ["n3", "n4", "n5", "n6"].map(|name| cluster.node(name).state());

    assert_eq!(getter.get(&id("n1"), "colour").unwrap(), "red");
    assert_eq!(scanner.scan("large").len(), 2);
    assert_eq!(watcher.watch("").try_recv().unwrap().len(), 3);
    waiter.wait_synced(TIMEOUT).unwrap();
    assert_eq!(waiter.stats().members.len(), 2);

    writer.set("colour", "blue").unwrap();
    writer.wait_replicated(TIMEOUT).unwrap();
    assert_eq!(getter.get(&id("n1"), "colour").unwrap(), "blue");
}

#[test]
fn the_view_of_a_guest_is_incomplete_while_its_first_fetch_hangs() {
    let cluster = members_with_state();
    let state = cluster.node("n3").state();
    cluster.partition(&["n3"]);

    assert!(state.incomplete().is_some());
    let watch = state.watch("");
    assert!(watch.try_recv().is_err() && watch.incomplete().is_some());

    cluster.heal();
    state.wait_synced(TIMEOUT).unwrap();
    assert_eq!(state.scan("large").len(), 2);
}
