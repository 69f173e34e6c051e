//! Simulates nodes, a network and a clock for the experiments. It is made for thousands of nodes.
//!
//! The simulator in `tests/support/sim` looks for faults and simulates every detail. This simulator
//! only measures, so it leaves out details that change no figure. Both run nodosum's real
//! membership code. A node here is one of two kinds:
//!
//! - **Whole**: a [`Cluster`], which is nodosum's membership and connections together. Its
//!   simulated connections need time to set up, can stall, and end after silence.
//! - **Bare**: a [`Swim`] alone, for clusters whose connections would not fit into memory. Its
//!   syncs and its pings over connections are messages that take as many round trips as a new
//!   connection, and are sent again after a loss. It has no handshakes in which to meet a new
//!   member, so it also answers pings from strangers.
//!
//! Signatures are simulated: a signature is valid if a node here signed exactly these bytes. A
//! whole node reads a datagram only if it knows the sender and the sender's current process. It
//! uses a member's record only after it has seen that member's certificate. Until then it keeps the
//! record and dials the address in it.
//!
//! A node can be **deaf**: its timers run, but its incoming and outgoing datagrams wait. The paper
//! about Lifeguard (see docs/MEMBERSHIP.md) also tests with deaf nodes. A node can also be
//! **frozen**: then its timers stand still too. In both cases a full socket buffer drops further
//! datagrams.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::{
    BootId, CloseCode, CloseReason, ClusterName, MemberStatus, NodeId, Side,
    unversioned::{
        ConnectionId, Rng,
        cluster::{self, Cluster, SyncKind},
        membership::{self, Body, Doubt, Message, Swim, SyncEntry},
        mesh,
        record::{Record, VerifiedRecord},
        trust,
    },
    wire::control::{Control, Known},
};

use crate::sim::{queue::Queue, signatures::Registry};

pub const MS: u64 = 1_000_000;
pub const SEC: u64 = 1_000 * MS;

/// The number of datagrams that a socket's buffer holds while nobody reads. Linux gives the buffer
/// 208 KiB, and a datagram takes about 600 bytes.
const SOCKET_DATAGRAMS: usize = 350;

/// A handshake that takes longer than this fails.
const HANDSHAKE: u64 = 5 * SEC;
/// A connection ends after this much silence.
const IDLE: u64 = 15 * SEC;
/// After this many unanswered pings in a row, the connection reports that the peer may be dead.
const PINGS_MISSED: u8 = 3;
/// How long a node keeps a connection after the peer's host said that nobody listens on the port.
const REFUSED_TIMEOUT: u64 = SEC;
/// If nothing arrives for this long after a ping, the connection counts as stalled.
const STALL: u64 = 500 * MS;

/// How long QUIC waits for an acknowledgement before it sends again.
const PTO: u64 = 100 * MS;
/// The wait for an acknowledgement while QUIC has not measured a round trip yet.
const FIRST_PTO: u64 = 300 * MS;
/// The longest wait for an acknowledgement. QUIC doubles the wait after each loss, up to this
/// limit.
const MAX_PTO: u64 = 2 * SEC;

/// The bytes per second that a sync (an exchange of whole member lists) can send.
const SYNC_RATE: u64 = 20_000_000;

/// The bytes of the IPv4 and UDP headers of a datagram.
const HEADERS: usize = 28;

/// The bytes of a QUIC packet without its frames: IP and UDP headers, flags, connection id, packet
/// number and authentication tag.
const QUIC_PACKET: usize = HEADERS + 1 + 8 + 3 + 16;
/// The bytes of a ping or its answer, plus half the bytes of an acknowledgement. Only every second
/// acknowledgement needs its own packet.
const PING_BYTES: usize = QUIC_PACKET + 24 + (QUIC_PACKET + 8) / 2;
/// The bytes that each side sends in a handshake, including both certificates.
const HANDSHAKE_BYTES: usize = 5_000;
/// The bytes of one node's certificate.
const CERTIFICATE_BYTES: usize = 520;

/// The kind of all nodes in a run: see the top of this file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Bare,
    Whole,
}

#[derive(Debug, Clone)]
pub struct Setup {
    pub kind: Kind,
    pub nodes: usize,
    pub seed: u64,
    pub swim: membership::Config,
    pub mesh: mesh::Config,
    /// The minimum time that a datagram takes from one node to another.
    pub latency_us: u64,
    /// The mean of the random time that is added to `latency_us`.
    pub jitter_us: u64,
    /// The percentage of datagrams that the network loses.
    pub loss: u64,
    /// Whether a host reports that nobody listens on a port.
    pub icmp: bool,
}

/// What stops a node from working normally.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    Deaf,
    Frozen,
}

enum Due {
    Timer(u32),
    Datagram(Box<Datagram>),
    /// The first packet of a dial arrives at the peer.
    Dialled(u32),
    Up {
        conn: u32,
        end: u8,
    },
    DialOver(u32),
    Frame {
        conn: u32,
        end: u8,
        frame: Box<Wire>,
        tries: u8,
    },
    Sync(Box<SyncOnWire>),
    Down {
        conn: u32,
        end: u8,
        reason: Box<CloseReason>,
    },
    Refusal {
        conn: u32,
        end: u8,
        reset: bool,
    },
    Stalled {
        conn: u32,
        end: u8,
        silent_since: u64,
    },
    PingTick {
        node: u32,
        life: u32,
    },
    Resolved {
        node: u32,
        seed: Box<str>,
    },
    Direct(Box<Direct>),
}

struct Datagram {
    from: u32,
    to: u32,
    boot: BootId,
    payload: Vec<u8>,
}

#[derive(Clone)]
enum Wire {
    Frames(Vec<Control>),
    Use,
    Close(CloseCode),
}

struct SyncOnWire {
    conn: u32,
    /// The index of the receiver in `Conn::ends`.
    end: u8,
    entries: Vec<SyncEntry>,
    known: Known,
    omitted: Vec<NodeId>,
    stream: Option<u64>,
    tries: u8,
}

/// A message between two bare nodes, which real nodes would send over a connection.
struct Direct {
    from: u32,
    to: u32,
    what: DirectWhat,
    tries: u8,
}

enum DirectWhat {
    Sync {
        entries: Vec<SyncEntry>,
        answer: bool,
    },
    Ping {
        seq: u32,
    },
    Pong {
        seq: u32,
    },
    /// The record that describes the sender.
    Record,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    None,
    Handshaking,
    Up,
    Over,
}

struct End {
    node: u32,
    life: u32,
    id: ConnectionId,
    heard_at: u64,
    last_at: u64,
    phase: Phase,
    missed: u8,
    refused: bool,
    stalled: bool,
}

struct Conn {
    ends: [End; 2],
    is_seed: bool,
}

enum Brain {
    Bare(Box<Swim>),
    Whole(Box<Cluster>),
}

impl Brain {
    fn swim(&self) -> &Swim {
        match self {
            Self::Bare(swim) => swim,
            Self::Whole(cluster) => &cluster.swim,
        }
    }

    fn poll_timeout(&self) -> Option<Instant> {
        match self {
            Self::Bare(swim) => swim.poll_timeout(),
            Self::Whole(cluster) => cluster.poll_timeout(),
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        match self {
            Self::Bare(swim) => swim.handle_timeout(now),
            Self::Whole(cluster) => cluster.handle_timeout(now),
        }
    }
}

/// A change that a node reported to its application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Told {
    pub at: u64,
    pub node: u32,
    pub what: What,
    pub of: u32,
    pub by: u32,
}

