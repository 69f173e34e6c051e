//! Publish and subscribe, with catch-up after a gap. Copy this file unchanged into your program. It
//! needs the crates `nodosum` and `log`. `docs/TOPICS.md` shows how to use it.
//!
//! A publisher numbers its messages, and keeps the latest in a history. A subscriber keeps a stream
//! open to each publisher, and opens a new one whenever it breaks. It sends one line, with its
//! cursor and its topics. The publisher then sends its history from that cursor on, and each new
//! message. So catching up needs no code of its own, and depends on no event.
//!
//! A cursor is `ID:NEXT`, the publisher's random id and the number of its next message. Each line
//! from the publisher begins with the cursor at which to resume after that line:
//!
//! ```text
//! CURSOR message TOPIC TEXT
//! CURSOR missed COUNT
//! CURSOR restarted
//! CURSOR heartbeat
//! ```

#![allow(dead_code, reason = "a program may only publish, or only subscribe")]

use std::{
    collections::{BTreeSet, VecDeque},
    error::Error,
    hash::{BuildHasher as _, RandomState},
    io::{self, BufRead, BufReader, Read as _, Write as _},
    sync::{Arc, Condvar, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, EventKind, Events, Node, NodeId, Stream, StreamError,
    crossbeam_channel::{Receiver, Sender, TryRecvError, bounded, select, tick},
};

const APPLICATION: &str = "topics";

/// Each takes a thread. Further subscribers time out, log a warning and try again.
const MAX_SUBSCRIBERS: usize = 64;

/// Serves the messages of this node to its subscribers. Keep it until after `Node::shutdown`.
pub(crate) struct Publisher {
    server: Arc<Server>,
    _app: App,
    /// Dropping it closes the history.
    _alive: Sender<()>,
}

impl Publisher {
    /// Registers the application. A node can have one publisher at a time.
    pub(crate) fn start(node: &Node) -> Result<Self, Box<dyn Error>> {
        let server = Arc::new(Server {
            // The node's boot id would be the same for a second publisher, which counts from 0.
            id: format!("{:x}", RandomState::new().hash_one(node.boot_id().0)),
            history: Mutex::default(),
            changed: Condvar::new(),
            served: Mutex::default(),
        });
        let events = node.events();
        let app = node.register(APPLICATION)?;

        let (alive, dropped) = bounded(0);
        thread::Builder::new().spawn({
            let server = Arc::clone(&server);
            move || {
                await_stop(&events, &dropped);
                server.close();
            }
        })?;
        app.on_stream(MAX_SUBSCRIBERS, {
            let server = Arc::clone(&server);
            move |stream| server.serve(stream)
        })?;

        Ok(Self {
            server,
            _app: app,
            _alive: alive,
        })
    }

    /// Adds a message to the history. It never waits for a subscriber.
    pub(crate) fn publish(&self, topic: &str, text: &str) -> Result<(), &'static str> {
        if !is_topic(topic) || text.contains('\n') {
            return Err("a topic must be one word without commas, and a text one line");
        }
        if topic.len() + text.len() > MAX_MESSAGE_BYTES {
            return Err("the message is too long");
        }

        let mut history = self.server.history();
        if history.is_closed {
            return Err("the node is stopping");
        }
        if history.messages.len() == HISTORY_CAPACITY {
            history.messages.pop_front();
            history.first += 1;
        }
        history.messages.push_back(Message {
            topic: topic.to_owned(),
            text: text.to_owned(),
        });
        self.server.changed.notify_all();
        Ok(())
    }

    /// Returns the subscribers that may lack the last messages, because the stop has cut off their
    /// streams. It leaves out those that had no open stream. Call it after `Node::shutdown`.
    pub(crate) fn cut_off(&self) -> Vec<NodeId> {
        self.server.served().clone()
    }
}

/// What a subscriber gets from a publisher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Delivery {
    Message {
        topic: String,
        text: String,
    },
    /// The history no longer reaches back. The count includes the messages of other topics.
    Missed {
        at_most: u64,
    },
    /// The publisher has restarted since this subscriber last reached it.
    Restarted,
}

/// How soon a subscriber notices a new publisher, or replaces a broken stream.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Evens out short delays of the program. While the queue is full, no stream is read.
const QUEUE_CAPACITY: usize = 256;
/// A publisher that is gone may only be cut off, so its thread stays and keeps the cursor.
/// `subscribe` fails beyond this many names, before the process runs out of threads.
const MAX_PUBLISHERS: usize = 1_000;
/// What `MAX_LINE_BYTES` leaves beside the longest cursor.
const MAX_TOPIC_LIST_BYTES: usize = 4_040;

