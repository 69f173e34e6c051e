//! Tests that a healthy cluster fails no call while dials cross and connections are evicted.

use std::{thread, time::Duration};

use kit::{
    sim::campaign::{self, Plan},
    worlds::transport::{
        HealthyWorld,
        kernel::{
            self,
            network::{self, Host},
            now,
        },
        nodes::{self, LONG},
    },
};
use nodosum::{LeaseState, Node, Ready, VoterState, unversioned::transport::Config};

use super::SECOND;

const SIZE: Host = 8;
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn random_calls_succeed() {
    let world = HealthyWorld::new(&["--exact", "transport::healthy::random_calls_succeed"]);

    let report = campaign::run(&world, &Plan::new(1..41), &|_| {});
    assert!(
        report.has_passed(),
        "{:#?}\nnever happened: {:?}\nreplay one with ./run bench sim --healthy --seed SEED",
        report.violations,
        report.missing
    );
}

/// Starts a cluster whose first three nodes are the voters.
fn cluster(max_connections: usize, round_trip: Duration) -> Vec<Node> {
    let ca = nodes::new_ca();
    let mut cluster = Vec::new();
    for host in 0..SIZE {
        for other in 0..SIZE {
            network::change(host, other, |link| *link = network::Link::default());
            network::change(host, other, |link| link.delay = round_trip / 2);
        }
        let builder = nodes::builder(&ca, host, 0, Config::default())
            .max_connections(max_connections)
            .voters(["n0", "n1", "n2"]);
        cluster.push(builder.start().unwrap());
    }

    for node in &cluster {
        node.wait_ready(Ready::Members(SIZE.into()), LONG).unwrap();
        node.wait_voting(LONG).unwrap();
    }
    cluster
}

fn is_connected(node: &Node, other: &Node) -> bool {
    node.peers().iter().any(|it| it.node == *other.id())
}

/// Returns a pair without a connection, the lower name first.
fn strangers(cluster: &[Node]) -> [&Node; 2] {
    let lower = &cluster[3];
    let higher = cluster[4..].iter().find(|it| !is_connected(lower, it));
    [lower, higher.unwrap()]
}

/// Evicts the connections that `node` has opened on demand, by pinging `others`.
fn talk_to<'a>(node: &Node, others: impl IntoIterator<Item = &'a Node>) {
    thread::scope(|scope| {
        for other in others {
            if other.id() != node.id() {
                scope.spawn(|| node.ping(other.id(), TIMEOUT).unwrap());
            }
        }
    });
}

#[test]
fn a_ping_is_answered_although_the_peers_dial_replaces_its_connection() {
    kit::alone(|| {
        kernel::run(1, || {
            let round_trip = SECOND / 10;
            let cluster = cluster(3, round_trip);
            let [lower, higher] = strangers(&cluster);
            let client = lower.client("echo").unwrap();
            let server = higher.register("echo").unwrap();
            server.on_request(1, |_| Ok(Vec::new())).unwrap();

            // The later dial wins, because it is that of the lower name.
            thread::scope(|scope| {
                scope.spawn(|| {
                    thread::sleep(round_trip * 5 / 4);
                    client.request(higher.id(), "", TIMEOUT).unwrap();
                });
                for _ in 0..20 {
                    scope.spawn(|| higher.ping(lower.id(), TIMEOUT).unwrap());
                    thread::sleep(round_trip / 4);
                }
            });
        });
    });
}

#[test]
fn a_call_dials_at_once_after_the_winner_of_two_dials_is_evicted() {
    kit::alone(|| {
        kernel::run(1, || {
            let round_trip = Duration::from_millis(20);
            let cluster = cluster(3, round_trip);
            let [lower, higher] = strangers(&cluster);

            thread::scope(|scope| {
                scope.spawn(|| lower.ping(higher.id(), TIMEOUT).unwrap());
                thread::sleep(round_trip * 3 / 2);
                higher.ping(lower.id(), TIMEOUT).unwrap();
            });
            // If that ping has used the loser, the winner is still reserved for it.
            higher.ping(lower.id(), TIMEOUT).unwrap();

            for other in cluster.iter().filter(|it| it.id() != higher.id()) {
                if is_connected(lower, higher) {
                    talk_to(lower, [other]);
                    thread::sleep(2 * round_trip);
                }
            }
            assert!(!is_connected(lower, higher));

            higher.ping(lower.id(), 8 * round_trip).unwrap();
        });
    });
}

