//! When a guest fetches the shared state.

use std::{thread, time::Duration};

use nodosum::{
    Incomplete, Ready,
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

#[test]
fn a_guest_that_has_never_taken_the_handle_can_read_during_an_outage() {
    let cluster = members_with_state();
    let guest = cluster.node("n3");

    eventually("the guest has the state without a use", || {
        guest.status().state_incomplete.is_none()
    });
    cluster.partition(&["n3"]);

    assert_eq!(guest.state().scan("large").len(), 2);
}

#[test]
fn the_first_read_in_an_inline_handler_finds_a_confirmed_write() {
    let cluster = members_with_state();
    let [writer, guest] = ["n1", "n3"].map(|name| cluster.node(name));
    let gate = guest.register("gate").unwrap();
    let node = guest.downgrade();
    gate.on_inline_request(move |_| {
        let state = node.upgrade().ok_or("stopped")?.state();
        Ok(state.get(&id("n1"), "colour").ok_or("missing")?.to_vec())
    })
    .unwrap();

    writer.state().set("colour", "red").unwrap();
    writer.state().wait_replicated(TIMEOUT).unwrap();

    let client = writer.client("gate").unwrap();
    assert_eq!(client.request(guest.id(), "", TIMEOUT).unwrap(), b"red");
}

#[test]
fn a_guest_without_room_holds_up_a_writer_only_if_its_program_reads() {
    let cluster = Cluster::start_with(2, |name, builder| match name.as_str() {
        "n1" => builder,
        _ => builder.guest().state_capacity(LARGE_BYTES / 2),
    });
    let (writer, guest) = (cluster.node("n1").state(), cluster.node("n2"));
    writer.set("large", vec![7; LARGE_BYTES]).unwrap();
    eventually("the guest omits the map", || {
        matches!(
            guest.status().state_incomplete,
            Some(Incomplete::Omitted(_))
        )
    });

    writer.wait_replicated(TIMEOUT).unwrap();

    let _reader = guest.state();
    let short = Duration::from_millis(300);
    writer.wait_replicated(short).unwrap_err();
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
fn a_read_right_after_a_late_join_waits_for_the_fetch() {
    let mut cluster = members_with_state();
    cluster.partition(&["n3"]);
    cluster.restart("n3");
    let guest = cluster.node("n3");
    // The guest's visit ends while it reaches nobody.
    thread::sleep(Duration::from_millis(500));
    assert!(guest.status().state_incomplete.is_some());

    cluster.heal();
    guest.wait_ready(Ready::InContact, TIMEOUT).unwrap();

    assert_eq!(guest.state().scan("large").len(), 2);
}
