//! Tests all ways to send and to answer requests.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic and print, in their helpers too"
)]

use std::{
    io::{Read as _, Write as _},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, ConnectionState, Node, NodeId, RegisterError, Request, RequestError, TransportCounts,
    unversioned::transport::Config,
};

use kit::{
    nodes::{Chatter, Lab, bystanders, full_mesh},
    path::Path,
    ports::free_addr,
    wait::{TIMEOUT, eventually},
};

const SECOND: Duration = Duration::from_secs(1);

fn pair(cluster: &str) -> (Vec<Node>, App, App) {
    let nodes = Lab::new(cluster).start(2);
    let here = nodes[0].register("orders").unwrap();
    let there = nodes[1].register("orders").unwrap();
    (nodes, here, there)
}

fn shut_down(nodes: &[Node]) {
    for node in nodes {
        let report = node.shutdown(10 * SECOND);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
    }
}

fn square(payload: &[u8]) -> Result<Vec<u8>, String> {
    let number = payload.try_into().map_err(|_| "not eight bytes")?;
    let number = u64::from_be_bytes(number);
    Ok(number.wrapping_mul(number).to_be_bytes().to_vec())
}

fn check(number: u64, answer: Result<Vec<u8>, RequestError>) {
    assert_eq!(answer, Ok(square(&number.to_be_bytes()).unwrap()));
}

/// Sends requests from several threads at the same time. Each thread waits for its reply before it
/// sends the next request.
fn ask_from_many_threads(app: &App, to: &NodeId, threads: u64, each: u64) {
    thread::scope(|scope| {
        for thread in 0..threads {
            scope.spawn(move || {
                for round in 0..each {
                    let number = thread * 1_000_000 + round;
                    check(number, app.request(to, number.to_be_bytes(), TIMEOUT));
                }
            });
        }
    });
}

#[test]
fn threads_that_share_a_connection_each_get_their_own_replies() {
    let (nodes, here, there) = pair("shared");
    there
        .on_inline_request(|request| square(&request.payload))
        .unwrap();
    ask_from_many_threads(&here, nodes[1].id(), 16, 1_000);
    shut_down(&nodes);
}

#[test]
fn the_handler_pool_answers_many_threads_in_both_directions_at_once() {
    let (nodes, here, there) = pair("pool");
    for app in [&here, &there] {
        app.on_request(2, |request| square(&request.payload))
            .unwrap();
    }
    thread::scope(|scope| {
        scope.spawn(|| ask_from_many_threads(&here, nodes[1].id(), 4, 500));
        scope.spawn(|| ask_from_many_threads(&there, nodes[0].id(), 4, 500));
    });
    shut_down(&nodes);
}

/// After a series of requests, a handler thread reads the connection itself, and replies wait for
/// each other.
#[test]
fn handlers_that_block_hold_up_no_other_request_or_reply() {
    const THREADS: usize = 4;
    let (nodes, here, there) = pair("blocked");
    let peer = nodes[1].id();
    let gate = Gate::default();
    let passing = gate.clone();
    there
        .on_request(THREADS, move |request| {
            if request.payload == b"block" {
                passing.pass();
                return Ok(Vec::new());
            }
            square(&request.payload)
        })
        .unwrap();

    let mut blocked = Vec::new();
    for _ in 0..THREADS {
        ask_from_many_threads(&here, peer, 1, 100);
        let before = here.request_async(peer, 7_u64.to_be_bytes(), TIMEOUT);
        blocked.push(here.request_async(peer, "block", 10 * TIMEOUT).unwrap());
        check(7, before.unwrap().wait());
    }

    // All threads are busy or about to be, and the connection is still read.
    here.send_confirmed(peer, "hello", TIMEOUT).unwrap();
    assert!(blocked.iter().all(|reply| !reply.is_ready()));
    gate.open();
    for reply in blocked {
        assert_eq!(reply.wait(), Ok(Vec::new()));
    }
    shut_down(&nodes);
}

