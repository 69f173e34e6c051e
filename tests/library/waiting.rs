//! Threads that wait must sleep until their own turn comes, and must not miss it.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    collections::HashSet,
    fs,
    sync::Barrier,
    thread::{self, JoinHandle},
    time::Duration,
};

use kit::{
    nodes::Lab,
    wait::{TIMEOUT, eventually, for_a_while, retry},
};
use nodosum::{App, Node, NodeId, Receipt, SendErrorKind};

/// A call with this timeout ends only because it is woken.
const TEN_MINUTES: Duration = Duration::from_secs(600);

const WAITERS: usize = 20;
const MESSAGE_BYTES: usize = 300_000;

/// An application whose receiver reads nothing, and whose queues are full.
struct Stalled {
    nodes: Vec<Node>,
    sender: App,
    receiver: App,
    to: NodeId,
    last: Receipt,
}

impl Stalled {
    fn at_peer(cluster: &str) -> Self {
        let nodes = Lab::new(cluster).start(2);
        let [sender, receiver] = [0, 1].map(|it| nodes[it].register("audit").unwrap());
        Self::fill(nodes, sender, receiver)
    }

    fn at_own_node(cluster: &str) -> Self {
        let nodes = Lab::new(cluster).start(1);
        let app = nodes[0].register("audit").unwrap();
        Self::fill(nodes, app.clone(), app)
    }

    fn fill(nodes: Vec<Node>, sender: App, receiver: App) -> Self {
        let to = nodes.last().unwrap().id().clone();
        let send = |timeout| sender.send_async(&to, vec![0; MESSAGE_BYTES], timeout);
        let mut last = send(TIMEOUT).unwrap();
        while let Ok(receipt) = send(Duration::from_secs(1)) {
            last = receipt;
        }
        Self {
            nodes,
            sender,
            receiver,
            to,
            last,
        }
    }

    /// Starts a thread that sends a message of `bytes` bytes.
    fn send(&self, bytes: usize, timeout: Duration) -> JoinHandle<Result<(), SendErrorKind>> {
        let sender = self.sender.clone();
        let to = self.to.clone();
        thread::spawn(move || {
            sender
                .send(&to, vec![0; bytes], timeout)
                .map_err(|it| it.kind)
        })
    }

    fn await_receipt(&self) -> JoinHandle<Result<(), SendErrorKind>> {
        let receipt = self.last.clone();
        thread::spawn(move || receipt.wait(TEN_MINUTES))
    }
}

fn outcome<T>(thread: JoinHandle<T>) -> T {
    eventually("the call ends", || thread.is_finished());
    thread.join().unwrap()
}

/// Returns how often this thread has gone to sleep.
fn sleeps_of_this_thread() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap();
    let (_, rest) = status.split_once("\nvoluntary_ctxt_switches:").unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

/// Lets threads `wait` while another application makes requests, and then ends their node.
fn assert_sleep_through_requests(cluster: &str, wait: fn(&App, &NodeId, &Receipt)) {
    const REQUESTS: u64 = 1_000;

    let stalled = Stalled::at_peer(cluster);
    let [here, there] = [0, 1].map(|it| stalled.nodes[it].register("prices").unwrap());
    there.on_request(1, |_| Ok(Vec::new())).unwrap();

    let mut waiters = Vec::new();
    for _ in 0..WAITERS {
        let sender = stalled.sender.clone();
        let to = stalled.to.clone();
        let receipt = stalled.last.clone();
        waiters.push(thread::spawn(move || {
            wait(&sender, &to, &receipt);
            sleeps_of_this_thread()
        }));
    }
    for _ in 0..REQUESTS {
        here.request(&stalled.to, "price", TIMEOUT).unwrap();
    }
    stalled.nodes[0].abort();

    // The first in line looks regularly for what wakes nobody.
    let mut sleeps: Vec<u64> = waiters.into_iter().map(outcome).collect();
    sleeps.sort_unstable();
    assert!(sleeps[WAITERS - 2] < REQUESTS / 20, "{sleeps:?}");
}

#[test]
fn blocked_senders_sleep_through_other_calls_but_not_through_the_stop() {
    assert_sleep_through_requests("blocked", |app, to, _| {
        let _ = app.send(to, vec![0; MESSAGE_BYTES], TEN_MINUTES);
    });
}

#[test]
fn threads_that_wait_for_a_receipt_sleep_through_other_calls_but_not_through_the_stop() {
    assert_sleep_through_requests("receipts", |_, _, receipt| {
        let _ = receipt.wait(TEN_MINUTES);
    });
}

#[test]
fn all_waiting_threads_go_on_when_the_receiver_does() {
    for stalled in [Stalled::at_peer("resume"), Stalled::at_own_node("own")] {
        let mut waiters = Vec::new();
        for _ in 0..WAITERS {
            waiters.push(stalled.send(MESSAGE_BYTES, TEN_MINUTES));
            waiters.push(stalled.await_receipt());
        }
        // Meanwhile the others line up.
        let _ = outcome(stalled.send(MESSAGE_BYTES, Duration::from_millis(200)));

        stalled.receiver.on_message(1, drop).unwrap();
        for waiter in waiters {
            assert_eq!(outcome(waiter), Ok(()));
        }
    }
}

#[test]
fn the_next_sender_goes_on_when_the_first_in_line_gives_up() {
    for stalled in [Stalled::at_peer("give-up"), Stalled::at_own_node("own")] {
        let large = stalled.send(MESSAGE_BYTES, Duration::from_secs(1));
        eventually("the large message keeps the room", || {
            large.is_finished()
                || stalled
                    .sender
                    .send(&stalled.to, [], Duration::ZERO)
                    .is_err()
        });
        assert_eq!(outcome(stalled.send(0, TEN_MINUTES)), Ok(()));
    }
}

#[test]
fn all_threads_of_a_handler_can_run_at_once_but_few_serve_one_message_at_a_time() {
    const THREADS: usize = 256;

    let nodes = Lab::new("reserve").start(1);
    let app = nodes[0].register("jobs").unwrap();
    let barrier = Barrier::new(THREADS);
    let (report, reports) = crossbeam_channel::bounded(THREADS);
    app.on_message(THREADS, move |message| {
        if message.payload == b"together" {
            barrier.wait();
        }
        report.send(thread::current().id()).unwrap();
    })
    .unwrap();

    for _ in 0..THREADS {
        app.send(nodes[0].id(), "together", TIMEOUT).unwrap();
    }
    for _ in 0..THREADS {
        reports.recv_timeout(TIMEOUT).unwrap();
    }

    // Threads that return from the barrier only now take part in an attempt too.
    let outcome = retry(TIMEOUT, || {
        let mut threads = HashSet::new();
        for _ in 0..THREADS {
            app.send(nodes[0].id(), "alone", TIMEOUT).unwrap();
            threads.insert(reports.recv_timeout(TIMEOUT).unwrap());
            // A thread that has just run would take the next message before it sleeps.
            for_a_while(Duration::from_millis(1));
        }
        if threads.len() > THREADS / 8 {
            return Err(threads.len());
        }
        Ok(())
    });
    assert_eq!(outcome, Ok(()));
}
