//! Core NATS with a queue group, through a broker with its default limits.
//!
//! The server is the only member of the group, and its handler threads share one queue. That is the
//! best case for NATS: with a member for each thread, the broker would choose one at random, even
//! if another is idle.
//!
//! The server reads like the Go client does. It queues all that arrives, and drops what exceeds the
//! pending limits. The caller does not learn of that. A request carries no deadline, so it also
//! runs after its caller has given up.
//!
//! Each thread has a connection of its own, so no thread that publishes waits for one that reads.

use std::{
    path::Path,
    process,
    sync::{
        Arc, Mutex,
        mpsc::{self, Receiver, Sender, SyncSender, TrySendError},
    },
    thread,
    time::Duration,
};

use super::{
    generator::{Caller, Completion, Status, complete},
    plan::{Handler, Job},
    service,
};
use crate::{
    Result,
    loopback::HANDLER_THREADS,
    nats::{self, Connection, SUBJECT},
};

const QUEUE_GROUP: &str = "workers";

/// The subject of the replies.
const INBOX: &str = "inbox";

/// The subject of the connections that only publish. Nobody sends to it.
const UNUSED: &str = "unused";

// `DefaultSubPendingMsgsLimit` and `DefaultSubPendingBytesLimit` of nats.go.
const MAX_PENDING_MESSAGES: usize = 500_000;
const MAX_PENDING_BYTES: usize = 64 << 20;

pub(super) fn settings() -> String {
    format!(
        "{} with default limits and mutual TLS; the handler threads share one member of a queue group, which queues \
         up to {MAX_PENDING_MESSAGES} requests or {} MiB like the Go client; requests carry no deadline",
        nats::version().unwrap_or_default(),
        MAX_PENDING_BYTES >> 20
    )
}

struct Request {
    reply_to: String,
    payload: Vec<u8>,
}

pub(super) fn start_server(job: &Job) -> Result<()> {
    let capacity = MAX_PENDING_MESSAGES.min(MAX_PENDING_BYTES / job.requests.payload_bytes);
    let (sender, receiver) = mpsc::sync_channel(capacity);
    let pending = Arc::new(Mutex::new(receiver));

    for _ in 0..HANDLER_THREADS {
        let connection = Connection::open(&job.dir, UNUSED, None)?;
        let pending = Arc::clone(&pending);
        let handler = job.handler;
        spawn(move || answer_requests(connection, &pending, handler));
    }

    let connection = Connection::open(&job.dir, &format!("{SUBJECT} {QUEUE_GROUP}"), None)?;
    spawn(move || read_requests(connection, &sender));
    Ok(())
}

fn read_requests(mut connection: Connection, pending: &SyncSender<Request>) -> Result<()> {
    loop {
        let reply_to = connection.receive()?.ok_or("a message is not a request")?;
        let payload = std::mem::take(&mut connection.payload);
        match pending.try_send(Request { reply_to, payload }) {
            // The client counts a dropped request as a timeout.
            Ok(()) | Err(TrySendError::Full(_)) => {}
            Err(TrySendError::Disconnected(_)) => return Err("no handler is left".into()),
        }
    }
}

fn answer_requests(
    mut connection: Connection,
    pending: &Mutex<Receiver<Request>>,
    handler: Handler,
) -> Result<()> {
    loop {
        let request = pending.lock().expect("receiving does not panic").recv()?;
        let reply = service::handle(handler, &request.payload)?;
        connection.publish(&request.reply_to, &reply)?;
        connection.flush()?;
    }
}

pub(super) fn connect(dir: &Path, completions: Sender<Completion>) -> Result<Box<dyn Caller>> {
    let replies = Connection::open(dir, INBOX, None)?;
    spawn(move || read_replies(replies, &completions));
    Ok(Box::new(Client {
        connection: Connection::open(dir, UNUSED, None)?,
        route: format!("{SUBJECT} {INBOX}"),
    }))
}

fn read_replies(mut connection: Connection, completions: &Sender<Completion>) -> Result<()> {
    loop {
        connection.receive()?;
        let number = service::number_of(&connection.payload)?;
        complete(completions, number, Status::Answered);
    }
}

struct Client {
    connection: Connection,
    route: String,
}

impl Caller for Client {
    fn send(&mut self, _number: usize, payload: &[u8], _timeout: Duration) -> Result<()> {
        self.connection.publish(&self.route, payload)?;
        Ok(self.connection.flush()?)
    }
}

/// Starts a thread whose error makes the process exit. Otherwise, a closed connection would pass
/// for overload.
fn spawn(work: impl FnOnce() -> Result<()> + Send + 'static) {
    thread::spawn(move || {
        if let Err(error) = work() {
            eprintln!("a connection to NATS failed: {error}");
            process::exit(1);
        }
    });
}
