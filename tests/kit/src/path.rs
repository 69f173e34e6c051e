//! The network in front of one UDP port. It forwards datagrams, and can delay, lose, record and
//! forge them.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Above this number of sources, the path forgets those that were silent for [`FORGET_AFTER`]. Each
/// connection is a new source, and needs a socket.
const MANY_SOURCES: usize = 32;
const FORGET_AFTER: Duration = Duration::from_secs(5);

/// The limit of a recording, in datagrams for each direction.
const MAX_RECORDED: usize = 2_048;

/// How soon an idle thread notices that its path was dropped.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// The path to a node's port, the `target`. The node advertises `addr` instead, so that others
/// reach it through here.
pub struct Path {
    pub addr: SocketAddr,
    pub target: SocketAddr,
    forwarder: Arc<Mutex<Forwarder>>,
    thread: Option<JoinHandle<()>>,
}

impl Path {
    pub fn to(target: SocketAddr) -> Self {
        Self::seeded(target, 0)
    }

    /// Creates a path that keeps copies of the first datagrams that it forwards.
    pub fn recording(target: SocketAddr) -> Self {
        let path = Self::to(target);
        path.forwarder.lock().recording = Some(Recording::default());
        path
    }

    /// Creates a path whose losses are drawn from `seed`.
    pub fn seeded(target: SocketAddr, seed: u64) -> Self {
        let forwarder = Forwarder::new(target, seed);
        let addr = forwarder.front.local_addr().unwrap();
        let forwarder = Arc::new(Mutex::new(forwarder));

        let shared = Arc::clone(&forwarder);
        Self {
            addr,
            target,
            forwarder,
            thread: Some(thread::spawn(move || run(&shared))),
        }
    }

    /// Delays all further datagrams by this time.
    pub fn set_delay(&self, delay: Duration) {
        self.forwarder.lock().faults.delay = delay;
    }

    /// From now on, silently drops datagrams with a payload of more than `max` bytes.
    pub fn set_max_bytes(&self, max: usize) {
        self.forwarder.lock().faults.max_bytes = Some(max);
    }

    /// From now on, loses this share of the datagrams in each direction.
    pub fn set_loss(&self, percent: u64) {
        self.forwarder.lock().faults.loss_percent = percent;
    }

    /// Stops or resumes all forwarding. The ports stay open, so the nodes notice only silence.
    pub fn set_cut(&self, is_cut: bool) {
        self.forwarder.lock().faults.is_cut = is_cut;
    }

    /// Gives every source a new port, like a NAT that has restarted. That breaks the connections of
    /// members on this path. The host refuses what the target still sends to the old ports.
    pub fn rebind(&self) {
        self.forwarder.lock().sources.clear();
    }

    /// Like [`rebind`](Self::rebind), but what the target sends to the old ports vanishes without
    /// an ICMP error.
    pub fn rebind_silently(&self) {
        let mut forwarder = self.forwarder.lock();
        let sources = mem::take(&mut forwarder.sources);
        forwarder.retired.extend(sources.into_values());
    }

    /// Sends a forged datagram in both directions, whatever the faults are. The target gets a copy
    /// from each known source, and each source gets one from the target.
    pub fn inject(&self, datagram: &[u8]) {
        let forwarder = self.forwarder.lock();
        for &source in forwarder.sources.keys() {
            forwarder.send(datagram, source, Direction::Inbound);
            forwarder.send(datagram, source, Direction::Outbound);
        }
    }

    /// Like [`inject`](Self::inject), but only to the target.
    pub fn inject_inbound(&self, datagram: &[u8]) {
        let forwarder = self.forwarder.lock();
        for &source in forwarder.sources.keys() {
            forwarder.send(datagram, source, Direction::Inbound);
        }
    }

    /// Returns how many datagrams were dropped because of their size.
    pub fn oversized(&self) -> u64 {
        self.forwarder.lock().oversized
    }

    /// Returns the largest payload that was forwarded since the last call.
    pub fn take_largest(&self) -> usize {
        mem::take(&mut self.forwarder.lock().largest)
    }

    /// Returns the datagrams of both directions. The path must be [`recording`](Self::recording).
    pub fn recorded(&self) -> Vec<Vec<u8>> {
        let Recording { inbound, outbound } = self.copy_recording();
        [inbound, outbound].concat()
    }

    /// Returns the datagrams that went to the target. The path must be
    /// [`recording`](Self::recording).
    pub fn recorded_inbound(&self) -> Vec<Vec<u8>> {
        self.copy_recording().inbound
    }

