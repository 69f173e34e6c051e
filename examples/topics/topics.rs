//! Publish and subscribe, with catch-up after a gap. Copy this file unchanged into your program. It
//! needs the crates `nodosum` and `log`. `docs/TOPICS.md` shows how to use it.
//!
//! A publisher numbers its messages, and keeps the latest in a history. A subscription keeps a
//! stream open to each publisher, and opens a new one whenever it breaks. It sends one line, with
//! its cursor and its topics. The publisher then sends its history from that cursor on, and each
//! new message. So catching up needs no code of its own, and depends on no event.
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
//!
//! Two lines can come first, and carry no cursor. `none:0 refused` ends the stream of a
//! subscription for which the publisher has no room. `none:0 age` answers one that has `from now`
//! among its topics. The subscriber replies with the microseconds since it subscribed, and the
//! publisher skips all older messages. So the clocks of the hosts need not agree.

#![allow(dead_code, reason = "a program may only publish, or only subscribe")]

use std::{
    collections::{BTreeSet, VecDeque},
    error::Error,
    hash::{BuildHasher as _, RandomState},
    io::{self, BufRead, BufReader, Read as _, Write as _},
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, EventKind, Events, Node, NodeId, Stream, StreamError,
    crossbeam_channel::{Receiver, Sender, TryRecvError, bounded, select},
};

const APPLICATION: &str = "topics";

/// The subscriptions of all nodes that a publisher serves at once. Each takes a thread.
const MAX_SUBSCRIPTIONS: usize = 250;
/// The rest are there to refuse further subscriptions. `on_stream` gives at most 256.
const THREADS: usize = MAX_SUBSCRIPTIONS + 6;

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
        app.on_stream(THREADS, {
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
            published_at: Instant::now(),
        });
        self.server.changed.notify_all();
        Ok(())
    }

    /// Returns the subscribers that may lack the last messages, because the stop has cut off their
    /// streams. It leaves out those that had no open stream. Call it after `Node::shutdown`.
    pub(crate) fn cut_off(&self) -> Vec<NodeId> {
        let subscribers: BTreeSet<NodeId> = self.server.served().iter().cloned().collect();
        subscribers.into_iter().collect()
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
    /// The publisher has no room for this subscription. It keeps trying, and then catches up.
    Refused,
}

/// How soon a subscriber notices a new publisher, or replaces a broken stream.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Evens out short delays of the program. While the queue is full, no stream is read.
const QUEUE_CAPACITY: usize = 256;
/// A publisher that is gone may only be cut off, so its thread stays and keeps the cursor.
/// A subscription fails beyond this many names, before the process runs out of threads.
const MAX_PUBLISHERS: usize = 1_000;
/// What `MAX_LINE_BYTES` leaves beside the longest cursor.
const MAX_TOPIC_LIST_BYTES: usize = 4_040;

/// Calls `handle` on this thread with the history and the new messages of all publishers, until the
/// node begins to stop. A [`Subscription`] can begin later, and end sooner.
pub(crate) fn subscribe(
    node: &Node,
    topics: &[&str],
    handle: impl FnMut(&NodeId, Delivery),
) -> Result<(), Box<dyn Error>> {
    Subscription::new(node, topics, Start::History)?.run(handle)
}

/// The first message that a subscription gets from each publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// The oldest one in the history.
    History,
    /// The first one after `Subscription::new`, however late the publisher is reached. Those of
    /// about one round trip before that call can come too.
    Now,
}

pub(crate) struct Subscription {
    node: Node,
    app: App,
    topics: String,
    /// `None` if the whole history is wanted.
    since: Option<Instant>,
    has_ended: AtomicBool,
}

impl Subscription {
    /// Fails if no publisher could serve these topics.
    pub(crate) fn new(node: &Node, topics: &[&str], start: Start) -> Result<Self, Box<dyn Error>> {
        Ok(Self {
            node: node.clone(),
            // Unlike a registered application, a client draws no streams from other subscribers.
            app: node.client(APPLICATION)?,
            topics: join_topics(topics)?,
            since: (start == Start::Now).then(Instant::now),
            has_ended: AtomicBool::new(false),
        })
    }

    /// Calls `handle` on this thread with the deliveries of all publishers, until `end` is called
    /// or the node begins to stop.
    pub(crate) fn run(
        &self,
        mut handle: impl FnMut(&NodeId, Delivery),
    ) -> Result<(), Box<dyn Error>> {
        let (sender, deliveries) = bounded(QUEUE_CAPACITY);
        let (_alive, ended) = bounded(0);
        let mut followed = BTreeSet::new();

        // Behind a slow `handle`, the event `Leaving` could be dropped.
        while !self.node.status().leaving {
            for from in self.app.members() {
                if !followed.insert(from.clone()) {
                    continue;
                }
                if followed.len() > MAX_PUBLISHERS {
                    return Err("too many names of publishers".into());
                }
                let follower = Follower {
                    app: self.app.clone(),
                    from,
                    topics: self.topics.clone(),
                    since: self.since,
                    cursor: NO_CURSOR.to_owned(),
                    is_refused: false,
                    deliveries: sender.clone(),
                    ended: ended.clone(),
                };
                thread::Builder::new().spawn(move || follower.run())?;
            }

            let deadline = Instant::now() + RETRY_INTERVAL;
            while Instant::now() < deadline {
                let received = deliveries.recv_deadline(deadline);
                if self.has_ended.load(Ordering::SeqCst) {
                    return Ok(());
                }
                if let Ok((from, delivery)) = received {
                    handle(&from, delivery);
                }
            }
        }
        Ok(())
    }

