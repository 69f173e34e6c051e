//! Tests whole nodes on the simulated kernel: with random scripts, and in single situations.

mod announcements;
mod fleets;
mod guests;
mod healthy;
#[path = "../../../benches/sim/interpose.rs"]
mod interpose;
mod large_messages;
mod large_requests;
mod order_of_requests;
mod paused_readers;
mod problem_log;
mod slow_members;
mod stops;

use std::{
    io::{Read as _, Write as _},
    thread,
    time::Duration,
};

use kit::{
    sim::{
        World as _,
        campaign::{self, Plan},
        play,
    },
    worlds::transport::{
        TransportWorld,
        kernel::{self, network, now},
        nodes::{self, LONG},
    },
};
use nodosum::{
    App, ConnectionState, Node, NodeId, SendErrorKind, Stream, StreamError,
    unversioned::transport::Config,
};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn random_programs_get_what_is_promised_and_a_seed_repeats() {
    let world = TransportWorld::new(&[
        "--exact",
        "transport::random_programs_get_what_is_promised_and_a_seed_repeats",
    ]);

    let report = campaign::run(&world, &Plan::new(1..21), &|_| {});
    assert!(
        report.violations.is_empty(),
        "{:#?}\nreplay one with ./run bench sim --transport --seed SEED, and shrink it with --shrink",
        report.violations
    );

    let [first, second] =
        [(); 2].map(|()| [1, 2, 3].map(|seed| play(&world, &world.generate(seed), false).trace));
    assert_eq!(first, second);
    assert_ne!(first[0], first[1]);
}

/// An application that sends from one host to another.
struct Pair {
    sender: App,
    receiver: App,
    to: NodeId,
    nodes: [Node; 2],
}

impl Pair {
    fn start(config: &Config) -> Self {
        Self::on([0, 1], config)
    }

    fn on(hosts: [network::Host; 2], config: &Config) -> Self {
        let nodes = nodes::pair(hosts, || config.clone());
        Self {
            sender: nodes[0].register("test").unwrap(),
            receiver: nodes[1].register("test").unwrap(),
            to: nodes[1].id().clone(),
            nodes,
        }
    }
}

/// If this passes without `bbr::Rests` after an update of quiche, those can go.
#[test]
fn the_rate_returns_when_a_narrow_path_widens() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| {
                link.delay = Duration::from_millis(20);
                link.mbit = 3;
                link.queue_bytes = 100_000;
            });
            let pair = Pair::start(&Config::default());
            let mut writer = pair.sender.open_stream(&pair.to, LONG).unwrap();

            thread::scope(|scope| {
                scope.spawn(move || while writer.write_all(&[0; 1 << 16]).is_ok() {});
                let reader = pair.receiver.streams().recv_timeout(LONG).unwrap();
                read_for(&reader, 15 * SECOND);
                network::change_both(0, 1, |link| link.mbit = 30);
                read_for(&reader, 5 * SECOND);

                let mbit = read_for(&reader, SECOND) * 8 / 1_000_000;
                assert!(mbit >= 15, "{mbit} Mbit/s");
            });
            assert_eq!(pair.nodes[0].peers().len(), 1);
        });
    });
}

fn read_for(mut stream: &Stream, time: Duration) -> usize {
    let deadline = now() + time;
    let mut buffer = [0; 1 << 16];
    let mut bytes = 0;
    while now() < deadline {
        bytes += stream.read(&mut buffer).unwrap();
    }
    bytes
}

#[test]
fn packets_leave_in_batches_although_a_router_or_the_own_host_refuses_large_ones() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.host_mtu = 9_001);
            let pair = Pair::start(&Config::default());

            for (host_mtu, router_mtu) in [(9_001, 1_500), (9_001, 1_400), (1_300, 1_400)] {
                network::change_both(0, 1, |link| {
                    link.host_mtu = host_mtu;
                    link.router_mtu = router_mtu;
                });
                nodes::transfer(&pair.sender, &pair.to, &pair.receiver, 2 << 20);
                let traffic = network::take_traffic(0, 1);
                assert!(
                    traffic.packets > 2 * traffic.system_calls,
                    "{host_mtu}, {router_mtu}: {traffic:?}"
                );
            }
        });
    });
}

/// Cuts the path while a stream is busy in both directions. Returns both ends, each with 500 kB to
/// read.
fn busy_stream_in_an_outage(pair: &Pair, cuts: &[[network::Host; 2]]) -> [Stream; 2] {
    let ends = [
        pair.sender.open_stream(&pair.to, LONG).unwrap(),
        pair.receiver.streams().recv_timeout(LONG).unwrap(),
    ];
    for [from, to] in cuts {
        network::change(*from, *to, |link| link.is_down = true);
    }
    for mut end in &ends {
        end.write_all(&vec![0; 500_000]).unwrap();
        end.finish();
    }
    ends
}

