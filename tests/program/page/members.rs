//! What the page says about members that are connected, dead, missing or forced out.

use std::time::Duration;

use nodosum::{MemberStatus, Ready, testing::Cluster};

use kit::{
    nodes::{Lab, full_mesh, id},
    ports::free_addr,
    wait::{TIMEOUT, eventually},
};

use super::{browser::Browser, stop, with_page};

#[test]
fn a_dead_member_counts_among_the_peers_until_it_is_forced_out() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start_with(3, |_, builder| with_page(builder));
    browser.open(cluster.node("n1").http_addr().unwrap(), "");

    cluster.crash("n3");
    browser.await_text("#overview", "1 dead");
    browser.await_text("#overview", "1 / 2\npeers connected");
    browser.await_text("#health", "accused by");
    browser.await_text("#health", " dial");

    cluster.node("n1").force_leave(&id("n3")).unwrap();
    browser.await_text("#overview", "1 / 1\npeers connected");
}

#[test]
fn a_node_that_starts_never_shows_a_member_as_dead_that_is_forced_out() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start_with(5, |_, builder| with_page(builder));
    for name in ["n4", "n5"] {
        cluster.crash(name);
        eventually("it is dead", || {
            let member = cluster.node("n1").member(&id(name));
            member.is_some_and(|it| it.status == MemberStatus::Dead)
        });
    }
    cluster.node("n1").force_leave(&id("n4")).unwrap();
    eventually("all have heard of that", || {
        cluster.nodes().all(|node| {
            let member = node.member(&id("n4"));
            member.is_some_and(|it| it.status == MemberStatus::Left)
        })
    });

    cluster.stop("n3");
    let n3 = cluster.restart("n3");
    n3.wait_ready(Ready::Joined, TIMEOUT).unwrap();
    eventually("it has heard of both", || {
        ["n4", "n5"].iter().all(|it| n3.member(&id(it)).is_some())
    });
    // The browser may come too late to see the first second.
    assert_eq!(n3.member(&id("n4")).unwrap().status, MemberStatus::Left);

    browser.open(n3.http_addr().unwrap(), "");
    let health = browser.text("#health");
    assert!(
        health.contains("n5 is dead") && !health.contains("n4"),
        "{health}"
    );
    browser.await_row("#members", "^n4 ○ left");
}

#[test]
fn the_missing_members_are_listed_until_the_node_gives_up_on_them() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start_with(3, |_, builder| with_page(builder));
    browser.open(cluster.node("n1").http_addr().unwrap(), "");
    browser.until("!$('#missing')");

    cluster.partition(&["n1"]);
    for name in ["n2", "n3"] {
        cluster.crash(name);
    }
    for name in ["n2", "n3"] {
        browser.await_row("#missing", &format!("^{name} .*force-leave --missing"));
    }
    browser.await_text("#jump", "Missing members");

    cluster.node("n1").force_leave_missing().unwrap();
    browser.until("!$('#missing')");
}

#[test]
fn a_dial_of_itself_is_no_failed_handshake_but_that_of_a_closed_port_is() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("harmless");
    let own = free_addr();
    let closed = free_addr();
    let builder = with_page(lab.builder("n1")).bind(own);
    let node = builder.seeds([own, closed]).start().unwrap();

    browser.open(node.http_addr().unwrap(), "");
    browser.await_row("#closed", &format!("{closed} .* handshake failed"));
    browser.await_row("#closed", "self-dial");
    browser.filter("self-dial");
    let rows = browser.text("#closed");
    assert!(
        rows.contains("not needed") && !rows.contains("failed"),
        "{rows}"
    );
}

#[test]
fn a_sentence_about_a_connected_member_counts_no_dials() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("dials");
    // A voter waits for its own lease time, and this one outlasts the test.
    let voter = |name| {
        let builder = lab.builder(name).voters(["n1", "n2", "n3"]);
        with_page(builder.lease_time(Duration::from_secs(600)))
    };
    let mut nodes = vec![lab.builder("seed").start().unwrap()];
    for name in ["n1", "n2", "n3"] {
        let seed = nodes[0].quic_addr().to_string();
        nodes.push(voter(name).seed(seed).start().unwrap());
    }
    full_mesh(&nodes, TIMEOUT);

    // The lower name of a pair dials.
    browser.open(nodes[1].http_addr().unwrap(), "");
    browser.await_text("#health", "voter n2 does not vote yet");
    let health = browser.text("#health");
    assert!(!health.contains(" dial"), "{health}");
    stop(nodes);
}
