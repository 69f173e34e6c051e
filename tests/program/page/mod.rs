//! Tests the node's web page in a real browser without a window. The page must work without
//! scripts, refresh itself, have a filter, cause no errors, and show dangerous texts as plain text.
//! The tests use 0, 3 and 50 peers. Those in `open` change the cluster under an open page.
//!
//! This needs Chromium, which `./run test --thorough` installs. Without it, the tests print that
//! they were skipped.

#![expect(clippy::disallowed_methods, reason = "tests measure by the real clock")]

mod browser;
mod guests;
mod members;
mod open;
mod streams;
mod trust;
mod widths;

use std::{net::SocketAddr, thread, time::Duration};

use nodosum::{Builder, Identity, Node, ProblemKind, Profile, Ready, Secret};
use serde_json::json;

use kit::{
    nodes::{Lab, full_mesh},
    wait::{TIMEOUT, eventually},
    web::get,
};

use self::browser::{Browser, DESKTOP, PHONE};

const ROLE: (&str, &str) = ("role", "edge");

const HOSTILE: &str =
    "<script>alert(1)</script>\"><img src=x onerror=alert(2)> \u{202e}olleh \u{1b}[31m";

/// Cloud providers give their hosts such long names.
const LONG: &str = "ip-10-0-12-34-eu-central-1-compute-internal";

/// Lists the sections whose table is cut off.
const TOO_WIDE: &str = "[...document.querySelectorAll('.scroll')]
    .filter(box => box.scrollWidth > box.clientWidth).map(box => box.parentElement.id)";

/// Starts `n1` and `peers` other nodes, `n2`, `n3` and so on, and returns the address of the page
/// of `n1`. `n2` has the tag `tag`. The fourth node has the name [`LONG`] instead of `n4`.
fn cluster(lab: &Lab, peers: usize, tag: (&str, &str)) -> (Vec<Node>, SocketAddr) {
    let first = lab.builder("n1").http("127.0.0.1:0".parse().unwrap());
    let first = first.tag("role", "web").start().unwrap();
    let http = first.http_addr().unwrap();
    let seed = first.quic_addr().to_string();
    let mut nodes = vec![first];
    for i in 2..=peers + 1 {
        let name = if i == 4 { LONG } else { &format!("n{i}") };
        let mut node = with_page(lab.builder(name)).seed(&seed);
        node = match i {
            2 => node.tag(tag.0, tag.1),
            _ => node.tag("role", "store").tag("zone", format!("z{}", i % 3)),
        };
        nodes.push(node.start().unwrap());
    }
    full_mesh(&nodes, 3 * TIMEOUT);
    (nodes, http)
}

/// Prepares a guest with a guest certificate.
fn limited(lab: &Lab, name: &str, grants: &[&str]) -> Builder {
    let identity = lab.load(&lab.issue_guest(name, grants));
    Node::builder(identity).profile(Profile::Local)
}

/// Starts a guest, and waits until it is connected to all members.
fn visit(guest: Builder, seed: &Node) -> Node {
    let builder = guest.guest().seed(seed.quic_addr().to_string());
    let guest = builder.start().unwrap();
    guest.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    guest
}

fn with_page(builder: Builder) -> Builder {
    builder.http("127.0.0.1:0".parse().unwrap())
}

fn stop(nodes: Vec<Node>) {
    let ends: Vec<_> = nodes
        .into_iter()
        .map(|node| {
            thread::Builder::new()
                .spawn(move || node.shutdown(TIMEOUT))
                .unwrap()
        })
        .collect();
    for end in ends {
        end.join().unwrap();
    }
}

#[test]
fn the_page_lists_the_applications_of_the_user_first() {
    let lab = Lab::new("order");
    let (nodes, http) = cluster(&lab, 0, ("", ""));
    let _orders = nodes[0].register("orders").unwrap();
    eventually("it is listed", || {
        get(http, "/debug/quic").body.contains(">orders")
    });

    let page = get(http, "/debug/quic").body;
    let (_, table) = page.split_once("<section id=\"applications\"").unwrap();
    assert!(table.find(">orders").unwrap() < table.find(">nodosum.").unwrap());
}

