//! What happens when the connections of a guest come late, hang or return.

use std::{net::UdpSocket, sync::Arc, time::Duration};

use nodosum::{
    App, EventKind, Node, Ready,
    testing::{Cluster, TIMEOUT, eventually},
    unversioned::transport::Config,
};

use kit::{
    nodes::{Lab, await_event, id},
    path::Path,
    ports::free_addr,
};

/// Whether a job is ahead of its connections is a race, so several run.
const JOBS: usize = 3;

/// Starts the server `n1` and the guest `n2`. No idle timeout ends their connection during a test.
fn server_and_guest() -> Cluster<App> {
    Cluster::run(2, |name, mut builder| {
        if name.as_str() == "n2" {
            builder = builder.guest();
        }
        let config = Config {
            idle_timeout: Duration::from_secs(600),
            ..Config::default()
        };
        let builder = builder.transport(config);
        let app = builder.register("mail")?;
        Ok((builder.start()?, app))
    })
}

fn lists_guest(server: &Node) -> bool {
    server.members().iter().any(|member| member.guest)
}

#[test]
fn the_event_of_a_short_job_reaches_every_server() {
    let lab = Lab::new("short-job-event");
    let servers = lab.start(3);
    let events: Vec<_> = servers.iter().map(Node::events).collect();

    // A member with a higher name than the servers would wait for their dials.
    for (prefix, is_guest) in [("guest", true), ("job", false), ("task", false)] {
        for number in 0..JOBS {
            let name = format!("{prefix}{number}");
            let mut builder = lab.builder(&name).seed(servers[0].quic_addr().to_string());
            if is_guest {
                builder = builder.guest();
            }

            let job = builder.start().unwrap();
            job.wait_ready(Ready::InContact, TIMEOUT).unwrap();
            job.emit_event("done", "").unwrap();
            job.shutdown(TIMEOUT);

            for events in &events {
                await_event(
                    events,
                    &format!("event of {name}"),
                    |kind| matches!(kind, EventKind::UserEvent { from, .. } if *from == id(&name)),
                );
            }
        }
    }
}

#[test]
fn a_new_guest_that_waits_for_a_server_gets_one_that_it_has_reached() {
    let lab = Lab::new("visit-waits");
    let servers = lab.start(3);
    // All four names do not fit into a record, so a connection must bring the last.
    let names = ["a", "b", "c", "d"].map(|letter| letter.repeat(60));
    let mut apps = Vec::new();

    for (number, name) in names.iter().enumerate() {
        apps.extend(servers[1..].iter().map(|it| it.register(name).unwrap()));
        let builder = lab.builder(&format!("guest{number}")).guest();
        let guest = builder.seed(servers[0].quic_addr().to_string()).start();
        let guest = guest.unwrap();

        let found = guest.client(name).unwrap().wait_for_members(1, TIMEOUT);

        let members = guest.members();
        for node in found.unwrap() {
            assert!(members.iter().any(|it| it.node == node && it.connected));
        }
    }
}

#[test]
fn a_hung_guest_holds_up_no_write_until_the_idle_timeout() {
    let cluster = server_and_guest();
    let server = cluster.node("n1");

    cluster.pause("n2");
    server.state().set("version", "2").unwrap();

    server.state().wait_replicated(TIMEOUT).unwrap();
    assert!(!lists_guest(server));
}

#[test]
fn a_guest_that_returns_learns_of_the_gap_and_no_receipt_is_false() {
    let cluster = server_and_guest();
    let server = cluster.program("n1");
    let guest = cluster.program("n2");
    let events = cluster.node("n2").events();

    cluster.partition(&["n2"]);
    let lost = server.send_async(&id("n2"), "lost", TIMEOUT).unwrap();
    eventually("the server forgets the guest", || {
        !lists_guest(cluster.node("n1"))
    });
    assert!(server.broadcast(b"skipped", TIMEOUT).ok.is_empty());
    cluster.heal();

    // The end of the old connection is reported too, but that says nothing about the broadcast.
    await_event(&events, "the server's notice of the gap", |kind| {
        matches!(kind, EventKind::MessagesMissed { node, reason }
            if *node == id("n1") && reason.contains("forgotten"))
    });
    cluster.wait_converged();
    server.send_confirmed(&id("n2"), "later", TIMEOUT).unwrap();

    let first = guest.messages().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(&first.payload[..], b"later");
    assert!(lost.wait(TIMEOUT).is_err());
}