fn keeping_streams() -> Config {
    Config {
        keep_streams_for: Some(120 * SECOND),
        ..Config::default()
    }
}

#[test]
fn a_busy_stream_goes_on_soon_after_an_outage_in_either_direction() {
    kit::alone(|| {
        kernel::run(1, || {
            for cuts in [&[[0, 1], [1, 0]][..], &[[0, 1]], &[[1, 0]]] {
                let pair = Pair::start(&keeping_streams());
                let ends = busy_stream_in_an_outage(&pair, cuts);
                thread::sleep(20 * SECOND);
                assert!(
                    pair.nodes.iter().all(|it| it.peers().is_empty()),
                    "{cuts:?}: only the stream waits"
                );
                thread::sleep(70 * SECOND);

                network::change_both(0, 1, |link| link.is_down = false);
                let back_at = now();
                for mut end in &ends {
                    assert_eq!(end.read_to_end(&mut Vec::new()).unwrap(), 500_000);
                }
                assert!(
                    now() - back_at < 5 * SECOND,
                    "{cuts:?}: {:?}",
                    now() - back_at
                );
            }
        });
    });
}

#[test]
fn a_busy_stream_fails_at_both_ends_if_the_outage_lasts() {
    kit::alone(|| {
        kernel::run(1, || {
            let pair = Pair::start(&keeping_streams());
            let began_at = now();
            let [mut hearing, mut deaf] = busy_stream_in_an_outage(&pair, &[[0, 1]]);

            deaf.read_to_end(&mut Vec::new()).unwrap_err();
            assert!((119..125).contains(&(now() - began_at).as_secs()));

            // Its silence begins with the last packet of the other end.
            hearing.read_to_end(&mut Vec::new()).unwrap_err();
            assert!(now() - began_at < 245 * SECOND);
        });
    });
}

/// 1,200 of these are more than an inbox holds.
fn message(number: u32) -> Vec<u8> {
    number.to_be_bytes().repeat(250)
}

fn has_replaced_connection(node: &Node) -> bool {
    node.connections()
        .iter()
        .any(|it| it.state == ConnectionState::Draining)
}

/// Returns a pair whose connection was taken for a long path, and then replaced while 1,200
/// messages were unread.
fn replaced_with_a_backlog(config: &Config) -> Pair {
    network::change_both(0, 1, |link| link.delay = Duration::from_millis(5));
    let pair = Pair::start(config);
    network::change_both(0, 1, |link| *link = network::Link::default());

    for number in 0..1_200 {
        pair.sender.send(&pair.to, message(number), LONG).unwrap();
    }
    thread::sleep(8 * SECOND);
    assert!(has_replaced_connection(&pair.nodes[0]));
    pair
}

#[test]
fn messages_join_their_backlog_however_often_the_connection_is_replaced() {
    kit::alone(|| {
        kernel::run(1, || {
            let pair = replaced_with_a_backlog(&Config {
                max_packets: 32_768,
                ..Config::default()
            });
            let bulk = pair.nodes.each_ref().map(|it| it.register("bulk").unwrap());
            bulk[1].on_request(1, |_| Ok(Vec::new())).unwrap();

            // The requests wear out the keys of the later connections.
            let mut receipts = Vec::new();
            for number in 1_200..1_230 {
                bulk[0].request(&pair.to, vec![0; 200_000], LONG).unwrap();
                let sent = pair.sender.send_async(&pair.to, message(number), SECOND);
                receipts.push(sent.unwrap());
                thread::sleep(SECOND);
            }
            assert!(
                pair.nodes[0]
                    .closed_connections()
                    .iter()
                    .any(|it| it.sent_bytes > 2_000_000)
            );

            thread::scope(|scope| {
                scope.spawn(|| {
                    pair.sender
                        .send_confirmed(&pair.to, message(1_230), LONG)
                        .unwrap()
                });
                thread::sleep(SECOND);
                for number in 0..=1_230 {
                    assert_eq!(
                        pair.receiver.messages().recv_timeout(LONG).unwrap().payload,
                        message(number)
                    );
                }
            });
            for receipt in receipts {
                receipt.wait(SECOND).unwrap();
            }
        });
    });
}