/// A connection has room for about a hundred applications at the same time. An application that
/// ends makes room for another one. So the total number has no limit.
#[test]
fn applications_come_and_go_without_end_on_one_connection() {
    let (nodes, here, there) = pair("names");
    there
        .on_inline_request(|request| square(&request.payload))
        .unwrap();
    let peer = nodes[1].id();
    // A second connection would change at least one of these two addresses.
    let ends = || [0, 1].map(|i| nodes[i].connections()[0].addr);
    let before = ends();
    for number in 0..300 {
        let name = format!("job-{number}");
        let [asks, answers] = [0, 1].map(|i| nodes[i].register(&name).unwrap());
        answers
            .on_inline_request(|request| square(&request.payload))
            .unwrap();
        check(number, asks.request(peer, number.to_be_bytes(), TIMEOUT));
        let receipt = asks.send_async(peer, "done", TIMEOUT).unwrap();
        receipt.wait(TIMEOUT).unwrap();
        assert_eq!(answers.messages().recv().unwrap().payload, b"done");
        drop(answers);
        let refused = asks.request(peer, "anybody?", TIMEOUT);
        assert!(refused.is_err(), "nobody answers for {name}: {refused:?}");
        check(number, here.request(peer, number.to_be_bytes(), TIMEOUT));
    }
    // Beyond `max_connections`, the first rows belong to bystanders, and connections come and go by
    // design.
    if bystanders().is_empty() {
        assert_eq!(ends(), before);
    }
    shut_down(&nodes);
}

#[test]
fn a_handler_has_as_much_stack_as_any_thread() {
    let (nodes, here, there) = pair("deep");
    there
        .on_request(1, |request| {
            // `black_box` gets a reference, because it can copy a value.
            let deep = [7; 1_500_000];
            Ok(vec![std::hint::black_box(&deep)[request.payload.len()]])
        })
        .unwrap();
    assert_eq!(here.request(nodes[1].id(), "", TIMEOUT), Ok(vec![7]));
    shut_down(&nodes);
}

#[test]
fn a_time_out_below_a_millisecond_leaves_the_peer_time_to_answer() {
    let (nodes, here, there) = pair("short");
    there
        .on_inline_request(|request| Ok(request.payload.clone()))
        .unwrap();
    for _ in 0..100 {
        let reply = here.request(nodes[1].id(), "?", SECOND / 1_001);
        let is_refused = matches!(reply, Err(RequestError::Remote { .. }));
        assert!(!is_refused, "{reply:?}");
    }
    shut_down(&nodes);
}

#[test]
fn replies_of_any_size_come_whole_among_small_ones() {
    let (nodes, here, there) = pair("sizes");
    there
        .on_inline_request(|request| {
            let length = request.payload.len();
            Ok(request.payload.iter().rev().copied().take(length).collect())
        })
        .unwrap();
    let to = nodes[1].id();
    thread::scope(|scope| {
        for thread in 0..4_usize {
            let here = &here;
            scope.spawn(move || {
                for length in [0, 1, 4_000, 4_096, 5_000, 65_536, 70_000, 1 << 20] {
                    let payload: Vec<u8> = (0..length).map(|at| (at * 7 + thread) as u8).collect();
                    let mut answer = here.request(to, &payload, TIMEOUT).unwrap();
                    answer.reverse();
                    assert!(answer == payload, "of {length} bytes");
                }
            });
        }
    });
    shut_down(&nodes);
}

#[test]
fn functions_are_called_once_each_and_may_ask_again() {
    let (nodes, here, there) = pair("callbacks");
    there
        .on_inline_request(|request| square(&request.payload))
        .unwrap();
    let (done, all) = std::sync::mpsc::channel();
    /// Sends a request with `number`. Its reply triggers the next request, up to number 2,000.
    fn ask(app: &App, to: &NodeId, number: u64, done: &std::sync::mpsc::Sender<u64>) {
        let (next_app, next_to, next_done) = (app.clone(), to.clone(), done.clone());
        app.request_then(to, number.to_be_bytes(), TIMEOUT, move |answer| {
            check(number, answer);
            next_done.send(number).unwrap();
            if number + 64 < 2_000 {
                ask(&next_app, &next_to, number + 64, &next_done);
            }
        })
        .unwrap();
    }
    for number in 0..64 {
        ask(&here, nodes[1].id(), number, &done);
    }
    let mut seen: Vec<u64> = (0..2_000)
        .map(|_| all.recv_timeout(TIMEOUT).unwrap())
        .collect();
    seen.sort_unstable();
    assert_eq!(seen, (0..2_000).collect::<Vec<_>>());
    shut_down(&nodes);
}

