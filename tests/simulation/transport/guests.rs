//! Tests what a guest costs on a visit and at rest, and how soon an outage is noticed.

use std::{thread, time::Duration};

use kit::worlds::transport::{
    kernel::{self, network, now},
    nodes::{self, LONG},
};
use nodosum::{
    App, EventKind, Node, Profile, Ready, ca::CertificateAuthority, unversioned::transport::Config,
};

use super::SECOND;

/// Starts a member on host 0 and a guest on host 1, with these profiles.
fn member_and_guest(profiles: [Profile; 2]) -> [Node; 2] {
    network::change_both(0, 1, |link| *link = network::Link::default());
    let ca = nodes::new_ca();
    let member = nodes::builder(&ca, 0, 0, Config::default()).profile(profiles[0]);
    let member = member.start().unwrap();
    let guest = nodes::builder(&ca, 1, 0, Config::default()).profile(profiles[1]);
    let guest = guest.guest().start().unwrap();
    guest.wait_ready(Ready::InContact, LONG).unwrap();
    thread::sleep(60 * SECOND);
    [member, guest]
}

/// Returns the time until `holds` is true.
fn time_until(holds: impl Fn() -> bool) -> Duration {
    let began_at = now();
    while !holds() {
        assert!(now() < began_at + LONG);
        thread::sleep(SECOND / 10);
    }
    now() - began_at
}

#[test]
fn a_guest_that_connects_to_all_members_dials_the_replica_that_it_waits_for_at_once() {
    kit::alone(|| {
        kernel::run(1, || {
            let ca = nodes::new_ca();
            let builder = |host| nodes::builder(&ca, host, 0, Config::default());
            let members = [0, 1].map(|host| builder(host).start().unwrap());
            let _replica = members[1].register("orders").unwrap();
            thread::sleep(10 * SECOND);

            // Other dials begin at a random time within 100 ms.
            for host in 2..8 {
                let guest = builder(host).guest().start().unwrap();
                let _own = guest.register("agent").unwrap();
                let began_at = now();
                let orders = guest.client("orders").unwrap();
                orders.wait_for_members(1, LONG).unwrap();

                let waited = now() - began_at;
                assert!(waited < SECOND / 50, "{waited:?}");
            }
        });
    });
}

#[test]
fn an_idle_guest_stays_connected_with_few_packets_and_keeps_the_mapping_of_a_nat() {
    use Profile::{Lan, Wan};

    kit::alone(|| {
        kernel::run(1, || {
            // A ping and its answer take the guest two packets at most.
            for (profiles, keepalive) in [
                ([Lan, Lan], 5),
                ([Wan, Wan], 23),
                ([Lan, Wan], 5),
                ([Wan, Lan], 5),
            ] {
                let [_member, guest] = member_and_guest(profiles);
                let events = guest.events();
                network::take_traffic(1, 0);

                let mut packets = 0;
                for _ in 0..20 {
                    thread::sleep(29 * SECOND);
                    let sent = network::take_traffic(1, 0).packets;
                    assert!(sent > 0, "{profiles:?}");
                    packets += sent;
                }
                assert!(
                    packets <= 3 * 20 * 29 / keepalive,
                    "{profiles:?}: {packets}"
                );
                for event in events.receiver().try_iter() {
                    let has_ended = matches!(event.kind, EventKind::Disconnected { .. });
                    assert!(!has_ended, "{profiles:?}: {event:?}");
                }
            }
        });
    });
}

#[test]
fn both_ends_of_an_idle_guest_outlast_a_short_outage_and_notice_a_long_one() {
    kit::alone(|| {
        kernel::run(1, || {
            for (profile, limit) in [(Profile::Lan, 13 * SECOND), (Profile::Wan, 45 * SECOND)] {
                let [member, guest] = member_and_guest([profile; 2]);
                for _ in 0..10 {
                    network::change_both(0, 1, |link| link.is_down = true);
                    thread::sleep(2 * SECOND);
                    network::change_both(0, 1, |link| link.is_down = false);
                    thread::sleep(7 * SECOND);
                }
                assert_eq!(member.closed_connections(), [], "{profile:?}");

                network::change_both(0, 1, |link| link.is_down = true);
                let took = time_until(|| member.status().guests == 0 && guest.contact().is_err());
                assert!(took <= limit, "{profile:?}: {took:?}");
            }
        });
    });
}

/// A NAT that has forgotten a mapping drops what the member sends, until the guest speaks again.
#[test]
fn a_call_to_a_guest_waits_for_its_next_keepalive() {
    kit::alone(|| {
        kernel::run(1, || {
            for profile in [Profile::Lan, Profile::Wan] {
                let [member, guest] = member_and_guest([profile; 2]);
                let jobs = guest.register("jobs").unwrap();
                jobs.on_request(1, |_| Ok(Vec::new())).unwrap();
                let client = member.client("jobs").unwrap();
                let await_guest = || {
                    network::take_traffic(1, 0);
                    time_until(|| network::take_traffic(1, 0).packets > 0);
                };

                for _ in 0..4 {
                    thread::sleep(10 * SECOND);
                    await_guest();
                    thread::sleep(SECOND / 5);
                    network::change(0, 1, |link| link.is_down = true);
                    thread::scope(|scope| {
                        scope.spawn(|| {
                            await_guest();
                            network::change(0, 1, |link| link.is_down = false);
                        });
                        client.request(guest.id(), "", LONG).unwrap();
                    });
                }
                assert_eq!(member.closed_connections(), [], "{profile:?}");
            }
        });
    });
}

