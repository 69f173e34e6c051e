//! What the programs on each node do. Every call and everything that arrives goes into the books.

use std::{
    io::{self, Read as _, Write as _},
    sync::Arc,
    thread::{self, JoinHandle, Scope},
    time::{Duration, Instant},
};

use nodosum::{
    App, Builder, Events, Message, Node, NodeId, Request, SendErrorKind, Stream, unversioned::Rng,
};
use parking_lot::RwLock;

use super::books::{Books, Flow, ReadEnd, WriteEnd};
use kit::{ledger::Sent, wait::TIMEOUT};

/// The longest time for which a reader or a handler pauses.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// The applications of each node. The last one is used only for floods, while its readers stall.
const APPS: [&str; 3] = ["orders", "stock", "backup"];

/// A call of a flood that finds no room for this long has filled every queue on its way.
const FULL_AFTER: Duration = Duration::from_millis(500);

/// A flood ends after this many calls of each kind even if no queue is full, because broken
/// connections can empty them.
const MAX_FLOOD: usize = 3_000;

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

/// Returns the number at the head of a payload.
fn number_of(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes[..8].try_into().unwrap())
}

/// Returns whether the bytes are the whole payload that their head announces.
fn is_intact(bytes: &[u8]) -> bool {
    bytes.len() >= HEAD_BYTES && bytes == payload(number_of(bytes), bytes.len())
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

/// Pauses for a time that depends on the number of the item. One item in `rarity` causes a long
/// pause.
fn dawdle(number: u64, rarity: u64) {
    let mut rng = Rng::new(number);
    if rng.below(rarity) == 0 {
        thread::sleep(LONGEST_PAUSE);
    } else if rng.below(10) == 0 {
        thread::sleep(rng.between(Duration::ZERO, Duration::from_millis(30)));
    }
}

pub(super) struct Member {
    pub(super) node: Node,
    pub(super) programs: Vec<Program>,
    pub(super) events: Events,
}

/// One application of a member.
pub(super) struct Program {
    pub(super) app: App,
    here: NodeId,
    books: Arc<Books>,
    /// While somebody holds this for writing, the application takes neither messages nor streams.
    stall: Arc<RwLock<()>>,
    acceptor: JoinHandle<()>,
}

impl Member {
    pub(super) fn start(builder: Builder, books: &Arc<Books>) -> Self {
        let apps = APPS.map(|name| builder.register(name).unwrap());
        let node = builder.start().unwrap();
        Self {
            programs: apps.map(|app| Program::start(app, node.id(), books)).into(),
            events: node.events(),
            node,
        }
    }

    /// Stalls the readers of one application of `to`, and sends to it until every queue is full.
    /// The readers go on at `until`, or then.
    pub(super) fn flood(&self, to: &Self, until: Instant) {
        let last = APPS.len() - 1;
        let _stall = to.programs[last].stall.write();
        let program = &self.programs[last];
        let to = to.node.id();

        thread::scope(|scope| {
            scope.spawn(|| program.flood_with_messages(to));
            program.flood_with_streams(to);
        });
        thread::sleep(until.saturating_duration_since(Instant::now()));
    }

    /// Starts one thread each for messages, requests and streams. They begin new calls until
    /// `until`.
    pub(super) fn begin_round<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        members: &'scope [Self],
        until: Instant,
        rng: &mut Rng,
    ) {
        for act in [
            Program::send_messages,
            Program::request,
            Program::write_stream,
        ] {
            let mut rng = Rng::new(rng.u64());
            scope.spawn(move || {
                while Instant::now() < until {
                    let to = members[rng.index(members.len())].node.id();
                    if to != self.node.id() {
                        act(&self.programs[rng.index(APPS.len() - 1)], to, &mut rng);
                        // Without pauses, no connection would ever be idle enough for an eviction.
                        thread::sleep(rng.between(Duration::ZERO, Duration::from_millis(30)));
                    }
                }
            });
        }
    }

    pub(super) fn shut_down(self) {
        let report = self.node.shutdown(TIMEOUT);
        assert!(report.threads_stuck.is_empty(), "{report:?}");
        for program in self.programs {
            program.acceptor.join().unwrap();
        }
    }
}

