//! A thread of a program, which makes random calls and books their results.

use std::{
    io::{self, Write as _},
    sync::Arc,
    time::Duration,
};

use crossbeam_channel::{Receiver, Sender, bounded};
use kit::{
    nodes::id,
    wait::{TIMEOUT, for_a_while},
};
use nodosum::{
    App, Delivery, NodeId, Receipt, RequestError, SendErrorKind, Stream, StreamError,
    unversioned::Rng,
};

use super::{
    NODES,
    books::{Books, HEADER_BYTES, Item, Route},
    receivers::APPS,
};

/// Ten of these fill an inbox.
const LARGE_BYTES: usize = 100_000;

/// Calls to a node that is gone take their whole timeout, so most are short.
const TIMEOUTS_MS: [u64; 8] = [0, 2, 5, 10, 10, 20, 20, 200];

/// Further receipts are dropped, as a program may do.
const MAX_RECEIPTS: usize = 1_024;

pub(super) struct Caller {
    /// The clients of [`APPS`], which all threads of the process share.
    apps: Vec<App>,
    books: Arc<Books>,
    rng: Rng,
    last: Item,
    receipts: Receipts,
}

/// The receipts of a process that nobody has asked yet. Any of its threads may take the next.
#[derive(Clone)]
pub(super) struct Receipts {
    sender: Sender<Pending>,
    receiver: Receiver<Pending>,
}

impl Default for Receipts {
    fn default() -> Self {
        let (sender, receiver) = bounded(MAX_RECEIPTS);
        Self { sender, receiver }
    }
}

struct Pending {
    route: Route,
    item: Item,
    receipt: Receipt,
}

/// What is the same for all kinds of calls.
struct Call {
    name: &'static str,
    app: App,
    to: NodeId,
    item: Item,
    payload: Vec<u8>,
    timeout: Duration,
}

impl Call {
    fn route(&self, to: &NodeId) -> Route {
        Route::Messages(self.name, to.clone())
    }
}

impl Caller {
    pub(super) fn new(
        caller: u64,
        apps: Vec<App>,
        receipts: Receipts,
        books: Arc<Books>,
        seed: u64,
    ) -> Self {
        Self {
            apps,
            books,
            rng: Rng::new(seed),
            last: Item { caller, number: 0 },
            receipts,
        }
    }

    pub(super) fn make_a_call(&mut self) {
        let call = self.draw();
        match self.rng.below(20) {
            0 | 1 => self.send(&call),
            2..=6 => self.send_async(&call),
            7..=9 => self.await_receipts(call.timeout),
            10..=13 => self.send_confirmed(&call),
            14 => {
                let to = NODES.map(id);
                let delivery = call.app.send_many(&to, &call.payload, call.timeout);
                self.book_delivery(&call, delivery);
            }
            15 => {
                let delivery = call.app.broadcast(&call.payload, call.timeout);
                self.book_delivery(&call, delivery);
            }
            16 | 17 => self.request(&call),
            18 => self.upload(&call),
            _ => {
                if let Err(error) = call.app.send_datagram(&call.to, &call.payload) {
                    self.books.refused(Route::Unordered, call.item, &error);
                }
            }
        }
        for_a_while(self.rng.between(Duration::ZERO, Duration::from_micros(500)));
    }

    fn draw(&mut self) -> Call {
        self.last.number += 1;
        let app = self.rng.index(APPS.len());
        let bytes = match self.rng.below(8) {
            0 => LARGE_BYTES,
            _ => HEADER_BYTES,
        };
        Call {
            name: APPS[app],
            app: self.apps[app].clone(),
            to: id(NODES[self.rng.index(NODES.len())]),
            item: self.last,
            payload: self.last.payload(bytes),
            timeout: Duration::from_millis(TIMEOUTS_MS[self.rng.index(TIMEOUTS_MS.len())]),
        }
    }

    fn send(&self, call: &Call) {
        if let Err(error) = call.app.send(&call.to, &call.payload[..], call.timeout) {
            self.books.refused(call.route(&call.to), call.item, &error);
        }
    }

    fn send_async(&self, call: &Call) {
        match call
            .app
            .send_async(&call.to, &call.payload[..], call.timeout)
        {
            Ok(receipt) => self.share(call, &call.to, receipt),
            Err(error) => self.books.refused(call.route(&call.to), call.item, &error),
        }
    }

