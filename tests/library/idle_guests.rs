//! What a member spends on guests that do nothing.

use std::time::Duration;

use nodosum::{
    Node, QueryFilter, Ready,
    testing::{TIMEOUT, eventually},
};

use kit::nodes::Lab;

const GUESTS: usize = 5;

/// The threads that all unused connections of a node share.
const SHARED_THREADS: usize = 2;

fn member_with_guests(lab: &Lab) -> (Node, Vec<Node>) {
    let member = lab.builder("n1").start().unwrap();
    let guests: Vec<Node> = (0..GUESTS)
        .map(|number| {
            let builder = lab.builder(&format!("edge{number}")).guest();
            builder.seed(member.quic_addr()).start().unwrap()
        })
        .collect();

    member.wait_ready(Ready::Peers(GUESTS), TIMEOUT).unwrap();
    for guest in &guests {
        guest.state().wait_synced(TIMEOUT).unwrap();
    }
    (member, guests)
}

fn threads_of_connections(node: &Node) -> usize {
    node.stats().threads["peer"]
}

#[test]
fn only_the_traffic_of_a_program_gives_a_connection_a_thread() {
    let lab = Lab::new("idle-threads");
    let (member, guests) = member_with_guests(&lab);
    for guest in &guests {
        guest.on_query("load", |_| Some(Vec::new())).unwrap();
    }

    member.state().set("version", "2").unwrap();
    member.state().wait_replicated(TIMEOUT).unwrap();
    assert_eq!(member.round_trip_times(TIMEOUT).len(), 1 + GUESTS);
    eventually("all guests answer", || {
        let answers = member.query("load", "", QueryFilter::default(), TIMEOUT);
        answers.unwrap().count() == GUESTS
    });
    assert_eq!(threads_of_connections(&member), SHARED_THREADS);

    // Some connections are first used by the member's program, and the others by a guest's.
    let app = member.register("mail").unwrap();
    let apps = Vec::from_iter(guests.iter().map(|it| it.register("mail").unwrap()));
    for guest in &guests[..2] {
        app.send_confirmed(guest.id(), "hello", TIMEOUT).unwrap();
    }
    for app in &apps[2..] {
        app.send_confirmed(member.id(), "hello", TIMEOUT).unwrap();
    }
    eventually("each connection has a thread", || {
        threads_of_connections(&member) == GUESTS
    });
}

#[test]
fn the_revision_rests_with_the_cluster_and_changes_with_what_a_wait_can_name() {
    let lab = Lab::new("revision");
    let (member, guests) = member_with_guests(&lab);
    let rest = || {
        let mut seen = member.revision();
        eventually("the revision rests", || {
            seen = member.revision();
            !member.await_revision(&seen, Duration::from_millis(300))
        });
        seen
    };

    let seen = rest();
    let _app = guests[0].register("mail").unwrap();
    assert!(member.await_revision(&seen, TIMEOUT));

    let seen = rest();
    let _app = member.register("mail").unwrap();
    assert!(member.await_revision(&seen, TIMEOUT));

    let seen = rest();
    guests[1].shutdown(TIMEOUT);
    assert!(member.await_revision(&seen, TIMEOUT));
}
