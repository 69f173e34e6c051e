//! The network between the simulated hosts. Each host has a virtual network card (a TUN device), and one thread carries
//! the packets between them.
//!
//! The thread also causes the faults, such as lost or late packets. The system's packet filter could do this too, but
//! it has two disadvantages. It sees whole batches of datagrams (GSO), so a loss of 5 % would not mean 5 % of the
//! datagrams. It also needs kernel modules for delays, wrong order, duplicates and damage.
//!
//! Each pair of hosts has a [`Condition`] for each direction.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    fmt, io,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;
use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{getpriority_process, setpriority_process},
};
use tappers::Tun;

/// The maximum number of datagrams on their way. With a delay of 100 ms this allows a gigabit per second. Further
/// datagrams are dropped and counted.
const MAX_UNDER_WAY: usize = 10_000;

/// The number of datagrams from one host before the next host has its turn.
const TURN: usize = 64;

/// The switch has a higher priority than the hosts, by this number of `nice` levels. Each level gives a quarter more
/// CPU time, so 17 levels give more than forty times as much.
const STEPS_AHEAD: i32 = 17;

/// The maximum time that a packet waits because of [`Condition::bytes_per_second`]. If it would have to wait longer,
/// the switch drops it.
const QUEUE: Duration = Duration::from_millis(200);

/// The faults on the way from one host to another. By default, there are none.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Condition {
    /// Drops everything.
    pub cut: bool,
    /// Drops all datagrams from or to this UDP port.
    pub blocked_port: Option<u16>,
    /// Silently drops IP packets that are larger than this.
    pub max_bytes: Option<usize>,
    pub loss_percent: u64,
    pub duplicate_percent: u64,
    /// The percentage of datagrams that arrive 20 ms later, so that others overtake them.
    pub reorder_percent: u64,
    /// The percentage of datagrams in which one byte of the payload is changed. No checksum reveals this.
    pub corrupt_percent: u64,
    pub delay: Duration,
    /// The maximum random delay in addition to `delay`.
    pub jitter: Duration,
    /// The speed of the connection. Packets wait if it is busy, and are dropped if they wait too long.
    pub bytes_per_second: Option<u64>,
}

/// Counts what the switch has done with packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub passed: u64,
    pub dropped: u64,
    pub delayed: u64,
    pub reordered: u64,
    pub duplicated: u64,
    pub corrupted: u64,
    /// The number of messages with which hosts reported a closed port. The switch forwards these messages.
    pub refused: u64,
}

impl Tally {
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            passed: self.passed - earlier.passed,
            dropped: self.dropped - earlier.dropped,
            delayed: self.delayed - earlier.delayed,
            reordered: self.reordered - earlier.reordered,
            duplicated: self.duplicated - earlier.duplicated,
            corrupted: self.corrupted - earlier.corrupted,
            refused: self.refused - earlier.refused,
        }
    }

    /// Returns whether all packets arrived unchanged and in time.
    pub fn is_clean(&self) -> bool {
        self.dropped + self.delayed + self.reordered + self.duplicated + self.corrupted == 0
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.passed + self.dropped;
        let spoiled = [
            (self.dropped, "dropped"),
            (self.delayed, "delayed"),
            (self.reordered, "overtaken"),
            (self.duplicated, "doubled"),
            (self.corrupted, "corrupted"),
        ];
        let mut separator = "";
        for (count, what) in spoiled.iter().filter(|(count, _)| *count > 0) {
            write!(f, "{separator}{count} {what}")?;
            separator = ", ";
        }
        if separator.is_empty() {
            f.write_str("none touched")?;
        }
        write!(f, " of {all} packets")
    }
}

pub struct Switch {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    hosts: Vec<Tun>,
    state: Mutex<State>,
    is_over: AtomicBool,
}

struct State {
    /// The host that has each address.
    addresses: BTreeMap<Ipv4Addr, usize>,
    /// `links[from][to]` is the connection from the host `from` to the host `to`.
    links: Vec<Vec<Link>>,
    under_way: BinaryHeap<Reverse<UnderWay>>,
    sequence: u64,
    rng: Rng,
    tally: Tally,
    /// The number of payload bytes that were sent to each address that belongs to no host.
    astray: BTreeMap<Ipv4Addr, usize>,
}

#[derive(Clone, Default)]
struct Link {
    condition: Condition,
    /// The time when a slow connection will have sent all packets that wait for it.
    free_at: Option<Instant>,
}