#[test]
fn a_function_is_called_with_the_time_out_and_with_the_end_of_the_connection() {
    let (nodes, here, there) = pair("ends");
    let silent = Arc::new(Mutex::new(()));
    let held = silent.lock().unwrap();
    let waiting = Arc::clone(&silent);
    there
        .on_request(1, move |_| {
            drop(waiting.lock());
            Ok(Vec::new())
        })
        .unwrap();
    let (told, outcomes) = std::sync::mpsc::channel();
    let to = nodes[1].id();
    for timeout in [SECOND / 2, TIMEOUT] {
        let told = told.clone();
        let begun = Instant::now();
        here.request_then(to, "?", timeout, move |outcome| {
            told.send((outcome, begun.elapsed())).unwrap();
        })
        .unwrap();
    }
    let (outcome, after) = outcomes.recv_timeout(TIMEOUT).unwrap();
    let (peer, timeout) = (to.clone(), SECOND / 2);
    assert_eq!(outcome, Err(RequestError::Timeout { peer, timeout }));
    assert!(after >= timeout, "{after:?}");
    nodes[1].abort();
    let (outcome, _) = outcomes.recv_timeout(TIMEOUT).unwrap();
    assert!(
        matches!(outcome, Err(RequestError::Disconnected { .. })),
        "{outcome:?}"
    );
    drop(held);
    let stranger: NodeId = "n9".parse().unwrap();
    let refused = here.request_then(&stranger, "?", SECOND, |_| panic!("it was not sent"));
    assert_eq!(refused, Err(RequestError::NotConnected(stranger)));
    nodes[0].shutdown(10 * SECOND);
}

#[test]
fn replies_can_be_waited_for_later_in_any_order_or_not_at_all() {
    let (nodes, here, there) = pair("later");
    there
        .on_request(2, |request| square(&request.payload))
        .unwrap();
    let to = nodes[1].id();
    let ask = |number: u64| {
        here.request_async(to, number.to_be_bytes(), TIMEOUT)
            .unwrap()
    };
    let mut pending: Vec<_> = (0..200_u64).map(|number| (number, ask(number))).collect();
    let given_up = pending.split_off(150);
    drop(given_up);
    while let Some((number, reply)) = pending.pop() {
        check(number, reply.wait());
    }
    let reply = ask(9);
    eventually("the reply is there", || reply.is_ready());
    check(9, reply.wait());
    let late = here.request_async(to, "no number", SECOND).unwrap().wait();
    assert!(matches!(late, Err(RequestError::Remote { .. })), "{late:?}");
    shut_down(&nodes);
}

#[test]
fn to_wait_where_replies_are_read_is_refused_at_once() {
    let (nodes, here, there) = pair("deadlock");
    let (asking, asker) = (there.clone(), nodes[0].id().clone());
    there
        .on_inline_request(move |_| {
            let begun = Instant::now();
            let error = asking
                .request(&asker, "back", TIMEOUT)
                .map_err(|error| error.to_string());
            assert!(begun.elapsed() < TIMEOUT / 2);
            match error {
                Ok(_) => Ok(b"answered".to_vec()),
                Err(why) => Ok(why.into_bytes()),
            }
        })
        .unwrap();
    let answer = here.request(nodes[1].id(), "?", TIMEOUT).unwrap();
    let answer = String::from_utf8(answer).unwrap();
    assert!(answer.contains("would deadlock"), "{answer}");
    shut_down(&nodes);
}

#[test]
fn a_wait_for_acknowledgements_or_for_a_pong_is_refused_there_too() {
    let (nodes, here, there) = pair("handler");
    let (asking, asker) = (there.clone(), nodes[0].id().clone());
    let node = nodes[1].clone();
    there
        .on_inline_request(move |_| {
            let receipt = asking.send_async(&asker, "first", TIMEOUT).unwrap();
            let errors = [
                receipt.wait(TIMEOUT).unwrap_err().to_string(),
                asking
                    .send_confirmed(&asker, "second", TIMEOUT)
                    .unwrap_err()
                    .to_string(),
                node.ping(&asker, TIMEOUT).unwrap_err().to_string(),
            ];
            Err(errors.join("\n"))
        })
        .unwrap();
    let error = here.request(nodes[1].id(), "?", TIMEOUT).unwrap_err();
    let refusals = error.to_string().matches("would deadlock").count();
    assert_eq!(refusals, 3, "{error}");
    for payload in ["first", "second"] {
        let message = here.messages().recv_timeout(TIMEOUT).unwrap();
        assert_eq!(message.payload, payload.as_bytes());
    }
    let to_itself = nodes[0].ping(nodes[0].id(), TIMEOUT);
    assert_eq!(
        to_itself,
        Err(RequestError::ToItself(nodes[0].id().clone()))
    );
    shut_down(&nodes);
}