#[test]
fn a_sender_that_keeps_the_inbox_full_leaves_the_replaced_connection() {
    kit::alone(|| {
        kernel::run(1, || {
            let pair = replaced_with_a_backlog(&Config::default());
            thread::scope(|scope| {
                scope.spawn(|| {
                    for number in 1_200..3_000 {
                        pair.sender.send(&pair.to, message(number), LONG).unwrap();
                        thread::sleep(Duration::from_millis(1));
                    }
                    assert!(!has_replaced_connection(&pair.nodes[0]));
                });
                for number in 0..3_000 {
                    assert_eq!(
                        pair.receiver.messages().recv_timeout(LONG).unwrap().payload,
                        message(number)
                    );
                    thread::sleep(Duration::from_millis(1));
                }
            });
        });
    });
}

#[test]
fn a_path_that_shrinks_during_the_search_for_its_mtu_ends_with_the_right_size() {
    kit::alone(|| {
        kernel::run(1, || {
            for shrinks_after_ms in (60..240).step_by(20) {
                println!("the path shrinks after {shrinks_after_ms} ms");
                network::change_both(0, 1, |link| link.router_mtu = 1_400);
                let pair = Pair::start(&Config::default());
                let ends = [
                    pair.sender.open_stream(&pair.to, LONG).unwrap(),
                    pair.receiver.streams().recv_timeout(LONG).unwrap(),
                ];
                // An end begins its search when its application first sends.
                (&ends[1]).write_all(&[0]).unwrap();
                thread::sleep(Duration::from_millis(shrinks_after_ms));

                network::change_both(0, 1, |link| link.router_mtu = 1_300);
                for mut end in &ends {
                    end.write_all(&[0; 100_000]).unwrap();
                }
                for mut end in &ends {
                    end.set_read_timeout(Some(2 * SECOND));
                    end.read_exact(&mut [0; 100_000]).unwrap();
                }

                thread::sleep(5 * SECOND);
                assert_eq!(pair.nodes[0].connections()[0].mtu_bytes, 1_272);
            }
        });
    });
}

#[test]
fn a_kept_stream_on_a_replaced_connection_does_not_wait_for_a_peer_that_is_forced_out() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.delay = Duration::from_millis(5));
            let pair = Pair::start(&Config {
                idle_timeout: 100 * SECOND,
                keep_streams_for: Some(LONG),
                ..Config::default()
            });
            network::change_both(0, 1, |link| *link = network::Link::default());
            let mut stream = pair.sender.open_stream(&pair.to, LONG).unwrap();
            thread::sleep(8 * SECOND);
            assert!(has_replaced_connection(&pair.nodes[0]));

            network::change_both(0, 1, |link| link.is_down = true);
            thread::sleep(90 * SECOND);
            pair.nodes[0].force_leave(&pair.to).unwrap();

            stream.set_read_timeout(Some(20 * SECOND));
            let error = stream.read(&mut [0]).unwrap_err();
            assert!(
                matches!(
                    StreamError::of(&error),
                    Some(StreamError::Disconnected { .. })
                ),
                "{error}"
            );
        });
    });
}

#[test]
fn streams_that_are_opened_and_dropped_do_not_pile_up_while_the_peer_stands_still() {
    kit::alone(|| {
        kernel::run(1, || {
            for is_reset in [false, true] {
                // Most of the streams must also wait for QUIC.
                let pair = Pair::start(&Config {
                    max_bidi_streams: 128,
                    ..Config::default()
                });
                network::change_both(0, 1, |link| link.is_down = true);

                for _ in 0..1_024 {
                    let stream = pair.sender.open_stream(&pair.to, SECOND).unwrap();
                    if is_reset {
                        stream.reset(1);
                    }
                }
                let error = pair.sender.open_stream(&pair.to, SECOND / 5).unwrap_err();
                let peer = pair.to.clone();
                assert_eq!(error, SendErrorKind::TooManyStreams { peer, max: 1_024 });

                network::change_both(0, 1, |link| link.is_down = false);
                drop(pair.receiver.streams().recv_timeout(LONG).unwrap());
                drop(pair.sender.open_stream(&pair.to, LONG).unwrap());
            }
        });
    });
}

#[test]
fn the_members_of_an_application_stay_the_same_while_a_lossy_connection_is_replaced() {
    kit::alone(|| {
        kernel::run(1, || {
            let config = Config {
                max_packets: 200,
                ..Config::default()
            };
            let pair = Pair::start(&config);
            let absent = pair.nodes[0].client("absent").unwrap();
            thread::sleep(SECOND);
            network::change_both(0, 1, |link| link.loss_permille = 100);

            for _ in 0..4_000 {
                pair.sender.send(&pair.to, "work", LONG).unwrap();
                pair.receiver.messages().try_iter().for_each(drop);
                thread::sleep(SECOND / 200);

                assert_eq!(pair.sender.members().len(), 2);
                assert_eq!(pair.receiver.members().len(), 2);
                assert_eq!(absent.members(), []);
            }
        });
    });
}
