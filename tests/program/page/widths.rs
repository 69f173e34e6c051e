//! The page of a cluster in trouble on narrow screens.

use std::{
    io::{Read as _, Write as _},
    time::Duration,
};

use nodosum::{Denied, testing::Cluster};
use serde_json::json;

use kit::{
    nodes::{Lab, id},
    ports::free_addr,
    processes::Site,
    wait::TIMEOUT,
};

use super::{
    LONG, ROLE, TOO_WIDE,
    browser::{Browser, DESKTOP, PHONE},
    cluster, limited, visit, with_page,
};

/// Both sides of each width at which the layout changes, and some usual ones.
const WIDTHS: [u32; 10] = [
    320, PHONE, 820, 821, 900, 1_024, 1_199, 1_200, DESKTOP, 1_400,
];

/// Lists the addresses in tables whose port is not on one line with the end of their host.
const BROKEN_PORTS: &str = r"const walker = document.createTreeWalker($('main'), 4);
    const broken = [];
    while (walker.nextNode()) {
        if (!walker.currentNode.parentElement.closest('table')) continue;
        for (const port of walker.currentNode.data.matchAll(/(\.\d+|\]):\d+/g)) {
            const range = new Range();
            range.setStart(walker.currentNode, port.index);
            range.setEnd(walker.currentNode, port.index + port[0].length);
            if (range.getClientRects().length > 1) broken.push(walker.currentNode.data);
        }
    }
    broken";

#[track_caller]
fn assert_all_tables_fit(browser: &Browser) {
    for width in WIDTHS {
        browser.resize(width);
        // The matrix has a column for each member, and so must scroll on a phone.
        let too_wide = format!("{TOO_WIDE}.filter(id => id !== 'matrix' || innerWidth >= {PHONE})");
        assert_eq!(browser.eval(&too_wide), json!([]), "{width} px");
        assert_eq!(browser.eval(BROKEN_PORTS), json!([]), "{width} px");
        let overhang = browser.eval("document.documentElement.scrollWidth - innerWidth");
        assert_eq!(overhang, 0, "{width} px");
    }
}

#[test]
fn the_last_error_of_a_member_that_is_down_is_readable_at_every_width() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-down");
    let http = free_addr();
    let mut n1 = site.node("n1").flags(&["--http", &http.to_string()]);
    n1.start();
    let mut peers = ["n2", "n3"].map(|name| {
        let mut node = site.node(name).flags(&["--seed", &n1.quic]);
        node.start();
        n1.await_event("connected", name, 1);
        node
    });

    peers[1].kill();
    browser.open(http, "");
    browser.await_row("#connections", "^n3 .* down .* port refused");
    browser.await_row("#gossip", "^n3 ✕ dead");
    assert_all_tables_fit(&browser);

    // The numbers depend on the host, so this puts in the widest that are likely.
    browser.eval(
        "$('#pause').click();
        const cells = { Out: '1023 KiB/s', In: '1023 KiB/s', Window: '99.9 MiB', Loss: '9.9 %' };
        for (const [label, text] of Object.entries(cells)) {
            $(`#connections td[data-l='${label}']`).textContent = text;
        }",
    );
    assert_all_tables_fit(&browser);
}

#[test]
fn the_tables_of_guests_streams_and_denials_fit_at_every_width() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("crowded");
    let (members, http) = cluster(&lab, 3, ROLE);
    let app = "nightly-backups-of-the-customer-database";
    let host = format!("{LONG}-edge");
    let [call, serve] = ["call", "serve"].map(|right| format!("{right}:{app}"));
    let lease = format!("lease:{}", "jobs/".repeat(20));
    let grants = [call.as_str(), "reach:*", &lease, "state:*", "tag:site=*"];
    let laptop = visit(limited(&lab, "laptop", &grants), &members[0]);
    let edge = visit(limited(&lab, &host, &[&serve]), &members[0]);

    let client = laptop.client(app).unwrap();
    let server = edge.register(app).unwrap();
    let mut near = client.open_stream(edge.id(), TIMEOUT).unwrap();
    near.write_all(b"x").unwrap();
    let mut far = server.streams().recv_timeout(TIMEOUT).unwrap();
    far.read_exact(&mut [0]).unwrap();
    let relay = members.iter().find(|it| Some(it.id()) == near.relay());
    let relay = relay.unwrap();
    assert!(server.request(relay.id(), "", TIMEOUT).is_err());
    let own = members[0].register(app).unwrap();
    let _stream = own.open_stream(members[0].id(), TIMEOUT).unwrap();

    // No member has a state directory, so the order is in force but never confirmed.
    let key = Denied::Key("ab".repeat(32).parse().unwrap());
    for denied in [key, Denied::Node(id(&format!("{LONG}-stolen")))] {
        let _ = members[0].deny(&lab.authority, denied, Duration::ZERO);
    }

    browser.open(http, "");
    browser.await_text("#denials", "stolen");
    browser.await_text("#streams", app);
    assert_all_tables_fit(&browser);

    browser.resize(DESKTOP);
    browser.open(relay.http_addr().unwrap(), "");
    browser.await_text("#relayed", app);
    browser.await_text("#refusals", app);
    assert_all_tables_fit(&browser);
}

#[test]
fn a_link_leads_below_the_header_which_leaves_most_of_a_phone_to_the_page() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start_with(3, |_, builder| with_page(builder));
    cluster.crash("n3");
    browser.open(cluster.node("n1").http_addr().unwrap(), "");
    browser.await_text("#health", "n3 is dead");
    browser.eval("$('#pause').click(); $('#title .pill').className = 'pill warn'");

    let is_uncovered = "const { left, top } = $('#connections h2').getBoundingClientRect();
        document.elementFromPoint(left + 20, top + 2)?.closest('section')?.id === 'connections'";
    for name in ["n1", LONG] {
        browser.eval(&format!("$('#title').firstChild.data = '{name} '"));
        for width in [PHONE, 900, DESKTOP] {
            browser.resize(width);
            browser.until(&format!(
                "scrollTo(0, 0); $('a[href=\"#connections\"]').click(); {is_uncovered}"
            ));
            let is_pill_in_view = "$('#title .pill').getBoundingClientRect().top >= 0";
            assert_eq!(browser.eval(is_pill_in_view), true, "{width} px");
            let top = browser.eval("$('#connections').getBoundingClientRect().top");
            assert!(top.as_f64().unwrap() < 130.0, "{width} px: {top}");
        }
    }
}
