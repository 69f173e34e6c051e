//! Tests what nodes with a short `remember_for` forget, and what they must not.

use std::time::Duration;

use nodosum::{
    EventKind, MemberStatus, NoContact, Node,
    testing::{Cluster, eventually},
};

use kit::nodes::{await_event, id};

const REMEMBER_FOR: Duration = Duration::from_secs(2);

fn forgetful(count: usize) -> Cluster {
    Cluster::start_with(count, |_, builder| builder.remember_for(REMEMBER_FOR))
}

fn status_at(observer: &Node, member: &str) -> Option<MemberStatus> {
    let members = observer.members();
    let member = members.iter().find(|it| it.node == id(member))?;
    Some(member.status)
}

fn await_forgotten(observer: &Node, member: &str) {
    eventually(&format!("{} forgets {member}", observer.id()), || {
        status_at(observer, member).is_none()
    });
}

#[test]
fn nothing_remains_of_a_member_that_was_killed_or_has_left() {
    let mut cluster = forgetful(6);
    cluster.crash("n5");
    cluster.stop("n6");
    cluster.wait_converged();
    cluster.add();

    for node in cluster.nodes() {
        for gone in ["n5", "n6"] {
            await_forgotten(node, gone);
            eventually("it is neither dialled nor counted", || {
                let peer = Some(id(gone));
                let is_dialled = node.connections().iter().any(|it| it.peer == peer);
                !is_dialled && !node.stats().peers.contains_key(&id(gone))
            });
            let problems = node.problems();
            assert!(problems.iter().all(|it| it.member != Some(id(gone))));
        }
    }
}

#[test]
fn a_minority_stays_one_after_the_majority_has_forgotten_it_and_then_returns() {
    let cluster = forgetful(5);
    let (n1, n5) = (cluster.node("n1"), cluster.node("n5"));
    let events = n5.events();

    cluster.partition(&["n4", "n5"]);
    cluster.wait_converged();
    await_forgotten(n1, "n5");
    assert!(matches!(n5.contact(), Err(NoContact::Minority { .. })));
    assert_eq!(status_at(n5, "n1"), Some(MemberStatus::Dead));

    cluster.heal();
    cluster.wait_converged();
    await_event(&events, "the news that n1 had given up on n5", |event| {
        matches!(event, EventKind::MessagesMissed { node, reason }
            if *node == id("n1") && reason.contains("considered this node dead"))
    });
}

#[test]
fn a_node_that_was_cut_off_during_an_update_and_a_scale_down_regains_contact() {
    let mut cluster = forgetful(7);
    cluster.partition(&["n3"]);
    cluster.wait_converged();

    for name in ["n4", "n5", "n6", "n7"] {
        cluster.stop(name);
        cluster.restart(name);
        cluster.wait_converged();
        cluster.stop(name);
        await_forgotten(cluster.node("n1"), name);
        await_forgotten(cluster.node("n2"), name);
    }
    cluster.heal();

    let n3 = cluster.node("n3");
    eventually("n3 is in contact", || n3.contact().is_ok());
    await_forgotten(n3, "n7");
}

#[test]
fn a_member_that_returns_after_it_was_forgotten_repeats_no_event() {
    let cluster = forgetful(3);
    let (n1, n3) = (cluster.node("n1"), cluster.node("n3"));
    let events = n1.events();
    let is_named = |event: &EventKind, wanted: &str| matches!(event, EventKind::UserEvent { name, .. } if name == wanted);
    n3.emit_event("before", "").unwrap();
    await_event(&events, "the first event", |it| is_named(it, "before"));

    cluster.partition(&["n3"]);
    await_forgotten(n1, "n3");
    cluster.heal();
    cluster.wait_converged();

    n3.emit_event("after", "").unwrap();
    let seen = await_event(&events, "the second event", |it| is_named(it, "after"));
    assert!(!seen.iter().any(|it| is_named(&it.kind, "before")));
}
