//! Simulates a bad network in front of one node. It forwards UDP datagrams, delays them, loses some, and can silently
//! drop large ones.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Above this number of sources, the path forgets those that were silent for [`FORGET_AFTER`]. Each connection is a new
/// source, and needs a socket.
const MANY_SOURCES: usize = 32;
const FORGET_AFTER: Duration = Duration::from_secs(5);

/// The simulated network path to one node, the target. Other nodes reach the target through the address `addr`.
pub struct Path {
    pub addr: SocketAddr,
    rules: Arc<Rules>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Rules {
    delay_us: AtomicU64,
    max_bytes: AtomicUsize,
    loss_percent: AtomicU64,
    is_cut: AtomicBool,
    must_rebind: AtomicBool,
    lost: AtomicU64,
    largest: AtomicUsize,
    is_over: AtomicBool,
}

/// A node that sends to the target. It gets a socket of its own, so that the target can tell it from others.
struct Source {
    socket: UdpSocket,
    heard_at: Instant,
}

struct Held {
    due: Instant,
    bytes: Vec<u8>,
    /// If the datagram goes to the target, this source has sent it. Otherwise, this source will receive it.
    source: SocketAddr,
    is_to_target: bool,
}

/// The state of the thread that forwards the datagrams.
struct Forwarder {
    rules: Arc<Rules>,
    front: UdpSocket,
    target: SocketAddr,
    sources: BTreeMap<SocketAddr, Source>,
    held: VecDeque<Held>,
    rng: Rng,
}

impl Path {
    pub fn to(target: SocketAddr) -> Self {
        Self::seeded(target, 0)
    }

    /// Creates a path whose losses are drawn from `seed`.
    pub fn seeded(target: SocketAddr, seed: u64) -> Self {
        let front = UdpSocket::bind("127.0.0.1:0").unwrap();
        front.set_nonblocking(true).unwrap();
        let addr = front.local_addr().unwrap();
        let rules = Arc::new(Rules {
            max_bytes: AtomicUsize::new(usize::MAX),
            ..Rules::default()
        });

        let forwarder = Forwarder {
            rules: Arc::clone(&rules),
            front,
            target,
            sources: BTreeMap::new(),
            held: VecDeque::new(),
            rng: Rng::new(seed),
        };
        let thread = Some(std::thread::spawn(move || forwarder.run()));
        Self {
            addr,
            rules,
            thread,
        }
    }

    /// Delays all further datagrams by this time.
    pub fn set_delay(&self, delay: Duration) {
        let delay = delay.as_micros().try_into().unwrap();
        self.rules.delay_us.store(delay, SeqCst);
    }

    /// From now on, silently drops datagrams with a payload of more than `max` bytes.
    pub fn set_max_bytes(&self, max: usize) {
        self.rules.max_bytes.store(max, SeqCst);
    }

    /// From now on, loses this share of the datagrams in each direction.
    pub fn set_loss(&self, percent: u64) {
        self.rules.loss_percent.store(percent, SeqCst);
    }

    /// Stops or resumes all forwarding.
    pub fn set_cut(&self, is_cut: bool) {
        self.rules.is_cut.store(is_cut, SeqCst);
    }

    /// Gives every source a new port, like a NAT that has restarted. That breaks all connections on this path.
    pub fn rebind(&self) {
        self.rules.must_rebind.store(true, SeqCst);
    }

    /// Returns how many datagrams were dropped because of their size.
    pub fn lost(&self) -> u64 {
        self.rules.lost.load(SeqCst)
    }

    /// Returns the largest payload that was forwarded since the last call.
    pub fn take_largest(&self) -> usize {
        self.rules.largest.swap(0, SeqCst)
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        self.rules.is_over.store(true, SeqCst);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Forwarder {
    fn run(mut self) {
        let mut buffer = vec![0; 65_536];
        while !self.rules.is_over.load(SeqCst) {
            let readable = self.wait();
            self.receive(&readable, &mut buffer);
            self.forward();

            if self.rules.must_rebind.swap(false, SeqCst) {
                self.sources.clear();
            }
            if self.sources.len() > MANY_SOURCES {
                let now = Instant::now();
                self.sources
                    .retain(|_, it| now < it.heard_at + FORGET_AFTER);
            }
        }
    }

    /// Waits until a datagram arrives or is due. Returns the sources for which the target has sent something.
    fn wait(&self) -> Vec<SocketAddr> {
        let sockets = self.sources.values().map(|source| &source.socket);
        let sockets = sockets.chain([&self.front]);
        let mut fds: Vec<_> = sockets.map(|it| PollFd::new(it, PollFlags::IN)).collect();

        let mut wait = Duration::from_millis(50);
        if let Some(first) = self.held.front() {
            wait = wait.min(first.due.saturating_duration_since(Instant::now()));
        }
        let _ = poll(&mut fds, Some(&Timespec::try_from(wait).unwrap()));

        let sources = self.sources.keys().zip(&fds);
        let readable = sources.filter(|(_, fd)| !fd.revents().is_empty());
        readable.map(|(addr, _)| *addr).collect()
    }

    fn receive(&mut self, readable: &[SocketAddr], buffer: &mut [u8]) {
        while let Ok((length, from)) = self.front.recv_from(buffer) {
            let source = self.sources.entry(from).or_insert_with(|| {
                let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
                socket.connect(self.target).unwrap();
                socket.set_nonblocking(true).unwrap();
                let heard_at = Instant::now();
                Source { socket, heard_at }
            });
            source.heard_at = Instant::now();
            self.hold(&buffer[..length], from, true);
        }

        for source in readable {
            while let Ok(length) = self.sources[source].socket.recv(buffer) {
                self.hold(&buffer[..length], *source, false);
            }
        }
    }

    fn hold(&mut self, bytes: &[u8], source: SocketAddr, is_to_target: bool) {
        let rules = &self.rules;
        if bytes.len() > rules.max_bytes.load(SeqCst) {
            rules.lost.fetch_add(1, SeqCst);
            return;
        }
        if rules.is_cut.load(SeqCst) || self.rng.below(100) < rules.loss_percent.load(SeqCst) {
            return;
        }

        rules.largest.fetch_max(bytes.len(), SeqCst);
        let delay = Duration::from_micros(rules.delay_us.load(SeqCst));
        self.held.push_back(Held {
            due: Instant::now() + delay,
            bytes: bytes.to_vec(),
            source,
            is_to_target,
        });
    }

    fn forward(&mut self) {
        let now = Instant::now();
        while self.held.front().is_some_and(|first| first.due <= now) {
            let datagram = self.held.pop_front().unwrap();
            // Ignores errors: if the receiver has no room, the datagram is lost.
            if !datagram.is_to_target {
                let _ = self.front.send_to(&datagram.bytes, datagram.source);
            } else if let Some(source) = self.sources.get(&datagram.source) {
                let _ = source.socket.send(&datagram.bytes);
            }
        }
    }
}
