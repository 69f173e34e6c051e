//! What a guest may do, and what it is for the members.

use std::{
    io::{Read, Write},
    time::Duration,
};

use nodosum::{
    App, CommandError, EventKind, Node, Ready, SendErrorKind, StartError, StateError,
    testing::{Cluster, TIMEOUT, eventually},
    unversioned::transport::Config,
};

use kit::nodes::{Lab, await_event, id};

const SERVERS: [&str; 3] = ["n1", "n2", "n3"];

/// Starts three servers, which are the voters, and then guests from `n4` on. All answer `echo`.
fn with_guests(guests: usize) -> Cluster<App> {
    Cluster::run(SERVERS.len() + guests, |name, mut builder| {
        if !SERVERS.contains(&name.as_str()) {
            builder = builder.guest();
        }
        let echo = builder.register("echo")?;
        echo.on_request(1, |request| Ok(request.payload.clone()))?;
        Ok((builder.voters(SERVERS).start()?, echo))
    })
}

fn listed(node: &Node) -> Vec<String> {
    let members = node.members().into_iter();
    members.map(|member| member.node.to_string()).collect()
}

#[test]
fn guests_call_and_are_called_back_but_do_not_see_each_other() {
    let cluster = with_guests(2);
    assert_eq!(listed(cluster.node("n4")), ["n1", "n2", "n3", "n4"]);

    for (from, to) in [("n4", "n2"), ("n2", "n4")] {
        let reply = cluster.program(from).request(&id(to), "hi", TIMEOUT);
        assert_eq!(reply.unwrap(), b"hi");
    }

    let forever = Duration::from_secs(3_600);
    let refused = cluster.program("n4").send(&id("n5"), "hi", forever);
    assert_eq!(
        refused.unwrap_err().kind,
        SendErrorKind::NotConnected(id("n5"))
    );
}

#[test]
fn a_guest_takes_leases_and_gets_state_and_events() {
    let cluster = with_guests(1);
    let [server, guest] = ["n2", "n4"].map(|name| cluster.node(name));

    assert!(guest.lease("job", TIMEOUT).unwrap().is_held());

    server.state().set("colour", "red").unwrap();
    server.state().wait_replicated(TIMEOUT).unwrap();
    assert_eq!(guest.state().scan("colour").len(), 1);

    let events = guest.events();
    server.emit_event("deploy", "").unwrap();
    await_event(&events, "the event", |kind| {
        matches!(kind, EventKind::UserEvent { .. })
    });
}

#[test]
fn guests_own_no_keys_and_do_not_count_as_members() {
    let cluster = with_guests(2);
    for node in cluster.nodes() {
        let mut owners = node.owners("key", usize::MAX, |_| true);
        owners.sort();
        assert_eq!(owners, SERVERS.map(id));
        assert_eq!(node.status().members.alive, 3);
        assert!(node.wait_ready(Ready::Members(4), Duration::ZERO).is_err());
    }
    assert_eq!(cluster.node("n1").status().guests, 2);
}