impl Program {
    fn start(app: App, here: &NodeId, books: &Arc<Books>) -> Self {
        let stall = Arc::new(RwLock::new(()));

        let message_books = Arc::clone(books);
        let message_stall = Arc::clone(&stall);
        let name = app.name().to_owned();
        let to = here.clone();
        app.on_message(1, move |message| {
            drop(message_stall.read());
            let flow = Flow::new(&message.from, &to, &name);
            handle_message(&message, flow, &message_books);
        })
        .unwrap();

        let request_books = Arc::clone(books);
        app.on_request(2, move |request| {
            Ok(handle_request(request, &request_books))
        })
        .unwrap();

        let stream_books = Arc::clone(books);
        let stream_stall = Arc::clone(&stall);
        let streams = app.streams().clone();
        let acceptor = thread::spawn(move || {
            for stream in streams {
                let reading = stream_books.begin_reading();
                drop(stream_stall.read());
                let books = Arc::clone(&stream_books);
                thread::spawn(move || {
                    read_stream(stream, &books);
                    drop(reading);
                });
            }
        });

        Self {
            app,
            here: here.clone(),
            books: Arc::clone(books),
            stall,
            acceptor,
        }
    }

    fn flow_to(&self, to: &NodeId) -> Flow {
        Flow::new(&self.here, to, self.app.name())
    }

    fn flood_with_messages(&self, to: &NodeId) {
        for _ in 0..MAX_FLOOD {
            let number = self.books.next_number();
            let sent = self.send(to, number, payload(number, 20_000), FULL_AFTER);
            if let Err(SendErrorKind::Timeout(_)) = sent {
                return self
                    .books
                    .queue_was_full(|totals| &mut totals.full_of_messages);
            }
        }
    }

    fn flood_with_streams(&self, to: &NodeId) {
        for _ in 0..MAX_FLOOD {
            let mut stream = match self.app.open_stream(to, FULL_AFTER) {
                Ok(stream) => stream,
                Err(SendErrorKind::TooManyStreams { .. }) => {
                    return self
                        .books
                        .queue_was_full(|totals| &mut totals.full_of_streams);
                }
                Err(_) => continue,
            };

            let number = self.books.next_number();
            let end = match stream.write_all(&payload(number, 100)) {
                Ok(()) => WriteEnd::Finished,
                Err(_) => WriteEnd::Failed,
            };
            self.books.stream_written(self.flow_to(to), number, end);
        }
    }

    fn send_messages(&self, to: &NodeId, rng: &mut Rng) {
        for _ in 0..=rng.index(8) {
            let number = self.books.next_number();
            let bytes = payload(number, draw_length(rng));
            let timeout = draw_timeout(rng);

            match rng.index(20) {
                0 => self.broadcast(number, &bytes, timeout),
                1 | 2 => self.send_confirmed(to, number, bytes, timeout),
                _ => drop(self.send(to, number, bytes, timeout)),
            }
        }
    }

    fn broadcast(&self, number: u64, bytes: &[u8], timeout: Duration) {
        let delivery = self.app.broadcast(bytes, timeout);
        let listed = delivery.ok.len() + delivery.failed.len();
        assert_eq!(listed, super::NODES - 1, "{delivery:?}");

        for to in &delivery.ok {
            self.books
                .message_sent(self.flow_to(to), number, Sent::Accepted);
        }
        for (to, error) in &delivery.failed {
            self.books.call_failed(timeout, error);
            self.books
                .message_sent(self.flow_to(to), number, Sent::Refused);
        }
    }