#[test]
fn inline_handlers_that_panic_are_contained_and_messages_keep_their_order() {
    let (nodes, here, there) = pair("inline");
    there
        .on_inline_request(|request| {
            assert_ne!(request.payload, b"panic", "asked to panic");
            Ok(request.payload.clone())
        })
        .unwrap();
    let (seen, numbers) = std::sync::mpsc::channel();
    there
        .on_inline_message(move |message| {
            assert_ne!(message.payload, b"panic", "asked to panic");
            seen.send(u64::from_be_bytes(message.payload[..].try_into().unwrap()))
                .unwrap();
        })
        .unwrap();
    let to = nodes[1].id();
    let error = here.request(to, "panic", TIMEOUT).unwrap_err();
    assert!(matches!(error, RequestError::Remote { .. }), "{error:?}");
    assert_eq!(here.request(to, "fine", TIMEOUT), Ok(b"fine".to_vec()));
    here.send(to, "panic", TIMEOUT).unwrap();
    // One thread sends requests while another one sends messages. The messages must still arrive in
    // order.
    thread::scope(|scope| {
        let asking = scope.spawn(|| {
            for _ in 0..500 {
                assert_eq!(here.request(to, "fine", TIMEOUT), Ok(b"fine".to_vec()));
            }
        });
        for number in 0..5_000_u64 {
            here.send(to, number.to_be_bytes(), TIMEOUT).unwrap();
        }
        asking.join().unwrap();
    });
    let got: Vec<u64> = (0..5_000)
        .map(|_| numbers.recv_timeout(TIMEOUT).unwrap())
        .collect();
    assert_eq!(got, (0..5_000).collect::<Vec<_>>());
    assert_eq!(there.handler_panics(), 2);
    shut_down(&nodes);
}

#[test]
fn callers_that_spin_get_the_same_answers() {
    let lab = Lab::new("spin");
    let config = || Config {
        spin: Duration::from_micros(100),
        ..Config::default()
    };
    let first = lab.builder("n1").transport(config()).start().unwrap();
    let second = lab
        .builder("n2")
        .seed(first.quic_addr().to_string())
        .transport(config())
        .start()
        .unwrap();
    let nodes = [first, second];
    full_mesh(&nodes, TIMEOUT);
    let here = nodes[0].register("orders").unwrap();
    let there = nodes[1].register("orders").unwrap();
    there
        .on_inline_request(|request| square(&request.payload))
        .unwrap();
    ask_from_many_threads(&here, nodes[1].id(), 2, 1_000);
    shut_down(&nodes);
}

/// A gate at which a handler waits until the test opens the gate.
#[derive(Clone, Default)]
struct Gate(Arc<(Mutex<bool>, std::sync::Condvar)>);

impl Gate {
    fn pass(&self) {
        let (is_open, changed) = &*self.0;
        let guard = is_open.lock().unwrap();
        let wait = changed.wait_timeout_while(guard, TIMEOUT, |open| !*open);
        drop(wait.unwrap());
    }

    fn open(&self) {
        *self.0.0.lock().unwrap() = true;
        self.0.1.notify_all();
    }
}

fn counts(node: &Node) -> TransportCounts {
    node.status().transport
}

/// Adds a handler that waits at the returned gate. Before it waits, it sends the payload of the
/// request to the returned channel.
fn held_up(app: &App) -> (Gate, std::sync::mpsc::Receiver<Vec<u8>>) {
    let gate = Gate::default();
    let (told, asked) = std::sync::mpsc::channel();
    let passing = gate.clone();
    app.on_request(1, move |request| {
        told.send(request.payload.clone()).unwrap();
        passing.pass();
        Ok(vec![7])
    })
    .unwrap();
    (gate, asked)
}

#[test]
fn requests_that_are_given_up_are_not_sent_or_not_handled() {
    kit::alone(|| {
        let (nodes, here, there) = pair("given-up");
        let (gate, asked) = held_up(&there);
        let to = nodes[1].id();
        let first = here.request_async(to, "first", TIMEOUT).unwrap();
        assert_eq!(asked.recv_timeout(TIMEOUT).unwrap(), b"first");
        // Sends requests until all buffers are full: the receiver's inbox, the network buffers and
        // the sender's outbox.
        let mut waiting = Vec::new();
        let error = loop {
            match here.request_async(to, vec![1; 60_000], SECOND / 2) {
                Ok(reply) => waiting.push(reply),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, RequestError::Timeout { .. }), "{error:?}");
        let sent = waiting.len() as u64;
        assert!(sent > 30, "only {sent} were taken");
        // The newest go first. Giving up an old one makes room at the peer, through which all the
        // others might still leave.
        let mut refused = 0;
        for reply in waiting.into_iter().rev() {
            match reply.wait().unwrap_err() {
                RequestError::Timeout { .. } => {}
                // On a slow host, the peer can see the deadline of an old request before its caller
                // does.
                RequestError::Overloaded(_) => refused += 1,
                error => panic!("{error:?}"),
            }
        }
        let here_now = counts(&nodes[0]);
        // Some requests were never sent. Their number depends on timing, because each request that
        // is given up makes room for another one in the outbox.
        assert!(here_now.requests_unsent > 0, "{here_now:?}");
        assert_eq!(
            here_now.requests_unsent + here_now.requests_given_up,
            sent - refused
        );
        // The peer must skip the requests that were given up and handle the next one. The ping
        // arrives after the cancellations of these requests. So when the peer answers the ping, it
        // knows which requests were given up.
        nodes[0].ping(to, TIMEOUT).unwrap();
        gate.open();
        assert_eq!(first.wait(), Ok(vec![7]));
        assert_eq!(here.request(to, "next", TIMEOUT), Ok(vec![7]));
        assert_eq!(asked.recv_timeout(TIMEOUT).unwrap(), b"next");
        let given_up = here_now.requests_given_up;
        // The peer drops a request if it knows the cancellation, or if the timeout of the request
        // has passed. Each of these cases has its own counter.
        eventually("all that were sent are dropped", || {
            let there_now = counts(&nodes[1]);
            let dropped = there_now.requests_withdrawn + there_now.requests_expired;
            (given_up..=given_up + refused).contains(&dropped)
        });
        assert_eq!(asked.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty));
        assert_eq!(counts(&nodes[0]).replies_late, 0);
        // This counter covers the whole process, which is why the test runs alone.
        eventually("nothing is buffered", || {
            counts(&nodes[0]).buffered_bytes == 0
        });
        shut_down(&nodes);
    });
}

