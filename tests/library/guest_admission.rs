//! Which guests a member refuses, and what both ends say about it.

use nodosum::{
    Builder, EventKind, MemberStatus, Node, ProblemKind, Ready,
    testing::{TIMEOUT, eventually},
};

use kit::nodes::{Lab, SMALLEST_LIMIT, id};

fn guest(builder: Builder, seed: &Node) -> Node {
    let builder = builder.guest().seed(seed.quic_addr().to_string());
    builder.start().unwrap()
}

fn await_problem(node: &Node, text: &str) {
    eventually(&format!("a problem names {text}"), || {
        node.problems().iter().any(|it| it.message.contains(text))
    });
}

fn has_ever_connected(node: &Node) -> bool {
    node.stats().connections.opened_dialed > 0
}

#[test]
fn a_full_member_refuses_a_guest_in_the_handshake_until_it_has_room() {
    let lab = Lab::new("full");
    let member = lab.builder("n1").max_guests(1).start().unwrap();
    let first = guest(lab.builder("first"), &member);
    first.wait_ready(Ready::InContact, TIMEOUT).unwrap();
    let mut kinds = member.problems().into_iter().map(|it| it.kind);
    assert!(!kinds.any(|kind| kind == ProblemKind::GuestsRefused));

    let second = guest(lab.builder("second"), &member);
    await_problem(&second, "max_guests");
    await_problem(&member, "max_guests is 1");
    assert!(!has_ever_connected(&second));

    first.shutdown(TIMEOUT);
    second.wait_ready(Ready::InContact, 2 * TIMEOUT).unwrap();
}

#[test]
fn a_full_member_admits_members_and_the_next_process_of_its_guest() {
    let lab = Lab::new("full-restart");
    let member = lab.builder("n1").max_guests(1).start().unwrap();
    let first = guest(lab.builder("till"), &member);
    first.wait_ready(Ready::InContact, TIMEOUT).unwrap();

    let other = lab.builder("n2").seed(member.quic_addr().to_string());
    let other = other.start().unwrap();
    other.wait_ready(Ready::Members(2), TIMEOUT).unwrap();
    first.abort();
    let second = guest(lab.builder("till"), &member);
    second.wait_ready(Ready::InContact, TIMEOUT).unwrap();

    assert_eq!(second.stats().connections.dials.get("peer"), None);
}

#[test]
fn a_member_at_max_connections_admits_more_guests_than_that() {
    let lab = Lab::new("own-limit");
    let member = lab.builder("n0").max_connections(SMALLEST_LIMIT);
    let member = member.start().unwrap();
    let seed = member.quic_addr().to_string();
    let _others: Vec<Node> = (1..=SMALLEST_LIMIT)
        .map(|number| lab.builder(&format!("n{number}")).seed(&seed))
        .map(|builder| builder.start().unwrap())
        .collect();
    let everybody = Ready::Members(SMALLEST_LIMIT + 1);
    member.wait_ready(everybody, TIMEOUT).unwrap();

    let guests: Vec<Node> = (0..=SMALLEST_LIMIT)
        .map(|number| guest(lab.builder(&format!("guest{number}")), &member))
        .collect();

    eventually("all are admitted", || {
        member.status().guests == guests.len()
    });
}

#[test]
fn a_guest_gets_the_name_of_a_member_only_when_that_has_gone() {
    let lab = Lab::new("namesake");
    let members = lab.start_as(&["n1", "n2"]);
    members[1].wait_ready(Ready::Members(2), TIMEOUT).unwrap();
    let events = members[1].events();

    let namesake = guest(lab.builder("n1"), &members[1]);
    await_problem(&namesake, "--node");

    assert!(!has_ever_connected(&namesake));
    let listed = members[1].members();
    let n1 = listed.iter().find(|it| it.node == id("n1")).unwrap();
    assert_eq!(
        (n1.boot, n1.status),
        (members[0].boot_id(), MemberStatus::Alive)
    );
    let mut kinds = events.receiver().try_iter().map(|event| event.kind);
    assert!(!kinds.any(|kind| matches!(kind, EventKind::MemberLeft { .. })));

    members[0].shutdown(TIMEOUT);
    namesake.wait_ready(Ready::InContact, TIMEOUT).unwrap();
}
