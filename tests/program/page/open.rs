//! Changes the cluster under a page that stays open. The page must claim only what its node knows,
//! and must leave the reader where they are.

use std::net::SocketAddr;

use nodosum::{Node, testing::Cluster};
use rustix::process::Signal;
use serde_json::json;

use kit::{
    ports::free_addr,
    processes::Site,
    wait::{TIMEOUT, eventually},
};

use super::browser::{Browser, DESKTOP, PHONE};

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

fn three(voters: &'static [&'static str]) -> (Cluster, SocketAddr) {
    let cluster = Cluster::start_with(3, move |_, builder| {
        let builder = builder.http("127.0.0.1:0".parse().unwrap());
        builder.voters(voters.iter().copied())
    });
    let http = cluster.node("n1").http_addr().unwrap();
    (cluster, http)
}

#[track_caller]
fn assert_says_no_answer(browser: &Browser) {
    let banner = browser.text("#health");
    assert!(
        banner.contains("does not answer") && !banner.contains("well"),
        "{banner}"
    );
    assert_eq!(browser.text("#title .pill"), "✕ no answer");
    assert_eq!(browser.eval("document.title"), "(no answer) n1 · nodosum");
    assert_ne!(browser.text("#live"), "live");
    assert_eq!(
        browser.eval("getComputedStyle($('#overview')).opacity < 1"),
        true
    );
}

#[test]
fn a_page_says_that_its_node_does_not_answer_until_it_does_again() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-silent");
    let http = free_addr();
    let mut node = site.node("n1").flags(&["--http", &http.to_string()]);
    node.start();
    browser.resize(PHONE);
    browser.open(http, "");
    browser.await_text("#health", "alone and well");

    node.signal(Signal::STOP);
    browser.await_text("#health", "does not answer");
    assert_says_no_answer(&browser);
    let is_pill_in_view = "scrollTo(0, 1000); $('#title .pill').getBoundingClientRect().top >= 0";
    assert_eq!(browser.eval(is_pill_in_view), true);
    for _ in ["Pause", "Go on"] {
        browser.eval("$('#pause').click()");
        assert_says_no_answer(&browser);
    }

    node.signal(Signal::CONT);
    browser.until(
        "$('#health').innerText.includes('alone and well') && !$('#silence')
        && $('#title .pill').innerText === '● ready' && document.title === 'n1 · nodosum'
        && $('#live').innerText === 'live' && getComputedStyle($('#overview')).opacity === '1'",
    );

    // A paused page cannot know that its node has crashed.
    browser.eval("$('#pause').click()");
    node.kill();
    assert!(!browser.text("#title .pill").contains("ready"));
    browser.eval("$('#pause').click()");
    browser.await_text("#health", "does not answer");
    assert_says_no_answer(&browser);
}

#[test]
fn a_page_names_the_voters_that_do_not_vote_yet() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-voters");
    let http = free_addr();
    let start = |name, lease_time, more: &[&str]| {
        let flags = ["--voter", "n1,n2,n3", "--lease-time", lease_time];
        let mut node = site.node(name).flags(&flags).flags(more);
        node.start();
        node
    };
    let n1 = start("n1", "1s", &["--http", &http.to_string()]);
    let seed = ["--seed", &n1.quic];
    let _n2 = start("n2", "1s", &seed);
    let mut n3 = start("n3", "1s", &seed);
    browser.open(http, "");
    browser.await_text("#health", "All is well");

    n3.signal(Signal::TERM);
    n3.ended(TIMEOUT);
    browser.await_text("#health", "until 'nodosum wait --voting' succeeds there");

    // A voter waits for its own lease time, and this one outlasts the test.
    let mut n3 = start("n3", "10m", &seed);
    browser.await_text("#health", "voter n3 does not vote yet");
    browser.await_text("#health", "restart no voter until all vote");
    browser.await_text("#leases", "Voter n3 does not vote: it has just started");
    assert!(!browser.text("#health").contains("All is well"));

    n3.signal(Signal::TERM);
    n3.ended(TIMEOUT);
    let _n3 = start("n3", "1s", &seed);
    browser.await_text("#health", "All is well");
}

