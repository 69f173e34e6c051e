//! Publish and subscribe, with catch-up after a gap. `docs/TOPICS.md` shows how to run it.
//!
//! Each line of the input, such as `news hello`, publishes a text to a topic. The node subscribes
//! to the topics in the environment variable `TOPICS`, such as `news,sport`.
//!
//! A publisher numbers its messages, and keeps the latest in a history. A subscriber keeps a stream
//! open to each publisher, and opens a new one whenever it breaks. It sends one line, with its
//! cursor and its topics. The publisher then sends its history from that cursor on, and each new
//! message. So catching up needs no code of its own, and depends on no event.
//!
//! A cursor is `BOOT:NEXT`, the publisher's boot id and the number of its next message. Each line
//! from the publisher begins with the cursor at which to resume after that line:
//!
//! ```text
//! CURSOR message TOPIC TEXT
//! CURSOR missed COUNT
//! CURSOR restarted
//! CURSOR heartbeat
//! ```

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "it talks to a person, and has its own threads and timers"
)]

use std::{
    collections::{BTreeSet, VecDeque},
    env,
    error::Error,
    io::{self, BufRead, BufReader, Read as _, Write as _},
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, Identity, Node, NodeId, Secret, Stream,
    crossbeam_channel::{Sender, bounded, select, tick},
};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

/// Each takes a thread. Further subscribers time out, log a warning and try again.
const MAX_SUBSCRIBERS: usize = 64;
/// More than three times `READ_TIMEOUT`, so that the stop outlasts a silent stream.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

static IS_STOPPING: AtomicBool = AtomicBool::new(false);

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    thread::spawn(move || {
        signals.forever().next();
        IS_STOPPING.store(true, Relaxed);
    });
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: topics NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    let node = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args)
        .start()?;
    let app = node.register("topics")?;
    let publisher = Arc::new(Publisher::new(&node));
    let server = Arc::clone(&publisher);
    app.on_stream(MAX_SUBSCRIBERS, move |stream| server.serve(stream))?;
    println!("{} at {}", node.id(), node.quic_addr());

    let writer = Arc::clone(&publisher);
    thread::spawn(move || publish_input(&writer));
    let topics = env::var("TOPICS").unwrap_or_default();
    let outcome = subscribe(&app, &topics, print_delivery);

    IS_STOPPING.store(true, Relaxed);
    publisher.close();
    let report = node.shutdown(SHUTDOWN_TIMEOUT);
    if !report.unfinished.is_empty() || !report.threads_stuck.is_empty() {
        return Err(format!("the stop has given up work: {report:?}").into());
    }
    outcome
}

fn publish_input(publisher: &Publisher) {
    for line in io::stdin().lines() {
        let line = match line {
            Ok(line) => line,
            Err(error) => return log::error!("no more input is published: {error}"),
        };
        let (topic, text) = line.split_once(' ').unwrap_or((&line, ""));
        if let Err(error) = publisher.publish(topic, text) {
            log::error!("not published: {error}");
        }
    }
}