    fn book_delivery(&self, call: &Call, delivery: Delivery) {
        assert_eq!(delivery.ok.len(), delivery.receipts.len());
        for (to, receipt) in delivery.ok.iter().zip(delivery.receipts) {
            self.share(call, to, receipt);
        }
        for (to, error) in delivery.failed {
            self.books.refused(call.route(&to), call.item, &error);
        }
    }

    fn share(&self, call: &Call, to: &NodeId, receipt: Receipt) {
        let _ = self.receipts.sender.try_send(Pending {
            route: call.route(to),
            item: call.item,
            receipt,
        });
    }

    /// Books the receipts of all threads, until one stays unanswered for `timeout`.
    fn await_receipts(&self, timeout: Duration) {
        for pending in self.receipts.receiver.try_iter() {
            let outcome = pending.receipt.wait(timeout);
            if let Err(SendErrorKind::Timeout(_)) = outcome {
                let _ = self.receipts.sender.try_send(pending);
                return;
            }
            assert_eq!(pending.receipt.wait(Duration::ZERO), outcome);

            let Pending { route, item, .. } = pending;
            match outcome {
                Ok(()) if item.caller == self.last.caller => {
                    self.books.confirmed(route, item, "receipt");
                }
                Ok(()) => self
                    .books
                    .confirmed(route, item, "receipt of another thread"),
                Err(error) if error.may_have_arrived() => {
                    self.books.count("receipt with a broken connection", 1);
                }
                Err(error) => {
                    self.books.count("receipt with a refusal", 1);
                    self.books.refused(route, item, &error);
                }
            }
        }
    }

    fn send_confirmed(&self, call: &Call) {
        let route = call.route(&call.to);
        match call
            .app
            .send_confirmed(&call.to, &call.payload[..], call.timeout)
        {
            Ok(()) => self.books.confirmed(route, call.item, "send_confirmed"),
            Err(error) if error.kind.may_have_arrived() => {}
            Err(error) => self.books.refused(route, call.item, &error),
        }
    }

    fn request(&mut self, call: &Call) {
        let Call {
            app, to, payload, ..
        } = call;
        let (sender, replies) = bounded(1);
        let callback = move |reply: Result<Vec<u8>, RequestError>| sender.send(reply).unwrap();
        let await_callback = |()| replies.recv_timeout(TIMEOUT).unwrap();

        let (name, outcome) = match self.rng.below(5) {
            0 => ("request", app.request(to, payload, call.timeout)),
            1 => {
                let pending = app.request_async(to, payload, call.timeout);
                ("request_async", pending.and_then(|it| it.wait()))
            }
            2 => {
                let sent = app.request_then(to, payload, call.timeout, callback);
                ("request_then", sent.and_then(await_callback))
            }
            3 => {
                let sent = app.try_request_then(to, payload, call.timeout, callback);
                ("try_request_then", sent.and_then(await_callback))
            }
            _ => {
                let mut candidates = NODES.map(id);
                self.rng.shuffle(&mut candidates);
                let outcome = app.request_any(&candidates, payload, call.timeout);
                ("request_any", outcome.map(|(_, reply)| reply))
            }
        };

        match outcome {
            Ok(reply) => {
                assert_eq!(
                    reply,
                    payload[..HEADER_BYTES],
                    "the reply to another request"
                );
                self.books.confirmed(Route::Unordered, call.item, name);
            }
            Err(error) if error.may_have_run() => {}
            Err(error) => self.books.refused(Route::Unordered, call.item, &error),
        }
    }

    fn upload(&self, call: &Call) {
        let Ok(stream) = call.app.open_stream(&call.to, call.timeout) else {
            return;
        };
        let Err(error) = transfer(stream, call) else {
            self.books
                .confirmed(Route::Unordered, call.item, "finish_confirmed");
            return;
        };

        if let Some(StreamError::NoApplication { .. } | StreamError::Overloaded { .. }) =
            StreamError::of(&error)
        {
            self.books.refused(Route::Unordered, call.item, &error);
        }
    }
}

fn transfer(mut stream: Stream, call: &Call) -> io::Result<()> {
    stream.set_write_timeout(Some(call.timeout));
    stream.write_all(&call.payload)?;
    stream.finish_confirmed(call.timeout)
}
