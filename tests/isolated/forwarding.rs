//! A logger that sends what it gets to other nodes, with a node of the same process. The library
//! and QUIC write records on all threads of that node. No record may come while the thread holds a
//! lock that the logger's calls need.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    unreachable_pub,
    reason = "real nodes run against the real clock, and a test fails by panicking"
)]
#![cfg(feature = "ca")]

use std::{
    cell::Cell,
    collections::BTreeMap,
    io::{Read as _, Write as _},
    sync::Mutex,
    thread,
    time::Duration,
};

use kit::{
    nodes::{Lab, id},
    raw_quic::{ALPN, CONTROL, End, Raw},
    wait::{TIMEOUT, eventually},
};
use log::{LevelFilter, Log, Metadata, Record};
use nodosum::{
    App, Node, RequestError,
    unversioned::wire::{control::Control, framing::StreamKind},
};

/// The logger forwards this many records of each line of code. Otherwise, each forwarded record
/// would cause more records than the nodes can send.
const FROM_EACH_LINE: usize = 30;

struct Forwarder {
    nodes: Mutex<Vec<(Node, App)>>,
    lines: Mutex<BTreeMap<(String, u32), usize>>,
}

static FORWARDER: Forwarder = Forwarder {
    nodes: Mutex::new(Vec::new()),
    lines: Mutex::new(BTreeMap::new()),
};

thread_local! {
    static IS_FORWARDING: Cell<bool> = const { Cell::new(false) };
}

impl Log for Forwarder {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        if IS_FORWARDING.get() {
            return;
        }
        let file = record.file().unwrap_or_default().to_owned();
        let place = (file, record.line().unwrap_or_default());
        let count = {
            let mut lines = self.lines.lock().unwrap();
            let count = lines.entry(place).or_default();
            *count += 1;
            *count
        };
        if count > FROM_EACH_LINE {
            return;
        }
        IS_FORWARDING.set(true);
        let nodes = self.nodes.lock().unwrap().clone();
        for (node, app) in &nodes {
            let _ = (node.status(), node.connections(), node.stats(), node.keys());
            for member in node.members() {
                let _ = app.send(&member.node, record.args().to_string(), TIMEOUT);
            }
        }
        IS_FORWARDING.set(false);
    }

    fn flush(&self) {}
}

/// Makes the nodes and their connections write as many different records as possible.
fn live(lab: &Lab, nodes: &[Node]) {
    let apps: Vec<App> = nodes
        .iter()
        .map(|it| it.register("work").unwrap())
        .collect();
    let to = nodes[1].id();
    apps[1]
        .on_inline_request(|request| Ok(request.payload.clone()))
        .unwrap();
    for size in [1, 100_000] {
        let payload = vec![7; size];
        assert_eq!(apps[0].request(to, &payload, TIMEOUT), Ok(payload.clone()));
        apps[0].send_confirmed(to, payload, TIMEOUT).unwrap();
    }
    let stream = apps[0].open_stream(to, TIMEOUT).unwrap();
    (&stream).write_all(b"words").unwrap();
    stream.finish();
    let mut words = String::new();
    let far_end = apps[1].streams().recv_timeout(TIMEOUT).unwrap();
    (&far_end).read_to_string(&mut words).unwrap();
    assert_eq!(words, "words");
    nodes[0].emit_event("event", "to all").unwrap();

    // The peer does not have this application.
    let alone = nodes[0].register("alone").unwrap();
    let refused = alone.request(to, "?", TIMEOUT);
    assert!(matches!(refused, Err(RequestError::NoHandler { .. })));
    assert!(alone.send_confirmed(to, "?", TIMEOUT).is_err());

    // The certificate of this node comes from another authority.
    let seed = nodes[0].quic_addr().to_string();
    let stranger = Lab::new("forwarding").builder("n9").seed(seed).start();
    let stranger = stranger.unwrap();
    eventually("the stranger is refused", || {
        !stranger.stats().connections.dials.is_empty()
    });
    stranger.abort();

    // This peer breaks the protocol.
    let issued = lab.authority.issue(&id("n0"), TIMEOUT).unwrap();
    let mut config = kit::raw_quic::config(Some(&issued.into()), &[ALPN]);
    let mut raw = Raw::dial(nodes[0].quic_addr(), None, &mut config);
    let mut opening = kit::raw_quic::preamble(StreamKind::Control, "");
    let hello = kit::raw_quic::hello("n0", lab.cluster());
    opening.extend(kit::raw_quic::control(Control::Hello(hello.into())));
    opening.extend(kit::raw_quic::control(Control::Ready(true)));
    opening.extend(kit::raw_quic::unit(&[0xff; 32]));
    raw.push(CONTROL, opening);
    assert_eq!(raw.end(), End::Code(3));

    nodes[2].abort();
    eventually("the others miss the third node", || {
        nodes[..2]
            .iter()
            .all(|node| node.status().connections.established == 1)
    });
    nodes[1].leave(Duration::from_secs(5)).unwrap();
    for node in nodes {
        let report = node.shutdown(Duration::from_secs(10));
        assert!(report.threads_stuck.is_empty(), "{report:?}");
    }
}

#[test]
fn a_logger_can_call_the_node_from_every_line_that_writes_a_record() {
    kit::alone(|| {
        log::set_logger(&FORWARDER).unwrap();
        log::set_max_level(LevelFilter::Trace);
        let (done, is_done) = crossbeam_channel::bounded(1);
        thread::spawn(move || {
            let lab = Lab::new("forwarding");
            let nodes = lab.start(3);
            let apps = nodes.iter().map(|node| {
                let app = node.register("log").unwrap();
                app.on_inline_message(drop).unwrap();
                (node.clone(), app)
            });
            let apps = apps.collect();
            *FORWARDER.nodes.lock().unwrap() = apps;
            live(&lab, &nodes);
            done.send(()).unwrap();
        });
        let outcome = is_done.recv_timeout(2 * TIMEOUT);
        let lines = FORWARDER.lines.lock().unwrap();
        assert!(outcome.is_ok(), "{outcome:?} after {lines:#?}");
        let quiche = lines.keys().filter(|(file, _)| file.contains("quiche"));
        assert!(quiche.count() > 10, "{lines:#?}");
    });
}
