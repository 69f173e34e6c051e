//! Tests how the threads of whole nodes wait for each other, on the simulated kernel.

use std::{
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use kit::worlds::transport::{
    kernel::{
        self,
        network::{self, Host},
        now, threads,
    },
    nodes::{self, LONG},
};
use nodosum::{
    App, Node, NodeId, QueryFilter, Ready, SendErrorKind,
    crossbeam_channel::{bounded, never, select},
    unversioned::transport::Config,
};

const TIME_SLICE: Duration = Duration::from_millis(3);

/// Calls `test` with an application on host 1, the same one on host 0, and the name of the latter's
/// node.
fn with_pair(test: fn(&App, &App, &NodeId)) {
    kernel::run(1, || {
        let nodes = nodes::pair([0, 1], Config::default);
        let [there, here] = nodes.each_ref().map(|node| node.register("test").unwrap());
        test(&here, &there, nodes[0].id());
    });
}

/// Checks that threads which repeat `round` take hardly longer if each yield gives a time slice
/// away.
fn assert_no_slower_on_busy_cpus(callers: usize, round: impl Fn() + Sync) {
    let idle = time_rounds(callers, &round);
    threads::occupy_cpus(TIME_SLICE);
    let busy = time_rounds(callers, &round);
    assert!(
        busy < 2 * idle,
        "{busy:?} on busy CPUs, {idle:?} on idle ones"
    );
}

fn time_rounds(callers: usize, round: &(impl Fn() + Sync)) -> Duration {
    let began_at = now();
    thread::scope(|scope| {
        for _ in 0..callers {
            scope.spawn(|| (0..300).for_each(|_| round()));
        }
    });
    now() - began_at
}

#[test]
fn callers_and_handler_threads_lose_few_time_slices_to_a_computation() {
    kit::alone(|| {
        with_pair(|here, there, to| {
            there.on_request(4, |_| Ok(Vec::new())).unwrap();
            assert_no_slower_on_busy_cpus(4, || {
                here.request(to, "question", LONG).unwrap();
            });
        });
    });
}

#[test]
fn bursts_and_their_handler_lose_few_time_slices_to_a_computation() {
    const BURST: usize = 3;
    kit::alone(|| {
        with_pair(|here, there, to| {
            let echo = there.clone();
            there
                .on_message(1, move |it| echo.send(&it.from, "echo", LONG).unwrap())
                .unwrap();

            assert_no_slower_on_busy_cpus(1, || {
                for _ in 0..BURST {
                    here.send(to, "call", LONG).unwrap();
                }
                for _ in 0..BURST {
                    // With one channel, this thread would yield itself.
                    select! {
                        recv(here.messages()) -> echo => drop(echo.unwrap()),
                        recv(never::<()>()) -> _ => unreachable!(),
                        default(LONG) => panic!("an echo is missing"),
                    }
                }
            });
        });
    });
}

/// The handler blocks the worker, so only the waiting thread can read the confirmations.
#[test]
fn a_wait_for_a_receipt_reads_its_confirmation_itself_but_runs_no_inline_handler() {
    const MESSAGES: usize = 3;
    kit::alone(|| {
        with_pair(|here, there, to| {
            let echo = there.clone();
            there
                .on_inline_message(move |it| echo.send(&it.from, "echo", LONG).unwrap())
                .unwrap();

            let lock = Arc::new(Mutex::new(()));
            let shared = Arc::clone(&lock);
            let waiter = thread::current().id();
            let (report, handled) = bounded(MESSAGES);
            here.on_inline_message(move |_| {
                assert_ne!(thread::current().id(), waiter);
                drop(shared.lock());
                report.send(()).unwrap();
            })
            .unwrap();

            let guard = lock.lock();
            for _ in 0..MESSAGES {
                let receipt = here.send_async(to, "call", LONG).unwrap();
                receipt.wait(Duration::from_secs(1)).unwrap();
            }
            drop(guard);

            for _ in 0..MESSAGES {
                handled.recv_timeout(LONG).unwrap();
            }
        });
    });
}

#[test]
fn a_wait_for_a_receipt_ends_at_its_timeout_and_later_reports_an_arrival_and_a_refusal() {
    kit::alone(|| {
        with_pair(|here, there, to| {
            network::change_both(0, 1, |link| link.is_down = true);
            let receipt = here.send_async(to, "late", LONG).unwrap();
            for timeout in [0, 5, 30, 100].map(Duration::from_millis) {
                let deadline = now() + timeout;
                assert!(matches!(
                    receipt.wait(timeout),
                    Err(SendErrorKind::Timeout(_))
                ));
                assert!(now().abs_diff(deadline) < Duration::from_millis(1));
            }

            network::change_both(0, 1, |link| link.is_down = false);
            receipt.wait(LONG).unwrap();
            assert_eq!(there.messages().try_recv().unwrap().payload, b"late");

            there.close();
            let receipt = here.send_async(to, "unwanted", LONG).unwrap();
            assert!(matches!(
                receipt.wait(LONG),
                Err(SendErrorKind::NoApplication { .. })
            ));
        });
    });
}

fn time(act: impl FnOnce()) -> Duration {
    let began_at = now();
    act();
    now() - began_at
}

#[test]
fn wait_replicated_ends_a_round_trip_after_the_key_has_arrived() {
    kit::alone(|| {
        kernel::run(1, || {
            let [reader, writer] = nodes::pair([0, 1], Config::default);
            for number in 0..5_u8 {
                thread::sleep(PAUSE);
                let round_trip = writer.ping(reader.id(), LONG).unwrap();
                let key = time(|| await_key(&writer, &reader, &format!("seen/{number}")));

                thread::sleep(PAUSE);
                let confirmed = time(|| {
                    writer.state().set("confirmed", [number]).unwrap();
                    writer.state().wait_replicated(LONG).unwrap();
                });
                // The last question can have missed the key by a moment.
                let bound = key + 2 * round_trip + Duration::from_micros(300);
                assert!(confirmed < bound, "{confirmed:?}, {key:?}, {round_trip:?}");
            }
        });
    });
}

/// Long enough for a connection and the shared state to come to rest.
const PAUSE: Duration = Duration::from_millis(200);

fn await_key(writer: &Node, reader: &Node, key: &str) {
    writer.state().set(key, "").unwrap();
    while reader.state().scan(key).is_empty() {
        thread::sleep(Duration::from_micros(50));
    }
}

/// While `n1` evicts its connection to a silent peer, that connection takes no request.
#[test]
fn calls_that_ask_all_members_keep_their_timeouts_beside_a_connection_that_takes_no_request() {
    const SHORT: Duration = Duration::from_millis(200);
    kit::alone(|| {
        kernel::run(1, || {
            let ca = nodes::new_ca();
            let start = |host| nodes::builder(&ca, host, 0, Config::default()).max_connections(2);
            let all = Vec::from_iter((0..8).map(|host| start(host).start().unwrap()));
            let node = &all[0];
            node.wait_ready(Ready::Members(all.len()), LONG).unwrap();
            thread::sleep(Duration::from_secs(10));

            let is_connected = |host: &Host| {
                let id = all[*host as usize].id();
                node.peers().iter().any(|peer| peer.node == *id)
            };
            let far = Vec::from_iter((1..8).filter(|host| !is_connected(host)));
            for host in &far[..2] {
                node.ping(all[*host as usize].id(), LONG).unwrap();
            }
            thread::sleep(Duration::from_secs(1));

            let (silent, far): (Vec<Host>, Vec<Host>) = (1..8).partition(is_connected);
            for host in silent {
                network::change_both(0, host, |link| link.is_down = true);
            }
            let reachable = all[far[0] as usize].id();
            node.ping(reachable, LONG).unwrap();
            thread::sleep(SHORT / 2);

            let took = time(|| assert!(node.round_trip_times(SHORT).contains_key(reachable)));
            assert!(took < SHORT + SHORT / 10, "{took:?}");

            node.state().set("key", "").unwrap();
            let took = time(|| assert!(node.state().wait_replicated(SHORT).is_err()));
            assert!(took < SHORT + SHORT / 10, "{took:?}");
        });
    });
}

/// Checks that `act` takes at most `slack` longer right after `before` than after a pause.
#[track_caller]
fn assert_no_slower_after(before: impl Fn(), slack: Duration, act: impl Fn()) {
    for _ in 0..5 {
        thread::sleep(PAUSE);
        let rested = time(&act);
        thread::sleep(PAUSE);
        before();
        let busy = time(&act);
        assert!(
            busy < rested + slack,
            "{busy:?}, but {rested:?} after a pause"
        );
    }
}

/// After a series of requests, the server's worker blocks in a receive, and nobody reads the
/// client's socket.
#[test]
fn queries_and_keys_are_no_slower_after_a_series_of_requests() {
    kit::alone(|| {
        kernel::run(1, || {
            let nodes = nodes::pair([0, 1], Config::default);
            let apps = nodes.each_ref().map(|node| node.register("test").unwrap());
            apps[0].on_inline_request(|_| Ok(Vec::new())).unwrap();
            for node in &nodes {
                node.on_query("load", |_| Some(Vec::new())).unwrap();
            }
            let call = || {
                for _ in 0..20 {
                    apps[1].request(nodes[0].id(), "", LONG).unwrap();
                }
            };

            let [server, client] = &nodes;
            let ask = |node: &Node| {
                let answers = node.query("load", "", QueryFilter::all(), LONG).unwrap();
                assert_eq!(answers.count(), 2);
            };
            let write = |node, other| await_key(node, other, &format!("{:?}", now()));

            let none = Duration::from_micros(200);
            assert_no_slower_after(|| (0..3).for_each(|_| ask(server)), none, || ask(server));
            assert_no_slower_after(call, none, || ask(client));
            assert_no_slower_after(call, none, || write(client, server));

            // The client cannot know that the server has news, so its timer ends the vacancy.
            let vacancy = Duration::from_millis(3);
            assert_no_slower_after(call, vacancy, || ask(server));
            assert_no_slower_after(call, vacancy, || write(server, client));
        });
    });
}