#[test]
fn the_page_follows_can_be_filtered_and_shows_hostile_texts_as_texts() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("browser");
    let (nodes, http) = cluster(&lab, 3, ("<i>note", HOSTILE));
    nodes[2].emit_event("news", HOSTILE).unwrap();
    eventually("the event is on the page", || {
        get(http, "/debug/quic?part").body.contains("news: ")
    });
    // Without scripts, the page must already contain all parts.
    let raw = get(http, "/debug/quic").body;
    let parts = [
        "health",
        "overview",
        "connections",
        "matrix",
        "gossip",
        "applications",
        "members",
        "threads",
        "events",
        "closed",
    ];
    for part in parts {
        assert!(
            raw.contains(&format!("<section id=\"{part}\"")),
            "no {part} in {raw}"
        );
    }
    assert_eq!(raw.matches("established</span>").count(), 3, "{raw}");

    browser.open(http, "");
    for width in [DESKTOP, 1_024, PHONE] {
        browser.resize(width);
        assert_eq!(browser.eval(TOO_WIDE), json!([]), "{width} px");
    }

    // The text reaches the page a second time through the script.
    nodes[2].emit_event("later", HOSTILE).unwrap();
    browser.await_text("#events", "later: ");
    browser.await_text("#live", "live");
    let document = browser.eval("document.documentElement.outerHTML");
    let document = document.as_str().unwrap();
    // The dangerous text must not have become an element of the page.
    assert!(
        !document.contains("<img") && !document.contains("<i>note"),
        "{document}"
    );
    assert_eq!(document.matches("<script").count(), 1, "{document}");
    assert!(
        document.contains("&lt;script&gt;alert(1)&lt;/script&gt;"),
        "{document}"
    );
    assert!(
        document.contains("\\u{202e}olleh \\u{1b}[31m"),
        "{document}"
    );

    browser.open(http, "#n3%20127.0.0.1");
    let shown = browser.text("#connections");
    assert!(shown.contains("n3") && !shown.contains("n2"), "{shown}");
    stop(nodes);
}

#[test]
fn a_joiner_is_shown_as_an_escape_unless_it_is_part_of_an_emoji() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("joiner");
    let (nodes, http) = cluster(&lab, 1, ("team", "👩\u{200d}💻 ad\u{200d}min"));
    browser.open(http, "");
    browser.await_text("#members", "min");
    let members = browser.text("#members");
    assert!(
        members.contains("team=👩\u{200d}💻 ad\\u{200d}min"),
        "{members}"
    );
    stop(nodes);
}

#[test]
fn the_page_of_a_node_alone_says_so() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("alone");
    let (nodes, http) = cluster(&lab, 0, ROLE);
    browser.open(http, "");
    for text in [
        "This node is alone and well",
        "No peers: nobody to be connected to",
        "This needs two members",
    ] {
        browser.await_text("main", text);
    }
    stop(nodes);
}

#[test]
fn tiles_fill_their_rows_and_the_filter_stays_usable_at_every_width() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("widths");
    let (nodes, http) = cluster(&lab, 0, ROLE);
    browser.open(http, "");

    for width in [320, PHONE, 900, 1_024, DESKTOP, 1_920] {
        browser.resize(width);
        let with_holes = "[...document.querySelectorAll('.tiles')]
            .filter(it => it.getBoundingClientRect().right - it.lastChild.getBoundingClientRect().right > 1)
            .map(it => it.parentElement.id)";
        assert_eq!(browser.eval(with_holes), json!([]), "{width} px");
        assert_eq!(
            browser.eval("$('#filter').offsetWidth >= 100"),
            true,
            "{width} px"
        );
        let overhang = browser.eval("document.documentElement.scrollWidth - innerWidth");
        assert_eq!(overhang, 0, "{width} px");
    }
    stop(nodes);
}

#[test]
fn an_application_that_is_not_registered_fits_and_keeps_its_words_whole() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("unregistered");
    let (nodes, http) = cluster(&lab, 1, ROLE);
    let _orders = nodes[0].register("orders").unwrap();
    let caller = nodes[0].register("notifications").unwrap();
    assert!(caller.request(nodes[1].id(), "", TIMEOUT).is_err());
    drop(caller);
    browser.open(http, "");
    browser.await_text("#applications", "not registered");

    let broken_words = "const walker = document.createTreeWalker($('#applications tbody'), 4);
        const broken = [];
        while (walker.nextNode()) {
            for (const word of walker.currentNode.data.matchAll(/\\w+/g)) {
                const range = new Range();
                range.setStart(walker.currentNode, word.index);
                range.setEnd(walker.currentNode, word.index + word[0].length);
                if (range.getClientRects().length > 1) broken.push(word[0]);
            }
        }
        broken";
    for width in [900, 1_024, 1_200, DESKTOP, PHONE] {
        browser.resize(width);
        assert_eq!(browser.eval(TOO_WIDE), json!([]), "{width} px");
        assert_eq!(browser.eval(broken_words), json!([]), "{width} px");
    }
    stop(nodes);
}