/// A packet on its way. Packets are ordered by the time of their delivery. Packets with the same time keep the order in
/// which they were sent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct UnderWay {
    due: Instant,
    sequence: u64,
    to: usize,
    packet: Vec<u8>,
}

impl Switch {
    /// Starts the network between the hosts. `hosts` contains the network card of each host. The cards must be in
    /// non-blocking mode. `seed` decides all random choices.
    pub fn start(hosts: Vec<Tun>, seed: u64) -> io::Result<Self> {
        let links = vec![vec![Link::default(); hosts.len()]; hosts.len()];
        let shared = Arc::new(Shared {
            hosts,
            state: Mutex::new(State {
                addresses: BTreeMap::new(),
                links,
                under_way: BinaryHeap::new(),
                sequence: 0,
                rng: Rng::new(seed),
                tally: Tally::default(),
                astray: BTreeMap::new(),
            }),
            is_over: AtomicBool::new(false),
        });
        let running = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("switch".to_owned())
            .spawn(move || running.run())?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Assigns an address to a host.
    pub fn route(&self, address: Ipv4Addr, host: usize) {
        self.shared.state.lock().addresses.insert(address, host);
    }

    /// Changes the network from each host in `from` to each host in `to`.
    pub fn change(&self, from: &[usize], to: &[usize], change: impl Fn(&mut Condition)) {
        let mut state = self.shared.state.lock();
        for &from in from {
            for &to in to.iter().filter(|to| **to != from) {
                change(&mut state.links[from][to].condition);
            }
        }
    }

    /// Ends all disturbances.
    pub fn heal(&self) {
        let mut state = self.shared.state.lock();
        for link in state.links.iter_mut().flatten() {
            *link = Link::default();
        }
    }

    /// Delivers a packet that was made by the test and not sent by a host. Returns `false` if the receiver's network
    /// card is full.
    pub fn inject(&self, to: usize, packet: &[u8]) -> bool {
        self.shared.hosts[to].send(packet).is_ok()
    }

    /// Returns how many payload bytes were sent to each address that belongs to no host.
    pub fn astray(&self) -> BTreeMap<Ipv4Addr, usize> {
        self.shared.state.lock().astray.clone()
    }

    pub fn tally(&self) -> Tally {
        self.shared.state.lock().tally
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn run(&self) {
        go_first();
        let mut buffer = vec![0; 65_536];
        while !self.is_over.load(Relaxed) {
            let next = self.deliver(Instant::now());
            let tick = Duration::from_millis(50);
            let wait = next.map_or(tick, |due| due.saturating_duration_since(Instant::now()));
            let mut ready: Vec<PollFd<'_>> = self
                .hosts
                .iter()
                .map(|host| PollFd::new(host, PollFlags::IN))
                .collect();
            let wait = Timespec {
                tv_sec: 0,
                tv_nsec: wait.min(tick).as_nanos() as i64,
            };
            let _ = poll(&mut ready, Some(&wait));
            for (from, ready) in ready.iter().enumerate() {
                if ready.revents().contains(PollFlags::IN) {
                    self.take(from, &mut buffer);
                }
            }
        }
    }

    fn take(&self, from: usize, buffer: &mut [u8]) {
        for _ in 0..TURN {
            let Ok(length) = self.hosts[from].recv(buffer) else {
                return;
            };
            let mut state = self.state.lock();
            if let Some((to, packet)) = state.admit(from, &buffer[..length], Instant::now()) {
                let _ = self.hosts[to].send(&packet);
            }
        }
    }

    /// Delivers all packets whose time has come. Returns the time of the next one.
    fn deliver(&self, now: Instant) -> Option<Instant> {
        let mut state = self.state.lock();
        while let Some(Reverse(next)) = state.under_way.peek() {
            if next.due > now {
                return Some(next.due);
            }
            if let Some(Reverse(next)) = state.under_way.pop() {
                // Ignores errors: if the host's card is turned off, the packet is lost.
                let _ = self.hosts[next.to].send(&next.packet);
            }
        }
        None
    }
}

impl State {
    /// Applies the faults to a packet. Returns the receiver and the packet if it must be delivered now. If the packet
    /// is delayed, stores it for later.
    fn admit(&mut self, from: usize, packet: &[u8], now: Instant) -> Option<(usize, Vec<u8>)> {
        // Drops IPv6 packets. The tests use only IPv4, but the hosts' systems also look for IPv6 routers.
        if packet.len() < 20 || packet[0] >> 4 != 4 {
            return None;
        }
        let address = Ipv4Addr::new(packet[16], packet[17], packet[18], packet[19]);
        let Some(&to) = self.addresses.get(&address) else {
            let payload = udp(packet).map_or(0, |at| packet.len() - at - 8);
            *self.astray.entry(address).or_default() += payload;
            return None;
        };
        let condition = self.links[from][to].condition.clone();
        let mut percent = |percent: u64| percent > 0 && self.rng.below(100) < percent;
        let is_lost = condition.cut
            || condition
                .blocked_port
                .is_some_and(|port| has_port(packet, port))
            || condition.max_bytes.is_some_and(|max| packet.len() > max)
            || percent(condition.loss_percent);
        let (is_twice, is_late, is_corrupt) = (
            percent(condition.duplicate_percent),
            percent(condition.reorder_percent),
            percent(condition.corrupt_percent),
        );
        let mut delay = condition.delay;
        if condition.jitter > Duration::ZERO {
            delay += self.rng.between(Duration::ZERO, condition.jitter);
        }
        let queued = self.queue(from, to, &condition, packet.len(), now);
        let (false, Some(queued)) = (is_lost, queued) else {
            self.tally.dropped += 1;
            return None;
        };
        let mut packet = packet.to_vec();
        if is_corrupt && corrupt(&mut packet, &mut self.rng) {
            self.tally.corrupted += 1;
        }
        self.tally.passed += 1;
        self.tally.refused += u64::from(packet[9] == ICMP);
        self.tally.delayed += u64::from(delay > Duration::ZERO);
        if is_late {
            self.tally.reordered += 1;
            delay += Duration::from_millis(20);
        }
        if is_twice {
            self.tally.duplicated += 1;
            self.put_aside(now + delay + queued, to, packet.clone());
        }
        let delay = delay + queued;
        if delay.is_zero() {
            return Some((to, packet));
        }
        self.put_aside(now + delay, to, packet);
        None
    }

    /// Returns how long a packet must wait for a slow connection, or `None` if the queue is too long.
    fn queue(
        &mut self,
        from: usize,
        to: usize,
        condition: &Condition,
        length: usize,
        now: Instant,
    ) -> Option<Duration> {
        let Some(rate) = condition.bytes_per_second else {
            return Some(Duration::ZERO);
        };
        let link = &mut self.links[from][to];
        let begins = link.free_at.map_or(now, |free_at| free_at.max(now));
        let waits = begins - now;
        if waits > QUEUE {
            return None;
        }
        link.free_at = Some(begins + Duration::from_secs_f64(length as f64 / rate as f64));
        Some(waits)
    }

    fn put_aside(&mut self, due: Instant, to: usize, packet: Vec<u8>) {
        if self.under_way.len() >= MAX_UNDER_WAY {
            self.tally.dropped += 1;
            return;
        }
        self.sequence += 1;
        self.under_way.push(Reverse(UnderWay {
            due,
            sequence: self.sequence,
            to,
            packet,
        }));
    }
}

/// Gives this thread a higher priority than the hosts' threads. Otherwise, packets can arrive seconds late while many
/// processes are busy.
fn go_first() {
    let raised = getpriority_process(None)
        .and_then(|own| setpriority_process(None, (own - STEPS_AHEAD).max(-20)));
    if let Err(error) = raised {
        eprintln!("the switch has to wait for its hosts (CAP_SYS_NICE is missing): {error}");
    }
}

/// The protocol number of ICMP in an IP header. Here, hosts send only one ICMP message: "port unreachable".
const ICMP: u8 = 1;
const UDP: u8 = 17;

/// Returns the position of the UDP header, or `None` if there is no complete one.
fn udp(packet: &[u8]) -> Option<usize> {
    let header = usize::from(packet[0] & 0x0f) * 4;
    (packet[9] == UDP && packet.len() >= header + 8).then_some(header)
}

fn has_port(packet: &[u8], port: u16) -> bool {
    let port = port.to_be_bytes();
    udp(packet).is_some_and(|at| packet[at..at + 2] == port || packet[at + 2..at + 4] == port)
}

/// Changes one byte of the payload. It also removes the checksum, which IPv4 allows. Otherwise the receiver's system
/// would notice the change and drop the datagram.
fn corrupt(packet: &mut [u8], rng: &mut Rng) -> bool {
    let Some(header) = udp(packet) else {
        return false;
    };
    let payload = header + 8;
    if packet.len() == payload {
        return false;
    }
    let at = payload + rng.index(packet.len() - payload);
    packet[at] ^= 1 << rng.below(8);
    packet[header + 6..payload].fill(0);
    true
}