/// The changes of a member that experiments count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum What {
    Up,
    Suspect,
    Alive,
    Dead,
    Left,
    Updated,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Bytes {
    pub sent: u64,
    pub received: u64,
}

#[derive(Default)]
pub struct Node {
    name: Option<NodeId>,
    brain: Option<Brain>,
    boot: Option<BootId>,
    life: u32,
    incarnation: u64,
    timer_at: Option<u64>,
    hold: Option<Hold>,
    backlog: Vec<Due>,
    backlog_datagrams: usize,
    outbox: Vec<membership::Transmit>,
    certificates: Vec<u64>,
    waiting: VecDeque<(u32, Arc<VerifiedRecord>)>,
    ends: Vec<Option<(u32, u8)>>,
    open: BTreeSet<(u32, u8)>,
    streams: u64,
    ingress_loss: u64,
    egress_loss: u64,
    /// The gossip bytes of the current second.
    gossip: Bytes,
    pub total: Bytes,
    pub sync_bytes: u64,
    pub quic_bytes: u64,
    pub peak_waiting: usize,
}

impl Node {
    pub fn swim(&self) -> Option<&Swim> {
        self.brain.as_ref().map(Brain::swim)
    }
}

pub struct Arena {
    base: Instant,
    pub now: u64,
    pub setup: Setup,
    pub rng: Rng,
    queue: Queue<Due>,
    pub nodes: Vec<Node>,
    conns: Vec<Conn>,
    registry: Registry,
    cluster_name: ClusterName,
    pub log: Vec<Told>,
    /// True if the arena writes to `log`. Large runs keep no log, because the log would have
    /// millions of entries.
    pub keeps_log: bool,
    /// If the network is parted: the first node of the second part.
    pub part_at: Option<u32>,
    /// If metering is on: the gossip bytes of each node in each second.
    pub samples: Vec<Bytes>,
    metering: Option<u64>,
}

fn addr_of(node: u32, port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::from(0x0a00_0001 + node)), port)
}

fn node_at(addr: SocketAddr) -> Option<u32> {
    match addr.ip() {
        IpAddr::V4(ip) => u32::from(ip).checked_sub(0x0a00_0001),
        IpAddr::V6(_) => None,
    }
}

fn has(bits: &[u64], index: u32) -> bool {
    bits.get(index as usize / 64)
        .is_some_and(|word| word >> (index % 64) & 1 == 1)
}

fn put(bits: &mut Vec<u64>, index: u32) {
    let word = index as usize / 64;
    if bits.len() <= word {
        bits.resize(word + 1, 0);
    }
    bits[word] |= 1 << (index % 64);
}

impl Arena {
    /// Creates the network. No node runs yet.
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    pub fn new(setup: Setup) -> Self {
        let mut rng = Rng::new(setup.seed);
        let queue = Queue::new(rng.u64());
        let nodes = (0..setup.nodes)
            .map(|index| Node {
                name: Some(format!("n{}", index + 1).parse().expect("a label")),
                ..Node::default()
            })
            .collect();
        Self {
            base: Instant::now() + Duration::from_secs(1),
            now: 0,
            setup,
            rng,
            queue,
            nodes,
            conns: Vec::new(),
            registry: Registry::default(),
            cluster_name: "arena".parse().expect("a label"),
            log: Vec::new(),
            keeps_log: true,
            part_at: None,
            samples: Vec::new(),
            metering: None,
        }
    }

    /// Creates a cluster that has run for a long time: all nodes know each other, and no news is
    /// left to tell. Whole nodes are also connected to each other.
    pub fn formed(setup: Setup) -> Self {
        let mut arena = Self::new(setup);
        let now = arena.local();
        for node in 0..arena.setup.nodes as u32 {
            arena.make(node);
        }
        let records: Vec<Arc<VerifiedRecord>> = arena
            .nodes
            .iter()
            .filter_map(|node| node.swim().map(|swim| Arc::clone(swim.me())))
            .collect();
        match arena.setup.kind {
            Kind::Bare => {
                for node in &mut arena.nodes {
                    let (Some(Brain::Bare(swim)), Some(name)) = (&mut node.brain, &node.name)
                    else {
                        continue;
                    };
                    // Gives the node the records of all others. Bare nodes have no handshakes from
                    // which they could learn them.
                    let others = records.iter().filter(|record| record.record.node != *name);
                    let entries = others.map(|record| SyncEntry {
                        record: Arc::clone(record),
                        status: MemberStatus::Alive,
                        forced: None,
                    });
                    swim.handle_sync(now, name, entries.collect());
                    swim.forget_news();
                    while swim.poll_event().is_some() || swim.poll_action().is_some() {}
                    while swim.poll_changed().is_some() {}
                }
            }
            Kind::Whole => arena.connect_all(&records),
        }
        for node in 0..arena.setup.nodes as u32 {
            arena.settle(node);
        }
        arena.log.clear();
        arena
    }

    fn connect_all(&mut self, records: &[Arc<VerifiedRecord>]) {
        let now = self.local();
        for node in &mut self.nodes {
            if let Some(Brain::Whole(cluster)) = &mut node.brain {
                cluster.start(now, Vec::new());
            }
            node.certificates = vec![u64::MAX; records.len() / 64 + 1];
        }
        for a in 0..records.len() as u32 {
            for b in a + 1..records.len() as u32 {
                // Of two nodes, the one with the lower id dials. Ids are compared as text.
                let is_lower = records[a as usize].record.node < records[b as usize].record.node;
                let (dialler, acceptor) = if is_lower { (a, b) } else { (b, a) };
                self.connect(dialler, acceptor, records);
            }
        }
        for node in &mut self.nodes {
            if let Some(Brain::Whole(cluster)) = &mut node.brain {
                cluster.pass_on(now);
                while cluster.poll_action().is_some() {}
                while cluster.poll_event().is_some() {}
                while cluster.poll_changed().is_some() {}
                while cluster.swim.poll_transmit().is_some() {}
                cluster.swim.forget_news();
            }
        }
    }

    fn connect(&mut self, dialler: u32, acceptor: u32, records: &[Arc<VerifiedRecord>]) {
        let now = self.local();
        let conn = self.conns.len() as u32;
        // The acceptor comes first, so that its end of the connection exists before the dialler's
        // end refers to it.
        for (node, other) in [(acceptor, dialler), (dialler, acceptor)] {
            let Some(Brain::Whole(cluster)) = &mut self.nodes[node as usize].brain else {
                continue;
            };
            let record = Arc::clone(&records[other as usize]);
            let id = cluster.mesh.allocate();
            let side = if node == dialler {
                Side::Dialed
            } else {
                Side::Accepted
            };
            let (peer, boot) = (record.record.node.clone(), record.record.boot);
            let addr = addr_of(other, 7_001);
            cluster.handle_up(now, id, &peer, boot, side, addr, false);
            cluster.handle_record(now, id, record);
            if node == acceptor {
                self.conns.push(Conn {
                    ends: [
                        self.end(dialler, ConnectionId(0), Phase::Up),
                        self.end(acceptor, id, Phase::Up),
                    ],
                    is_seed: false,
                });
            } else {
                self.conns[conn as usize].ends[0].id = id;
            }
        }
        let id = self.conns[conn as usize].ends[1].id;
        if let Some(Brain::Whole(cluster)) = &mut self.nodes[acceptor as usize].brain {
            cluster.mesh.handle_used(now, id);
        }
        self.register(conn, 0);
        self.register(conn, 1);
        for node in [dialler, acceptor] {
            if let Some(Brain::Whole(cluster)) = &mut self.nodes[node as usize].brain {
                cluster.pass_on(now);
                while cluster.poll_action().is_some() {}
                while cluster.poll_event().is_some() {}
                while cluster.poll_changed().is_some() {}
            }
        }
    }

