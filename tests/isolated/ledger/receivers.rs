//! The three applications of each node. Each takes its messages in another way.

use std::{
    collections::BTreeMap,
    io::{self, Read as _},
    sync::Arc,
    time::{Duration, Instant},
};

use kit::{nodes::id, wait::for_a_while};
use nodosum::{App, Node, NodeId, RegisterError, Request, unversioned::Rng};
use parking_lot::Mutex;

use super::{
    NODES,
    books::{Books, HEADER_BYTES, Route},
};

/// A thread reads this application's channel, closes it again and again, and reads the rest.
pub(super) const CHANNEL: &str = "channel";
/// Inline handlers serve this application, which is also closed again and again.
pub(super) const INLINE: &str = "inline";
/// Handler threads serve this application. It stays until its node stops.
pub(super) const HANDLER: &str = "handler";
pub(super) const APPS: [&str; 3] = [CHANNEL, INLINE, HANDLER];

/// Books what one process handles. Each handler holds a reference, so the process can tell when the
/// last one has ended.
pub(super) struct Receiver {
    pub(super) node: NodeId,
    pub(super) books: Arc<Books>,
    /// How many messages and datagrams of each application the program has got hold of.
    pub(super) seen: Mutex<BTreeMap<&'static str, u64>>,
}

impl Receiver {
    pub(super) fn route(&self, app: &'static str) -> Route {
        Route::Messages(app, self.node.clone())
    }

    fn take_message(&self, app: &'static str, payload: &[u8]) {
        self.note_seen(app);
        self.books.handled(self.route(app), payload);
    }

    fn note_seen(&self, app: &'static str) {
        *self.seen.lock().entry(app).or_default() += 1;
    }

    /// Empties the inbox of an application that has ended. Returns the number of its messages.
    pub(super) fn take_leftovers(&self, name: &'static str, app: &App) -> u64 {
        for datagram in app.datagrams() {
            self.note_seen(name);
            self.books.handled(Route::Unordered, &datagram.payload);
        }

        let mut count = 0;
        for message in app.messages() {
            self.note_seen(name);
            self.books.left_in_inbox(self.route(name), &message.payload);
            count += 1;
        }
        count
    }

    fn answer(&self, request: &Request) -> Vec<u8> {
        self.books.handled(Route::Unordered, &request.payload);
        request.payload[..HEADER_BYTES].to_vec()
    }

    fn serve_requests(self: &Arc<Self>, app: &App) -> Result<(), RegisterError> {
        let receiver = Arc::clone(self);
        app.on_request(1, move |request| Ok(receiver.answer(request)))
    }

    fn serve_streams(self: &Arc<Self>, app: &App) -> Result<(), RegisterError> {
        let receiver = Arc::clone(self);
        app.on_stream(2, move |stream| {
            let mut header = [0; HEADER_BYTES];
            stream.read_exact(&mut header)?;
            receiver.books.handled(Route::Unordered, &header);
            io::copy(stream, &mut io::sink())?;
            Ok(())
        })
    }

    /// Registers [`CHANNEL`], reads it for a while, and closes it.
    pub(super) fn read_channel_once(
        self: &Arc<Self>,
        node: &Node,
        rng: &mut Rng,
    ) -> Result<(), RegisterError> {
        let app = node.register(CHANNEL)?;
        // If the node has stopped, the channel must still be read.
        let served = self.serve_requests(&app);

        let until = Instant::now() + lifetime(rng);
        if rng.below(4) == 0 {
            // Without a reader, the inbox fills up, and senders wait for room at the close.
            for_a_while(rng.between(Duration::ZERO, Duration::from_millis(500)));
        }
        while Instant::now() < until
            && let Ok(message) = app.messages().recv_deadline(until)
        {
            self.take_message(CHANNEL, &message.payload);
        }

        app.close();
        for message in app.messages() {
            self.take_message(CHANNEL, &message.payload);
        }
        self.take_leftovers(CHANNEL, &app);
        served
    }

    /// Registers [`INLINE`], lets its handlers run for a while, and closes it.
    pub(super) fn serve_inline_once(
        self: &Arc<Self>,
        node: &Node,
        rng: &mut Rng,
    ) -> Result<(), RegisterError> {
        let forward = node.client(CHANNEL)?;
        let next = id(NODES[rng.index(NODES.len())]);
        let app = node.register(INLINE)?;

        let receiver = Arc::clone(self);
        let messages = app.on_inline_message(move |message| {
            receiver.take_message(INLINE, &message.payload);
            // This can take the refusal that a caller's message has caused, even on that caller's
            // own thread.
            let _ = forward.send(&next, [], Duration::ZERO);
        });
        let receiver = Arc::clone(self);
        let requests = app.on_inline_request(move |it| Ok(receiver.answer(it)));
        let streams = self.serve_streams(&app);

        for_a_while(lifetime(rng));
        app.close();

        // Its messages have come before the handler was set, and it gets only later ones.
        self.take_leftovers(INLINE, &app);
        messages.and(requests).and(streams)
    }

    /// Gives the application [`HANDLER`] its handlers.
    pub(super) fn serve_on_threads(self: &Arc<Self>, app: &App) -> Result<(), RegisterError> {
        let receiver = Arc::clone(self);
        app.on_message(1, move |message| {
            receiver.take_message(HANDLER, &message.payload);
            // A stop or a crash then finds a backlog.
            for_a_while(Duration::from_micros(500));
        })?;
        self.serve_requests(app)?;
        self.serve_streams(app)
    }
}

/// Returns how long an application stays registered. Short times make many closes, and long ones
/// let batches succeed.
fn lifetime(rng: &mut Rng) -> Duration {
    let longest = [2, 2, 2, 20, 200][rng.index(5)];
    rng.between(Duration::ZERO, Duration::from_millis(longest))
}