#[test]
fn a_page_of_a_node_that_is_cut_off_does_not_call_a_lease_free() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let (cluster, http) = three(&VOTERS);
    browser.open(http, "");
    browser.await_text("#leases", "Nobody holds a lease.");
    assert!(browser.text("#jump").contains("Leases"));

    cluster.partition(&["n1"]);
    let campaign = cluster.node("n2").campaign("backup").unwrap();
    let mut lease = campaign.wait(TIMEOUT).unwrap();
    browser.await_text("#leases", "cannot know who holds a lease");
    assert!(!browser.text("#leases").contains("Nobody"));
    browser.await_text("#title .pill", "critical");

    cluster.heal();
    eventually("the page shows the holder", || {
        // A busy host can lose a short lease.
        if !lease.is_held() {
            lease = cluster.node("n2").lease("backup", TIMEOUT).unwrap();
        }
        let leases = browser.text("#leases");
        leases.contains("backup\tn2") && !leases.contains("cannot know")
    });
}

#[test]
fn the_section_on_shared_state_comes_with_the_first_key_and_goes_with_the_last() {
    const IS_GONE: &str = "!$('#state') && !$('a[href=\"#state\"]')";
    let Some(browser) = Browser::start() else {
        return;
    };
    let (mut cluster, http) = three(&[]);
    browser.open(http, "");
    browser.until(IS_GONE);

    cluster.node("n2").state().set("colour", "red").unwrap();
    browser.await_text("#state", "n2");
    browser.await_text("#jump", "Shared state");
    cluster.node("n2").state().remove("colour").unwrap();
    browser.until(IS_GONE);

    cluster.node("n3").state().set("colour", "blue").unwrap();
    browser.await_text("#state", "n3");
    cluster.stop("n3");
    browser.until(IS_GONE);
}

/// Emits an event, and waits until a refresh has brought it.
fn await_refresh(browser: &Browser, node: &Node, payload: &str) {
    node.emit_event("news", payload).unwrap();
    browser.await_text("#events", payload);
}

#[test]
fn a_selection_outlasts_a_refresh_but_holds_back_no_change_of_health() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let (mut cluster, http) = three(&[]);
    browser.open(http, "");
    browser.until(
        "getSelection().selectAllChildren($('#health .what'));
        String(getSelection()).startsWith('All is well')",
    );

    cluster.crash("n2");
    cluster.crash("n3");
    browser.await_text("#overview", "2 dead");
    browser.await_text("#health", "n3 is dead");
    assert!(!browser.text("#health").contains("All is well"));

    // The rest of this sentence counts seconds.
    browser.eval(
        "const text = $('#title small').firstChild;
        getSelection().setBaseAndExtent(text, 0, text, 'cluster'.length);
        window.before = text.data",
    );
    browser.until("$('#title small').textContent !== before");
    assert_eq!(browser.eval("String(getSelection())"), "cluster");
}

/// Each refresh rounds to whole pixels. A row has 30 or more.
const MAX_DRIFT: f64 = 12.0;

#[test]
fn a_refresh_leaves_the_focus_and_the_text_where_they_are() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let (mut cluster, http) = three(&[]);
    let n1 = cluster.node("n1").clone();
    for number in 0..30 {
        n1.emit_event("news", format!("early {number}.")).unwrap();
    }
    browser.open(http, "");
    browser.await_text("#events", "early 29.");

    // On a desktop, the events scroll in a box of their own, which the key Tab reaches.
    browser.eval("window.box = $('#events .scroll'); box.focus()");
    await_refresh(&browser, &n1, "beside the focus");
    assert_eq!(browser.eval("document.activeElement === box"), true);

    let event = "[...$('#events tbody').rows].find(it => it.innerText.includes('early 20.'))";
    for (width, line) in [
        (DESKTOP, event),
        (PHONE, event),
        (PHONE, "$('#members h2')"),
    ] {
        browser.resize(width);
        browser.eval(&format!(
            "{line}.scrollIntoView(); window.place = {line}.getBoundingClientRect().top"
        ));
        for number in 0..3 {
            await_refresh(
                &browser,
                &n1,
                &format!("{number} at {width} above {}", line.len()),
            );
        }
        let moved = browser.eval(&format!("{line}.getBoundingClientRect().top - place"));
        assert!(
            moved.as_f64().unwrap().abs() < MAX_DRIFT,
            "{width} px, {line}: {moved}"
        );
    }

    // The banner and several tables above the reader grow.
    cluster.crash("n3");
    browser.await_text("#health", "n3 is dead");
    let moved = browser.eval("$('#members h2').getBoundingClientRect().top - place");
    assert!(moved.as_f64().unwrap().abs() < MAX_DRIFT, "{moved}");
}

