//! One life of a node, from its start to its stop or crash, with the threads of its program.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use kit::{
    path::Path,
    ports::free_addr,
    processes::Site,
    wait::{eventually, for_a_while},
};
use nodosum::{
    App, Identity, Node, Profile, RegisterError,
    unversioned::{Rng, transport::Config},
};
use parking_lot::Mutex;

use super::{
    GUEST, MAX_CONNECTIONS,
    books::{Allowance, Books},
    callers::{Caller, Receipts},
    receivers::{APPS, HANDLER, Receiver},
};

const CALLERS: usize = 4;

/// Short enough for a cut to break connections.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// What stays when a node restarts.
pub(super) struct Host {
    identity: PathBuf,
    is_guest: bool,
    pub(super) path: Path,
}

impl Host {
    pub(super) fn new(site: &Site, name: &str, seed: u64) -> Self {
        site.certify(name);
        Self {
            identity: site.path(name),
            is_guest: name == GUEST,
            path: Path::seeded(free_addr(), seed),
        }
    }

    fn start_node(&self, hosts: &[Self], rng: &mut Rng) -> Node {
        let config = Config {
            idle_timeout: IDLE_TIMEOUT,
            ping_interval: IDLE_TIMEOUT / 4,
            // A connection is replaced after 2 MiB.
            max_packets: 1 << 15,
            // Some nodes have a thread for each connection, and others share one.
            workers: rng.index(2),
            ..Config::default()
        };
        let builder = Node::builder(Identity::from_dir(&self.identity).unwrap())
            .profile(Profile::Lan)
            .transport(config)
            .max_connections(MAX_CONNECTIONS)
            .bind(self.path.target)
            .advertise(self.path.addr)
            .seeds(Self::seeds(hosts));
        if self.is_guest {
            return builder.guest().start().unwrap();
        }
        builder.start().unwrap()
    }

    pub(super) fn seeds(hosts: &[Self]) -> Vec<String> {
        let members = hosts.iter().filter(|host| !host.is_guest);
        members.map(|host| host.path.addr.to_string()).collect()
    }
}

pub(super) struct Process {
    node: Node,
    receiver: Arc<Receiver>,
    has_ended: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    /// Returns the application [`HANDLER`], unless the node has stopped before it was registered.
    late_starter: JoinHandle<Option<App>>,
}

impl Process {
    pub(super) fn start(host: &Host, hosts: &[Host], books: &Arc<Books>, rng: &mut Rng) -> Self {
        let node = host.start_node(hosts, rng);
        let receiver = Arc::new(Receiver {
            node: node.id().clone(),
            books: Arc::clone(books),
            seen: Mutex::default(),
        });
        let mut process = Self {
            late_starter: register_late(&node, &receiver, rng),
            node,
            receiver,
            has_ended: Arc::default(),
            threads: Vec::new(),
        };

        process.repeat(Receiver::read_channel_once, rng.u64());
        process.repeat(Receiver::serve_inline_once, rng.u64());
        let apps = APPS.map(|name| process.node.client(name).unwrap());
        let receipts = Receipts::default();
        for _ in 0..CALLERS {
            process.add_caller(apps.to_vec(), receipts.clone(), rng.u64());
        }
        process
    }

    /// Starts a thread that calls `serve` until the node has stopped, with pauses in which the
    /// application is missing.
    fn repeat(
        &mut self,
        serve: fn(&Arc<Receiver>, &Node, &mut Rng) -> Result<(), RegisterError>,
        seed: u64,
    ) {
        let node = self.node.clone();
        let receiver = Arc::clone(&self.receiver);
        self.threads.push(thread::spawn(move || {
            let mut rng = Rng::new(seed);
            loop {
                match serve(&receiver, &node, &mut rng) {
                    Ok(()) => for_a_while(rng.between(Duration::ZERO, Duration::from_millis(10))),
                    Err(error) => return assert_eq!(error, RegisterError::Stopped),
                }
            }
        }));
    }

    fn add_caller(&mut self, apps: Vec<App>, receipts: Receipts, seed: u64) {
        let books = Arc::clone(&self.receiver.books);
        let id = books.new_caller();

        let mut caller = Caller::new(id, apps, receipts, books, seed);
        let has_ended = Arc::clone(&self.has_ended);
        self.threads.push(thread::spawn(move || {
            while !has_ended.load(Relaxed) {
                caller.make_a_call();
            }
        }));
    }

    /// Stops the node while its callers go on. The timeout may be too short for its work.
    pub(super) fn stop(self, rng: &mut Rng) {
        let timeout = rng.between(Duration::ZERO, Duration::from_secs(3));
        let report = self.node.shutdown(timeout);
        self.end(report.unfinished.unhandled_messages);
    }

    pub(super) fn crash(self) {
        self.node.abort();
        self.end(u64::MAX);
    }

    /// Waits for the program's threads, and books what is left in the inboxes. That may be at most
    /// `unhandled` messages.
    fn end(self, unhandled: u64) {
        self.has_ended.store(true, Relaxed);
        for thread in self.threads {
            thread.join().unwrap();
        }
        let app = self.late_starter.join().unwrap();
        eventually("all handlers have ended", || {
            Arc::strong_count(&self.receiver) == 1
        });

        let books = &self.receiver.books;
        let left = app.map_or(0, |app| self.receiver.take_leftovers(HANDLER, &app));
        assert!(
            left <= unhandled,
            "{left} messages are left, and the report counts {unhandled}"
        );

        let stats = self.node.stats();
        let mut counted = unhandled - left;
        for app in APPS {
            let seen = self
                .receiver
                .seen
                .lock()
                .get(app)
                .copied()
                .unwrap_or_default();
            let messages = counted.min(stats.apps[app].received - seen);
            counted -= messages;
            let route = self.receiver.route(app);
            books.allow(Allowance { route, messages });
        }

        let closed = stats.connections.closed;
        for (what, reason) in [("evicted", "evicted"), ("replaced", "duplicate")] {
            books.count(what, closed.get(reason).copied().unwrap_or_default());
        }
    }
}

/// Registers [`HANDLER`] some time after the start, so that peers find it missing.
fn register_late(node: &Node, receiver: &Arc<Receiver>, rng: &mut Rng) -> JoinHandle<Option<App>> {
    let node = node.clone();
    let receiver = Arc::clone(receiver);
    let delay = rng.between(Duration::ZERO, Duration::from_millis(300));
    thread::spawn(move || {
        for_a_while(delay);
        let app = node.register(HANDLER).ok()?;
        if let Err(error) = receiver.serve_on_threads(&app) {
            assert_eq!(error, RegisterError::Stopped);
        }
        Some(app)
    })
}
