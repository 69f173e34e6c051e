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
    node.stats().state.received_bytes
}

#[test]
fn a_guest_that_never_uses_the_state_gets_none_and_holds_up_no_writer() {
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
fn a_guest_that_has_taken_the_handle_can_read_during_a_later_outage() {
    let cluster = members_with_state();
    let guest = cluster.node("n3");
    let state = guest.state();

    eventually("the guest has the state without a read", || {
        guest.status().state_incomplete.is_none()
    });
    cluster.partition(&["n3"]);

    assert_eq!(state.scan("large").len(), 2);
}

#[test]
fn a_handle_from_the_builder_counts_also_if_the_role_is_set_later() {
    let cluster = Cluster::start_with(2, |name, builder| {
        let state = builder.state();
        if name.as_str() == "n2" {
            return builder.guest();
        }
        state.set("colour", "red").unwrap();
        builder
    });

    eventually("the guest fetches the state", || {
        received_bytes(cluster.node("n2")) > 0
    });
}

#[test]
fn the_view_of_a_guest_is_incomplete_while_its_first_fetch_hangs() {
    let cluster = members_with_state();
    cluster.partition(&["n3"]);
    let state = cluster.node("n3").state();

    assert!(state.incomplete().is_some());
    let watch = state.watch("");
    assert!(watch.try_recv().is_err() && watch.incomplete().is_some());

    cluster.heal();
    state.wait_synced(TIMEOUT).unwrap();
    assert_eq!(state.scan("large").len(), 2);
}