#[test]
fn a_request_that_is_being_handled_when_it_is_given_up_is_not_answered() {
    let (nodes, here, there) = pair("handled");
    let (gate, asked) = held_up(&there);
    let to = nodes[1].id();
    let dropped = here.request_async(to, "dropped", TIMEOUT).unwrap();
    asked.recv_timeout(TIMEOUT).unwrap();
    drop(dropped);
    eventually("the responder is told", || {
        counts(&nodes[1]).requests_withdrawn == 1
    });
    // An empty inbox accepts one request of any size. The second large request must wait until
    // there is room for all of it.
    let large = here.request_async(to, vec![2; 2 << 20], TIMEOUT).unwrap();
    let second = here.request(to, vec![3; 3 << 20], SECOND / 2).unwrap_err();
    assert!(matches!(second, RequestError::Timeout { .. }), "{second:?}");
    eventually("the responder is told of the second", || {
        counts(&nodes[1]).requests_withdrawn == 2
    });
    gate.open();
    assert_eq!(large.wait(), Ok(vec![7]));
    assert_eq!(asked.recv_timeout(TIMEOUT).unwrap().len(), 2 << 20);
    assert_eq!(here.request(to, "next", TIMEOUT), Ok(vec![7]));
    assert_eq!(asked.recv_timeout(TIMEOUT).unwrap(), b"next");
    assert_eq!(counts(&nodes[0]).replies_late, 0);
    shut_down(&nodes);
}

#[test]
fn a_reply_that_nobody_waits_for_any_more_is_dropped_and_counted() {
    let (nodes, here, there) = pair("late");
    let gate = Gate::default();
    let passing = gate.clone();
    // An inline handler cannot be cancelled. So it answers although the caller no longer waits.
    there
        .on_inline_request(move |_| {
            passing.pass();
            Ok(Vec::new())
        })
        .unwrap();
    let late = here.request(nodes[1].id(), "?", SECOND / 4).unwrap_err();
    assert!(matches!(late, RequestError::Timeout { .. }), "{late:?}");
    gate.open();
    eventually("the reply has come", || counts(&nodes[0]).replies_late == 1);
    assert_eq!(here.request(nodes[1].id(), "?", TIMEOUT), Ok(Vec::new()));
    assert_eq!(counts(&nodes[0]).requests_given_up, 1);
    shut_down(&nodes);
}

#[test]
fn a_replaced_connection_finishes_a_request_that_takes_long() {
    let lab = Lab::new("replaced");
    // The nodes replace a connection after 131 KB.
    let config = || Config {
        max_packets: 2_048,
        ..Config::default()
    };
    let first = lab.builder("n1").transport(config()).start().unwrap();
    let seed = first.quic_addr().to_string();
    let second = lab.builder("n2").transport(config()).seed(seed);
    let nodes = [first, second.start().unwrap()];
    full_mesh(&nodes, TIMEOUT);
    let [here, there] = [0, 1].map(|i| nodes[i].register("orders").unwrap());
    let (finish, finished) = crossbeam_channel::bounded::<()>(1);
    let answer = move |_: &Request| match finished.recv() {
        Ok(()) => Ok(b"seven".to_vec()),
        Err(error) => Err(error.to_string()),
    };
    there.on_request(1, answer).unwrap();
    let asked = here.request_async(nodes[1].id(), b"stock", TIMEOUT);
    let asked = asked.unwrap();
    // A node replaces only connections that are older than 3 s. So the test waits.
    thread::sleep(4 * SECOND);
    here.send(nodes[1].id(), vec![7; 200_000], TIMEOUT).unwrap();
    let has = |state| nodes[1].connections().iter().any(|row| row.state == state);
    eventually("the connection is replaced", || {
        has(ConnectionState::Draining) && has(ConnectionState::Established)
    });
    // The old connection must stay open, because a request still needs it. An unused connection
    // would close after a second.
    thread::sleep(2 * SECOND);
    assert!(has(ConnectionState::Draining));
    finish.send(()).unwrap();
    assert_eq!(asked.wait(), Ok(b"seven".to_vec()));
    eventually("the replaced connection ends", || {
        !has(ConnectionState::Draining)
    });
    shut_down(&nodes);
}