#[test]
fn without_its_style_the_page_keeps_texts_apart() {
    let lab = Lab::new("plain");
    let (nodes, http) = cluster(&lab, 2, ROLE);

    let mut page = get(http, "/debug/quic?part").body;
    for inline in ["span", "small", "b"] {
        page = page.replace(&format!("</{inline}>"), "");
        while let Some(start) = page.find(&format!("<{inline}")) {
            let length = page[start..].find('>').unwrap();
            page.replace_range(start..=start + length, "");
        }
    }

    for text in [
        "role=store zone=z0",
        "3 / 3 members alive",
        "n2 127.0.0.1",
        "● established accepted",
        " cluster plain",
    ] {
        assert!(page.contains(text), "{text} is not in {page}");
    }
    stop(nodes);
}

#[test]
fn rates_have_a_unit_and_a_lease_has_its_age() {
    let lab = Lab::new("units");
    let builder = lab.builder("n1").http("127.0.0.1:0".parse().unwrap());
    let builder = builder.voters(["n1"]).lease_time(Duration::from_secs(5));
    let node = builder.start().unwrap();
    let _lease = node.lease("backup", TIMEOUT).unwrap();

    let page = get(node.http_addr().unwrap(), "/debug/quic").body;
    assert!(page.contains("data-l=\"Requests out\">0/s<"), "{page}");
    let (_, rest) = page.split_once("data-l=\"Held for\"").unwrap();
    let (cell, _) = rest.split_once("</td>").unwrap();
    assert!(cell.ends_with(" ms") || cell.ends_with(" s"), "{cell}");
}

#[test]
fn a_node_with_the_wrong_secret_does_not_look_ready_and_its_remedy_names_the_secret() {
    let with_new_secret = |name: &str| {
        let secret = Secret::generate(&"shop".parse().unwrap()).unwrap();
        Node::builder(Identity::from_secret(&secret, &name.parse().unwrap()).unwrap())
    };
    let seed = with_new_secret("n1").start().unwrap();
    let node = with_new_secret("n2")
        .seed(seed.quic_addr().to_string())
        .voters(["n1"])
        .http("127.0.0.1:0".parse().unwrap())
        .start()
        .unwrap();
    eventually("the node is refused", || {
        let problems = node.problems();
        node.status().ready && problems.iter().any(|it| it.kind == ProblemKind::Isolated)
    });

    assert_eq!(node.problems()[0].kind, ProblemKind::Isolated);
    let page = get(node.http_addr().unwrap(), "/debug/quic?part").body;
    assert!(
        page.contains("✕ critical") && !page.contains("● ready"),
        "{page}"
    );
    assert!(
        page.contains("the same secret") && !page.contains("tls inspect"),
        "{page}"
    );
}

#[test]
fn the_page_of_a_large_cluster_has_everybody() {
    if !kit::nodes::has_many_descriptors() {
        return;
    }
    let lab = Lab::new("fifty");
    let (nodes, http) = cluster(&lab, 50, ROLE);
    let mut page = get(http, "/debug/quic").body;
    eventually("everybody answers for the matrix", || {
        page = get(http, "/debug/quic").body;
        page.matches("<td class=\"self\">").count() == 51
            && page.matches("class=\"silent\" title").count() == 0
    });
    assert_eq!(page.matches("established</span>").count(), 50);
    assert_eq!(page.matches("<td class=\"self\">").count(), 51);
    if let Some(browser) = Browser::start() {
        browser.open(http, "");
        browser.eval("window.before = $('#title').textContent");
        browser.until("$('#title').textContent !== before");
        browser.until("document.querySelectorAll('#connections .pill.good').length === 50");
    }
    stop(nodes);
}