fn print_delivery(from: &NodeId, delivery: Delivery) {
    match delivery {
        Delivery::Message { topic, text } => println!("{from} {topic}: {text}"),
        Delivery::Missed { at_most } => println!("{from} gap of up to {at_most} messages"),
        Delivery::Restarted => println!("{from} restarted, messages may be missing"),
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

struct Publisher {
    boot: String,
    history: Mutex<History>,
    changed: Condvar,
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

impl Publisher {
    fn new(node: &Node) -> Self {
        Self {
            // `Display` would show only a part of the id.
            boot: format!("{:x}", u128::from_be_bytes(node.boot_id().0)),
            history: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Adds a message to the history. It never waits for a subscriber.
    fn publish(&self, topic: &str, text: &str) -> Result<(), &'static str> {
        if topic.is_empty() || topic.contains([' ', ',', '\n']) || text.contains('\n') {
            return Err("a topic must be one word without commas, and a text one line");
        }
        if topic.len() + text.len() > MAX_MESSAGE_BYTES {
            return Err("the message is too long");
        }

        let mut history = self.history();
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
        self.changed.notify_all();
        Ok(())
    }

    /// Lets each stream end after the last message. A stop would wait in vain for endless streams.
    fn close(&self) {
        self.history().is_closed = true;
        self.changed.notify_all();
    }

    fn serve(&self, stream: &mut Stream) -> io::Result<()> {
        stream.set_read_timeout(Some(READ_TIMEOUT));
        stream.set_write_timeout(Some(WRITE_TIMEOUT));
        let request = read_line(&mut BufReader::new(&*stream))?.ok_or_else(malformed)?;
        let (cursor, topics) = request.split_once(' ').ok_or_else(malformed)?;
        let (boot, next) = cursor.split_once(':').ok_or_else(malformed)?;
        let topics: BTreeSet<&str> = topics.split(',').map(str::trim).collect();

        let mut next: u64 = next.parse().map_err(|_| malformed())?;
        if boot != self.boot && cursor != NO_CURSOR {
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
                Lookup::Closed => return Ok(()),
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
        stream.write_all(format!("{}:{next} {body}\n", self.boot).as_bytes())
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("nothing panics under the lock")
    }
}

/// How soon a subscriber notices a new publisher, or replaces a broken stream.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Evens out short delays of the program. While the queue is full, no stream is read.
const QUEUE_CAPACITY: usize = 256;
/// A publisher that is gone may only be cut off, so its thread stays and keeps the cursor.
/// `subscribe` fails beyond this many names, before the process runs out of threads.
const MAX_PUBLISHERS: usize = 1_000;

enum Delivery {
    Message { topic: String, text: String },
    // The count includes the messages of other topics.
    Missed { at_most: u64 },
    Restarted,
}

/// Calls `handle` on this thread until the program stops. Commas separate the `topics`.
fn subscribe(
    app: &App,
    topics: &str,
    mut handle: impl FnMut(&NodeId, Delivery),
) -> Result<(), Box<dyn Error>> {
    let (sender, deliveries) = bounded(QUEUE_CAPACITY);
    let ticks = tick(RETRY_INTERVAL);
    let mut followed = BTreeSet::new();

    while !IS_STOPPING.load(Relaxed) {
        select! {
            recv(deliveries) -> received => {
                let (from, delivery) = received?;
                handle(&from, delivery);
            }
            recv(ticks) -> _ => for from in app.members() {
                if topics.is_empty() || !followed.insert(from.clone()) {
                    continue;
                }
                if followed.len() > MAX_PUBLISHERS {
                    return Err("too many names of publishers".into());
                }
                let follower = Follower {
                    app: app.clone(),
                    from,
                    topics: topics.to_owned(),
                    cursor: NO_CURSOR.to_owned(),
                    deliveries: sender.clone(),
                };
                thread::Builder::new().spawn(move || follower.run())?;
            },
        }
    }
    Ok(())
}

/// Follows one publisher, also across its restarts.
struct Follower {
    app: App,
    from: NodeId,
    topics: String,
    cursor: String,
    deliveries: Sender<(NodeId, Delivery)>,
}

impl Follower {
    fn run(mut self) {
        while !IS_STOPPING.load(Relaxed) {
            // The list leaves out members that lack the application, are stopping or are cut off.
            if self.app.members().contains(&self.from)
                && let Err(error) = self.read_stream()
                && !IS_STOPPING.load(Relaxed)
            {
                log::warn!("the stream from {} has failed: {error}", self.from);
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    fn read_stream(&mut self) -> Result<(), Box<dyn Error>> {
        let mut stream = self.app.open_stream(&self.from, READ_TIMEOUT)?;
        stream.set_read_timeout(Some(READ_TIMEOUT));
        stream.set_write_timeout(Some(WRITE_TIMEOUT));
        stream.write_all(format!("{} {}\n", self.cursor, self.topics).as_bytes())?;

        let mut reader = BufReader::new(stream);
        while !IS_STOPPING.load(Relaxed)
            && let Some(line) = read_line(&mut reader)?
        {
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