/// Calls `handle` on this thread with the deliveries of all publishers, until the node begins to
/// stop. It fails at once if no publisher could serve these topics.
pub(crate) fn subscribe(
    node: &Node,
    topics: &[&str],
    mut handle: impl FnMut(&NodeId, Delivery),
) -> Result<(), Box<dyn Error>> {
    let topics = join_topics(topics)?;
    // Unlike a registered application, a client draws no streams from other subscribers.
    let app = node.client(APPLICATION)?;
    let (sender, deliveries) = bounded(QUEUE_CAPACITY);
    let (_alive, ended) = bounded(0);
    let ticks = tick(RETRY_INTERVAL);
    let mut followed = BTreeSet::new();

    loop {
        select! {
            recv(deliveries) -> received => {
                let (from, delivery) = received?;
                handle(&from, delivery);
                continue;
            }
            recv(ticks) -> _ => {}
        }
        // Behind a slow `handle`, the event `Leaving` could be dropped.
        if node.status().leaving {
            return Ok(());
        }

        for from in app.members() {
            if !followed.insert(from.clone()) {
                continue;
            }
            if followed.len() > MAX_PUBLISHERS {
                return Err("too many names of publishers".into());
            }
            let follower = Follower {
                app: app.clone(),
                from,
                topics: topics.clone(),
                cursor: NO_CURSOR.to_owned(),
                deliveries: sender.clone(),
                ended: ended.clone(),
            };
            thread::Builder::new().spawn(move || follower.run())?;
        }
    }
}

fn join_topics(topics: &[&str]) -> Result<String, String> {
    if topics.is_empty() {
        return Err("a subscriber needs a topic".to_owned());
    }
    if let Some(topic) = topics.iter().find(|topic| !is_topic(topic)) {
        return Err(format!(
            "a topic must be one word without commas, but one is {topic:?}"
        ));
    }

    let list = topics.join(",");
    if list.len() > MAX_TOPIC_LIST_BYTES {
        return Err(format!(
            "the list of topics has {} bytes, but at most {MAX_TOPIC_LIST_BYTES} fit",
            list.len()
        ));
    }
    Ok(list)
}

fn is_topic(name: &str) -> bool {
    !name.is_empty() && !name.contains([' ', ',', '\n'])
}

/// Returns when the node begins to stop, or the publisher is dropped.
fn await_stop(events: &Events, dropped: &Receiver<()>) {
    loop {
        select! {
            recv(events.receiver()) -> event => match event {
                Ok(event) if event.kind != EventKind::Leaving => {}
                _ => return,
            },
            recv(dropped) -> _ => return,
        }
    }
}

/// With `MAX_MESSAGE_BYTES`, this keeps the history at about 10 MB. The oldest message is evicted.
const HISTORY_CAPACITY: usize = 10_000;
const MAX_MESSAGE_BYTES: usize = 1_024;
/// Lets both ends notice a broken stream, and moves the cursor past messages of other topics.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Several heartbeats, so that a late one breaks no stream.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Frees the thread of a subscriber that has stopped reading. It can resume on a new stream.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The cursor of a subscriber that has had no line from this publisher.
const NO_CURSOR: &str = "none:0";

/// The part of a publisher that its threads share.
struct Server {
    id: String,
    history: Mutex<History>,
    changed: Condvar,
    /// The subscriber of each open stream, and of each that has broken during the stop.
    served: Mutex<Vec<NodeId>>,
}

#[derive(Default)]
struct History {
    /// The number of the oldest message in `messages`.
    first: u64,
    messages: VecDeque<Message>,
    is_closed: bool,
}

#[derive(Clone)]
struct Message {
    topic: String,
    text: String,
}

/// What the history has under a number.
enum Lookup {
    Found(Message),
    Evicted { first: u64 },
    NotYet,
    Closed,
}

impl Server {
    /// Lets each stream end after the last message. A stop would wait in vain for endless streams.
    fn close(&self) {
        self.history().is_closed = true;
        self.changed.notify_all();
    }

    fn serve(&self, stream: &mut Stream) -> io::Result<()> {
        let subscriber = stream.peer().clone();
        self.served().push(subscriber.clone());
        let outcome = self.send_history(stream);

        // Before the stop, the subscriber can resume. `NotRead` means that it has hung up itself.
        match &outcome {
            Err(error)
                if self.history().is_closed
                    && !matches!(StreamError::of(error), Some(StreamError::NotRead)) =>
            {
                log::warn!("{subscriber} may lack the last messages: {error}");
            }
            _ => {
                let mut served = self.served();
                let index = served.iter().position(|it| *it == subscriber);
                served.swap_remove(index.expect("it was added above"));
            }
        }
        outcome
    }

