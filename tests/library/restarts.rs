//! What a program knows about a process that has just started, and calls at once.

use nodosum::{App, Builder, Node, Ready, testing::TIMEOUT};

use kit::{nodes::Lab, wait::eventually};

/// The old process is listed only for a moment, so one start can be right by chance.
const STARTS: usize = 10;

/// Starts `source`, which broadcasts while it answers. Its reply says whether the broadcast has
/// gone to the caller, and has the caller's tag `life`.
fn start_source(source: Builder) -> (Node, App) {
    let source = source.start().unwrap();
    let changes = source.client("changes").unwrap();
    let node = source.clone();
    let values = source.register("values").unwrap();
    values
        .on_request(1, move |request| {
            let caller = node.member(&request.from).ok_or("not listed")?;
            let delivery = changes.broadcast(b"changed", TIMEOUT);
            let is_sent = delivery.ok.contains(&request.from);
            Ok(format!("{is_sent} {}", caller.tags["life"]).into_bytes())
        })
        .unwrap();
    (source, values)
}

/// Starts a caller again and again, without a state directory. `end` ends each of its processes.
fn call_at_each_start(cluster: &str, role: fn(Builder) -> Builder, end: fn(&Node)) {
    let lab = Lab::new(cluster);
    let (source, _values) = start_source(lab.builder("source"));

    // The lower name of the two chooses their connection.
    for name in ["replica", "table"] {
        for life in 0..STARTS {
            let builder = role(lab.builder(name))
                .seed(source.quic_addr().to_string())
                .tag("life", life.to_string());
            let changes = builder.register("changes").unwrap();
            let caller = builder.start().unwrap();

            let values = caller.client("values").unwrap();
            let sources = values.wait_for_members(1, TIMEOUT).unwrap();
            let reply = values.request(&sources[0], "price", TIMEOUT).unwrap();

            assert_eq!(String::from_utf8(reply).unwrap(), format!("true {life}"));
            changes.messages().recv_timeout(TIMEOUT).unwrap();
            end(&caller);
        }
        // A broadcast would wait for a crashed member.
        eventually("the last process is gone", || {
            let member = source.member(&name.parse().unwrap());
            member.is_none_or(|it| !it.status.is_here())
        });
    }
    source.shutdown(TIMEOUT);
}

#[test]
fn a_handler_finds_the_new_process_of_a_member_that_had_left() {
    call_at_each_start("left", |member| member, |node| drop(node.shutdown(TIMEOUT)));
}

#[test]
fn a_handler_finds_the_new_process_of_a_member_that_had_crashed() {
    call_at_each_start("crashed", |member| member, Node::abort);
}

#[test]
fn a_handler_finds_the_new_process_of_a_guest() {
    call_at_each_start("guest", Builder::guest, Node::abort);
}

#[test]
fn a_guest_gets_replies_from_a_member_that_has_forgotten_its_incarnation() {
    let lab = Lab::new("forgetful");
    let (first, _values) = start_source(lab.builder("source"));
    let addr = first.quic_addr();
    let guest = lab.builder("till").guest().seed(addr.to_string());
    let _changes = guest.register("changes").unwrap();
    let guest = guest.tag("life", "0").start().unwrap();
    guest.wait_ready(Ready::InContact, TIMEOUT).unwrap();

    // The next process begins far below this incarnation.
    for round in 0..STARTS {
        let tag = ("round".to_owned(), round.to_string());
        first.set_tags([tag].into()).unwrap();
    }
    first.shutdown(TIMEOUT);
    let (second, _values) = start_source(lab.builder("source").bind(addr));

    let values = guest.client("values").unwrap();
    eventually("the second process answers", || {
        values.request(second.id(), "price", TIMEOUT).is_ok()
    });

    let listed = guest.member(second.id()).unwrap();
    assert_eq!(listed.boot, second.member(second.id()).unwrap().boot);
    second.shutdown(TIMEOUT);
}
