//! The worker threads, which serve the connections of a node.
//!
//! A worker sleeps until the socket of a connection has data, or until another thread wakes the
//! worker. The worker then receives and sends for this connection. One round of this work is called
//! a *turn* ([`drive`](super::drive)).
//!
//! Each connection begins on a thread that serves many connections. When an application of either node first uses the
//! connection, the connection moves to a thread of its own. So an unused connection costs no thread, and application
//! code delays no other connection. In a large cluster, most connections are unused. `Connection::serve` in `drive.rs`
//! decides when a connection moves.
//!
//! With [`Builder::workers`](crate::Builder::workers), all connections stay on a fixed number of threads. If a node has
//! dozens of busy peers, this saves context switches. But a worker also runs *inline* handlers, which are functions of
//! applications. While an inline handler runs, all other connections of its worker must wait.

#![expect(clippy::disallowed_methods, reason = "sleeps begin by the real clock")]

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::connection::Connection;
use crate::{
    sys::{
        threads,
        waker::{PollSet, Woken},
    },
    wire::close::CloseReason,
};

/// When a node ends, it waits at most this long for the worker threads that serve several connections.
const END_PATIENCE: Duration = Duration::from_millis(250);

/// The number of threads for connections that have no thread of their own. These threads mostly do handshakes. With two
/// threads, a slow signature check delays only half of the handshakes.
pub(crate) const IDLE_THREADS: usize = 2;

/// A node's shared worker threads. Each of them serves several connections.
pub(super) struct Workers {
    members: Vec<Member>,
}

struct Member {
    shared: Arc<Shared>,
    thread: Option<threads::Handle>,
}

/// The connections of one worker thread. The thread runs while `connections` is not empty.
struct Shared {
    set: PollSet,
    connections: Mutex<BTreeMap<u64, Arc<Connection>>>,
    /// True if a connection moves to a thread of its own when applications use it.
    is_for_idle: bool,
}

impl Workers {
    /// Prepares `threads` shared worker threads, but does not start them. If `threads` is 0, each connection that
    /// applications use gets a thread of its own, and the unused connections share `IDLE_THREADS` threads.
    pub(super) fn new(threads: usize) -> io::Result<Self> {
        let is_for_idle = threads == 0;
        let member = |_| {
            let shared = Arc::new(Shared {
                set: PollSet::new()?,
                connections: Mutex::default(),
                is_for_idle,
            });
            let thread = None;
            Ok(Member { shared, thread })
        };
        let threads = if is_for_idle { IDLE_THREADS } else { threads };
        let members = (0..threads).map(member).collect::<io::Result<_>>()?;
        Ok(Self { members })
    }

    /// Returns the index of the worker thread that has the fewest connections.
    pub(super) fn place(&self) -> usize {
        let load = |place: &usize| self.members[*place].shared.connections.lock().len();
        (0..self.members.len()).min_by_key(load).unwrap_or_default()
    }

    /// Returns the poll set of the worker thread at index `place`. The keys in the set are the ids of connections.
    pub(super) fn set(&self, place: usize) -> PollSet {
        self.members[place].shared.set.clone()
    }

    /// Gives a connection to the worker thread at index `place`. Starts the thread if it has no other connection.
    pub(super) fn give(&mut self, place: usize, connection: Arc<Connection>) -> io::Result<()> {
        let member = &mut self.members[place];
        let mut connections = member.shared.connections.lock();
        if connections.is_empty() {
            let body = Arc::clone(&member.shared);
            let kind = if body.is_for_idle { "idle" } else { "peers" };
            let name = format!("nd-{kind}-{}", place % 100_000);
            member.thread = Some(threads::spawn(&name, move || body.run())?);
        }
        // The connection may already have queued commands, so the worker must serve it at once.
        connection.wake();
        connections.insert(connection.id.0, connection);
        Ok(())
    }

    /// Waits at most [`END_PATIENCE`] for the threads to end. Returns the names of the threads that still run. A thread
    /// ends by itself soon after it has no connections left.
    pub(super) fn end(&mut self) -> Vec<String> {
        let deadline = Instant::now() + END_PATIENCE;
        let threads = self.members.iter_mut().filter_map(|it| it.thread.take());
        threads
            .filter_map(|thread| threads::join_by(thread, deadline))
            .collect()
    }
}

impl Shared {
    fn run(&self) {
        // The connections that need work, and the events that woke them.
        let mut ready = Vec::<(u64, Woken)>::new();
        loop {
            if let Err(error) = self.set.sleep(|key, woken| ready.push((key, woken))) {
                let connections = std::mem::take(&mut *self.connections.lock());
                return connections.values().for_each(|it| fail(it, &error));
            }
            for (key, woken) in ready.drain(..) {
                let connection = self.connections.lock().get(&key).cloned();
                let Some(connection) = connection else {
                    continue;
                };
                if woken.by_waker {
                    connection.waker.clear();
                }
                if self.keeps(&connection, woken) {
                    continue;
                }
                let mut connections = self.connections.lock();
                connections.remove(&key);
                // This thread ends when it has no connections left. `Workers::give` starts a new thread for the next
                // connection.
                if connections.is_empty() {
                    return;
                }
            }
        }
    }

    /// Serves a connection. Returns `false` if the connection has ended or now has a thread of its own.
    fn keeps(&self, connection: &Arc<Connection>, woken: Woken) -> bool {
        match connection.serve(woken, self.is_for_idle) {
            None => false,
            Some(true) if self.is_for_idle => match start_alone(connection) {
                Ok(()) => false,
                // The new thread could not be started. So this shared thread keeps the connection and runs its
                // application code.
                Err(_) => {
                    let back = connection.move_to(self.set.clone(), connection.id.0);
                    let _ = back.inspect_err(|error| fail(connection, error));
                    connection.serve(Woken::BY_ALL, false).is_some()
                }
            },
            Some(_) => true,
        }
    }
}

/// Ends a connection after an error of its worker's poll set. Without the poll set, the worker cannot wait for the
/// connection's events.
fn fail(connection: &Connection, error: &io::Error) {
    connection.end(CloseReason::Io(error.to_string()));
}

/// Moves a connection to a new worker thread, which serves only this connection.
fn start_alone(connection: &Arc<Connection>) -> io::Result<()> {
    let set = PollSet::new()?;
    connection.move_to(set.clone(), 0)?;
    // A thread's name can have 15 bytes: 8 for the prefix and 7 for the number. Only the last seven
    // digits of a longer number fit.
    let name = format!("nd-peer-{}", connection.id.0 % 10_000_000);
    let body = Arc::clone(connection);
    // The new thread may end the connection at once, and the reactor then takes the thread's handle from `worker` to
    // join it. Locking `worker` before the spawn makes the reactor wait until the handle is stored.
    let mut worker = connection.worker.lock();
    *worker = Some(threads::spawn(&name, move || run_alone(&body, &set))?);
    Ok(())
}

/// Runs a worker thread that serves a single connection.
fn run_alone(connection: &Connection, set: &PollSet) {
    // The connection may already have data and commands, so check both.
    let mut woken = Woken::BY_ALL;
    while let Some(is_asked) = connection.serve(woken, false) {
        if is_asked {
            connection.attend();
        }
        woken = match set.sleep_for(&connection.waker) {
            Ok(woken) => woken,
            Err(error) => return fail(connection, &error),
        };
    }
}
