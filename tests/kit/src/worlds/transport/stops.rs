//! Stops a node while an order is on its way to it, or while it owes a reply, and checks what the
//! other node is told.
//!
//! These nodes are new, so that no other work holds up the stop, or hides that it ends too soon.

use std::{sync::Arc, thread, time::Duration};

use nodosum::{
    App, Message, Node, PendingReply, Request, SendErrorKind, ShutdownReport,
    unversioned::{Rng, transport::Config},
};
use parking_lot::Mutex;

use super::{
    kernel::{
        network::{self, Host, Link},
        now,
    },
    nodes::{self, LONG},
    process::count,
};
use crate::{sim::Group, worlds::random::Draw as _};

const HOSTS: [Host; 2] = [100, 101];

pub const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Shorter than the longest backlog, for which `send_confirmed` does not wait if a handler works on
/// it.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(3);

/// What a stop may take beyond its work. That is enough for the leave, also after a few lost
/// packets.
const STOP_SLACK: Duration = Duration::from_secs(3);

/// A connection whose handshake had this delay is replaced if the peer turns out to be near.
const SLOW_START_DELAY: Duration = Duration::from_millis(5);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const LAST_ORDER: &[u8] = b"last";

pub(super) fn check(mut path: Link, rng: &mut Rng) {
    path.loss_permille = rng.pick(&[0, 0, 15]);
    if rng.one_in(3) {
        return check_reply(path, rng.pick(&[1, 2_000_000]), rng.one_in(2));
    }

    let orders = Orders {
        reader: rng.pick(&[
            Reader::Handler,
            Reader::Thread,
            Reader::ClosesAtLeaving,
            Reader::Absent,
        ]),
        call: rng.pick(&[Call::SendConfirmed, Call::SendAsync]),
        backlog: rng.pick(&[0, 1, 2, 3, 40]),
        job: rng.millis(1..200),
    };
    orders.check(path);
}

/// A client, and the server that stops.
pub struct Pair {
    pub client: App,
    pub server: App,
    pub nodes: [Node; 2],
}

impl Pair {
    pub fn start(path: Link) -> Self {
        set_path(path);
        let nodes = nodes::pair(HOSTS, Config::default);
        Self {
            client: nodes[0].register("work").unwrap(),
            server: nodes[1].register("work").unwrap(),
            nodes,
        }
    }

    /// Starts a pair, lets `open` begin some work, and changes to `path`. If `is_replaced`, the
    /// work is on an old connection by then.
    pub fn start_with_work<T>(
        path: Link,
        is_replaced: bool,
        open: impl FnOnce(&Self) -> T,
    ) -> (Self, T) {
        let mut first_path = Link::default();
        if is_replaced {
            first_path.delay = SLOW_START_DELAY;
        }
        let pair = Self::start(first_path);
        set_path(Link::default());
        let work = open(&pair);

        let [client, server] = &pair.nodes;
        for _ in 0..60 {
            client.ping(server.id(), LONG).unwrap();
            thread::sleep(POLL_INTERVAL);
        }
        let connections = if is_replaced { 2 } else { 1 };
        assert_eq!(server.connections().len(), connections);

        set_path(path);
        (pair, work)
    }

    /// Sends a request whose handler returns `bytes` soon after the stop has begun.
    pub fn ask_for(&self, bytes: usize) -> PendingReply {
        let node = self.nodes[1].downgrade();
        let handler = move |_: &Request| {
            while node.upgrade().is_some_and(|it| !it.status().leaving) {
                thread::sleep(POLL_INTERVAL);
            }
            Ok(vec![0; bytes])
        };
        self.server.on_request(1, handler).unwrap();
        self.client
            .request_async(self.nodes[1].id(), "", LONG)
            .unwrap()
    }

    /// Stops the server, and returns how long that took.
    pub fn stop(&self) -> Duration {
        let began_at = now();
        self.nodes[1].shutdown(STOP_TIMEOUT);
        now() - began_at
    }
}

pub fn set_path(path: Link) {
    network::change_both(HOSTS[0], HOSTS[1], |link| *link = path);
}

pub fn check_reply(path: Link, bytes: usize, is_replaced: bool) {
    let (pair, reply) = Pair::start_with_work(path, is_replaced, |pair| pair.ask_for(bytes));
    pair.stop();

    count(Group::Applied, "a stop delivers its replies");
    assert_eq!(
        reply.wait().map(|it| it.len()),
        Ok(bytes),
        "a stop loses a reply (replaced connection: {is_replaced})"
    );
}

/// How the server takes its orders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    Handler,
    /// A thread reads the channel until it ends.
    Thread,
    /// A thread closes the application when the stop begins, reads the rest, and drops the
    /// application.
    ClosesAtLeaving,
    /// The loop that has read the channel is over.
    Absent,
}

/// How the client learns the fate of its last order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    SendConfirmed,
    SendAsync,
}

/// The server has confirmed a `backlog` of orders, and begins to stop just when the client sends
/// one more.
#[derive(Debug, Clone, Copy)]
pub struct Orders {
    pub reader: Reader,
    pub call: Call,
    pub backlog: u32,
    /// The time for one order.
    pub job: Duration,
}