    // ---- time

    pub fn local(&self) -> Instant {
        self.base + Duration::from_nanos(self.now)
    }

    fn nanos(&self, at: Instant) -> u64 {
        let nanos = at.saturating_duration_since(self.base).as_nanos();
        u64::try_from(nanos).unwrap_or(u64::MAX / 4)
    }

    /// Plays all events up to the time `until`.
    pub fn run_until(&mut self, until: u64) {
        loop {
            let next = self.queue.next_at().filter(|at| *at <= until);
            let second = self.metering.filter(|at| *at <= until);
            match (next, second) {
                (_, Some(at)) if next.is_none_or(|next| at <= next) => self.sample(at),
                (Some(_), _) => {
                    if let Some((at, due)) = self.queue.pop() {
                        self.now = self.now.max(at);
                        self.happen(due);
                    }
                }
                (None, _) => break,
            }
        }
        self.now = self.now.max(until);
    }

    pub fn run_for(&mut self, time: u64) {
        self.run_until(self.now + time);
    }

    /// Starts to record how many bytes each node sends and receives in each second.
    pub fn meter(&mut self) {
        for node in &mut self.nodes {
            node.gossip = Bytes::default();
            node.total = Bytes::default();
            node.sync_bytes = 0;
            node.quic_bytes = 0;
        }
        self.samples.clear();
        self.metering = Some(self.now + SEC);
    }

    fn sample(&mut self, at: u64) {
        for node in &mut self.nodes {
            let second = std::mem::take(&mut node.gossip);
            if node.brain.is_some() {
                node.total.sent += second.sent;
                node.total.received += second.received;
                self.samples.push(second);
            }
        }
        self.metering = Some(at + SEC);
    }

    fn later(&mut self, delay: u64, due: Due) {
        self.queue.push(self.now + delay, due);
    }

    // ---- the network

    fn latency(&mut self) -> u64 {
        let uniform = (self.rng.u64() >> 11) as f64 / (1_u64 << 53) as f64;
        let mean = (self.setup.jitter_us * 1_000) as f64;
        self.setup.latency_us * 1_000 + ((-(1.0 - uniform).ln()).min(10.0) * mean) as u64
    }

    /// Decides by chance whether the network loses a datagram.
    fn is_lost(&mut self, from: u32, to: u32) -> bool {
        if self.part_at.is_some_and(|at| (from < at) != (to < at)) {
            return true;
        }
        [
            self.setup.loss,
            self.nodes[from as usize].egress_loss,
            self.nodes[to as usize].ingress_loss,
        ]
        .into_iter()
        .any(|percent| percent > 0 && self.rng.below(100) < percent)
    }

    /// Decides whether a ping arrives. QUIC sends a lost ping again, so there are about three
    /// attempts before the next ping.
    fn gets_through(&mut self, from: u32, to: u32) -> bool {
        (0..3).any(|_| !self.is_lost(from, to))
    }

    pub fn lose(&mut self, node: u32, ingress: u64, egress: u64) {
        let node = &mut self.nodes[node as usize];
        (node.ingress_loss, node.egress_loss) = (ingress, egress);
    }

    // ---- lives

    fn make(&mut self, index: u32) {
        let boot = BootId((u128::from(self.rng.u64()) << 64 | u128::from(index)).to_be_bytes());
        let mut certificate = [0; 32];
        certificate[..4].copy_from_slice(&index.to_be_bytes());
        let seed = self.rng.u64();
        let now = self.local();
        let node = &mut self.nodes[index as usize];
        node.incarnation += 1;
        node.life += 1;
        let Some(name) = node.name.clone() else {
            return;
        };
        let record = Record {
            cluster: self.cluster_name.clone(),
            node: name,
            incarnation: node.incarnation,
            boot,
            quic_addr: addr_of(index, 7_001),
            gossip_addr: addr_of(index, 7_000),
            tags: BTreeMap::new(),
            left: false,
            protocol: (1, 1),
            version: "0.1.0".into(),
            certificate,
            apps: None,
            state_version: None,
        };
        let me = self.registry.sign(record);
        let brain = match self.setup.kind {
            Kind::Bare => Brain::Bare(Box::new(Swim::new(self.setup.swim.clone(), me, seed, now))),
            Kind::Whole => Brain::Whole(Box::new(Cluster::new(
                self.setup.swim.clone(),
                self.setup.mesh.clone(),
                me,
                seed,
                now,
            ))),
        };
        let node = &mut self.nodes[index as usize];
        node.brain = Some(brain);
        node.boot = Some(boot);
        node.timer_at = None;
        node.certificates.clear();
        put(&mut node.certificates, index);
        let life = node.life;
        if self.setup.kind == Kind::Whole {
            // In a large cluster that has run for long, nodes ping at different times. So the first
            // ping comes at a random time.
            let first = self
                .rng
                .below((self.setup.nodes as u64 * 100 * MS).clamp(SEC, IDLE / 3));
            self.later(first, Due::PingTick { node: index, life });
        }
    }

    /// Starts a node that joins through `seed`. If the node ran before, its new record has a higher
    /// incarnation than the old one.
    pub fn start(&mut self, index: u32, seed: Option<u32>) {
        self.make(index);
        let now = self.local();
        let seeds: Vec<String> = seed
            .and_then(|seed| self.nodes[seed as usize].name.clone())
            .map(|name| name.to_string())
            .into_iter()
            .collect();
        match &mut self.nodes[index as usize].brain {
            Some(Brain::Whole(cluster)) => {
                cluster.start(now, seeds);
            }
            Some(Brain::Bare(_)) => {
                if let Some(seed) = seed {
                    self.direct_sync(index, seed);
                }
            }
            None => {}
        }
        self.settle(index);
    }

    /// Ends a node's process without a goodbye to the others.
    pub fn crash(&mut self, index: u32) {
        let node = &mut self.nodes[index as usize];
        node.brain = None;
        node.backlog.clear();
        node.backlog_datagrams = 0;
        node.outbox.clear();
        node.hold = None;
        node.ends.clear();
        node.waiting.clear();
        for (conn, end) in std::mem::take(&mut node.open) {
            self.conns[conn as usize].ends[end as usize].phase = Phase::Over;
        }
    }

    pub fn leave(&mut self, index: u32) {
        let now = self.local();
        match &mut self.nodes[index as usize].brain {
            Some(Brain::Whole(cluster)) => cluster.leave(now),
            Some(Brain::Bare(swim)) => swim.leave(now),
            None => {}
        }
        self.settle(index);
    }

    pub fn set_tags(&mut self, index: u32, value: String) {
        let tags = BTreeMap::from([("v".to_owned(), value)]);
        // `set_tags` fails only if the tags are too large, and these are small.
        let _ = match &mut self.nodes[index as usize].brain {
            Some(Brain::Whole(cluster)) => cluster.swim.set_tags(tags),
            Some(Brain::Bare(swim)) => swim.set_tags(tags),
            None => Ok(()),
        };
        self.settle(index);
    }

    pub fn hold(&mut self, index: u32, hold: Hold) {
        self.nodes[index as usize].hold = Some(hold);
    }

