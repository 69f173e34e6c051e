//! Guests on the page of a member, and the page of a guest.

use nodosum::Node;
use serde_json::json;

use kit::{nodes::Lab, ports::free_addr, processes::Site, wait::TIMEOUT};

use super::{
    ROLE, TOO_WIDE,
    browser::{Browser, PHONE},
    cluster, limited, stop, visit, with_page,
};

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
        .map(|number| visit(lab.builder(&format!("g{number}")), &members[0]))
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

    // A guest neither accuses nor waits for a refutation.
    browser.await_row("#gossip", "^n3 ✕ dead");
    for section in ["#health", "#gossip"] {
        let text = browser.text(section);
        assert!(text.contains("a member lists it as dead"), "{text}");
        for invented in ["accused", "refute", "probe"] {
            assert!(!text.contains(invented), "{text}");
        }
    }
}

#[test]
fn only_a_guest_that_may_ask_the_members_for_their_round_trip_times_does_so() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("asking");
    let (members, _) = cluster(&lab, 1, ROLE);
    let edge = visit(with_page(limited(&lab, "edge", &[])), &members[0]);
    let trusted = visit(with_page(lab.builder("trusted")), &members[0]);

    browser.open(trusted.http_addr().unwrap(), "");
    browser.await_row("#matrix", r"^n1 · [\d.]+$");

    browser.open(edge.http_addr().unwrap(), "");
    // A member answers a request only after it has counted its refusal.
    assert_eq!(edge.round_trip_times(TIMEOUT).len(), 1);
    for member in &members {
        assert_eq!(member.status().refused.not_granted, 0);
    }
    let matrix = browser.text("#matrix");
    assert!(
        matrix.contains("The page of a member") && !matrix.contains("did not answer"),
        "{matrix}"
    );
}

#[test]
fn a_member_shows_what_each_guest_may_do_and_the_filter_finds_a_grant() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("rights");
    let (members, http) = cluster(&lab, 0, ROLE);
    let mut guests = vec![
        visit(lab.builder("admin"), &members[0]),
        visit(limited(&lab, "blind", &[]), &members[0]),
        visit(limited(&lab, "zone", &["serve:agent"]), &members[0]),
    ];
    for number in 1..=8 {
        let edge = limited(&lab, &format!("edge{number}"), &["call:ingest", "state:*"]);
        guests.push(visit(edge, &members[0]));
    }

    browser.open(http, "");
    browser.await_row("#guests", "^admin .* unlimited$");
    browser.await_row("#guests", "^blind .* none$");
    browser.await_row("#guests", r"^edge1 .* call:ingest state:\*$");
    browser.await_text("#guests", "1 more");

    for (grant, guest) in [("serve:agent", "zone"), ("unlimited", "admin")] {
        browser.filter(grant);
        browser.until(&format!("{} === '{guest}'", names_in("guests")));
    }
    stop(guests);
}

#[test]
fn a_member_names_the_guest_and_the_grant_that_it_has_lacked() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-refusals");
    let http = free_addr();
    let mut n1 = site.node("n1").flags(&["--http", &http.to_string()]);
    n1.start();
    let create = "tls cert create --ca ca --node edge --out edge --guest --allow call:echo";
    site.done(&create.split(' ').collect::<Vec<_>>());
    let mut edge = site.node("edge").flags(&["--seed", &n1.quic]);
    edge.start();
    edge.text(&["wait", "--in-contact", "--timeout", "60s"]);
    let call = |app| edge.exit_code(&["request", "--to", "n1", "--app", app, "x"]);

    assert_eq!(call("echo"), 0);
    browser.open(http, "");
    assert_eq!(browser.text("#refusals"), "");
    for _ in 0..3 {
        assert_eq!(call("payroll"), 5);
    }

    // A short job has gone before anybody looks.
    edge.kill();
    browser.until("!$('#guests')");
    browser.await_row("#refusals", "^edge call:payroll 3 ");
    assert!(!browser.text("#refusals").contains("echo"));
}

#[test]
fn the_page_of_a_guest_names_the_grants_for_state_and_leases_and_has_its_own_traffic() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("absent");
    let member = lab.builder("n1").voters(["n1"]).start().unwrap();
    member.state().set("colour", "red").unwrap();
    let [reader, blind] =
        [("reader", &["state:*", "watch:*"][..]), ("blind", &[])].map(|(name, grants)| {
            visit(
                with_page(limited(&lab, name, grants).voters(["n1"])),
                &member,
            )
        });

    browser.open(reader.http_addr().unwrap(), "");
    browser.await_row("#state", "^n1 1 ");
    browser.await_text("#leases", "voters vote");
    assert!(!browser.text("main").contains("does not grant"));

    browser.open(blind.http_addr().unwrap(), "");
    browser.await_text("#state", "does not grant state:*");
    browser.await_text("#leases", "does not grant watch:*");
    // Its pings are traffic enough.
    browser.await_row("#guests", r"^blind this node .* [1-9][\d.]* (Ki)?B/s [1-9]");
}

#[test]
fn the_crash_of_a_guest_is_an_event_only_for_the_filter_unlike_that_of_a_member() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-crash");
    let http = free_addr();
    let mut n1 = site.node("n1").flags(&["--http", &http.to_string()]);
    n1.start();
    let mut peers = [("n2", "member"), ("g1", "guest")].map(|(name, role)| {
        let mut node = site.node(name).flags(&["--seed", &n1.quic, "--role", role]);
        node.start();
        n1.await_event("connected", name, 1);
        node
    });

    for peer in &mut peers {
        peer.kill();
        n1.await_event("messages_missed", &peer.name, 1);
    }
    browser.open(http, "");
    browser.await_row("#events", "messages missed n2");
    let events = browser.text("#events");
    assert!(!events.contains("g1"), "{events}");

    browser.filter("g1");
    browser.await_row("#events", "messages missed g1");
}