    fn send_confirmed(&self, to: &NodeId, number: u64, bytes: Vec<u8>, timeout: Duration) {
        let sent = match self.app.send_confirmed(to, bytes, timeout) {
            Ok(()) => Sent::Acknowledged,
            Err(error) => {
                self.books.call_failed(timeout, &error.kind);
                Sent::Unknown
            }
        };
        self.books.message_sent(self.flow_to(to), number, sent);
    }

    fn send(
        &self,
        to: &NodeId,
        number: u64,
        bytes: Vec<u8>,
        timeout: Duration,
    ) -> Result<(), SendErrorKind> {
        let outcome = self
            .app
            .send(to, bytes, timeout)
            .map_err(|error| error.kind);
        let sent = match &outcome {
            Ok(()) => Sent::Accepted,
            Err(error) => {
                self.books.call_failed(timeout, error);
                Sent::Refused
            }
        };
        self.books.message_sent(self.flow_to(to), number, sent);
        outcome
    }

    fn request(&self, to: &NodeId, rng: &mut Rng) {
        let number = self.books.next_number();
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
            Err(error) => self.books.call_failed(timeout, error),
        }
        self.books.request_ended(number, outcome.map(drop));
    }

    fn write_stream(&self, to: &NodeId, rng: &mut Rng) {
        let mut stream = match self.app.open_stream(to, TIMEOUT) {
            Ok(stream) => stream,
            Err(error) => return self.books.call_failed(TIMEOUT, &error),
        };
        stream.set_write_timeout(Some(TIMEOUT));
        let number = self.books.next_number();
        let bytes = payload(number, 2 * draw_length(rng));

        let written = stream.write_all(&bytes);
        let end = if written.is_err() || rng.index(2) == 0 {
            // The abort meets the data at any stage: queued, in flight, lost or read.
            thread::sleep(rng.between(Duration::ZERO, Duration::from_millis(8)));
            stream.reset(number);
            WriteEnd::Aborted
        } else if rng.index(2) == 0 {
            stream.finish();
            WriteEnd::Finished
        } else {
            match stream.finish_confirmed(draw_timeout(rng)) {
                Ok(()) => WriteEnd::Confirmed,
                Err(error) if error.kind() == io::ErrorKind::TimedOut => WriteEnd::Finished,
                Err(_) => WriteEnd::Failed,
            }
        };
        self.books.stream_written(self.flow_to(to), number, end);
    }
}

fn handle_message(message: &Message, flow: Flow, books: &Books) {
    let number = number_of(&message.payload);
    if !is_intact(&message.payload) {
        books.violation(format!("{flow:?}: message {number} is damaged"));
    }

    books.message_arrived(flow, number);
    dawdle(number, 400);
}

fn handle_request(request: &Request, books: &Books) -> Vec<u8> {
    let number = number_of(&request.payload);
    if !is_intact(&request.payload) {
        books.violation(format!("request {number} is damaged"));
    }

    books.request_ran(number);
    dawdle(number, 100);
    request.payload.clone()
}

fn read_stream(mut stream: Stream, books: &Books) {
    stream.set_read_timeout(Some(TIMEOUT / 2));

    let mut bytes = vec![0; HEAD_BYTES];
    if let Err(error) = stream.read_exact(&mut bytes) {
        // No writer finishes a stream before its head.
        if !is_abort(&error) {
            books.violation(format!("a stream ended before its head: {error}"));
        }
        return;
    }

    let number = number_of(&bytes);
    dawdle(number, 100);
    let end = if number.is_multiple_of(7) {
        ReadEnd::Dropped {
            has_all: is_intact(&bytes),
        }
    } else {
        match stream.read_to_end(&mut bytes) {
            Ok(_) if is_intact(&bytes) => ReadEnd::Complete,
            Ok(_) => ReadEnd::Wrong(format!("a clean end after {} bytes", bytes.len())),
            Err(error) if is_abort(&error) => ReadEnd::Failed,
            Err(error) => ReadEnd::Wrong(error.to_string()),
        }
    };
    books.stream_read(number, end);
}

fn is_abort(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset};
    matches!(error.kind(), ConnectionReset | ConnectionAborted)
}
