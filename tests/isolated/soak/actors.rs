//! What the programs on each node do. Every call and everything that arrives goes into the ledger.

use std::{
    io::{self, Read as _, Write as _},
    sync::Arc,
    thread::{self, JoinHandle, Scope},
    time::{Duration, Instant},
};

use nodosum::{App, Builder, Events, Node, NodeId, Stream, unversioned::Rng};

use super::ledger::{Accepted, Ledger, ReadEnd, WriteEnd};
use kit::wait::TIMEOUT;

/// The longest time for which a reader or a handler pauses.
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// Each payload begins with its number and its length.
const HEAD_BYTES: usize = 16;

/// Returns the payload with this number. A reader can tell from the head what the rest must be.
fn payload(number: u64, length: usize) -> Vec<u8> {
    let mut bytes = [number.to_be_bytes(), (length as u64).to_be_bytes()].concat();
    // Most bytes are 0, which is also the byte that marks the end of a finished stream.
    bytes.resize(length, 0);
    for at in (HEAD_BYTES..length).step_by(97) {
        bytes[at] = (number as usize + at) as u8;
    }
    bytes
}

fn head_of(bytes: &[u8]) -> (u64, usize) {
    let word = |at: usize| u64::from_be_bytes(bytes[at..at + 8].try_into().unwrap());
    (word(0), word(8) as usize)
}

/// Returns the number of a payload, and whether the payload is undamaged.
fn open(bytes: &[u8]) -> (u64, bool) {
    let (number, length) = head_of(bytes);
    (
        number,
        length == bytes.len() && bytes == payload(number, length),
    )
}

fn draw_length(rng: &mut Rng) -> usize {
    let most = [100, 100, 3_000, 3_000, 60_000, 300_000][rng.index(6)];
    HEAD_BYTES + rng.index(most)
}

/// Returns a timeout. Half of them are so short that many calls give up.
fn draw_timeout(rng: &mut Rng) -> Duration {
    match rng.index(2) {
        0 => rng.between(Duration::ZERO, Duration::from_millis(40)),
        _ => TIMEOUT,
    }
}

/// Pauses for a time that depends on the number of the item. One item in `rarity` causes a long pause.
fn dawdle(number: u64, rarity: u64) {
    let mut rng = Rng::new(number);
    if rng.below(rarity) == 0 {
        thread::sleep(LONGEST_PAUSE);
    } else if rng.below(10) == 0 {
        thread::sleep(rng.between(Duration::ZERO, Duration::from_millis(30)));
    }
}

pub(crate) struct Member {
    pub(crate) node: Node,
    pub(crate) app: App,
    pub(crate) events: Events,
    ledger: Arc<Ledger>,
    acceptor: JoinHandle<()>,
}

impl Member {
    pub(crate) fn start(builder: Builder, ledger: &Arc<Ledger>) -> Self {
        let app = builder.register("soak").unwrap();
        let node = builder.start().unwrap();

        let (book, here) = (Arc::clone(ledger), node.id().clone());
        let on_message = move |message: nodosum::Message| {
            let (number, is_intact) = open(&message.payload);
            book.message_arrived(&message.from, &here, number, is_intact);
            dawdle(number, 400);
        };
        app.on_message(1, on_message).unwrap();

        let book = Arc::clone(ledger);
        let on_request = move |request: &nodosum::Request| {
            let (number, is_intact) = open(&request.payload);
            book.request_ran(number, is_intact);
            dawdle(number, 100);
            Ok(request.payload.clone())
        };
        app.on_request(2, on_request).unwrap();

        let (book, streams) = (Arc::clone(ledger), app.streams().clone());
        let acceptor = thread::spawn(move || {
            for stream in streams {
                let book = Arc::clone(&book);
                thread::spawn(move || read_stream(stream, &book));
            }
        });

        Self {
            events: node.events(),
            node,
            app,
            ledger: Arc::clone(ledger),
            acceptor,
        }
    }

