//! Guests on the page of a member, and the page of a guest.

use nodosum::{Node, Ready};
use serde_json::json;

use kit::{nodes::Lab, ports::free_addr, processes::Site, wait::TIMEOUT};

use super::{
    ROLE, TOO_WIDE,
    browser::{Browser, PHONE},
    cluster, stop,
};

/// Starts a guest, and waits until it is connected to all members.
fn guest(lab: &Lab, name: &str, seed: &Node) -> Node {
    let builder = lab.builder(name).guest().seed(seed.quic_addr().to_string());
    let guest = builder.start().unwrap();
    guest.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    guest
}

/// Returns the names in the first column of a section.
fn names_in(section: &str) -> String {
    format!(
        "[...document.querySelectorAll('#{section} tbody th')]
        .map(it => it.firstChild.data.trim()).join(' ')"
    )
}

#[test]
fn guests_have_a_short_table_of_their_own_and_raise_no_alarm() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("guests");
    let (members, http) = cluster(&lab, 2, ROLE);
    browser.open(http, "");
    assert_eq!(browser.text("#guests"), "");

    let guests: Vec<Node> = (1..=12)
        .map(|number| guest(&lab, &format!("g{number}"), &members[0]))
        .collect();
    browser.await_text("#overview", "3 / 3\nmembers alive; 12 guests");
    browser.await_text("#overview", "2 / 2\npeers connected");
    browser.await_text(
        "#health",
        "All is well: 2 peers alive, 2 connected; 12 guests.",
    );
    browser.await_text("#matrix", "without guests");
    browser
        .until("document.querySelectorAll('#matrix td:is(.q0, .q1, .q2, .q3, .q4)').length === 6");
    for (section, names) in [
        ("matrix", "n1 n2 n3"),
        ("members", "n1 n2 n3"),
        ("connections", "n2 n3"),
        ("guests", "g1 g2 g3 g4 g5 g6 g7 g8 g9 g10"),
    ] {
        assert_eq!(browser.eval(&names_in(section)), names, "{section}");
    }
    browser.await_text("#guests", "2 more are not shown");
    browser.await_text("#events", "about guests");
    assert!(!browser.text("#events tbody").contains("g1"));
    for width in [1_024, PHONE] {
        browser.resize(width);
        assert_eq!(browser.eval(TOO_WIDE), json!([]), "{width} px");
    }

    browser.filter("g12");
    browser.until(&format!("{} === 'g12'", names_in("guests")));
    browser.await_text("#events tbody", "g12");

    stop(guests);
    browser.until("!$('#guests') && !$('a[href=\"#guests\"]')");
    stop(members);
}

#[test]
fn the_page_of_a_guest_says_that_it_is_one_and_sends_the_reader_to_a_member() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-guest");
    let http = free_addr();
    let start = |name, flags: &[&str]| {
        let mut node = site.node(name).flags(flags);
        node.start();
        node
    };
    let n1 = start("n1", &[]);
    let _n2 = start("n2", &["--seed", &n1.quic]);
    let mut n3 = start("n3", &["--seed", &n1.quic]);
    let _guest = start(
        "g1",
        &[
            "--seed",
            &n1.quic,
            "--role",
            "guest",
            "--http",
            &http.to_string(),
        ],
    );

    browser.open(http, "");
    browser.await_text("#overview", "3 / 3\nmembers alive; this node is a guest");
    browser.await_text(
        "#health",
        "All is well: 3 peers alive, 3 connected; this node is a guest.",
    );
    browser.until(&format!("{} === 'n1 n2 n3'", names_in("matrix")));

    n3.kill();
    browser.await_text("#health", "'nodosum force-leave n3' on any member");
    browser.await_text("#health", "(known for ");
}
