//! What a member expects of its guests when it broadcasts, asks a query or waits for a write.

use std::{thread, time::Duration};

use nodosum::{
    MAX_QUERY_TIMEOUT, Node, QueryFilter,
    crossbeam_channel::RecvTimeoutError,
    testing::{Cluster, TIMEOUT, eventually},
    unversioned::transport::Config,
};

use kit::nodes::{Lab, id};

/// The timeout of a call that is meant to pass without an answer.
const SHORT: Duration = Duration::from_millis(300);

/// Starts the members `n1` and `n2`, and guests from `n3` on. No idle timeout ends a connection.
fn members_and_guests(guests: usize) -> Cluster {
    Cluster::start_with(2 + guests, |name, mut builder| {
        if !["n1", "n2"].contains(&name.as_str()) {
            builder = builder.guest();
        }
        builder.transport(Config {
            idle_timeout: Duration::from_secs(600),
            ping_interval: Duration::from_secs(100),
            ..Config::default()
        })
    })
}

/// Registers an application, and waits until `observer` knows of it, and so of the earlier
/// handlers of `node`.
fn announce(node: &Node, app: &str, observer: &Node) -> nodosum::App {
    let registered = node.register(app).unwrap();
    eventually("the application is announced", || {
        let members = observer.members();
        let member = members.iter().find(|it| it.node == *node.id()).unwrap();
        member.apps().is_some_and(|apps| apps.contains(&app.into()))
    });
    registered
}

#[test]
fn a_broadcast_leaves_out_only_the_guests_that_lack_the_application() {
    let cluster = members_and_guests(2);
    let sender = cluster.node("n1");
    let _other = announce(cluster.node("n3"), "other", sender);
    let reader = announce(cluster.node("n4"), "news", sender);

    let delivery = sender.client("news").unwrap().broadcast(b"hi", TIMEOUT);

    assert_eq!(delivery.ok, [id("n2"), id("n4")]);
    assert_eq!(delivery.failed, []);
    assert!(delivery.receipts[0].wait(TIMEOUT).is_err());
    let message = reader.messages().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(&message.payload[..], b"hi");
}

#[test]
fn a_query_reports_a_guest_without_a_handler_only_if_its_filter_chooses_it() {
    let cluster = members_and_guests(2);
    let server = cluster.node("n4");
    server.on_query("load", |_| Some(Vec::new())).unwrap();

    let ask = |from: &str, filter| {
        let asked = cluster.node(from).query("load", "", filter, TIMEOUT);
        let mut answers = asked.unwrap();
        answers.by_ref().for_each(drop);
        let report = answers.report();
        assert_eq!(report.missing, []);
        let refused: Vec<_> = report.refused.into_iter().map(|it| it.0).collect();
        (report.answered, refused)
    };

    let members = vec![id("n1"), id("n2")];
    let all = QueryFilter::all;
    assert_eq!(ask("n1", all()), (vec![id("n4")], members.clone()));
    assert_eq!(ask("n3", all()), (vec![], members));
    assert_eq!(ask("n1", all().node(id("n3"))), (vec![], vec![id("n3")]));
}

#[test]
fn a_query_misses_a_silent_guest_only_if_that_has_a_handler() {
    let cluster = members_and_guests(2);
    let asker = cluster.node("n1");
    let server = cluster.node("n4");
    server.on_query("load", |_| Some(Vec::new())).unwrap();
    let _apps = ["n3", "n4"].map(|name| announce(cluster.node(name), "other", asker));
    cluster.pause("n3");
    cluster.pause("n4");

    let mut answers = asker.query("load", "", QueryFilter::all(), SHORT).unwrap();
    answers.by_ref().for_each(drop);

    let missing = answers.report().missing;
    assert!(missing.contains(&id("n4")), "{missing:?}");
    assert!(!missing.contains(&id("n3")), "{missing:?}");
}

#[test]
fn a_query_does_not_wait_until_its_timeout_for_a_sleeping_guest_without_a_handler() {
    let cluster = members_and_guests(2);
    let asker = cluster.node("n1");
    let _app = announce(cluster.node("n3"), "other", asker);
    cluster.pause("n3");
    // The asker may not know of this handler yet, and its answer takes long.
    let slow = |_: &nodosum::Query| {
        thread::sleep(3 * SHORT);
        Some(Vec::new())
    };
    cluster.node("n4").on_query("load", slow).unwrap();

    let answers = asker
        .query("load", "", QueryFilter::all(), MAX_QUERY_TIMEOUT)
        .unwrap();

    assert_eq!(answers.recv_timeout(TIMEOUT), Ok((id("n4"), Vec::new())));
    assert_eq!(
        answers.recv_timeout(TIMEOUT),
        Err(RecvTimeoutError::Disconnected)
    );
    assert_eq!(answers.report().missing, []);
}

#[test]
fn a_member_lists_a_guest_at_the_address_of_its_connection() {
    let lab = Lab::new("guest-address");
    let addr = kit::ports::free_addr();
    let relay = kit::path::Path::to(addr);
    let member = lab
        .builder("n1")
        .bind(addr)
        .advertise(relay.addr)
        .start()
        .unwrap();
    let guest = lab
        .builder("edge")
        .guest()
        .seed(relay.addr.to_string())
        .start()
        .unwrap();

    guest
        .wait_ready(nodosum::Ready::InContact, TIMEOUT)
        .unwrap();

    eventually("the guest has the address of its connection", || {
        let Some(listed) = member.member(guest.id()) else {
            return false;
        };
        let peers = member.peers();
        peers
            .iter()
            .any(|it| [listed.quic_addr, listed.gossip_addr] == [it.addr; 2])
    });
    assert_eq!(
        guest.member(guest.id()).unwrap().quic_addr,
        guest.quic_addr()
    );
    assert_eq!(
        guest.member(member.id()).unwrap().quic_addr,
        member.quic_addr()
    );
}

#[test]
fn a_write_waits_for_the_guests_that_were_there_and_for_no_later_one() {
    let lab = Lab::new("later-guest");
    let writer = lab.builder("n1").start().unwrap();
    let state = writer.state();
    state.set("colour", "red").unwrap();
    // Such a guest reads the state, but never has any.
    let guest_without_room = |name: &str| {
        let builder = lab.builder(name).guest().state_capacity(0);
        let _ = builder.state().incomplete();
        let guest = builder.seed(writer.quic_addr().to_string()).start();
        eventually("the writer lists the guest", || {
            writer.members().iter().any(|it| it.node == id(name))
        });
        guest.unwrap()
    };

    let early = guest_without_room("early");
    thread::scope(|scope| {
        let wait = scope.spawn(|| state.wait_replicated(TIMEOUT));
        eventually("the writer asks the early guest again", || {
            let apps = early.stats().apps;
            apps.values().any(|app| app.requests_received > 1)
        });

        let _late = guest_without_room("late");
        assert!(!wait.is_finished());
        early.shutdown(TIMEOUT);
        assert_eq!(wait.join().unwrap(), Ok(()));
    });
}