#[test]
fn a_guest_refuses_what_only_a_member_can_do() {
    let cluster = with_guests(1);
    let guest = cluster.node("n4");
    assert_eq!(guest.state().set("key", "v"), Err(StateError::Guest));
    assert_eq!(guest.keys().unwrap_err(), CommandError::Guest);
    assert_eq!(guest.rotate_key(), Err(CommandError::Guest));
    assert_eq!(guest.force_leave(&id("n1")), Err(CommandError::Guest));

    let lab = Lab::new("unfit");
    let voter = lab.builder("g1").guest().voters(["g1"]);
    let issuer = lab.builder("g2").guest().issuer(&lab.authority);
    let impatient = lab.builder("g3").give_up_after(TIMEOUT).guest();
    for (builder, cause) in [
        (voter, "a voter"),
        (issuer, "an issuer"),
        (impatient, "on the members"),
    ] {
        let error = builder.start().unwrap_err();
        assert!(matches!(error, StartError::Config(_)), "{error}");
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn a_guest_takes_no_part_in_gossip_and_holds_up_no_rotation_of_its_key() {
    let cluster = with_guests(1);
    let [server, guest] = ["n1", "n4"].map(|name| cluster.node(name));
    assert_eq!(guest.gossip_addr(), guest.quic_addr());

    let key = server.rotate_key().unwrap();
    eventually("the servers use the new key", || {
        let keys = server.keys().unwrap();
        keys.members == 3 && keys.keys.iter().any(|it| it.id == key && it.seals)
    });
    let gossip = guest.stats().gossip;
    assert_eq!((gossip.sent_bytes, gossip.received_bytes), (0, 0));
}

#[test]
fn a_guest_that_is_cut_off_declares_nobody_dead_and_knows_that_its_view_is_incomplete() {
    let cluster = with_guests(1);
    let guest = cluster.node("n4");
    let events = guest.events();

    cluster.partition(&["n4"]);
    eventually("the guest doubts all servers", || {
        guest.status().members.suspect == 3
    });
    assert!(guest.contact().is_err() && guest.state().incomplete().is_some());

    cluster.heal();
    guest.wait_ready(Ready::InContact, TIMEOUT).unwrap();
    for event in events.receiver().try_iter() {
        assert!(
            !matches!(event.kind, EventKind::MemberDead { .. }),
            "{event:?}"
        );
    }
}

#[test]
fn a_guest_learns_of_a_death_from_the_servers() {
    let mut cluster = with_guests(1);
    let events = cluster.node("n4").events();

    cluster.crash("n3");
    await_event(
        &events,
        "the death",
        |kind| matches!(kind, EventKind::MemberDead { node, .. } if *node == id("n3")),
    );
    let guest = cluster.node("n4");
    guest.wait_ready(Ready::InContact, TIMEOUT).unwrap();
}

#[test]
fn a_guest_whose_servers_are_all_replaced_brings_no_old_name_to_the_new_ones() {
    let lab = Lab::new("replaced-servers");
    let old = lab.start(3);
    let seed = old[0].quic_addr().to_string();
    let guest = lab.builder("till").guest().seed(seed).start().unwrap();
    guest.wait_ready(Ready::Peers(3), TIMEOUT).unwrap();
    old.iter().for_each(Node::abort);

    let server = lab.builder("web").start().unwrap();
    guest
        .join_cluster(&[server.quic_addr().to_string()], TIMEOUT)
        .unwrap();

    eventually("the guest lists only the new server", || {
        listed(&guest) == ["till", "web"] && guest.contact().is_ok()
    });
    assert_eq!(listed(&server), ["till", "web"]);
    assert_eq!(server.contact(), Ok(()));
}

#[test]
fn servers_keep_their_contact_and_forget_more_crashed_guests_than_themselves() {
    let mut cluster = with_guests(4);
    let events = cluster.node("n1").events();
    for guest in ["n4", "n5", "n6", "n7"] {
        cluster.crash(guest);
    }

    eventually("the servers forget the guests", || {
        cluster.nodes().all(|server| listed(server) == SERVERS)
    });

    for server in cluster.nodes() {
        server.wait_ready(Ready::InContact, TIMEOUT).unwrap();
        assert_eq!(server.status().missing, []);
    }
    await_event(&events, "a guest's departure", |kind| {
        assert!(!matches!(kind, EventKind::MemberDead { .. }), "{kind:?}");
        matches!(kind, EventKind::MemberLeft { .. })
    });
}

#[test]
fn guests_give_a_minority_no_contact() {
    let cluster = with_guests(3);
    for node in cluster.nodes() {
        node.wait_ready(Ready::InContact, TIMEOUT).unwrap();
    }
    cluster.partition(&["n2", "n3"]);

    eventually("the smaller side loses its contact", || {
        ["n1", "n4"].map(|name| cluster.node(name).contact().is_err()) == [true; 2]
    });

    let why = cluster.node("n4").contact().unwrap_err().to_string();
    assert_eq!(
        why,
        "this guest reaches 1 of 3 members, and none that is in contact"
    );
    let server = cluster.node("n2");
    server.wait_ready(Ready::InContact, TIMEOUT).unwrap();
}

#[test]
fn a_stream_of_a_guest_outlasts_an_outage_if_both_ends_keep_streams() {
    let cluster = Cluster::run(2, |name, mut builder| {
        if name.as_str() == "n2" {
            builder = builder.guest();
        }
        let config = Config {
            idle_timeout: Duration::from_secs(6),
            ping_interval: Duration::from_millis(250),
            ..Config::default()
        };
        let builder = builder.transport(config).keep_streams_for(10 * TIMEOUT);
        let app = builder.register("flow")?;
        Ok((builder.start()?, app))
    });
    let mut opened = cluster
        .program("n2")
        .open_stream(&id("n1"), TIMEOUT)
        .unwrap();
    let streams = cluster.program("n1").streams();
    let mut accepted = streams.recv_timeout(TIMEOUT).unwrap();

    cluster.partition(&["n2"]);
    eventually("the server forgets the guest", || {
        listed(cluster.node("n1")) == ["n1"]
    });
    opened.write_all(b"kept").unwrap();
    opened.finish();
    cluster.heal();

    let mut text = String::new();
    accepted.read_to_string(&mut text).unwrap();
    assert_eq!(text, "kept");
}