    /// Lets `run` return. Any thread may call it, also from `handle`. The publishers notice within
    /// a few heartbeats.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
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
/// No topic has a space, so a publisher that does not know this mark just sends its whole history.
const FROM_NOW: &str = "from now";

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
    published_at: Instant,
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
        stream.set_read_timeout(Some(READ_TIMEOUT));
        stream.set_write_timeout(Some(WRITE_TIMEOUT));
        let request = read_line(&mut BufReader::new(&*stream))?.ok_or_else(malformed)?;

        let subscriber = stream.peer().clone();
        if !self.admit(&subscriber) {
            return stream.write_all(format!("{NO_CURSOR} refused\n").as_bytes());
        }
        let outcome = self.send_history(stream, &request);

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

    fn admit(&self, subscriber: &NodeId) -> bool {
        let mut served = self.served();
        if served.len() >= MAX_SUBSCRIPTIONS {
            return false;
        }
        served.push(subscriber.clone());
        true
    }

    fn send_history(&self, stream: &mut Stream, request: &str) -> io::Result<()> {
        let (cursor, topics) = request.split_once(' ').ok_or_else(malformed)?;
        let (id, next) = cursor.split_once(':').ok_or_else(malformed)?;
        let topics: BTreeSet<&str> = topics.split(',').map(str::trim).collect();

        let mut next: u64 = next.parse().map_err(|_| malformed())?;
        if id != self.id && cursor != NO_CURSOR {
            next = 0;
            self.send(stream, next, "restarted")?;
        }
        if topics.contains(FROM_NOW) {
            next = self.first_since_subscription(stream)?;
        }

        let mut heartbeat_at = Instant::now();
        loop {
            if Instant::now() >= heartbeat_at {
                self.send(stream, next, "heartbeat")?;
                heartbeat_at = Instant::now() + HEARTBEAT_INTERVAL;
            }
            match self.wait_for(next, heartbeat_at) {
                Lookup::Found(Message { topic, text, .. }) => {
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

    /// Returns the number of the first message that is not older than the subscription.
    fn first_since_subscription(&self, stream: &mut Stream) -> io::Result<u64> {
        // The subscriber measures after this moment, so a delay can add messages, but lose none.
        let asked_at = Instant::now();
        stream.write_all(format!("{NO_CURSOR} age\n").as_bytes())?;
        let reply = read_line(&mut BufReader::new(&*stream))?.ok_or_else(malformed)?;
        let age = Duration::from_micros(reply.parse().map_err(|_| malformed())?);

        let history = self.history();
        let older = history
            .messages
            .partition_point(|it| asked_at.saturating_duration_since(it.published_at) > age);
        if older == 0 {
            // Evicted messages may be wanted too, so the subscriber must hear of them.
            return Ok(0);
        }
        Ok(history.first + older as u64)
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
    since: Option<Instant>,
    cursor: String,
    /// True from a refusal until a stream is served, so that the program hears of it only once.
    is_refused: bool,
    deliveries: Sender<(NodeId, Delivery)>,
    /// It disconnects when `Subscription::run` returns.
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
        let mut request = format!("{} {}", self.cursor, self.topics);
        if self.since.is_some() && self.cursor == NO_CURSOR {
            request += &format!(",{FROM_NOW}");
        }
        stream.write_all(format!("{request}\n").as_bytes())?;

        let mut reader = BufReader::new(stream);
        while self.is_wanted() {
            let Some(line) = read_line(&mut reader)? else {
                break;
            };
            let (cursor, body) = line.split_once(' ').ok_or_else(malformed)?;
            match body {
                "refused" if self.is_refused => break,
                "refused" => {
                    self.is_refused = true;
                    return self.deliver(Delivery::Refused);
                }
                "age" => {
                    let age = self.since.ok_or_else(malformed)?.elapsed().as_micros();
                    reader.get_mut().write_all(format!("{age}\n").as_bytes())?;
                }
                "heartbeat" => {}
                _ => self.deliver(parse(body).ok_or_else(malformed)?)?,
            }
            self.cursor = cursor.to_owned();
            self.is_refused = false;
        }
        Ok(())
    }

    fn deliver(&self, delivery: Delivery) -> Result<(), Box<dyn Error>> {
        Ok(self.deliveries.send((self.from.clone(), delivery))?)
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