    fn send_history(&self, stream: &mut Stream) -> io::Result<()> {
        stream.set_read_timeout(Some(READ_TIMEOUT));
        stream.set_write_timeout(Some(WRITE_TIMEOUT));
        let request = read_line(&mut BufReader::new(&*stream))?.ok_or_else(malformed)?;
        let (cursor, topics) = request.split_once(' ').ok_or_else(malformed)?;
        let (id, next) = cursor.split_once(':').ok_or_else(malformed)?;
        let topics: BTreeSet<&str> = topics.split(',').map(str::trim).collect();

        let mut next: u64 = next.parse().map_err(|_| malformed())?;
        if id != self.id && cursor != NO_CURSOR {
            next = 0;
            self.send(stream, next, "restarted")?;
        }

        let mut heartbeat_at = Instant::now();
        loop {
            if Instant::now() >= heartbeat_at {
                self.send(stream, next, "heartbeat")?;
                heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
            }
            match self.wait_for(next, heartbeat_at) {
                Lookup::Found(Message { topic, text }) => {
                    next += 1;
                    if topics.contains(topic.as_str()) {
                        self.send(stream, next, &format!("message {topic} {text}"))?;
                    }
                }
                Lookup::Evicted { first } => {
                    self.send(stream, first, &format!("missed {}", first - next))?;
                    next = first;
                }
                Lookup::NotYet => {}
                // It has broken before the stop, and no heartbeat has shown that yet.
                Lookup::Closed if stream.flush().is_err() => return Ok(()),
                // A write only fills buffers, which the subscriber may never read.
                Lookup::Closed => return stream.finish_confirmed(WRITE_TIMEOUT),
            }
        }
    }

    fn wait_for(&self, number: u64, deadline: Instant) -> Lookup {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let (history, _) = self
            .changed
            .wait_timeout_while(self.history(), timeout, |history| {
                number >= history.first + history.messages.len() as u64 && !history.is_closed
            })
            .expect("nothing panics under the lock");

        let first = history.first;
        if number < first {
            return Lookup::Evicted { first };
        }
        match history.messages.get((number - first) as usize) {
            Some(message) => Lookup::Found(message.clone()),
            None if history.is_closed => Lookup::Closed,
            None => Lookup::NotYet,
        }
    }

    fn send(&self, stream: &mut Stream, next: u64, body: &str) -> io::Result<()> {
        stream.write_all(format!("{}:{next} {body}\n", self.id).as_bytes())
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("nothing panics under the lock")
    }

    fn served(&self) -> MutexGuard<'_, Vec<NodeId>> {
        self.served.lock().expect("nothing panics under the lock")
    }
}

/// Follows one publisher, also across its restarts.
struct Follower {
    app: App,
    from: NodeId,
    topics: String,
    cursor: String,
    deliveries: Sender<(NodeId, Delivery)>,
    /// It disconnects when `subscribe` returns.
    ended: Receiver<()>,
}

impl Follower {
    fn run(mut self) {
        while self.is_wanted() {
            // The list leaves out members that lack the application, are stopping or are cut off.
            if self.app.members().contains(&self.from) {
                match self.read_stream() {
                    Err(error) if self.is_wanted() => {
                        log::warn!("the stream from {} has failed: {error}", self.from);
                    }
                    _ => {}
                }
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    fn is_wanted(&self) -> bool {
        self.ended.try_recv() == Err(TryRecvError::Empty)
    }

    fn read_stream(&mut self) -> Result<(), Box<dyn Error>> {
        let mut stream = self.app.open_stream(&self.from, READ_TIMEOUT)?;
        stream.set_read_timeout(Some(READ_TIMEOUT));
        stream.set_write_timeout(Some(WRITE_TIMEOUT));
        stream.write_all(format!("{} {}\n", self.cursor, self.topics).as_bytes())?;

        let mut reader = BufReader::new(stream);
        while self.is_wanted() {
            let Some(line) = read_line(&mut reader)? else {
                break;
            };
            let (cursor, body) = line.split_once(' ').ok_or_else(malformed)?;
            if body != "heartbeat" {
                let delivery = parse(body).ok_or_else(malformed)?;
                self.deliveries.send((self.from.clone(), delivery))?;
            }
            self.cursor = cursor.to_owned();
        }
        Ok(())
    }
}

fn parse(body: &str) -> Option<Delivery> {
    let mut words = body.splitn(3, ' ');
    match words.next()? {
        "message" => Some(Delivery::Message {
            topic: words.next()?.to_owned(),
            text: words.next()?.to_owned(),
        }),
        "missed" => Some(Delivery::Missed {
            at_most: words.next()?.parse().ok()?,
        }),
        "restarted" => Some(Delivery::Restarted),
        _ => None,
    }
}

/// Enough for a message with its cursor, or for a list of topics.
const MAX_LINE_BYTES: u64 = 4 * MAX_MESSAGE_BYTES as u64;

/// Returns `None` at the end of the stream. Unlike `lines`, it never returns a part of a line.
fn read_line(reader: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut line = String::new();
    reader.take(MAX_LINE_BYTES).read_line(&mut line)?;
    match line.pop() {
        None => Ok(None),
        Some('\n') => Ok(Some(line)),
        Some(_) => Err(malformed()),
    }
}

fn malformed() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "a line is malformed or too long",
    )
}
