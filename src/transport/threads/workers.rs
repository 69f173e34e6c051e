//! The worker threads, which serve the connections of a node.
//!
//! A worker sleeps until the socket of a connection has data, or until another thread wakes the
//! worker. The worker then receives and sends for this connection. One round of this work is called
//! a *cycle* ([`serve`](super::serve)).
//!
//! Each connection begins on a thread that serves many connections. When the program of either node
//! first uses the connection, the thread stays with that connection, and a new thread takes over
//! the others. So an unused connection costs no thread, and application code delays no other
//! connection. In a large cluster, most connections are unused. The library's own questions, such
//! as whether a write has arrived, do not count as a use.
//!
//! With [`Builder::workers`](crate::Builder::workers), all connections stay on a fixed number of
//! threads. If a node has dozens of busy peers, this saves context switches. But a worker also runs
//! *inline* handlers, which are functions of applications. While an inline handler runs, all other
//! connections of its worker must wait.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;

use super::serve::AfterCycle;
use crate::{
    sys::{
        threads,
        waker::{PollSet, Woken},
    },
    transport::connection::Connection,
    wire::close::CloseReason,
};

/// The number of threads that unused connections share if `Config::workers` is 0. They mostly do
/// handshakes. With two threads, a slow signature check delays only half of the handshakes.
pub(crate) const IDLE_THREADS: usize = 2;

/// Counts the worker threads that this process has started. The count becomes part of their names.
static STARTED: AtomicUsize = AtomicUsize::new(0);

/// A node's shared worker threads. Each of them serves several connections.
pub(in crate::transport) struct Workers(Vec<Arc<SharedWorker>>);

/// A worker that serves several connections. It has a thread only while it has connections.
pub(in crate::transport) struct SharedWorker {
    /// The poll set of this worker's connections. The key of each entry is the connection's id.
    pub(in crate::transport) set: PollSet,
    served: Mutex<Served>,
    /// True if this worker serves only connections that no program has used.
    is_for_idle: bool,
}

#[derive(Default)]
struct Served {
    connections: BTreeMap<u64, Arc<Connection>>,
    thread: Option<threads::Handle>,
}

impl Workers {
    /// Prepares `threads` shared worker threads, but does not start them. If `threads` is 0, each
    /// connection that applications use gets a thread of its own, and the unused connections share
    /// `IDLE_THREADS` threads.
    pub(in crate::transport) fn new(threads: usize) -> io::Result<Self> {
        let is_for_idle = threads == 0;
        let count = if is_for_idle { IDLE_THREADS } else { threads };

        let mut workers = Vec::new();
        for _ in 0..count {
            workers.push(Arc::new(SharedWorker {
                set: PollSet::new()?,
                served: Mutex::default(),
                is_for_idle,
            }));
        }
        Ok(Self(workers))
    }

    /// Returns the worker that has the fewest connections.
    pub(in crate::transport) fn least_busy(&self) -> &Arc<SharedWorker> {
        self.0
            .iter()
            .min_by_key(|worker| worker.served.lock().connections.len())
            .expect("there is at least one worker")
    }

    /// Hands over the threads. A thread ends by itself soon after it has no connections left.
    pub(in crate::transport) fn take_threads(&self) -> impl Iterator<Item = threads::Handle> {
        self.0
            .iter()
            .filter_map(|it| it.served.lock().thread.take())
    }
}

impl SharedWorker {
    /// Gives a connection to this worker. A worker without connections has no thread, so this
    /// function starts one in that case.
    pub(in crate::transport) fn give(
        self: &Arc<Self>,
        connection: Arc<Connection>,
    ) -> io::Result<()> {
        let mut served = self.served.lock();
        if served.connections.is_empty() {
            served.thread = Some(self.spawn()?);
        }
        // The connection may already have queued commands, so the worker must serve it at once.
        connection.wake();
        served.connections.insert(connection.id.0, connection);
        Ok(())
    }