#[derive(Debug)]
pub struct Outcome {
    pub result: Result<(), SendErrorKind>,
    pub is_last_handled: bool,
    pub handled_of_backlog: u32,
    pub report: ShutdownReport,
    pub stop_took: Duration,
    /// True if the connection was replaced during the stop, for example after a lost probe.
    pub is_replaced: bool,
}

impl Orders {
    pub fn check(&self, path: Link) {
        let outcome = self.play(path);
        let context = format!("{self:?} gives {outcome:?}");
        count(Group::Applied, "a stop handles what it confirms");

        match &outcome.result {
            // A connection that drains confirms its messages, so that it can end.
            Ok(()) if outcome.is_replaced && self.reader == Reader::Absent => {
                count(Group::Excused, "a stop handles what it confirms");
                assert_eq!(
                    outcome.report.unfinished.unhandled_messages,
                    u64::from(self.backlog) + 1,
                    "a stop hides what it has confirmed: {context}"
                );
            }
            Ok(()) => assert!(
                outcome.is_last_handled,
                "a stop confirms what it does not handle: {context}"
            ),
            Err(error) if error.may_have_arrived() => assert!(
                self.may_leave_in_doubt(),
                "a stop leaves its sender in doubt: {context}"
            ),
            Err(_) => assert!(
                !outcome.is_last_handled,
                "a stop handles what it refuses: {context}"
            ),
        }

        let unfinished = outcome.report.unfinished;
        if self.reader == Reader::Absent {
            assert!(
                unfinished.unhandled_messages >= u64::from(self.backlog),
                "a stop hides what it gives up: {context}"
            );
            return;
        }
        assert!(
            outcome.handled_of_backlog == self.backlog && unfinished.is_empty(),
            "a stop gives up work that moves: {context}"
        );
        assert!(
            outcome.stop_took < self.work() + STOP_SLACK,
            "a stop outlasts its work: {context}"
        );
    }

    fn work(&self) -> Duration {
        self.job * (self.backlog + 1)
    }

    fn may_leave_in_doubt(&self) -> bool {
        match (self.reader, self.call) {
            (Reader::Handler | Reader::Thread, _) => false,
            // The stop waits only a second for the reader of a closed application.
            (Reader::ClosesAtLeaving, _) => self.work() > Duration::from_millis(900),
            (Reader::Absent, Call::SendConfirmed) => false,
            (Reader::Absent, Call::SendAsync) => true,
        }
    }

    pub fn play(&self, path: Link) -> Outcome {
        let Pair {
            client,
            server,
            nodes: [client_node, node],
        } = Pair::start(path);
        let send = |_| client.send_async(node.id(), "earlier", LONG).unwrap();
        for receipt in Vec::from_iter((0..self.backlog).map(send)) {
            receipt.wait(LONG).unwrap();
        }

        let handled = Arc::new(Mutex::new(Vec::new()));
        let job = self.job;
        let log = Arc::clone(&handled);
        let handle = move |message: Message| {
            thread::sleep(job);
            log.lock().push(message.payload);
        };

        let replaced_before = replaced_connections(&client_node);
        let (result, report, stop_took) = thread::scope(|scope| {
            let node = &node;
            // Nothing else may keep the application of a reader that drops it.
            let _kept = match self.reader {
                Reader::Handler => {
                    server.on_message(1, handle).unwrap();
                    Some(server)
                }
                Reader::Thread => {
                    let messages = server.messages().clone();
                    scope.spawn(move || messages.iter().for_each(handle));
                    Some(server)
                }
                Reader::ClosesAtLeaving => {
                    scope.spawn(move || read_until_leaving(node, &server, handle));
                    None
                }
                Reader::Absent => Some(server),
            };
            thread::sleep(job / 2);

            let call = scope.spawn(|| self.send_last(&client, node));
            let began_at = now();
            let report = node.shutdown(STOP_TIMEOUT);
            let stop_took = now() - began_at;
            (call.join().unwrap(), report, stop_took)
        });

        let handled = handled.lock();
        Outcome {
            result,
            is_last_handled: handled.iter().any(|it| it == LAST_ORDER),
            handled_of_backlog: handled.iter().filter(|it| *it != LAST_ORDER).count() as u32,
            report,
            stop_took,
            is_replaced: replaced_connections(&client_node) > replaced_before,
        }
    }

    fn send_last(&self, client: &App, to: &Node) -> Result<(), SendErrorKind> {
        let to = to.id();
        let timeout = if self.reader == Reader::Handler {
            HANDLER_TIMEOUT
        } else {
            LONG
        };
        match self.call {
            Call::SendConfirmed => client
                .send_confirmed(to, LAST_ORDER, timeout)
                .map_err(|error| error.kind),
            Call::SendAsync => client
                .send_async(to, LAST_ORDER, LONG)
                .map_err(|error| error.kind)?
                .wait(LONG),
        }
    }
}

fn replaced_connections(node: &Node) -> u64 {
    let closed = node.stats().connections.closed;
    closed.get("duplicate").copied().unwrap_or_default()
}

fn read_until_leaving(node: &Node, app: &App, handle: impl Fn(Message)) {
    while !node.status().leaving {
        if let Ok(message) = app.messages().recv_timeout(POLL_INTERVAL) {
            handle(message);
        }
    }
    app.close();
    app.messages().iter().for_each(handle);
}
