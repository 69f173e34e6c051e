//! The streams of each application on the page, in `nodosum top` and in the metrics.

use std::{
    io::{Read as _, Write as _},
    net::SocketAddr,
    thread,
    time::Duration,
};

use kit::{
    nodes::Lab,
    ports::free_addr,
    processes::{Running, Site},
    wait::{TIMEOUT, eventually},
    web::get,
};

use super::{ROLE, browser::Browser, cluster, limited, visit, with_page};

/// A rate that is not zero.
const FLOWING: &str = r"[1-9][\d.]* [KM]iB/s";

#[track_caller]
fn await_metrics(http: SocketAddr, lines: &[&str]) {
    for line in lines {
        eventually(line, || {
            get(http, "/metrics").body.lines().any(|it| it == *line)
        });
    }
}

#[test]
fn both_ends_show_an_open_stream_and_its_rate_on_the_page_and_in_top() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "page-streams");
    let pages = [free_addr(), free_addr()];
    let mut n1 = site.node("n1").flags(&["--http", &pages[0].to_string()]);
    n1.start();
    let mut n2 = site.node("n2").flags(&["--http", &pages[1].to_string()]);
    n2.add_flags(&["--seed", &n1.quic]);
    n2.start();
    let _accept = Running::script(&n1, &["accept", "--app", "backup"], "cat >/dev/null").ready();
    n2.text(&["wait", "--app", "backup", "--timeout", "60s"]);
    browser.open(pages[0], "");
    browser.until("!$('#streams')");

    let mut stream = Running::job(n2.command(&["stream", "--to", "n1", "--app", "backup"]));
    let mut input = stream.child.stdin.take().unwrap();
    let (is_wanted, stop) = crossbeam_channel::bounded::<()>(0);
    let writer = thread::spawn(move || {
        while stop
            .recv_timeout(Duration::from_millis(100))
            .is_err_and(|it| it.is_timeout())
        {
            input.write_all(&vec![0; 100_000]).unwrap();
        }
    });

    browser.open(pages[0], "#backup");
    browser.await_row("#streams", &format!("^backup 1 0 B/s {FLOWING} 0 1 "));
    browser.open(pages[1], "#backup");
    browser.await_row("#streams", &format!("^backup 1 {FLOWING} 0 B/s 1 0 "));

    for (node, rates) in [
        (&n1, format!("{FLOWING} +0 B/s")),
        (&n2, format!("0 B/s +{FLOWING}")),
    ] {
        let row = regex::Regex::new(&format!("(?m)^backup +1 +{rates} ")).unwrap();
        eventually("top has the stream", || {
            row.is_match(&node.text(&["top", "-n", "1"]))
        });
    }

    drop(is_wanted);
    writer.join().unwrap();
    assert_eq!(stream.exit_code(), Some(0));
    for page in pages {
        browser.open(page, "");
        browser.await_row("#streams", "^backup 0 0 B/s 0 B/s ");
    }
}

#[test]
fn the_metrics_count_each_stream_and_each_byte_once() {
    let lab = Lab::new("counted");
    let (nodes, http) = cluster(&lab, 1, ROLE);
    let [here, there] = [0, 1].map(|index| nodes[index].register("files").unwrap());
    await_metrics(http, &["nodosum_streams_open{app=\"files\"} 0.0"]);

    let mut opened = here.open_stream(nodes[1].id(), TIMEOUT).unwrap();
    opened.write_all(b"12345").unwrap();
    opened.write_bytes(&mut "67".into()).unwrap();
    let mut far_end = there.streams().recv_timeout(TIMEOUT).unwrap();
    far_end.write_all(b"abc").unwrap();
    assert!(opened.peek(&mut [0; 3]).unwrap() > 0);
    opened.read_exact(&mut [0; 3]).unwrap();

    let mut incoming = there.open_stream(nodes[0].id(), TIMEOUT).unwrap();
    incoming.write_all(b"unread").unwrap();
    let accepted = here.streams().recv_timeout(TIMEOUT).unwrap();
    drop(accepted.clone());
    await_metrics(
        http,
        &[
            "nodosum_streams_open{app=\"files\"} 2.0",
            "nodosum_streams_total{app=\"files\",side=\"opened\"} 1",
            "nodosum_streams_total{app=\"files\",side=\"accepted\"} 1",
            "nodosum_stream_bytes_total{app=\"files\",direction=\"sent\"} 7",
            "nodosum_stream_bytes_total{app=\"files\",direction=\"received\"} 3",
        ],
    );

    drop((opened, accepted));
    await_metrics(http, &["nodosum_streams_open{app=\"files\"} 0.0"]);
}

#[test]
fn a_member_shows_the_streams_that_it_relays_and_the_guests_count_them_as_their_own() {
    let Some(browser) = Browser::start() else {
        return;
    };
    let lab = Lab::new("relayed");
    let (members, http) = cluster(&lab, 0, ROLE);
    let [laptop, edge] = [
        ("laptop", &["call:ssh", "reach:edge"][..]),
        ("edge", &["serve:ssh"]),
    ]
    .map(|(name, grants)| visit(with_page(limited(&lab, name, grants)), &members[0]));
    let client = laptop.client("ssh").unwrap();
    let server = edge.register("ssh").unwrap();

    let mut near = client.open_stream(edge.id(), TIMEOUT).unwrap();
    near.write_all(b"12345").unwrap();
    let mut far = server.streams().recv_timeout(TIMEOUT).unwrap();
    far.read_exact(&mut [0; 5]).unwrap();
    far.write_all(b"abc").unwrap();
    near.read_exact(&mut [0; 3]).unwrap();

    for (guest, totals) in [(&laptop, "1 0 5 B 3 B"), (&edge, "0 1 3 B 5 B")] {
        browser.open(guest.http_addr().unwrap(), "");
        browser.await_row("#streams", &format!("^ssh 1 .* {totals}$"));
        assert!(!browser.text("#streams").contains("nodosum.relay"));
        browser.until("!$('#relayed')");
    }

    browser.open(http, "");
    browser.await_row("#relayed", "^laptop edge ssh 5 B 3 B ");
    browser.await_row("#streams", "^nodosum.relay 1 .* 0 1 8 B 8 B$");
    await_metrics(http, &["nodosum_streams_open{app=\"nodosum.relay\"} 1.0"]);

    drop((near, far));
    browser.until("!$('#relayed')");
    await_metrics(http, &["nodosum_streams_open{app=\"nodosum.relay\"} 0.0"]);
}