#[test]
fn a_call_to_a_crashed_guest_fails_soon_after_its_keepalive_was_due() {
    kit::alone(|| {
        kernel::run(1, || {
            for (profile, limit) in [(Profile::Lan, 9 * SECOND), (Profile::Wan, 39 * SECOND)] {
                let [member, guest] = member_and_guest([profile; 2]);
                let _jobs = guest.register("jobs").unwrap();
                thread::sleep(SECOND);
                network::change_both(0, 1, |link| link.is_down = true);

                let began_at = now();
                let client = member.client("jobs").unwrap();
                client.request(guest.id(), "", LONG).unwrap_err();
                let took = now() - began_at;
                assert!(took <= limit, "{profile:?}: {took:?}");
            }
        });
    });
}

#[test]
fn the_keepalive_of_guests_does_not_stretch_the_idle_timeout_between_members() {
    kit::alone(|| {
        kernel::run(1, || {
            let ca = nodes::new_ca();
            let members = [0, 1].map(|host| {
                let builder = nodes::builder(&ca, host, 0, Config::default());
                builder.profile(Profile::Wan).start().unwrap()
            });
            thread::sleep(60 * SECOND);

            // QUIC counts the 15 s from the first ping without an answer.
            network::change_both(0, 1, |link| link.is_down = true);
            let took = time_until(|| members.iter().all(|it| it.peers().is_empty()));
            assert!(took <= 22 * SECOND, "{took:?}");
        });
    });
}

const MEMBERS: network::Host = 8;

/// Starts members, of which the last registers `prices` after its start.
fn members_with_one_server(ca: &CertificateAuthority) -> (Vec<Node>, App) {
    let members: Vec<Node> = (0..MEMBERS)
        .map(|host| {
            nodes::builder(ca, host, 0, Config::default())
                .start()
                .unwrap()
        })
        .collect();
    thread::sleep(10 * SECOND);

    let prices = members.last().unwrap().register("prices").unwrap();
    prices.on_request(1, |_| Ok(b"1".to_vec())).unwrap();
    thread::sleep(10 * SECOND);
    (members, prices)
}

fn start_guest(ca: &CertificateAuthority, members: &[Node]) -> Node {
    let seeds = members.iter().take(5).map(|it| it.quic_addr().to_string());
    let builder = nodes::builder(ca, MEMBERS, 0, Config::default());
    builder.seeds(seeds).guest().start().unwrap()
}

#[test]
fn a_visit_takes_three_handshakes_and_waits_for_no_timer() {
    kit::alone(|| {
        kernel::run(1, || {
            let ca = nodes::new_ca();
            let (members, _prices) = members_with_one_server(&ca);

            let began_at = now();
            let guest = start_guest(&ca, &members);
            let prices = guest.client("prices").unwrap();
            let servers = prices.wait_for_members(1, LONG).unwrap();
            prices.request_any(&servers, "apples", LONG).unwrap();
            guest.shutdown(LONG);
            let took = now() - began_at;

            let dialled = (0..MEMBERS)
                .filter(|host| network::take_traffic(MEMBERS, *host).packets > 0)
                .count();
            assert_eq!(dialled, 3);
            assert!(took <= Duration::from_millis(30), "{took:?}");
        });
    });
}

#[test]
fn a_guest_that_needs_all_members_does_not_wait_for_the_end_of_its_visit() {
    let needs: [fn(&Node) -> Option<App>; 4] = [
        |guest| guest.register("alerts").ok(),
        |guest| {
            drop(guest.events());
            None
        },
        |guest| {
            drop(guest.state());
            None
        },
        |guest| {
            guest.wait_ready(Ready::FullMesh, LONG).unwrap();
            assert_eq!(guest.peers().len(), usize::from(MEMBERS));
            None
        },
    ];

    kit::alone(move || {
        kernel::run(1, move || {
            let ca = nodes::new_ca();
            let (members, _prices) = members_with_one_server(&ca);
            for need in needs {
                let began_at = now();
                let guest = start_guest(&ca, &members);
                guest.wait_ready(Ready::InContact, LONG).unwrap();
                let _app = need(&guest);

                time_until(|| guest.peers().len() == usize::from(MEMBERS));
                assert!(now() - began_at < SECOND / 5);
                guest.shutdown(LONG);
            }
        });
    });
}

#[test]
fn silent_seeds_delay_a_visit_only_briefly() {
    kit::alone(|| {
        kernel::run(1, || {
            let ca = nodes::new_ca();
            let (members, _prices) = members_with_one_server(&ca);
            for host in 0..4 {
                network::change_both(MEMBERS, host, |link| link.is_down = true);
            }

            let began_at = now();
            let guest = start_guest(&ca, &members);
            let prices = guest.client("prices").unwrap();
            prices.wait_for_members(1, LONG).unwrap();

            let took = now() - began_at;
            assert!(took < SECOND / 3, "{took:?}");
        });
    });
}

#[test]
fn a_whole_burst_of_events_reaches_the_members_that_a_guest_had_not_dialled() {
    const EVENTS: usize = 300;

    kit::alone(|| {
        kernel::run(1, || {
            let ca = nodes::new_ca();
            let (members, _prices) = members_with_one_server(&ca);
            let last = members.last().unwrap();
            network::change_both(MEMBERS, MEMBERS - 1, |link| link.delay = SECOND / 20);
            let events = last.events();

            let guest = start_guest(&ca, &members);
            guest.wait_ready(Ready::InContact, LONG).unwrap();
            for _ in 0..EVENTS {
                guest.emit_event("done", vec![0; 400]).unwrap();
            }
            guest.shutdown(LONG);

            let received = events.receiver().try_iter();
            let count = received.filter(|it| it.kind.name() == "user_event").count();
            assert_eq!(count, EVENTS);
        });
    });
}