fn connected_voters(cluster: &[Node], node: &Node) -> usize {
    let voters = &cluster[..3];
    voters.iter().filter(|it| is_connected(node, it)).count()
}

/// Returns a node that has just heard from the voters, but is no longer connected to a quorum.
fn ask_and_evict_the_voters(cluster: &[Node]) -> &Node {
    let others = &cluster[3..];
    let node = others
        .iter()
        .min_by_key(|it| connected_voters(cluster, it))
        .unwrap();

    assert_eq!(node.lease_state("job", TIMEOUT), Ok(LeaseState::Free));
    talk_to(node, others);
    thread::sleep(SECOND);
    assert!(connected_voters(cluster, node) < 2);
    node
}

#[test]
fn the_state_of_a_lease_is_known_after_the_connections_to_far_voters_were_evicted() {
    kit::alone(|| {
        kernel::run(1, || {
            let cluster = cluster(3, Duration::from_millis(300));
            let node = ask_and_evict_the_voters(&cluster);

            assert_eq!(node.lease_state("job", TIMEOUT), Ok(LeaseState::Free));
        });
    });
}

fn cut_off_the_voters() {
    for voter in 0..3 {
        for other in 0..SIZE {
            network::change_both(voter, other, |link| link.is_down = true);
        }
    }
}

#[track_caller]
fn assert_unknown_within(node: &Node, limit: Duration) {
    let began_at = now();
    assert_eq!(node.lease_state("job", TIMEOUT), Ok(LeaseState::Unknown));
    let took = now() - began_at;
    assert!(took < limit, "{took:?}");
}

#[test]
fn the_state_of_a_lease_is_soon_unknown_if_connected_voters_fall_silent() {
    kit::alone(|| {
        kernel::run(1, || {
            let cluster = cluster(256, SECOND / 10);
            let node = &cluster[3];
            assert_eq!(node.lease_state("job", TIMEOUT), Ok(LeaseState::Free));
            thread::sleep(SECOND);

            cut_off_the_voters();
            assert_unknown_within(node, SECOND * 3 / 2);
        });
    });
}

#[test]
fn the_state_of_a_lease_is_soon_unknown_if_evicted_voters_have_crashed() {
    kit::alone(|| {
        kernel::run(1, || {
            let cluster = cluster(3, SECOND / 10);
            let node = ask_and_evict_the_voters(&cluster);

            cluster[..3].iter().for_each(Node::abort);
            assert_unknown_within(node, SECOND * 3 / 2);
        });
    });
}

#[test]
fn the_state_of_a_lease_is_soon_unknown_if_the_voters_fall_silent_after_their_dials() {
    kit::alone(|| {
        kernel::run(1, || {
            let round_trip = SECOND / 10;
            let cluster = cluster(3, round_trip);
            let node = ask_and_evict_the_voters(&cluster);

            thread::scope(|scope| {
                scope.spawn(|| assert_unknown_within(node, 2 * SECOND));
                while connected_voters(&cluster, node) < 2 {
                    thread::sleep(round_trip / 10);
                }
                cut_off_the_voters();
            });
        });
    });
}

/// Nothing tells a silent host from a far one, until the dial times out.
#[test]
fn the_state_of_a_lease_is_unknown_after_one_dial_if_evicted_voters_are_silent() {
    kit::alone(|| {
        kernel::run(1, || {
            let cluster = cluster(3, SECOND / 10);
            let node = ask_and_evict_the_voters(&cluster);

            cut_off_the_voters();
            assert_unknown_within(node, Config::default().dial_timeout + SECOND / 2);
        });
    });
}

#[test]
fn a_list_of_leases_does_not_wait_for_a_silent_voter_whose_connection_is_full() {
    kit::alone(|| {
        kernel::run(1, || {
            let cluster = cluster(256, Duration::from_millis(1));
            let voter = &cluster[0];
            let node = &cluster[3];
            network::change_both(0, 3, |link| link.is_down = true);

            for number in 0..1_500 {
                let lease = node.lease(&format!("{number:0>100}"), TIMEOUT).unwrap();
                lease.release(TIMEOUT).unwrap();
            }
            assert!(is_connected(node, voter));

            let voters = node.list_leases(SECOND).unwrap().voters;
            let state = &voters[voter.id()];
            assert!(matches!(state, VoterState::Unreachable(_)), "{state:?}");
        });
    });
}