    pub fn release(&mut self, index: u32) {
        let node = &mut self.nodes[index as usize];
        if node.brain.is_none() || node.hold.take().is_none() {
            return;
        }
        let backlog = std::mem::take(&mut node.backlog);
        node.backlog_datagrams = 0;
        let outbox = std::mem::take(&mut node.outbox);
        for (conn, end) in &node.open {
            let conn = &mut self.conns[*conn as usize];
            if conn.ends[1 - *end as usize].phase == Phase::Up {
                conn.ends[*end as usize].heard_at = self.now;
            }
        }
        for transmit in outbox {
            self.send(index, transmit);
        }
        let (datagrams, others): (Vec<_>, Vec<_>) = backlog
            .into_iter()
            .partition(|due| matches!(due, Due::Datagram(_)));
        for due in datagrams.into_iter().chain(others) {
            self.happen(due);
        }
        self.on_timer(index);
    }

    pub fn is_running(&self, index: u32) -> bool {
        self.nodes[index as usize].brain.is_some()
    }

    /// Returns the status of the member `of` in the table of the node `at`.
    pub fn status(&self, at: u32, of: u32) -> Option<MemberStatus> {
        let name = self.nodes[of as usize].name.as_ref()?;
        let swim = self.nodes[at as usize].swim()?;
        swim.member(name).map(|member| member.status)
    }

    /// Returns how many members a node considers alive, including itself.
    pub fn size_at(&self, index: u32) -> usize {
        self.nodes[index as usize]
            .swim()
            .map_or(0, Swim::alive_count)
    }

    /// Returns the number of connections that a node has.
    pub fn links(&self, index: u32) -> usize {
        match &self.nodes[index as usize].brain {
            Some(Brain::Whole(cluster)) => cluster.mesh.connected().count(),
            Some(Brain::Bare(_)) | None => 0,
        }
    }

    pub fn running(&self) -> usize {
        self.nodes.iter().filter(|n| n.brain.is_some()).count()
    }

    /// Returns the number of events that are still to come.
    pub fn agenda(&self) -> usize {
        self.queue.len()
    }

    // ---- what happens

    fn concerns(&self, due: &Due) -> Option<u32> {
        match due {
            Due::Timer(_) | Due::DialOver(_) => None,
            Due::Datagram(datagram) => Some(datagram.to),
            Due::Dialled(conn) => Some(self.conns[*conn as usize].ends[1].node),
            Due::Up { conn, end }
            | Due::Frame { conn, end, .. }
            | Due::Down { conn, end, .. }
            | Due::Stalled { conn, end, .. }
            | Due::Refusal { conn, end, .. } => {
                Some(self.conns[*conn as usize].ends[*end as usize].node)
            }
            Due::Sync(sync) => Some(self.conns[sync.conn as usize].ends[sync.end as usize].node),
            Due::PingTick { node, .. } | Due::Resolved { node, .. } => Some(*node),
            Due::Direct(direct) => Some(direct.to),
        }
    }

    fn happen(&mut self, due: Due) {
        if let Some(index) = self.concerns(&due) {
            let node = &mut self.nodes[index as usize];
            if node.hold.is_some() {
                let is_datagram = matches!(due, Due::Datagram(_));
                if !is_datagram || node.backlog_datagrams < SOCKET_DATAGRAMS {
                    node.backlog_datagrams += usize::from(is_datagram);
                    node.backlog.push(due);
                }
                return;
            }
        }
        match due {
            Due::Timer(node) => {
                if self.nodes[node as usize].timer_at == Some(self.now) {
                    self.nodes[node as usize].timer_at = None;
                    self.on_timer(node);
                }
            }
            Due::Datagram(datagram) => self.on_datagram(*datagram),
            Due::Dialled(conn) => self.on_dialled(conn),
            Due::Up { conn, end } => self.on_up(conn, end),
            Due::DialOver(conn) => {
                for end in 0..2 {
                    if self.conns[conn as usize].ends[end as usize].phase == Phase::Handshaking {
                        let time = Duration::from_nanos(HANDSHAKE);
                        self.on_down(conn, end, &CloseReason::HandshakeTimeout(time));
                    }
                }
            }
            Due::Frame {
                conn,
                end,
                frame,
                tries,
            } => self.on_frame(conn, end, frame, tries),
            Due::Sync(sync) => self.on_sync(sync),
            Due::Down { conn, end, reason } => self.on_down(conn, end, &reason),
            Due::Refusal { conn, end, reset } => self.on_refusal(conn, end, reset),
            Due::Stalled {
                conn,
                end,
                silent_since,
            } => {
                let state = &mut self.conns[conn as usize].ends[end as usize];
                if state.phase == Phase::Up && state.heard_at == silent_since && !state.stalled {
                    state.stalled = true;
                    self.doubt(conn, end, Doubt::Stalled);
                }
            }
            Due::PingTick { node, life } => self.on_ping_tick(node, life),
            Due::Resolved { node, seed } => self.on_resolved(node, &seed),
            Due::Direct(direct) => self.on_direct(*direct),
        }
    }

    fn on_timer(&mut self, index: u32) {
        let now = self.local();
        let node = &mut self.nodes[index as usize];
        if node.hold == Some(Hold::Frozen) {
            return;
        }
        if let Some(brain) = &mut node.brain {
            if brain.poll_timeout().is_some_and(|at| at <= now) {
                brain.handle_timeout(now);
            }
            self.settle(index);
        }
    }

    /// Carries out the actions that a node asks for, until it has no more.
    fn settle(&mut self, index: u32) {
        let now = self.local();
        loop {
            let node = &mut self.nodes[index as usize];
            match &mut node.brain {
                None => return,
                Some(Brain::Bare(swim)) => {
                    if let Some(action) = swim.poll_action() {
                        self.on_bare_action(index, action);
                    } else if let Some(event) = swim.poll_event() {
                        self.tell(index, &event);
                    } else if let Some(transmit) = swim.poll_transmit() {
                        self.transmit(index, transmit);
                    } else if swim.poll_changed().is_none() {
                        break;
                    }
                }
                Some(Brain::Whole(cluster)) => {
                    cluster.pass_on(now);
                    if let Some(action) = cluster.poll_action() {
                        self.on_action(index, action);
                    } else if let Some(event) = cluster.poll_event() {
                        if let cluster::Event::Member(event) = event {
                            self.tell(index, &event);
                        }
                    } else if let Some(transmit) = cluster.swim.poll_transmit() {
                        self.transmit(index, transmit);
                    } else if cluster.poll_changed().is_none() {
                        break;
                    }
                }
            }
        }
        let node = &self.nodes[index as usize];
        let Some(at) = node.brain.as_ref().and_then(Brain::poll_timeout) else {
            return;
        };
        let at = self.nanos(at).max(self.now);
        let node = &mut self.nodes[index as usize];
        if node.hold == Some(Hold::Frozen) || node.timer_at.is_some_and(|armed| armed <= at) {
            return;
        }
        node.timer_at = Some(at);
        self.queue.push(at, Due::Timer(index));
    }

    /// Returns the index of the node with this name. Names count from 1, so `n5` has the index 4.
    fn index(&self, name: &NodeId) -> u32 {
        let number = name.as_str().strip_prefix('n');
        let number: Option<u32> = number.and_then(|digits| digits.parse().ok());
        number.map_or(u32::MAX, |number| number.wrapping_sub(1))
    }