#[test]
fn a_guest_that_starts_on_the_smaller_side_has_no_contact_until_the_partition_heals() {
    let mut cluster = Cluster::start_with(4, |name, builder| {
        if name.as_str() == "n4" {
            return builder.guest();
        }
        builder
    });
    cluster.partition(&["n1", "n4"]);
    eventually("n1 takes the others for dead", || {
        let members = cluster.node("n1").members();
        members.iter().filter(|it| it.status.is_here()).count() == 2
    });

    let guest = cluster.restart("n4");
    guest.wait_ready(Ready::Joined, TIMEOUT).unwrap();
    assert!(guest.contact().is_err());

    cluster.heal();
    let guest = cluster.node("n4");
    guest.wait_ready(Ready::InContact, TIMEOUT).unwrap();
}

/// Starts a server, and a guest that reaches it through `path`.
fn through(lab: &Lab, path: &Path, config: Config) -> [Node; 2] {
    let server = lab.builder("n1").transport(config).bind(path.target);
    let server = server.advertise(path.addr).start().unwrap();
    let guest = lab.builder("till").guest().seed(path.addr.to_string());
    let guest = guest.start().unwrap();
    guest.wait_ready(Ready::InContact, TIMEOUT).unwrap();
    [server, guest]
}

#[test]
fn a_request_of_a_guest_outlasts_new_ports_of_its_nat() {
    let mut without_own_socket = Config::default();
    without_own_socket.offload.connected_accept = false;

    for config in [Config::default(), without_own_socket] {
        let lab = Lab::new("new-ports");
        let path = Arc::new(Path::to(free_addr()));
        let [server, guest] = through(&lab, &path, config);
        let orders = server.register("orders").unwrap();
        let nat = Arc::clone(&path);
        let serve = move |_: &_| {
            nat.rebind_silently();
            Ok(b"served".to_vec())
        };
        orders.on_request(1, serve).unwrap();
        let client = guest.client("orders").unwrap();
        let events = server.events();

        for _ in 0..2 {
            assert_eq!(
                client.request(server.id(), "tea", TIMEOUT).unwrap(),
                b"served"
            );
        }
        for event in events.receiver().try_iter() {
            assert!(
                !matches!(event.kind, EventKind::MemberLeft { .. }),
                "{event:?}"
            );
        }
    }
}

#[test]
fn a_member_sends_no_stateless_reset_to_the_port_to_which_it_has_followed_a_guest() {
    const RESET_BYTES: usize = 40;
    let mut config = Config::default();
    config.offload.connected_accept = false;
    let lab = Lab::new("followed");
    let path = Path::recording(free_addr());
    let [server, guest] = through(&lab, &path, config);
    let orders = server.register("orders").unwrap();
    orders.on_request(1, |_| Ok(Vec::new())).unwrap();
    let client = guest.client("orders").unwrap();
    let ask = || client.request(server.id(), vec![0; 100], TIMEOUT).unwrap();

    // A reset has random bytes in place of the connection id, which all other packets repeat.
    let count_resets = || {
        let (short, others): (Vec<_>, Vec<_>) = path
            .recorded()
            .into_iter()
            .partition(|it| it.len() == RESET_BYTES);
        let is_reset = |packet: &&Vec<u8>| others.iter().all(|it| it[1..9] != packet[1..9]);
        short.iter().filter(is_reset).count()
    };

    path.rebind_silently();
    ask();
    ask();
    let before = count_resets();
    for _ in 0..20 {
        ask();
    }
    assert_eq!(count_resets(), before);
}

#[test]
fn copies_of_the_packets_of_a_guest_do_not_move_its_connection() {
    let lab = Lab::new("copied-packets");
    let path = Path::recording(free_addr());
    let [server, guest] = through(&lab, &path, Config::default());
    let earlier = path.recorded_inbound().len();
    for _ in 0..10 {
        guest.ping(server.id(), TIMEOUT).unwrap();
    }
    let copies = path.recorded_inbound().split_off(earlier);
    // The answer shows that the server has got all originals.
    guest.ping(server.id(), TIMEOUT).unwrap();

    let other = UdpSocket::bind("127.0.0.1:0").unwrap();
    assert!(!copies.is_empty());
    for copy in copies {
        other.send_to(&copy, path.target).unwrap();
        server.ping(guest.id(), TIMEOUT).unwrap();
    }

    other.set_nonblocking(true).unwrap();
    assert!(other.recv(&mut [0; 2_048]).is_err());
}