    fn copy_recording(&self) -> Recording {
        let forwarder = self.forwarder.lock();
        forwarder.recording.clone().expect("the path is recording")
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        self.forwarder.lock().is_stopped = true;
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

/// As the target sees it.
#[derive(Clone, Copy)]
enum Direction {
    Inbound,
    Outbound,
}

#[derive(Default)]
struct Faults {
    delay: Duration,
    max_bytes: Option<usize>,
    loss_percent: u64,
    is_cut: bool,
}

#[derive(Clone, Default)]
struct Recording {
    inbound: Vec<Vec<u8>>,
    outbound: Vec<Vec<u8>>,
}

impl Recording {
    fn add(&mut self, datagram: &[u8], direction: Direction) {
        let datagrams = match direction {
            Direction::Inbound => &mut self.inbound,
            Direction::Outbound => &mut self.outbound,
        };
        if datagrams.len() < MAX_RECORDED {
            datagrams.push(datagram.to_vec());
        }
    }
}

/// A node that sends to the target. It gets a socket of its own, so that the target can tell it
/// from others.
#[derive(Clone)]
struct Source {
    socket: Arc<UdpSocket>,
    heard_at: Instant,
}

impl Source {
    fn connect(target: SocketAddr) -> Self {
        let socket = bind();
        socket.connect(target).unwrap();
        Self {
            socket,
            heard_at: Instant::now(),
        }
    }
}

struct InFlight {
    due: Instant,
    bytes: Vec<u8>,
    /// The sender of an inbound datagram, or the receiver of an outbound one.
    source: SocketAddr,
    direction: Direction,
}

/// What the test and the thread of a path share.
struct Forwarder {
    front: Arc<UdpSocket>,
    target: SocketAddr,
    sources: BTreeMap<SocketAddr, Source>,
    /// Former sources whose ports stay open, although nobody reads them.
    retired: Vec<Source>,
    in_flight: VecDeque<InFlight>,
    faults: Faults,
    rng: Rng,
    oversized: u64,
    largest: usize,
    recording: Option<Recording>,
    is_stopped: bool,
}

impl Forwarder {
    fn new(target: SocketAddr, seed: u64) -> Self {
        Self {
            front: bind(),
            target,
            sources: BTreeMap::new(),
            retired: Vec::new(),
            in_flight: VecDeque::new(),
            faults: Faults::default(),
            rng: Rng::new(seed),
            oversized: 0,
            largest: 0,
            recording: None,
            is_stopped: false,
        }
    }

    fn receive_inbound(&mut self, buffer: &mut [u8]) {
        while let Ok((length, from)) = self.front.recv_from(buffer) {
            self.sources
                .entry(from)
                .or_insert_with(|| Source::connect(self.target))
                .heard_at = Instant::now();
            self.admit(&buffer[..length], from, Direction::Inbound);
        }
    }

    fn receive_outbound(&mut self, to: SocketAddr, buffer: &mut [u8]) {
        while let Some(source) = self.sources.get(&to)
            && let Ok(length) = source.socket.recv(buffer)
        {
            self.admit(&buffer[..length], to, Direction::Outbound);
        }
    }

    /// Applies the faults to a datagram, and queues it if it survives them.
    fn admit(&mut self, bytes: &[u8], source: SocketAddr, direction: Direction) {
        if self.faults.max_bytes.is_some_and(|max| bytes.len() > max) {
            self.oversized += 1;
            return;
        }
        if self.faults.is_cut || self.rng.below(100) < self.faults.loss_percent {
            return;
        }

        self.largest = self.largest.max(bytes.len());
        if let Some(recording) = &mut self.recording {
            recording.add(bytes, direction);
        }
        self.in_flight.push_back(InFlight {
            due: Instant::now() + self.faults.delay,
            bytes: bytes.to_vec(),
            source,
            direction,
        });
    }

    fn send_due(&mut self) {
        let now = Instant::now();
        while self.in_flight.front().is_some_and(|next| next.due <= now) {
            let datagram = self.in_flight.pop_front().unwrap();
            self.send(&datagram.bytes, datagram.source, datagram.direction);
        }
    }

    /// Ignores errors: if the receiver has no room, the datagram is lost.
    fn send(&self, bytes: &[u8], source: SocketAddr, direction: Direction) {
        match direction {
            Direction::Inbound => {
                if let Some(source) = self.sources.get(&source) {
                    let _ = source.socket.send(bytes);
                }
            }
            Direction::Outbound => {
                let _ = self.front.send_to(bytes, source);
            }
        }
    }

    fn forget_silent_sources(&mut self) {
        if self.sources.len() > MANY_SOURCES {
            self.sources
                .retain(|_, source| source.heard_at.elapsed() < FORGET_AFTER);
        }
    }

    fn time_until_due(&self) -> Option<Duration> {
        let next = self.in_flight.front()?;
        Some(next.due.saturating_duration_since(Instant::now()))
    }
}

fn bind() -> Arc<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    Arc::new(socket)
}

fn run(shared: &Mutex<Forwarder>) {
    let mut buffer = vec![0; 65_536];
    loop {
        let readable = wait(shared);
        let mut forwarder = shared.lock();
        if forwarder.is_stopped {
            return;
        }

        forwarder.receive_inbound(&mut buffer);
        for source in readable {
            forwarder.receive_outbound(source, &mut buffer);
        }
        forwarder.send_due();
        forwarder.forget_silent_sources();
    }
}

/// Waits, without the lock, until a datagram arrives or is due. Returns the sources to which the
/// target has sent one.
fn wait(shared: &Mutex<Forwarder>) -> Vec<SocketAddr> {
    let forwarder = shared.lock();
    let front = Arc::clone(&forwarder.front);
    let sources = forwarder.sources.clone();
    let timeout = forwarder.time_until_due().unwrap_or(MAX_WAIT).min(MAX_WAIT);
    drop(forwarder);

    let mut fds: Vec<PollFd<'_>> = sources
        .values()
        .map(|source| PollFd::new(&source.socket, PollFlags::IN))
        .collect();
    fds.push(PollFd::new(&front, PollFlags::IN));
    let _ = poll(&mut fds, Some(&Timespec::try_from(timeout).unwrap()));

    sources
        .keys()
        .zip(&fds)
        .filter(|(_, fd)| !fd.revents().is_empty())
        .map(|(addr, _)| *addr)
        .collect()
}