    fn tell(&mut self, index: u32, event: &membership::Event) {
        if !self.keeps_log {
            return;
        }
        let (what, of, by) = match event {
            membership::Event::Up { node } => (What::Up, node, None),
            membership::Event::Suspect { node, by } => (What::Suspect, node, Some(by)),
            membership::Event::Alive { node } => (What::Alive, node, None),
            membership::Event::Dead { node, by } => (What::Dead, node, Some(by)),
            membership::Event::Left { node, by } => (What::Left, node, by.as_ref()),
            membership::Event::Updated { node, .. } => (What::Updated, node, None),
            membership::Event::Forgotten { .. }
            | membership::Event::NameConflict { .. }
            | membership::Event::AddressConflict { .. }
            | membership::Event::User(_) => return,
        };
        let told = Told {
            at: self.now,
            node: index,
            what,
            of: self.index(of),
            by: by.map_or(u32::MAX, |by| self.index(by)),
        };
        self.log.push(told);
    }

    // ---- datagrams

    fn transmit(&mut self, index: u32, transmit: membership::Transmit) {
        let node = &mut self.nodes[index as usize];
        if node.hold.is_some() {
            if node.outbox.len() < SOCKET_DATAGRAMS {
                node.outbox.push(transmit);
            }
            return;
        }
        self.send(index, transmit);
    }

    fn send(&mut self, from: u32, transmit: membership::Transmit) {
        let Some(to) = node_at(transmit.destination).filter(|to| *to < self.setup.nodes as u32)
        else {
            return;
        };
        let Some(boot) = self.nodes[from as usize].boot else {
            return;
        };
        self.nodes[from as usize].gossip.sent += self.size(from, &transmit.payload) as u64;
        if self.is_lost(from, to) {
            return;
        }
        let delay = self.latency();
        let datagram = Datagram {
            from,
            to,
            boot,
            payload: transmit.payload,
        };
        self.later(delay, Due::Datagram(Box::new(datagram)));
    }

    /// Returns the size of a datagram on the wire. This includes the bytes that encryption adds.
    fn size(&self, from: u32, payload: &[u8]) -> usize {
        let name = self.nodes[from as usize].name.as_ref();
        HEADERS + payload.len() + trust::overhead(name.map_or(0, |n| n.as_str().len()))
    }

    fn on_datagram(&mut self, datagram: Datagram) {
        let Datagram {
            from,
            to,
            boot,
            payload,
        } = datagram;
        if self.nodes[to as usize].brain.is_none() {
            return;
        }
        self.nodes[to as usize].gossip.received += self.size(from, &payload) as u64;
        let Some(sender) = self.nodes[from as usize].name.clone() else {
            return;
        };
        let Ok(message) = Message::decode(&sender, &payload) else {
            return;
        };
        let now = self.local();
        let node = &mut self.nodes[to as usize];
        let known = node
            .swim()
            .and_then(|swim| swim.member(&sender))
            .map(|member| member.record.record.boot);
        match &mut node.brain {
            None => return,
            Some(Brain::Bare(swim)) => {
                let records = message
                    .records
                    .iter()
                    .filter_map(|signed| self.registry.find(signed).cloned())
                    .collect();
                if let (None, Body::Ping { seq, target }) = (known, &message.body)
                    && node.name.as_ref() == Some(target)
                {
                    let answer = Message {
                        body: Body::Ack { seq: *seq },
                        statements: Vec::new(),
                        records: Vec::new(),
                        events: Vec::new(),
                        certificates: Vec::new(),
                    };
                    let transmit = membership::Transmit {
                        to: sender.clone(),
                        destination: addr_of(from, 7_000),
                        payload: answer.encode(),
                    };
                    swim.handle_message(now, &sender, message, records);
                    self.send(to, transmit);
                } else {
                    swim.handle_message(now, &sender, message, records);
                }
            }
            Some(Brain::Whole(_)) => {
                if known != Some(boot) {
                    return;
                }
                let records = self.verify(to, &message);
                if let Some(Brain::Whole(cluster)) = &mut self.nodes[to as usize].brain {
                    cluster.swim.handle_message(now, &sender, message, records);
                }
            }
        }
        self.settle(to);
    }

    fn verify(&mut self, index: u32, message: &Message) -> Vec<Arc<VerifiedRecord>> {
        /// The maximum number of records that wait for their member's certificate.
        const MAX_WAITING: usize = 1_024;
        let now = self.local();
        let mut verified = Vec::with_capacity(message.records.len());
        for certificate in &message.certificates {
            let owner = certificate
                .first_chunk()
                .map(|index| u32::from_be_bytes(*index));
            verified.extend(self.learn(index, owner.unwrap_or(0)));
        }
        for signed in &message.records {
            let Some(record) = self.registry.find(signed).cloned() else {
                continue;
            };
            let owner = self.index(&record.record.node);
            let node = &mut self.nodes[index as usize];
            if has(&node.certificates, owner) {
                verified.push(record);
                continue;
            }
            let (name, addr) = (record.record.node.clone(), record.record.quic_addr);
            let is_left = record.record.left;
            if !node.waiting.iter().any(|(_, r)| Arc::ptr_eq(r, &record)) {
                if node.waiting.len() >= MAX_WAITING {
                    node.waiting.pop_front();
                }
                node.waiting.push_back((owner, record));
                node.peak_waiting = node.peak_waiting.max(node.waiting.len());
            }
            if !is_left && let Some(Brain::Whole(cluster)) = &mut node.brain {
                cluster.mesh.handle_hint(now, &name, addr);
            }
        }
        verified
    }