/// Connects two nodes with a delay of 5 ms in each direction. On each stream, only 64 KiB can
/// travel per round trip.
fn slow_pair(cluster: &str) -> (Path, Vec<Node>) {
    let config = || Config {
        stream_window: 64 << 10,
        // This leaves the windows no room to grow.
        connection_window: 408 * (64 << 10),
        ..Config::default()
    };
    let lab = Lab::new(cluster);
    let bound = free_addr();
    let path = Path::to(bound);
    path.set_delay(Duration::from_millis(5));
    let far = lab.builder("n2").bind(bound).advertise(path.addr);
    let far = far.transport(config()).start().unwrap();
    let near = lab.builder("n1").seed(path.addr.to_string());
    let near = near.transport(config()).start().unwrap();
    let nodes = vec![near, far];
    full_mesh(&nodes, TIMEOUT);
    (path, nodes)
}

#[test]
fn small_requests_and_replies_pass_large_ones_of_their_own_application() {
    let (path, nodes) = slow_pair("passing");
    let here = nodes[0].register("orders").unwrap();
    let there = nodes[1].register("orders").unwrap();
    // A request of eight bytes contains the size of the reply.
    there
        .on_inline_request(|request| match request.payload[..].try_into() {
            Ok(size) => Ok(vec![9; u64::from_be_bytes(size) as usize]),
            Err(_) => Ok(request.payload.len().to_be_bytes().to_vec()),
        })
        .unwrap();
    let to = nodes[1].id();
    let bytes = 8_usize << 20;
    let long_request = here.request_async(to, vec![1; bytes], TIMEOUT).unwrap();
    let long_reply = here
        .request_async(to, (bytes as u64).to_be_bytes(), TIMEOUT)
        .unwrap();
    for size in 0..20_u64 {
        let answer = here.request(to, size.to_be_bytes(), TIMEOUT).unwrap();
        assert_eq!(answer.len() as u64, size);
    }
    assert!(!long_request.is_ready() && !long_reply.is_ready());
    // The large message must arrive before the small one. Requests may overtake both.
    here.send(to, vec![4; bytes], TIMEOUT).unwrap();
    here.send(to, "after", TIMEOUT).unwrap();
    for _ in 0..5 {
        assert_eq!(
            here.request(to, 3_u64.to_be_bytes(), TIMEOUT),
            Ok(vec![9; 3])
        );
    }
    assert!(there.messages().is_empty(), "a message in 25 round trips");
    let first = there.messages().recv_timeout(TIMEOUT).unwrap();
    assert!(first.payload.len() == bytes && first.payload.iter().all(|byte| *byte == 4));
    drop(first);
    assert_eq!(
        there.messages().recv_timeout(TIMEOUT).unwrap().payload,
        b"after"
    );
    assert_eq!(long_request.wait(), Ok(bytes.to_be_bytes().to_vec()));
    assert!(long_reply.wait() == Ok(vec![9; bytes]));
    shut_down(&nodes);
    drop(path);
}

#[test]
fn requests_are_answered_although_more_are_offered_than_the_path_carries() {
    let (path, nodes) = slow_pair("narrow");
    path.set_delay(Duration::from_millis(25));
    let [here, there] = [0, 1].map(|i| nodes[i].register("narrow").unwrap());
    there.on_request(2, |_| Ok(Vec::new())).unwrap();

    let (ended, outcomes) = std::sync::mpsc::channel();
    let mut failures = 0;
    let mut later_replies = 0;
    eventually("replies still come after many failures", || {
        for _ in 0..20 {
            let ended = ended.clone();
            let report = move |outcome| drop(ended.send(outcome));
            let _ = here.try_request_then(nodes[1].id(), [0; 16_000], SECOND, report);
        }

        for outcome in outcomes.try_iter() {
            match outcome {
                Ok(_) if failures > 700 => later_replies += 1,
                Ok(_) => {}
                Err(_) => failures += 1,
            }
        }
        later_replies > 50
    });
    shut_down(&nodes);
}

