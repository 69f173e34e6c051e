//! Tests what a Rust programmer expects to work without reading about it.

use std::{io, net::SocketAddr, time::Duration};

use kit::nodes::{Lab, id};
use nodosum::{
    App, EventKind, Ready, RequestError, SendError, StartError,
    crossbeam_channel::{RecvError, TryRecvError},
    testing::{self, TIMEOUT},
};

#[test]
fn a_seed_is_an_address_or_text_and_a_list_may_have_spaces_and_empty_items() {
    let lab = Lab::new("habits");
    let first = lab.builder("n1").seeds("".split(',')).start().unwrap();
    first.wait_ready(Ready::InContact, TIMEOUT).unwrap();
    let addr: SocketAddr = first.quic_addr();

    let list = format!(" {addr} ,, ");
    let builders = [
        lab.builder("n2").seed(addr),
        lab.builder("n3").seeds([addr].iter()),
        lab.builder("n4").seeds(list.split(',')),
    ];
    for builder in builders {
        let node = builder.start().unwrap();
        node.wait_for(1, |it| it.node == id("n1"), TIMEOUT).unwrap();
    }

    // A single seed that is empty is a mistake, and would found a second cluster.
    let empty = lab.builder("n5").seed("").check();
    assert!(matches!(empty, Err(StartError::Config(_))));
}

#[test]
fn the_errors_of_calls_become_io_errors_and_come_back_out() {
    fn ask(app: &App) -> io::Result<Vec<u8>> {
        Ok(app.request(&id("stranger"), "", TIMEOUT)?)
    }
    fn tell(app: &App) -> io::Result<()> {
        Ok(app.send(&id("stranger"), "news", TIMEOUT)?)
    }

    let nodes = Lab::new("habits").start(1);
    let app = nodes[0].client("orders").unwrap();

    let error = ask(&app).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotConnected);
    assert!(!error.downcast::<RequestError>().unwrap().may_have_run());

    let error = tell(&app).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotConnected);
    assert_eq!(error.downcast::<SendError>().unwrap().payload, b"news");
}

#[test]
fn all_subscriptions_are_read_in_the_same_ways_and_end_with_their_node() {
    let builder = Lab::new("habits").builder("n1").voters(["n1"]);
    let node = builder.lease_time(Duration::from_secs(1)).start().unwrap();
    let events = node.events();
    node.emit_event("deploy", "").unwrap();
    while !matches!(events.recv().unwrap().kind, EventKind::UserEvent { .. }) {}
    node.emit_event("deploy", "").unwrap();
    node.state().set("key", "value").unwrap();

    macro_rules! read_to_the_end {
        ($($name:ident = $subscription:expr),+) => {
            $(let mut $name = $subscription;
            $name.recv_timeout(TIMEOUT).unwrap();)+
            node.shutdown(TIMEOUT);
            $($name.by_ref().for_each(drop);
            assert_eq!($name.recv().unwrap_err(), RecvError);
            assert_eq!($name.try_recv().unwrap_err(), TryRecvError::Disconnected);
            assert!($name.receiver().recv().is_err());)+
        };
    }
    read_to_the_end!(
        events = events,
        members = node.watch_members(),
        state = node.state().watch(""),
        lease = node.watch_lease("leader").unwrap(),
        campaign = node.campaign("leader").unwrap()
    );
}

#[test]
fn a_request_for_a_test_has_a_sender_a_deadline_and_shows_a_refusal() {
    let request = testing::request("n1", "order", TIMEOUT);
    assert_eq!(
        (&request.from, &request.payload[..]),
        (&id("n1"), &b"order"[..])
    );
    assert!(!request.is_given_up() && !testing::is_refused(&request));
    assert!(request.refuse().is_err() && testing::is_refused(&request));

    assert!(testing::request("n1", "", Duration::ZERO).is_given_up());
}