    fn spawn(self: &Arc<Self>) -> io::Result<threads::Handle> {
        // The modulo keeps the thread's name within the Linux limit of 15 bytes.
        let number = STARTED.fetch_add(1, Relaxed) % 1_000_000;
        let worker = Arc::clone(self);
        if !self.is_for_idle {
            return threads::spawn(&format!("nd-peers-{number}"), move || drop(worker.run()));
        }

        // This thread starts with idle connections, but may later become the worker of one peer.
        // Rust's thread name, which appears in panic messages, cannot change. So it is `nd-peer-N`
        // from the start. `show_as` changes only the kernel's name, which tools such as `top` show.
        threads::spawn(&format!("nd-peer-{number}"), move || {
            threads::show_as(format!("nd-idle-{number}"));
            if let Some((connection, set)) = worker.run() {
                threads::show_as(format!("nd-peer-{number}"));
                run_alone(&connection, &set);
            }
        })
    }

    /// Serves this worker's connections until none is left, and then returns `None`.
    ///
    /// A worker for unused connections (`is_for_idle`) returns early when a program starts to
    /// use one. It returns that connection and a new poll set. The calling thread must then serve
    /// only that connection.
    fn run(self: &Arc<Self>) -> Option<(Arc<Connection>, PollSet)> {
        // The connections that need work, and the events that woke them.
        let mut ready = Vec::<(u64, Woken)>::new();
        loop {
            if let Err(error) = self.set.sleep(|key, woken| ready.push((key, woken))) {
                let connections = std::mem::take(&mut self.served.lock().connections);
                connections.values().for_each(|it| fail(it, &error));
                return None;
            }

            for (key, woken) in ready.drain(..) {
                let Some(connection) = self.served.lock().connections.get(&key).cloned() else {
                    continue;
                };
                if woken.by_waker {
                    connection.waker.clear();
                }
                let mut outcome = connection.serve(woken, self.is_for_idle);
                if outcome == AfterCycle::NeedsThread {
                    if let Ok(set) = self.stay_with(&connection) {
                        return Some((connection, set));
                    }
                    // This thread could not become the dedicated worker of `connection`, for
                    // example because no new thread could start. So it puts `connection` back into
                    // the shared epoll set and serves it here. The other connections must wait
                    // meanwhile.
                    if let Err(error) = connection.move_to(self.set.clone(), key) {
                        fail(&connection, &error);
                    }
                    outcome = connection.serve(Woken::BY_ALL, false);
                }
                if outcome == AfterCycle::Ended {
                    let connections = &mut self.served.lock().connections;
                    connections.remove(&key);
                    if connections.is_empty() {
                        return None;
                    }
                }
            }
        }
    }

    /// Turns this shared worker thread into the dedicated worker of `connection`, and returns its
    /// new poll set. If this thread serves other connections too, starts a new thread for them.
    fn stay_with(self: &Arc<Self>, connection: &Connection) -> io::Result<PollSet> {
        let set = PollSet::new()?;
        connection.move_to(set.clone(), 0)?;
        let mut served = self.served.lock();
        let mut successor = None;
        if served.connections.len() > 1 {
            successor = Some(self.spawn()?);
        }
        *connection.worker.lock() = std::mem::replace(&mut served.thread, successor);
        served.connections.remove(&connection.id.0);
        Ok(set)
    }
}

/// Ends a connection after an error of its worker's poll set. Without the poll set, the worker
/// cannot wait for the connection's events.
fn fail(connection: &Connection, error: &io::Error) {
    connection.end(CloseReason::Io(error.to_string()));
}

/// Runs a worker thread that serves a single connection.
fn run_alone(connection: &Connection, set: &PollSet) {
    // Starts as if every event source had fired, because datagrams and commands may already be
    // waiting.
    let mut woken = Woken::BY_ALL;
    loop {
        match connection.serve(woken, false) {
            AfterCycle::Ended => return,
            AfterCycle::ExpectsRequests => connection.read_requests(),
            AfterCycle::Sleeps | AfterCycle::NeedsThread => {}
        }
        woken = match set.sleep_for(&connection.waker) {
            Ok(woken) => woken,
            Err(error) => return fail(connection, &error),
        };
    }
}