#[test]
fn a_large_request_that_is_given_up_half_way_is_broken_off() {
    let (path, nodes) = slow_pair("half-way");
    let here = nodes[0].register("orders").unwrap();
    let there = nodes[1].register("orders").unwrap();
    there
        .on_inline_request(|request| Ok(request.payload[..1].to_vec()))
        .unwrap();
    let to = nodes[1].id();
    // Each request has 16 MiB and needs 2.5 s, but the caller gives it up after 0.5 s. The first
    // requests have their own streams, and the node resets these streams. The other requests share
    // one stream. On this stream, the node finishes a request that it has begun to send, and drops
    // the requests behind it.
    let replies: Vec<_> = (0..4)
        .map(|_| here.request_async(to, vec![5; 16 << 20], SECOND / 2))
        .collect();
    for reply in replies.into_iter().flatten() {
        let late = reply.wait().unwrap_err();
        assert!(matches!(late, RequestError::Timeout { .. }), "{late:?}");
    }
    eventually("what had a stream of its own is dropped", || {
        counts(&nodes[1]).requests_withdrawn >= 1
    });
    assert_eq!(here.request(to, [6], TIMEOUT), Ok(vec![6]));
    assert_eq!(here.request(to, vec![7; 1 << 20], TIMEOUT), Ok(vec![7]));
    shut_down(&nodes);
    drop(path);
}

/// The handler creates its reply late, and the reply needs time to travel. The shutdown must wait
/// until the reply has arrived.
#[test]
fn a_node_that_shuts_down_answers_what_it_was_asked_before_and_is_asked_nothing_more() {
    let (path, nodes) = slow_pair("last");
    let here = nodes[0].register("orders").unwrap();
    let there = nodes[1].register("orders").unwrap();
    let (finish, finished) = crossbeam_channel::bounded::<()>(1);
    let answer = move |_: &Request| {
        finished.recv().map_err(|error| error.to_string())?;
        Ok(vec![9; 1 << 20])
    };
    there.on_request(1, answer).unwrap();
    let [new, old] = [0, 1].map(|i| nodes[i].register("echo").unwrap());
    old.on_inline_request(|request| Ok(request.payload.clone()))
        .unwrap();
    let to = nodes[1].id();
    let asked = here.request_async(to, vec![5; 1 << 20], TIMEOUT).unwrap();
    eventually("the request is accepted", || {
        nodes[1].stats().apps["orders"].requests_received == 1
    });
    thread::scope(|scope| {
        let shutdown = scope.spawn(|| nodes[1].shutdown(TIMEOUT));
        eventually("nothing more is asked", || {
            let answer = new.request(to, "?", TIMEOUT);
            answer == Err(RequestError::NotConnected(to.clone()))
        });
        let early = nodes[1].shutdown(SECOND / 10);
        assert!(!early.threads_stuck.is_empty(), "it is not over: {early:?}");
        let second = scope.spawn(|| nodes[1].shutdown(TIMEOUT));
        finish.send(()).unwrap();
        assert!(
            asked.wait() == Ok(vec![9; 1 << 20]),
            "the reply was cut off"
        );
        let started = Instant::now();
        let report = shutdown.join().unwrap();
        assert!(report.left && report.threads_stuck.is_empty(), "{report:?}");
        assert_eq!(second.join().unwrap(), report);
        assert!(
            started.elapsed() < TIMEOUT / 2,
            "there was nothing left to wait for"
        );
    });
    nodes[0].shutdown(TIMEOUT);
    drop(path);
}