    fn learn(&mut self, index: u32, of: u32) -> Vec<Arc<VerifiedRecord>> {
        let node = &mut self.nodes[index as usize];
        if has(&node.certificates, of) {
            return Vec::new();
        }
        put(&mut node.certificates, of);
        let (released, waiting): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut node.waiting)
            .into_iter()
            .partition(|(owner, _)| *owner == of);
        node.waiting = waiting;
        released.into_iter().map(|(_, record)| record).collect()
    }

    fn sign(&mut self, index: u32, record: Record) {
        let now = self.local();
        let node = &mut self.nodes[index as usize];
        node.incarnation = node.incarnation.max(record.incarnation);
        let signed = self.registry.sign(record);
        match &mut node.brain {
            Some(Brain::Bare(swim)) => swim.handle_signed(now, signed),
            Some(Brain::Whole(cluster)) => cluster.handle_signed(now, signed),
            None => {}
        }
    }

    // ---- a bare node's streams

    fn on_bare_action(&mut self, index: u32, action: membership::Action) {
        match action {
            membership::Action::Sign(record) => self.sign(index, record),
            membership::Action::Sync { with } => {
                let with = self.index(&with);
                self.direct_sync(index, with);
            }
            membership::Action::PingOverConnection { node, seq } => {
                let to = self.index(&node);
                self.direct(index, to, DirectWhat::Ping { seq }, 3);
            }
            membership::Action::SignForcedLeave(_) => {}
        }
    }

    /// Sends a message between bare nodes. The message arrives after `flights` one-way trips. On a
    /// new connection, `flights` is 3: two trips set up the connection, the third carries the
    /// message.
    fn direct(&mut self, from: u32, to: u32, what: DirectWhat, flights: u64) {
        let mut delay = 0;
        for _ in 0..flights {
            delay += self.latency();
        }
        let direct = Direct {
            from,
            to,
            what,
            tries: 0,
        };
        self.later(delay, Due::Direct(Box::new(direct)));
    }

    /// Sends the node's own record to all others. A real node does this over its connections when
    /// it leaves. A bare node has no connections, so the experiment must call this function.
    pub fn tell_everybody(&mut self, from: u32) {
        for to in 0..self.nodes.len() as u32 {
            if to != from && self.nodes[to as usize].brain.is_some() {
                self.direct(from, to, DirectWhat::Record, 1);
            }
        }
    }

    fn direct_sync(&mut self, from: u32, to: u32) {
        let entries = self.nodes[from as usize]
            .swim()
            .map(|swim| swim.sync_entries(None))
            .unwrap_or_default();
        let answer = false;
        self.direct(from, to, DirectWhat::Sync { entries, answer }, 3);
    }

    fn on_direct(&mut self, direct: Direct) {
        let Direct {
            from,
            to,
            what,
            tries,
        } = direct;
        if self.is_lost(from, to) || self.is_lost(to, from) {
            // QUIC sends a lost packet again. This simulator stops after six repeats, which take
            // 8 s. After that time, the answer to a ping would be too late anyway. If a sync is
            // lost, a later sync replaces it.
            if tries < 6 {
                let again = (FIRST_PTO << tries).min(MAX_PTO);
                let direct = Direct {
                    from,
                    to,
                    what,
                    tries: tries + 1,
                };
                self.later(again, Due::Direct(Box::new(direct)));
            }
            return;
        }
        let now = self.local();
        let Some(name) = self.nodes[from as usize].name.clone() else {
            return;
        };
        let Some(Brain::Bare(swim)) = &mut self.nodes[to as usize].brain else {
            return;
        };
        match what {
            DirectWhat::Sync { entries, answer } => {
                let bytes: usize = entries
                    .iter()
                    .map(|entry| entry.record.signed.payload.len() + 8)
                    .sum();
                let back = (!answer).then(|| swim.sync_entries(None));
                swim.handle_sync(now, &name, entries);
                self.nodes[from as usize].sync_bytes += bytes as u64;
                if let Some(entries) = back {
                    let answer = true;
                    self.direct(to, from, DirectWhat::Sync { entries, answer }, 1);
                }
            }
            DirectWhat::Ping { seq } => self.direct(to, from, DirectWhat::Pong { seq }, 1),
            DirectWhat::Pong { seq } => swim.handle_connection_ack(now, &name, seq),
            DirectWhat::Record => {
                let own = self.nodes[from as usize]
                    .swim()
                    .map(|own| Arc::clone(own.me()));
                if let (Some(own), Some(Brain::Bare(swim))) =
                    (own, &mut self.nodes[to as usize].brain)
                {
                    swim.handle_record(now, own);
                }
            }
        }
        self.settle(to);
    }

    // ---- a whole node's connections

    fn end(&self, node: u32, id: ConnectionId, phase: Phase) -> End {
        End {
            node,
            life: self.nodes[node as usize].life,
            id,
            heard_at: self.now,
            last_at: 0,
            phase,
            missed: 0,
            refused: false,
            stalled: false,
        }
    }

    fn register(&mut self, conn: u32, end: u8) {
        let End { node, id, .. } = self.conns[conn as usize].ends[end as usize];
        let place = (id.0 as usize).saturating_sub(1);
        let node = &mut self.nodes[node as usize];
        if node.ends.len() <= place {
            node.ends.resize(place + 1, None);
        }
        node.ends[place] = Some((conn, end));
        node.open.insert((conn, end));
    }

    fn find(&self, node: u32, id: ConnectionId) -> Option<(u32, u8)> {
        let place = usize::try_from(id.0).ok()?.checked_sub(1)?;
        *self.nodes[node as usize].ends.get(place)?
    }

    /// Returns whether the process that opened this end of the connection still runs.
    fn is_current(&self, conn: u32, end: u8) -> bool {
        let end = &self.conns[conn as usize].ends[end as usize];
        let node = &self.nodes[end.node as usize];
        node.brain.is_some() && node.life == end.life
    }

    fn is_up(&self, conn: u32, end: u8) -> bool {
        self.conns[conn as usize].ends[end as usize].phase == Phase::Up
            && self.is_current(conn, end)
    }

    fn on_action(&mut self, index: u32, action: cluster::Action) {
        match action {
            cluster::Action::Sign(record) => self.sign(index, record),
            cluster::Action::Mesh(mesh::Action::Resolve { seed }) => {
                let seed = seed.into_boxed_str();
                self.later(MS, Due::Resolved { node: index, seed });
            }
            cluster::Action::Mesh(mesh::Action::Dial {
                connection,
                node,
                addr,
                ..
            }) => self.dial(index, connection, node.is_none(), addr),
            cluster::Action::Mesh(mesh::Action::Use { connection }) => {
                self.send_frame(index, connection, Wire::Use);
            }
            cluster::Action::Mesh(mesh::Action::Close { connection, code }) => {
                if let Some((conn, end)) = self.find(index, connection) {
                    self.send_frame(index, connection, Wire::Close(code));
                    let reason = Box::new(CloseReason::Local(code));
                    self.later(50_000, Due::Down { conn, end, reason });
                }
            }
            cluster::Action::Mesh(mesh::Action::MakeRoom) => {
                let now = self.local();
                if let Some(Brain::Whole(cluster)) = &mut self.nodes[index as usize].brain {
                    let oldest = cluster.mesh.spare().next();
                    oldest
                        .into_iter()
                        .for_each(|it| cluster.evict_link(now, it));
                }
            }
            cluster::Action::Tell { connection, frames } => {
                self.send_frame(index, connection, Wire::Frames(frames));
            }
            cluster::Action::SendSync {
                connection,
                kind,
                entries,
            } => self.send_sync(index, connection, kind, entries),
            cluster::Action::Ping { connection } => {
                if let Some((conn, end)) = self.find(index, connection)
                    && self.is_up(conn, end)
                {
                    self.ping(conn, end);
                }
            }
            // Both ends soon close a replaced connection, because nobody has work on it.
            cluster::Action::Mesh(mesh::Action::Drain { connection }) => {
                if let Some((conn, end)) = self.find(index, connection) {
                    for end in [end, 1 - end] {
                        let reason = Box::new(CloseReason::Peer(CloseCode::Duplicate));
                        self.later(1_000 * MS, Due::Down { conn, end, reason });
                    }
                }
            }
            cluster::Action::SignForcedLeave(_) | cluster::Action::SaveRoster => {}
        }
    }

    fn on_resolved(&mut self, index: u32, seed: &str) {
        let addr = seed
            .parse::<NodeId>()
            .ok()
            .map(|name| addr_of(self.index(&name), 7_001));
        let now = self.local();
        if let Some(Brain::Whole(cluster)) = &mut self.nodes[index as usize].brain {
            let found = addr.map(|addr| vec![addr]);
            let found = found.ok_or_else(|| "no such name".to_owned());
            cluster.mesh.handle_resolved(now, seed, found);
            self.settle(index);
        }
    }

    /// Returns how long a packet takes if it is sent again until it arrives. Returns `None` if this
    /// takes longer than `limit`.
    fn reliably(&mut self, from: u32, to: u32, first: u64, limit: u64) -> Option<u64> {
        let mut time = self.latency();
        let mut pto = first;
        while self.is_lost(from, to) {
            time += pto;
            pto = (pto * 2).min(MAX_PTO);
            if time > limit {
                return None;
            }
        }
        Some(time)
    }

    fn dial(&mut self, index: u32, id: ConnectionId, is_seed: bool, addr: SocketAddr) {
        let Some(to) = node_at(addr).filter(|to| *to < self.setup.nodes as u32) else {
            return;
        };
        let conn = self.conns.len() as u32;
        let ends = [
            self.end(index, id, Phase::Handshaking),
            self.end(to, ConnectionId(0), Phase::None),
        ];
        self.conns.push(Conn { ends, is_seed });
        self.register(conn, 0);
        self.nodes[index as usize].quic_bytes += HANDSHAKE_BYTES as u64;
        self.later(HANDSHAKE, Due::DialOver(conn));
        if let Some(delay) = self.reliably(index, to, FIRST_PTO, HANDSHAKE) {
            self.later(delay, Due::Dialled(conn));
        }
    }

    fn on_dialled(&mut self, conn: u32) {
        let state = &self.conns[conn as usize];
        let (from, to) = (state.ends[0].node, state.ends[1].node);
        if state.ends[0].phase != Phase::Handshaking || !self.is_current(conn, 0) {
            return;
        }
        let Some(Brain::Whole(cluster)) = &mut self.nodes[to as usize].brain else {
            if self.setup.icmp && !self.is_lost(to, from) {
                let delay = self.latency();
                let reason = Box::new(CloseReason::Refused);
                let end = 0;
                self.later(delay, Due::Down { conn, end, reason });
            }
            return;
        };
        if from == to {
            let reason = Box::new(CloseReason::Local(CloseCode::SelfDial));
            self.later(
                MS,
                Due::Down {
                    conn,
                    end: 0,
                    reason,
                },
            );
            return;
        }
        let id = cluster.mesh.allocate();
        self.conns[conn as usize].ends[1] = self.end(to, id, Phase::Handshaking);
        self.register(conn, 1);
        self.nodes[to as usize].quic_bytes += HANDSHAKE_BYTES as u64;
        // The dialler's first packet has arrived. After three more packets, the dialler's end is
        // up. After a fourth packet, the acceptor's end is up too.
        let mut time = 0;
        for (end, flights) in [(0_u8, 3), (1, 1)] {
            for flight in 0..flights {
                let (a, b) = if flight % 2 == end {
                    (to, from)
                } else {
                    (from, to)
                };
                let Some(flight) = self.reliably(a, b, FIRST_PTO, HANDSHAKE) else {
                    return;
                };
                time += flight;
            }
            self.later(time, Due::Up { conn, end });
        }
    }

    fn on_up(&mut self, conn: u32, end: u8) {
        let state = &self.conns[conn as usize];
        let (own, other) = (&state.ends[end as usize], &state.ends[1 - end as usize]);
        if own.phase != Phase::Handshaking || !self.is_current(conn, end) {
            return;
        }
        let (index, id, peer) = (own.node, own.id, other.node);
        let is_same_life = self.is_current(conn, 1 - end);
        let (Some(boot), Some(name)) = (
            self.nodes[peer as usize].boot.filter(|_| is_same_life),
            self.nodes[peer as usize].name.clone(),
        ) else {
            return;
        };
        let own = &mut self.conns[conn as usize].ends[end as usize];
        own.phase = Phase::Up;
        own.heard_at = self.now;
        let proven = self.learn(index, peer);
        let now = self.local();
        let (side, addr) = if end == 0 {
            (Side::Dialed, addr_of(peer, 7_001))
        } else {
            (
                Side::Accepted,
                addr_of(peer, 30_000 + (conn % 30_000) as u16),
            )
        };
        if let Some(Brain::Whole(cluster)) = &mut self.nodes[index as usize].brain {
            // A node that dials a seed is joining, so it does not have the cluster's gossip keys
            // yet. The two nodes exchange their member lists because their keys differ.
            let rings_differ = self.conns[conn as usize].is_seed;
            cluster.handle_up(now, id, &name, boot, side, addr, rings_differ);
            for record in proven {
                cluster.swim.handle_heard(now, &name, record);
            }
        }
        self.settle(index);
    }

    fn send_frame(&mut self, index: u32, id: ConnectionId, wire: Wire) {
        let Some((conn, end)) = self.find(index, id) else {
            return;
        };
        let own = &self.conns[conn as usize].ends[end as usize];
        if own.phase != Phase::Up {
            return;
        }
        let delay = self.latency();
        let own = &mut self.conns[conn as usize].ends[end as usize];
        let at = (self.now + delay).max(own.last_at + 1);
        own.last_at = at;
        let bytes = match &wire {
            Wire::Frames(frames) => match frames.as_slice() {
                [Control::Record(signed)] => signed.payload.len() + signed.signature.len() + 8,
                _ => 16,
            },
            Wire::Use | Wire::Close(_) => 16,
        };
        self.nodes[index as usize].quic_bytes += (QUIC_PACKET + bytes) as u64;
        self.queue.push(
            at,
            Due::Frame {
                conn,
                end: 1 - end,
                frame: Box::new(wire),
                tries: 0,
            },
        );
    }

    fn on_frame(&mut self, conn: u32, end: u8, frame: Box<Wire>, tries: u8) {
        let state = &self.conns[conn as usize];
        let (from, to) = (
            state.ends[1 - end as usize].node,
            state.ends[end as usize].node,
        );
        if state.ends[end as usize].phase == Phase::Handshaking && self.is_current(conn, end) {
            // The sender's end is up before this end. The frame waits until this end is up too.
            self.later(
                MS,
                Due::Frame {
                    conn,
                    end,
                    frame,
                    tries,
                },
            );
            return;
        }
        if !self.is_up(conn, end) {
            return;
        }
        if self.is_lost(from, to) {
            // Sends a lost frame again, unless the sender has closed its connection.
            let is_over = !self.is_up(conn, 1 - end);
            if tries < 200 && !is_over {
                let again = (PTO << tries.min(5)).min(MAX_PTO);
                let tries = tries + 1;
                self.later(
                    again,
                    Due::Frame {
                        conn,
                        end,
                        frame,
                        tries,
                    },
                );
            }
            return;
        }
        let own = &mut self.conns[conn as usize].ends[end as usize];
        own.heard_at = self.now;
        let id = own.id;
        let now = self.local();
        if let Wire::Close(code) = *frame {
            self.on_down(conn, end, &CloseReason::Peer(code));
            return;
        }
        if let Some(Brain::Whole(cluster)) = &mut self.nodes[to as usize].brain {
            match *frame {
                Wire::Frames(frames) => {
                    for frame in frames {
                        match frame {
                            Control::Record(signed) => {
                                if let Some(record) = self.registry.find(&signed).cloned() {
                                    cluster.handle_record(now, id, record);
                                }
                            }
                            frame => cluster.handle_frame(now, id, frame),
                        }
                    }
                }
                Wire::Use => cluster.mesh.handle_used(now, id),
                Wire::Close(_) => {}
            }
        }
        self.settle(to);
    }

    fn send_sync(&mut self, index: u32, id: ConnectionId, kind: SyncKind, entries: Vec<SyncEntry>) {
        let (answer_to, known, omitted) = match kind {
            SyncKind::Request(known) => (None, known, Vec::new()),
            SyncKind::Response { stream, omitted } => (Some(stream), Known::default(), omitted),
        };
        let open = self
            .find(index, id)
            .filter(|(conn, end)| self.is_up(*conn, *end));
        let Some(Brain::Whole(cluster)) = &mut self.nodes[index as usize].brain else {
            return;
        };
        let Some((conn, end)) = open else {
            if answer_to.is_none() {
                cluster.handle_sync_broken(id);
            }
            return;
        };
        let marks = 8 * known.marks.len();
        let names: usize = omitted.iter().map(|node| node.as_str().len() + 1).sum();
        let bytes: usize = entries
            .iter()
            .map(|entry| {
                let signed = &entry.record.signed;
                signed.payload.len() + signed.signature.len() + CERTIFICATE_BYTES + 16
            })
            .sum::<usize>()
            + marks
            + names;
        let node = &mut self.nodes[index as usize];
        node.streams += 1;
        node.sync_bytes += bytes as u64;
        let stream = answer_to.is_none().then_some(node.streams);
        let delay = self.latency() + bytes as u64 * SEC / SYNC_RATE;
        let sync = SyncOnWire {
            conn,
            end: 1 - end,
            entries,
            known,
            omitted,
            stream,
            tries: 0,
        };
        self.later(delay, Due::Sync(Box::new(sync)));
    }

    fn on_sync(&mut self, mut sync: Box<SyncOnWire>) {
        let (conn, end) = (sync.conn, sync.end);
        let state = &self.conns[conn as usize];
        let (from, to) = (
            state.ends[1 - end as usize].node,
            state.ends[end as usize].node,
        );
        if state.ends[end as usize].phase == Phase::Handshaking && self.is_current(conn, end) {
            self.later(MS, Due::Sync(sync));
            return;
        }
        if !self.is_up(conn, end) {
            return;
        }
        if self.is_lost(from, to) {
            if self.is_up(conn, 1 - end) && sync.tries < 200 {
                let again = (PTO << sync.tries.min(5)).min(MAX_PTO);
                sync.tries += 1;
                self.later(again, Due::Sync(sync));
            }
            return;
        }
        let own = &mut self.conns[conn as usize].ends[end as usize];
        own.heard_at = self.now;
        let id = own.id;
        let mut entries = Vec::with_capacity(sync.entries.len());
        for entry in sync.entries {
            let owner = self.index(&entry.record.record.node);
            let newer = self
                .learn(to, owner)
                .into_iter()
                .filter(|record| record.record.incarnation > entry.record.record.incarnation);
            entries.extend(newer.map(|record| SyncEntry {
                record,
                status: MemberStatus::Alive,
                forced: None,
            }));
            entries.push(entry);
        }
        let now = self.local();
        if let Some(Brain::Whole(cluster)) = &mut self.nodes[to as usize].brain {
            cluster.handle_omitted(&sync.omitted);
            cluster.handle_entries(now, id, entries);
            match sync.stream {
                Some(stream) => cluster.handle_sync_request(now, id, stream, sync.known),
                None => cluster.handle_sync_response(now, id),
            }
        }
        self.settle(to);
    }

    fn on_ping_tick(&mut self, index: u32, life: u32) {
        let node = &self.nodes[index as usize];
        if node.life != life || node.brain.is_none() {
            return;
        }
        let open: Vec<(u32, u8)> = node.open.iter().copied().collect();
        for (conn, end) in open {
            if self.conns[conn as usize].ends[end as usize].phase == Phase::Up {
                self.ping(conn, end);
            }
        }
        self.settle(index);
        let interval = self.ping_interval(index);
        self.later(interval, Due::PingTick { node: index, life });
    }

    fn ping_interval(&self, index: u32) -> u64 {
        let Some(Brain::Whole(cluster)) = &self.nodes[index as usize].brain else {
            return SEC;
        };
        let (least, most) = (Duration::from_nanos(SEC), Duration::from_nanos(IDLE / 3));
        cluster.mesh.ping_interval(least, most).as_nanos() as u64
    }

    /// Simulates one ping on a connection and decides immediately whether an answer comes.
    fn ping(&mut self, conn: u32, end: u8) {
        let state = &self.conns[conn as usize];
        let own = &state.ends[end as usize];
        let (index, peer, heard_before) =
            (own.node, state.ends[1 - end as usize].node, own.heard_at);
        if self.now - heard_before >= IDLE {
            self.on_down(conn, end, &CloseReason::Idle);
            return;
        }
        self.nodes[index as usize].quic_bytes += PING_BYTES as u64;
        let forth = self.gets_through(index, peer);
        let back = forth && self.gets_through(peer, index);
        let other = &self.conns[conn as usize].ends[1 - end as usize];
        let is_over = other.phase == Phase::Over;
        let has_end = self.is_up(conn, 1 - end);
        let node = &self.nodes[peer as usize];
        let (runs, hold) = (node.brain.is_some(), node.hold);
        let mut answered = false;
        if has_end {
            if forth {
                self.conns[conn as usize].ends[1 - end as usize].heard_at = self.now;
                self.nodes[peer as usize].quic_bytes += PING_BYTES as u64;
            }
            if back && hold != Some(Hold::Frozen) {
                self.conns[conn as usize].ends[end as usize].heard_at = self.now;
                answered = hold.is_none();
            }
        } else if back && ((runs && is_over) || (!runs && self.setup.icmp)) {
            // The peer's end of the connection no longer exists. The answer to the ping depends on
            // the peer's port:
            //
            // - The port is open if the peer accepted the connection and still runs. The peer then
            //   answers that it does not know the connection.
            // - Otherwise the port is closed, and the peer's host reports that. If the peer dialled
            //   the connection, the port belonged only to this connection, and closed with it.
            let own = &mut self.conns[conn as usize].ends[end as usize];
            if !std::mem::replace(&mut own.refused, true) {
                let delay = self.latency() + self.latency();
                let reset = runs && end == 0;
                self.later(delay, Due::Refusal { conn, end, reset });
            }
        }
        let own = &mut self.conns[conn as usize].ends[end as usize];
        let is_silent = own.heard_at == heard_before;
        own.stalled &= is_silent;
        if is_silent && !own.stalled {
            let silent_since = heard_before;
            self.later(
                STALL,
                Due::Stalled {
                    conn,
                    end,
                    silent_since,
                },
            );
        }
        let own = &mut self.conns[conn as usize].ends[end as usize];
        if answered {
            own.missed = 0;
            let id = own.id;
            let now = self.local();
            let at = now
                .checked_sub(Duration::from_micros(2 * self.setup.latency_us))
                .unwrap_or(now);
            if let Some(Brain::Whole(cluster)) = &mut self.nodes[index as usize].brain {
                cluster.handle_answered(now, id, at);
            }
            return;
        }
        own.missed = own.missed.saturating_add(1);
        if own.missed == PINGS_MISSED {
            self.doubt(conn, end, Doubt::Unanswered);
        }
    }

    fn on_refusal(&mut self, conn: u32, end: u8, reset: bool) {
        if !self.is_up(conn, end) {
            return;
        }
        self.doubt(conn, end, Doubt::Refused);
        if reset {
            self.on_down(conn, end, &CloseReason::Reset);
        } else {
            let reason = Box::new(CloseReason::Refused);
            self.later(REFUSED_TIMEOUT, Due::Down { conn, end, reason });
        }
    }

    fn doubt(&mut self, conn: u32, end: u8, doubt: Doubt) {
        if !self.is_current(conn, end) {
            return;
        }
        let End { node, id, .. } = self.conns[conn as usize].ends[end as usize];
        let now = self.local();
        if let Some(Brain::Whole(cluster)) = &mut self.nodes[node as usize].brain {
            cluster.handle_doubted(now, id, doubt);
        }
        self.settle(node);
    }

    fn on_down(&mut self, conn: u32, end: u8, reason: &CloseReason) {
        let own = &mut self.conns[conn as usize].ends[end as usize];
        if matches!(own.phase, Phase::Over | Phase::None) {
            return;
        }
        own.phase = Phase::Over;
        let (node, id) = (own.node, own.id);
        if !self.is_current(conn, end) {
            return;
        }
        let now = self.local();
        let state = &mut self.nodes[node as usize];
        state.open.remove(&(conn, end));
        if let Some(Brain::Whole(cluster)) = &mut state.brain {
            cluster.handle_down(now, id, reason);
        }
        self.settle(node);
    }
}