#[test]
fn the_filter_keeps_cells_apart_says_that_nothing_matches_and_finds_old_events() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let (cluster, http) = three(&[]);
    let n1 = cluster.node("n1");
    n1.emit_event("news", "Grüße aus Köln").unwrap();
    for word in ["r&d", "r", "c++", "c", "100%41", "100A"] {
        n1.emit_event("news", format!("about {word}")).unwrap();
    }
    for number in 0..70 {
        n1.emit_event("news", format!("filler {number}.")).unwrap();
    }
    browser.open(http, "");
    browser.await_text("#events", "filler 69.");
    assert!(browser.text("#events").contains("more are not shown"));
    assert!(!browser.text("#events").contains("Köln"));

    // The cell with `n2` is followed by the address 127.0.0.1.
    browser.filter("n21");
    let shown = "[$('#connections table').checkVisibility(),
        getComputedStyle($('#connections .scroll'), '::after').content]";
    assert_eq!(
        browser.eval(shown),
        json!([false, "\"No row matches the filter.\""])
    );
    browser.filter("n2");
    assert_eq!(browser.eval(shown), json!([true, "none"]));

    browser.filter("köln");
    browser.await_text("#events", "Grüße aus Köln");

    for word in ["r&d", "c++", "100%41"] {
        browser.filter(word);
        browser.until(&format!(
            "$('#events tbody').rows.length === 1 && $('#events').innerText.includes('about {word}')"
        ));
    }

    // One end of each connection has dialled it, from another port.
    let n2 = cluster.node("n2");
    for (http, member) in [(http, n2), (n2.http_addr().unwrap(), n1)] {
        browser.open(http, &format!("#{}", member.quic_addr()));
        for section in ["#members", "#connections"] {
            browser.await_text(section, member.id().as_str());
            assert!(!browser.text(section).contains("n3"));
        }
    }
}

#[test]
fn a_warning_shows_in_the_title_and_the_header_and_only_a_crash_is_red() {
    const RED_EVENTS: &str = "[...new Set([...document.querySelectorAll('#events td.bad')]
        .map(it => it.nextSibling.textContent))]";
    let Some(browser) = Browser::start() else {
        return;
    };
    let (mut cluster, http) = three(&[]);
    cluster.add();
    cluster.wait_converged();
    browser.resize(PHONE);
    browser.open(http, "");

    cluster.stop("n4");
    browser.await_text("#events", "shutdown");
    browser.until("$('#title .pill').innerText === '● ready' && document.title === 'n1 · nodosum'");
    assert_eq!(browser.eval(RED_EVENTS), json!([]));

    browser.eval("scrollTo(0, 1000)");
    cluster.crash("n3");
    browser.await_text("#health", "n3 is dead");
    assert_eq!(browser.text("#title .pill"), "▲ warning");
    assert_eq!(browser.eval("document.title"), "(▲ warning) n1 · nodosum");
    let is_pill_in_view = "$('#title .pill').getBoundingClientRect().top >= 0";
    assert_eq!(browser.eval(is_pill_in_view), true);
    browser.await_text("#events", "member dead");
    assert_eq!(browser.eval(RED_EVENTS), json!(["n3"]));
}

#[test]
fn a_selection_stays_in_a_row_that_moves_and_the_time_of_the_page_goes_on() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let (_cluster, http) = three(&[]);
    browser.open(http, "");

    // The next refresh brings the row back to its place.
    let selected = browser.eval(
        "const rows = $('#members tbody');
        window.row = rows.appendChild(rows.firstChild);
        getSelection().selectAllChildren(row.cells[2]);
        window.before = document.body.innerText.match(/Made by .*/)[0];
        String(getSelection())",
    );
    assert_ne!(selected, "");
    browser.until("$('#members tbody').firstChild === row");
    assert_eq!(browser.eval("String(getSelection())"), selected);

    browser.until("!document.body.innerText.includes(before)");
    browser.await_text("body", "Made by n1 at ");
}