    /// Starts one thread each for messages, requests and streams. They begin new calls until `until`.
    pub(crate) fn begin_round<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        members: &'scope [Self],
        until: Instant,
        rng: &mut Rng,
    ) {
        for act in [Self::send_messages, Self::request, Self::write_stream] {
            let mut rng = Rng::new(rng.u64());
            scope.spawn(move || {
                while Instant::now() < until {
                    let to = members[rng.index(members.len())].node.id();
                    if to != self.node.id() {
                        act(self, to, &mut rng);
                        // Without pauses, no connection would ever be idle enough for an eviction.
                        thread::sleep(rng.between(Duration::ZERO, Duration::from_millis(30)));
                    }
                }
            });
        }
    }

    fn send_messages(&self, to: &NodeId, rng: &mut Rng) {
        let from = self.node.id();
        for _ in 0..=rng.index(8) {
            let number = self.ledger.next_number();
            let bytes = payload(number, draw_length(rng));
            let timeout = draw_timeout(rng);
            let note = |to: &NodeId, accepted| self.ledger.message_sent(from, to, number, accepted);

            match rng.index(20) {
                0 => {
                    let delivery = self.app.broadcast(&bytes, timeout);
                    let listed = delivery.ok.len() + delivery.failed.len();
                    assert_eq!(listed, super::NODES - 1, "{delivery:?}");
                    delivery.ok.iter().for_each(|to| note(to, Accepted::Yes));
                    for (to, error) in &delivery.failed {
                        self.ledger.call_failed(timeout, error);
                        note(to, Accepted::No);
                    }
                }
                1 | 2 => match self.app.send_confirmed(to, bytes, timeout) {
                    Ok(()) => note(to, Accepted::Confirmed),
                    Err(error) => {
                        self.ledger.call_failed(timeout, &error.kind);
                        note(to, Accepted::Perhaps);
                    }
                },
                _ => match self.app.send(to, bytes, timeout) {
                    Ok(()) => note(to, Accepted::Yes),
                    Err(error) => {
                        self.ledger.call_failed(timeout, &error.kind);
                        note(to, Accepted::No);
                    }
                },
            }
        }
    }

    fn request(&self, to: &NodeId, rng: &mut Rng) {
        let number = self.ledger.next_number();
        let bytes = payload(number, draw_length(rng));
        let timeout = draw_timeout(rng);

        let began = Instant::now();
        let outcome = if rng.index(2) == 0 {
            self.app.request(to, &bytes, timeout)
        } else {
            let pending = self.app.request_async(to, &bytes, timeout);
            pending.and_then(nodosum::PendingReply::wait)
        };
        assert!(
            began.elapsed() < timeout + TIMEOUT / 4,
            "it overran its timeout"
        );

        match &outcome {
            Ok(reply) => assert!(*reply == bytes, "the reply to {number} is damaged"),
            Err(error) => self.ledger.call_failed(timeout, error),
        }
        self.ledger.request_ended(number, outcome.map(drop));
    }

    fn write_stream(&self, to: &NodeId, rng: &mut Rng) {
        let mut stream = match self.app.open_stream(to, TIMEOUT) {
            Ok(stream) => stream,
            Err(error) => return self.ledger.call_failed(TIMEOUT, &error),
        };
        stream.set_write_timeout(Some(TIMEOUT));
        let number = self.ledger.next_number();
        let bytes = payload(number, 2 * draw_length(rng));

        let written = stream.write_all(&bytes);
        let end = if written.is_err() || rng.index(2) == 0 {
            // The abort meets the data at any stage: queued, in flight, lost or read.
            thread::sleep(rng.between(Duration::ZERO, Duration::from_millis(8)));
            stream.reset(number);
            WriteEnd::Aborted
        } else {
            stream.finish();
            WriteEnd::Finished
        };
        self.ledger.stream_written(number, end);
    }

    pub(crate) fn shut_down(self) {
        let report = self.node.shutdown(TIMEOUT);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
        self.acceptor.join().unwrap();
    }
}

fn read_stream(mut stream: Stream, ledger: &Ledger) {
    let reading = ledger.begin_reading();
    stream.set_read_timeout(Some(TIMEOUT / 2));

    let mut bytes = vec![0; HEAD_BYTES];
    if let Err(error) = stream.read_exact(&mut bytes) {
        // No writer finishes a stream before its head.
        if !is_abort(&error) {
            ledger.violation(format!("a stream ended before its head: {error}"));
        }
        return;
    }

    let (number, _) = head_of(&bytes);
    dawdle(number, 100);
    let end = if number % 7 == 0 {
        ReadEnd::Dropped
    } else {
        match stream.read_to_end(&mut bytes) {
            Ok(_) if open(&bytes).1 => ReadEnd::Complete,
            Ok(_) => ReadEnd::Wrong(format!("a clean end after {} bytes", bytes.len())),
            Err(error) if is_abort(&error) => ReadEnd::Failed,
            Err(error) => ReadEnd::Wrong(error.to_string()),
        }
    };
    ledger.stream_read(number, end);
    drop(reading);
}

fn is_abort(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset};
    matches!(error.kind(), ConnectionReset | ConnectionAborted)
}