/// The connection's encryption key is good for only 33 MB here. One stream carries 30 MB, and
/// another one is idle.
#[test]
fn a_connection_whose_key_wears_out_is_replaced_and_nobody_notices() {
    let lab = Lab::new("worn");
    let config = || Config {
        max_packets: 16_384,
        drain_timeout: SECOND,
        ..Config::default()
    };
    let first = lab.builder("n1").transport(config()).start().unwrap();
    let seed = first.quic_addr().to_string();
    let second = lab.builder("n2").transport(config()).seed(seed);
    let nodes = [first, second.start().unwrap()];
    full_mesh(&nodes, TIMEOUT);
    let apps = [0, 1].map(|i| nodes[i].register("long").unwrap());
    // Opens one stream after the other, because streams that are opened together can arrive in any
    // order.
    let mut far_ends = Vec::new();
    let [idle, busy] = [(); 2].map(|()| {
        let stream = apps[0].open_stream(nodes[1].id(), TIMEOUT).unwrap();
        (&stream).write_all(b"begun, ").unwrap();
        far_ends.push(apps[1].streams().recv_timeout(TIMEOUT).unwrap());
        stream.set_write_timeout(Some(TIMEOUT));
        stream
    });
    far_ends[1].set_read_timeout(Some(TIMEOUT));
    // A node replaces only connections that are older than 3 s. So the test waits.
    thread::sleep(4 * SECOND);
    let chatter = Chatter::begin(&nodes);
    let draining = || {
        let rows = nodes[0].connections().into_iter();
        rows.filter(|row| row.state == ConnectionState::Draining)
            .count()
    };
    thread::scope(|scope| {
        let reader = scope.spawn(|| std::io::copy(&mut &far_ends[1], &mut std::io::sink()));
        let megabyte = vec![7; 1_000_000];
        (0..20).for_each(|_| (&busy).write_all(&megabyte).unwrap());
        eventually("the connection is replaced", || draining() == 1);
        let replaced_at = Instant::now();
        eventually("messages have no more time there", || {
            replaced_at.elapsed() > 2 * SECOND
        });
        (0..10).for_each(|_| (&busy).write_all(&megabyte).unwrap());
        busy.finish();
        assert_eq!(reader.join().unwrap().unwrap(), 30_000_007);
    });
    chatter.end();
    (&idle).write_all(b"and ended").unwrap();
    idle.finish();
    let mut all = String::new();
    (&far_ends[0]).read_to_string(&mut all).unwrap();
    assert_eq!(all, "begun, and ended");
    drop((idle, busy, far_ends));
    eventually("the old connection ends", || draining() == 0);
    shut_down(&nodes);
}

#[test]
fn an_application_has_one_handler_of_a_kind_and_can_be_closed_by_whoever_holds_it() {
    let (nodes, here, there) = pair("handlers");
    let taken = Err(RegisterError::HasHandler("orders".to_owned()));
    // This handler owns a clone of `there`. So the application ends when the test closes it, but
    // not when the test only drops `there`.
    let itself = there.clone();
    there
        .on_request(2, move |_| Ok(itself.name().into()))
        .unwrap();
    assert_eq!(there.on_request(1, |_| Ok(Vec::new())), taken);
    there.on_message(1, drop).unwrap();
    assert_eq!(there.on_message(1, drop), taken);
    here.on_inline_message(drop).unwrap();
    assert_eq!(here.on_message(1, drop), taken);
    let ask = |expected: &[u8]| {
        let answer = here.request(nodes[1].id(), "who?", TIMEOUT);
        assert_eq!(answer.as_deref(), Ok(expected));
    };
    ask(b"orders");
    assert!(nodes[1].register("orders").is_err());
    there.close();
    let next = nodes[1].register("orders").unwrap();
    next.on_request(1, |_| Ok(b"the next".to_vec())).unwrap();
    drop(there);
    ask(b"the next");
    assert!(nodes[1].register("orders").is_err());
    // When the application closes, one request is being handled and another one waits.
    let (finish, finished) = crossbeam_channel::bounded::<()>(1);
    let [asker, slow] = [0, 1].map(|i| nodes[i].register("slow").unwrap());
    let answer = move |_: &Request| finished.recv().map(|()| vec![1]).map_err(|e| e.to_string());
    slow.on_request(1, answer).unwrap();
    let [first, second] =
        [(); 2].map(|()| asker.request_async(nodes[1].id(), "", TIMEOUT).unwrap());
    eventually("one is with the handler and one waits", || {
        let figures = nodes[1].stats();
        let inbox = figures.apps["slow"].inbox.as_ref().unwrap();
        figures.apps["slow"].requests_received == 2 && inbox.requests == 1
    });
    slow.close();
    assert!(matches!(second.wait(), Err(RequestError::NoHandler { .. })));
    finish.send(()).unwrap();
    assert_eq!(first.wait(), Ok(vec![1]));
    shut_down(&nodes);
}

#[test]
fn every_caller_gets_an_error_in_time_when_the_peer_is_gone_in_mid_flight() {
    let (nodes, here, there) = pair("gone");
    there
        .on_inline_request(|request| Ok(request.payload.clone()))
        .unwrap();
    let answered = AtomicU64::new(0);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                // Sends requests until one fails. The error must not be a timeout.
                loop {
                    match here.request(nodes[1].id(), "?", TIMEOUT) {
                        Ok(_) => answered.fetch_add(1, Relaxed),
                        Err(RequestError::Timeout { .. }) => panic!("nobody told"),
                        Err(_) => break,
                    };
                }
            });
        }
        eventually("requests are under way", || answered.load(Relaxed) > 1_000);
        nodes[1].abort();
    });
    nodes[0].shutdown(10 * SECOND);
}
