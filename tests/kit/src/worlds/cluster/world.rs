//! Simulates nodes, a network and time.
//!
//! A node is a [`Cluster`]: nodosum's code that decides about members and connections. The simulation does the rest. It
//! decrypts datagrams, checks signatures, dials, and delivers messages.
//!
//! - **Time** moves from one planned event to the next. Each node has its own clock, which runs a little fast or slow.
//! - **Signatures** are simulated: a record is valid if a node here signed exactly these bytes. The receiver must also
//!   know the owner's certificate.
//! - **Stopped processes** receive nothing. Everything that arrives must wait, and a full socket buffer drops further
//!   datagrams. When the process continues, it reads its datagrams first, then its connections, and then the clock.
//!
//! The module `network` simulates datagrams, and `connections` simulates connections. `acts` carries out the acts of a
//! script, and `hostile` simulates attackers.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::{
    BootId, CloseCode, CloseReason, ClusterName, NodeId,
    unversioned::{
        ConnectionId, Rng,
        cluster::{Action, Cluster, Event, SyncKind},
        membership, mesh,
        record::{Record, VerifiedRecord},
        roster::Image,
    },
};

use super::{
    applications::EventLoss,
    check::{Observer, Truth},
    conditions::Conditions,
    connections::{Conn, Phase, SyncOnWire, Wire},
    network::Window,
    queue::Queue,
    registry::Registry,
    script::{Nodes, Profile, Script},
    sharing::Sharing,
    tally::Tally,
};

pub(crate) const MS: u64 = 1_000_000;
pub(crate) const SEC: u64 = 1_000 * MS;

/// The maximum number of events in one run. Normal runs need a tenth of this number. If a run reaches the maximum,
/// something repeats for ever.
const MAX_EVENTS: u64 = 5_000_000;

/// How long a replaced connection needs to finish its work.
const DRAIN: u64 = SEC;

/// A connection ends after this much silence.
pub(crate) const IDLE: u64 = 15 * SEC;

/// The number of datagrams that a socket's buffer holds while nobody reads. Linux gives the buffer 208 KiB, and a
/// datagram takes about 600 bytes.
const SOCKET_DATAGRAMS: usize = 350;

/// A planned event.
pub(crate) enum Happening {
    Timer(usize),
    Datagram(Box<Datagram>),
    /// A packet of a handshake arrives. The dialling node sends packets 1, 3 and 5, and the other node sends 2 and 4.
    Leg {
        conn: usize,
        leg: u8,
        tries: u32,
    },
    DialDeadline {
        conn: usize,
        end: usize,
    },
    /// The first waiting message of `end` arrives at the other end.
    Deliver {
        conn: usize,
        end: usize,
        tries: u32,
    },
    Sync(Box<SyncOnWire>),
    /// A connection has ended at this end.
    Down {
        conn: usize,
        end: usize,
        reason: Box<CloseReason>,
    },
    CloseArrives {
        conn: usize,
        end: usize,
        code: CloseCode,
    },
    /// A replaced connection has finished its work.
    Drained {
        conn: usize,
        end: usize,
    },
    /// The peer's host reports a closed port, or the peer's new process does not know the connection.
    Refusal {
        conn: usize,
        end: usize,
        reset: bool,
    },
    /// A ping has got no answer for some time.
    Stalled {
        conn: usize,
        end: usize,
        silent_since: u64,
    },
    PingTick {
        node: usize,
        life: u32,
    },
    Resolved {
        node: usize,
        life: u32,
        seed: Box<str>,
    },
    Begin(usize),
    End(usize),
    /// Stops or continues a process. The act `act` does this again and again. If `still` is true, the process stops.
    Stress {
        act: usize,
        still: bool,
    },
    Hostile {
        act: usize,
    },
    LeaveDeadline {
        node: usize,
        life: u32,
    },
    /// This process has replaced another one some time ago.
    Replaced {
        node: usize,
        life: u32,
    },
    /// The process has closed its connections and ends now.
    Exit {
        node: usize,
        life: u32,
    },
}

#[derive(Clone)]
pub(crate) struct Datagram {
    pub(crate) from: usize,
    pub(crate) boot: BootId,
    pub(crate) counter: u64,
    pub(crate) keys: u64,
    pub(crate) to_addr: SocketAddr,
    pub(crate) payload: Arc<[u8]>,
}

/// The running process of a node.
pub(crate) struct Process {
    pub(crate) life: u32,
    pub(crate) cluster: Box<Cluster>,
    pub(crate) boot: BootId,
    /// The number of acts that have stopped the whole process.
    pub(crate) paused: u32,
    /// The number of acts that have stopped only the thread that makes the node's decisions.
    pub(crate) stalled: u32,
    pub(super) backlog: Vec<Happening>,
    pub(super) backlog_datagrams: usize,
    pub(super) timer_at: Option<u64>,
    pub(super) certificates: Nodes,
    pub(super) waiting: VecDeque<(usize, Arc<VerifiedRecord>)>,
    pub(crate) keys: u64,
    pub(super) counter: u64,
    pub(super) windows: BTreeMap<usize, Window>,
    pub(super) ends: Vec<Option<(usize, usize)>>,
    pub(crate) open: BTreeSet<(usize, usize)>,
    pub(crate) leaving: bool,
    pub(crate) exiting: bool,
    pub(super) streams: u64,
    /// Set if this node must soon exchange member lists with any peer. This is necessary after the node has dialled a
    /// peer that was not alive in its list. Contains the connection to that peer, and the time when the connection
    /// began.
    pub(crate) owed_sync: Option<(ConnectionId, u64)>,
    pub(crate) observer: Observer,
    pub(crate) state: Sharing,
    pub(crate) sent: u64,
}

impl Process {
    pub(super) fn is_frozen(&self) -> bool {
        self.paused + self.stalled > 0
    }
}

/// What happened to a node last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Unborn,
    Running,
    Crashed,
    Left,
    Stopped,
}

pub(crate) struct Node {
    pub(crate) name: NodeId,
    pub(crate) process: Option<Process>,
    /// The slot in which the node's next process runs already.
    pub(super) twin: Option<usize>,
    pub(crate) addr: u32,
    pub(super) host_up: bool,
    pub(super) clock_ppm: i64,
    pub(crate) fate: Fate,
    /// The act that ended the process. Only this act may start it again.
    pub(super) ended_by: Option<usize>,
    pub(super) lives: u32,
    pub(super) via: Nodes,
    /// The files that the node has saved, from the oldest to the newest.
    pub(super) saved: Vec<Vec<u8>>,
    pub(crate) hostile: bool,
    /// The number of acts that disturb the node now.
    pub(super) disturbances: u32,
    /// When the last disturbance began or ended, or the process ended.
    pub(super) calm_since: u64,
    /// The peers that confirmed this node's last leave. Until the node has left, the list contains all peers. The
    /// second value is the `life` that the peer's process had at the beginning of the leave.
    pub(crate) confirmed_by: Vec<(usize, u32)>,
}

/// The settings of a run that are not part of its script.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    pub(crate) swim: membership::Config,
    pub(crate) mesh: mesh::Config,
    /// Whether all nodes know all certificates from the start.
    pub(crate) certificates_known: bool,
    /// Whether the safety rules are checked. Experiments that only measure can turn this off.
    pub(crate) checked: bool,
    pub(crate) verbose: bool,
}

impl Options {
    pub(crate) fn of(script: &Script) -> Self {
        let max_connections = script.max_connections();
        let swim = match script.profile {
            Profile::Lan => membership::Config::lan(),
            Profile::Local => membership::Config::local(),
            Profile::Wan => membership::Config::wan(),
        };
        Self {
            swim: membership::Config {
                tombstone: Duration::from_secs(script.tombstone_s),
                max_connections,
                ..swim
            },
            mesh: mesh::Config {
                max_connections,
                ..mesh::Config::default()
            },
            certificates_known: false,
            checked: true,
            verbose: false,
        }
    }
}

pub(crate) struct World {
    pub(super) base: Instant,
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    pub(super) queue: Queue<Happening>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) conns: Vec<Conn>,
    /// The node that has or had each address. If a node moves, nobody gets its old address.
    pub(super) addresses: Vec<usize>,
    pub(crate) script: Script,
    pub(crate) options: Options,
    pub(crate) conditions: Conditions,
    pub(crate) registry: Registry,
    pub(crate) truth: Truth,
    pub(crate) tally: Tally,
    pub(crate) hash: u64,
    pub(crate) events: u64,
    /// The first safety rule that was broken, with the details.
    pub(crate) violation: Option<String>,
    pub(super) next_key: u32,
    pub(super) event_loss: Option<EventLoss>,
    /// The number of events that applications have sent.
    pub(super) emissions: u64,
    pub(super) cluster_name: ClusterName,
    /// The datagrams that an attacker has recorded.
    pub(crate) recorded: Vec<Datagram>,
}

pub(super) fn socket(number: u32, port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::from(0x0a00_0000 + number + 1)), port)
}

pub(crate) fn gossip_addr(number: u32) -> SocketAddr {
    socket(number, 7_000)
}

pub(crate) fn quic_addr(number: u32) -> SocketAddr {
    socket(number, 7_001)
}

pub(super) fn number_of(addr: SocketAddr) -> Option<usize> {
    let IpAddr::V4(ip) = addr.ip() else {
        return None;
    };
    u32::from(ip).checked_sub(0x0a00_0001).map(|n| n as usize)
}

/// Returns the name of the node with this index: node 0 is `n1`.
pub(crate) fn name_of(index: usize) -> NodeId {
    format!("n{}", index + 1).parse().expect("a label")
}

impl World {
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    pub(crate) fn new(script: Script, options: Options) -> Self {
        let mut rng = Rng::new(script.seed);
        let queue = Queue::new(rng.u64());
        let clocks = script.clocks_ppm;
        let slots = script.nodes + script.acts.iter().filter(|it| it.what.needs_slot()).count();
        let nodes = (0..slots)
            .map(|index| Node {
                name: name_of(index),
                process: None,
                twin: None,
                addr: index as u32,
                host_up: true,
                clock_ppm: rng.below(2 * clocks + 1) as i64 - clocks as i64,
                fate: Fate::Unborn,
                ended_by: None,
                lives: 0,
                via: Nodes::default(),
                saved: Vec::new(),
                hostile: false,
                disturbances: 0,
                calm_since: 0,
                confirmed_by: Vec::new(),
            })
            .collect();
        let mut world = Self {
            base: Instant::now() + Duration::from_secs(1),
            now: 0,
            rng,
            queue,
            nodes,
            conns: Vec::new(),
            addresses: (0..slots).collect(),
            options,
            conditions: Conditions::default(),
            registry: Registry::default(),
            truth: Truth::default(),
            tally: Tally::default(),
            hash: 0xcbf2_9ce4_8422_2325,
            events: 0,
            violation: None,
            next_key: 0,
            emissions: 0,
            event_loss: None,
            cluster_name: "sim".parse().expect("a label"),
            recorded: Vec::new(),
            script,
        };
        for (act, what) in world.script.acts.iter().enumerate() {
            world.queue.push(what.at_ms * MS, Happening::Begin(act));
            if let Some(until) = what.until_ms
                && what.what.lasts()
            {
                world.queue.push(until * MS, Happening::End(act));
            }
        }
        world
    }

    // ---- time

    /// Returns the time that a node's clock shows now.
    pub(crate) fn local(&self, node: usize) -> Instant {
        self.base + Duration::from_nanos(self.local_nanos(node, self.now))
    }

    pub(super) fn local_nanos(&self, node: usize, at: u64) -> u64 {
        let drift = at as i64 / 1_000_000 * self.nodes[node].clock_ppm
            + at as i64 % 1_000_000 * self.nodes[node].clock_ppm / 1_000_000;
        at.saturating_add_signed(drift)
    }

    /// Returns the first simulated time at which a node's clock shows `at`.
    pub(super) fn global(&self, node: usize, at: Instant) -> u64 {
        let nanos = at.saturating_duration_since(self.base).as_nanos();
        let scaled =
            nanos * 1_000_000 / (1_000_000 + i128::from(self.nodes[node].clock_ppm)) as u128;
        let mut guess = u64::try_from(scaled)
            .unwrap_or(u64::MAX / 4)
            .saturating_sub(2);
        let wanted = u64::try_from(nanos).unwrap_or(u64::MAX / 4);
        while self.local_nanos(node, guess) < wanted {
            guess += 1;
        }
        guess
    }

    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.now)
    }

    /// Plays all events up to the time `until`. Stops early if a safety rule is broken.
    pub(crate) fn run_until(&mut self, until: u64) {
        while self.violation.is_none() && self.queue.next_at().is_some_and(|at| at <= until) {
            self.step();
        }
        self.now = self.now.max(until);
    }

    /// Plays the next event.
    pub(crate) fn step(&mut self) {
        let Some((at, happening)) = self.queue.pop() else {
            return;
        };
        self.now = self.now.max(at);
        self.events += 1;
        if self.events > MAX_EVENTS && self.violation.is_none() {
            self.violation = Some("goes in circles".to_owned());
        }
        self.happen(happening);
    }

    pub(crate) fn agenda(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn note(&mut self, words: &[u64]) {
        for word in words {
            self.hash = (self.hash ^ word)
                .wrapping_mul(0x0000_0100_0000_01b3)
                .rotate_left(23);
        }
    }

    pub(super) fn note_bytes(&mut self, bytes: &[u8]) {
        let mut chunks = bytes.chunks_exact(8);
        let words: u64 = chunks.by_ref().fold(bytes.len() as u64, |sum, chunk| {
            let word = u64::from_le_bytes(chunk.try_into().unwrap_or_default());
            (sum ^ word)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(29)
        });
        let rest = chunks
            .remainder()
            .iter()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        self.note(&[words, rest]);
    }

    pub(crate) fn say(&self, line: impl FnOnce() -> String) {
        if self.options.verbose {
            print_line(&format!(
                "{:>12.6} {}",
                self.elapsed().as_secs_f64(),
                line()
            ));
        }
    }

    pub(crate) fn violate(&mut self, node: usize, why: &str) {
        if self.violation.is_none() {
            self.violation = Some(format!(
                "{} at {:.6}: {why}",
                self.nodes[node].name,
                self.elapsed().as_secs_f64()
            ));
        }
    }

    /// Plans an event after this delay.
    pub(crate) fn later(&mut self, delay: u64, happening: Happening) {
        self.queue.push(self.now + delay, happening);
    }

    /// Returns the node whose process receives this event. Returns `None` if the simulation itself handles the event,
    /// or if no running node has the destination address.
    pub(super) fn concerns(&self, happening: &Happening) -> Option<usize> {
        match happening {
            Happening::Timer(node)
            | Happening::PingTick { node, .. }
            | Happening::Resolved { node, .. }
            | Happening::LeaveDeadline { node, .. } => Some(*node),
            Happening::Datagram(datagram) => self.at_address(datagram.to_addr),
            Happening::Leg { conn, leg, .. } => {
                let conn = &self.conns[*conn];
                match leg {
                    1 => self.at_address(conn.addr),
                    2 | 4 => Some(conn.ends[0].node),
                    _ => Some(conn.ends[1].node),
                }
            }
            Happening::Deliver { conn, end, .. } => Some(self.conns[*conn].ends[1 - end].node),
            Happening::Sync(sync) => Some(self.conns[sync.conn].ends[1 - sync.end].node),
            Happening::Down { conn, end, .. }
            | Happening::DialDeadline { conn, end }
            | Happening::CloseArrives { conn, end, .. }
            | Happening::Drained { conn, end }
            | Happening::Stalled { conn, end, .. }
            | Happening::Refusal { conn, end, .. } => Some(self.conns[*conn].ends[*end].node),
            Happening::Begin(_)
            | Happening::End(_)
            | Happening::Stress { .. }
            | Happening::Hostile { .. }
            | Happening::Replaced { .. }
            | Happening::Exit { .. } => None,
        }
    }

    pub(super) fn happen(&mut self, happening: Happening) {
        if let Some(node) = self.concerns(&happening)
            && let Some(process) = &mut self.nodes[node].process
            && process.is_frozen()
        {
            match happening {
                // Drops the timer. When the process continues, it checks its timers anyway.
                Happening::Timer(_) => process.timer_at = None,
                Happening::Datagram(_) if process.backlog_datagrams >= SOCKET_DATAGRAMS => {
                    self.tally.fault("socket_full");
                }
                Happening::Datagram(_) => {
                    process.backlog_datagrams += 1;
                    process.backlog.push(happening);
                }
                other => process.backlog.push(other),
            }
            return;
        }
        match happening {
            Happening::Timer(node) => self.on_timer(node),
            Happening::Datagram(datagram) => self.on_datagram(&datagram),
            Happening::Leg { conn, leg, tries } => self.on_leg(conn, leg, tries),
            Happening::DialDeadline { conn, end } => {
                self.on_dial_deadline(conn, end);
            }
            Happening::Deliver { conn, end, tries } => self.on_deliver(conn, end, tries),
            Happening::Sync(sync) => self.on_sync(sync),
            Happening::Down { conn, end, reason } => self.on_down(conn, end, &reason),
            Happening::CloseArrives { conn, end, code } => {
                self.on_down(conn, end, &CloseReason::Peer(code));
            }
            Happening::Drained { conn, end } => {
                if self.is_current(conn, end) {
                    self.close(conn, end, CloseCode::Duplicate);
                }
            }
            Happening::Refusal { conn, end, reset } => self.on_refusal(conn, end, reset),
            Happening::Stalled {
                conn,
                end,
                silent_since,
            } => self.on_stalled(conn, end, silent_since),
            Happening::PingTick { node, life } => self.on_ping_tick(node, life),
            Happening::Resolved { node, life, seed } => self.on_resolved(node, life, &seed),
            Happening::Begin(act) => self.begin(act),
            Happening::End(act) => self.end(act),
            Happening::Stress { act, still } => self.on_stress(act, still),
            Happening::Hostile { act } => self.on_hostile(act),
            Happening::LeaveDeadline { node, life } => {
                if self.life(node) == Some(life) {
                    self.tally.count("leaves_unconfirmed");
                    self.check_leave(node);
                    self.exit(node);
                }
            }
            Happening::Replaced { node, life } => self.check_replaced(node, life),
            Happening::Exit { node, life } => {
                if self.life(node) == Some(life) {
                    self.save(node);
                    self.vanish(node);
                }
            }
        }
    }

    // ---- looking things up

    pub(crate) fn process(&self, node: usize) -> Option<&Process> {
        self.nodes.get(node)?.process.as_ref()
    }

    pub(super) fn life(&self, node: usize) -> Option<u32> {
        self.process(node).map(|process| process.life)
    }

    pub(crate) fn cluster(&self, node: usize) -> Option<&Cluster> {
        self.process(node).map(|process| &*process.cluster)
    }

    /// Returns the running node that has this address now.
    pub(super) fn at_address(&self, addr: SocketAddr) -> Option<usize> {
        let node = *self.addresses.get(number_of(addr)?)?;
        let is_here = gossip_addr(self.nodes[node].addr).ip() == addr.ip();
        (is_here && self.nodes[node].process.is_some()).then_some(node)
    }

    /// Returns the node that has or had this address, even if it does not run.
    pub(super) fn owner_of(&self, addr: SocketAddr) -> Option<usize> {
        self.addresses.get(number_of(addr)?).copied()
    }

    /// Returns the index that belongs to a name: `n1` is node 0.
    pub(crate) fn index_of(&self, name: &NodeId) -> Option<usize> {
        let index = name.as_str().strip_prefix('n')?.parse::<usize>().ok()?;
        index
            .checked_sub(1)
            .filter(|index| *index < self.nodes.len())
    }

    /// Returns whether `here` and `there` are the two ends of one connection. `here` is the connection's id at node
    /// `a`, and `there` is its id at node `b`.
    pub(crate) fn is_same_connection(
        &self,
        a: usize,
        here: ConnectionId,
        b: usize,
        there: ConnectionId,
    ) -> bool {
        match (self.end_of(a, here), self.end_of(b, there)) {
            (Some((conn, end)), Some((other, other_end))) => {
                conn == other
                    && end != other_end
                    && self.conns[conn]
                        .ends
                        .iter()
                        .all(|end| end.phase == Phase::Up)
            }
            _ => false,
        }
    }

    /// Returns whether the process that opened this end still runs.
    pub(super) fn is_current(&self, conn: usize, end: usize) -> bool {
        let end = &self.conns[conn].ends[end];
        self.life(end.node) == Some(end.life)
    }

    /// Returns a random time that a datagram needs from one node to another.
    pub(crate) fn latency(&mut self, from: usize, to: usize) -> u64 {
        let base = self.script.latency_us * 1_000;
        let jitter = exponential(&mut self.rng, self.script.jitter_us * 1_000);
        let extra = self.conditions.delay_ms(from, to);
        if extra == 0 {
            return base + jitter;
        }
        self.tally.fault("delay");
        base + jitter + exponential(&mut self.rng, extra * MS)
    }

    pub(super) fn chance(&mut self, percent: u64) -> bool {
        percent > 0 && self.rng.below(100) < percent
    }

    // ---- timers

    pub(super) fn on_timer(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        if process.timer_at != Some(self.now) {
            return;
        }
        process.timer_at = None;
        self.on_timer_due(node);
    }

    pub(super) fn on_timer_due(&mut self, node: usize) {
        let now = self.local(node);
        if let Some(process) = &mut self.nodes[node].process {
            if process.cluster.poll_timeout().is_some_and(|at| at <= now) {
                if let Some(due) = process.cluster.swim.poll_timeout().filter(|at| *at <= now) {
                    process.observer.on_timers(self.now, now, due);
                }
                process.cluster.handle_timeout(now);
            }
            self.settle(node);
        }
    }

    /// Carries out the actions that a node asks for, until it has no more.
    pub(crate) fn settle(&mut self, node: usize) {
        let now = self.local(node);
        for round in 0.. {
            let Some(process) = &mut self.nodes[node].process else {
                return;
            };
            process.cluster.pass_on(now);
            let changed = process.observer.read_changes(&mut process.cluster);
            process.state.review(now, &mut process.cluster, &changed);
            if let Some(action) = process.cluster.poll_action() {
                self.on_action(node, action);
            } else if let Some(event) = process.cluster.poll_event() {
                self.on_event(node, &event);
            } else if let Some(transmit) = process.cluster.swim.poll_transmit() {
                self.on_transmit(node, transmit);
            } else if !self.send_state(node) {
                break;
            }
            if round > 1_000_000 {
                self.violate(node, "does not come to rest after one input");
                return;
            }
        }
        if let Some(process) = &mut self.nodes[node].process {
            let waiting = process.cluster.swim.pending_events();
            process.observer.events_waited = waiting > 0;
        }
        if self.options.checked {
            self.check(node);
            self.check_view(node);
        }
        self.watch_leave(node);
        self.arm(node);
    }

    pub(super) fn arm(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else {
            return;
        };
        let deadlines = [
            process.cluster.poll_timeout(),
            process.state.core.poll_timeout(),
        ];
        let Some(at) = deadlines.into_iter().flatten().min() else {
            return;
        };
        if process.is_frozen() {
            return;
        }
        let armed = process.timer_at;
        let at = self.global(node, at).max(self.now);
        if armed.is_some_and(|armed| armed <= at) {
            return;
        }
        if let Some(process) = &mut self.nodes[node].process {
            process.timer_at = Some(at);
        }
        self.queue.push(at, Happening::Timer(node));
    }

    pub(super) fn watch_leave(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else {
            return;
        };
        let is_over = process.leaving && !process.exiting && process.cluster.has_left();
        if is_over {
            self.tally.count("leaves_over");
            self.exit(node);
        }
    }

    // ---- what nodes ask for

    pub(super) fn on_action(&mut self, node: usize, action: Action) {
        let now = self.local(node);
        if let Action::Mesh(action) = &action
            && let Some(process) = &mut self.nodes[node].process
        {
            process.observer.mesh.note(self.now, action);
        }
        match action {
            Action::Sign(record) => self.sign(node, record),
            Action::SignForcedLeave(mut forced) => {
                forced.signature = self.registry.sign_forced(&forced);
                self.note(&[3, node as u64, forced.incarnation]);
                self.truth
                    .forces(forced.issuer.clone(), forced.node.clone());
                if let Some(process) = &mut self.nodes[node].process {
                    process.cluster.swim.handle_forced_leave(now, forced);
                }
            }
            Action::Mesh(mesh::Action::Resolve { seed }) => {
                let Some(life) = self.life(node) else {
                    return;
                };
                let delay = self.rng.below(20 * MS);
                let seed = seed.into_boxed_str();
                self.later(delay, Happening::Resolved { node, life, seed });
            }
            Action::Mesh(mesh::Action::Dial {
                connection,
                node: expected,
                addr,
                ..
            }) => {
                self.dial(node, connection, expected, addr);
            }
            Action::Mesh(mesh::Action::Use { connection }) => {
                self.send_frame(node, connection, Wire::Use);
            }
            Action::Mesh(mesh::Action::Drain { connection }) => {
                self.tally.count("drains");
                if let Some((conn, end)) = self.end_of(node, connection) {
                    self.later(DRAIN, Happening::Drained { conn, end });
                }
            }
            Action::Mesh(mesh::Action::Close { connection, code }) => {
                if let Some((conn, end)) = self.end_of(node, connection) {
                    self.close(conn, end, code);
                }
            }
            Action::Mesh(mesh::Action::MakeRoom) => {
                self.tally.count("connections_ended_for_others");
                if let Some(process) = &mut self.nodes[node].process {
                    let oldest = process.cluster.mesh.spare().next();
                    let cluster = &mut process.cluster;
                    oldest
                        .into_iter()
                        .for_each(|it| cluster.evict_link(now, it));
                }
            }
            Action::Tell { connection, frames } => {
                self.send_frame(node, connection, Wire::Frames(frames));
            }
            Action::SendSync {
                connection,
                kind,
                entries,
            } => {
                if let Some(process) = &mut self.nodes[node].process
                    && matches!(kind, SyncKind::Request(_))
                {
                    process.owed_sync = None;
                }
                self.send_sync(node, connection, kind, entries);
            }
            Action::Ping { connection } => {
                if let Some((conn, end)) = self.end_of(node, connection)
                    && self.conns[conn].ends[end].phase == Phase::Up
                {
                    self.ping(conn, end);
                }
            }
            Action::SaveRoster => self.save(node),
        }
    }

    /// Saves the node's state. The simulated certificate of a member consists only of the member's index.
    pub(super) fn save(&mut self, node: usize) {
        let now = self.local(node);
        if let Some(process) = &mut self.nodes[node].process {
            let image = process
                .cluster
                .image(now, |fingerprint| fingerprint[..8].into());
            self.nodes[node].saved.push(image.encode());
            self.tally.count("rosters_saved");
        }
    }

    /// Gives a new process the state that an earlier process of the same node has saved.
    pub(super) fn restore(&mut self, node: usize, image: &Image) {
        let now = self.local(node);
        for entry in &image.entries {
            let Some(record) = self.registry.find(&entry.record).cloned() else {
                self.violate(node, "a saved record was never signed");
                return;
            };
            if let Some(process) = &mut self.nodes[node].process {
                process.cluster.remember(now, &record.record, entry);
            }
            if entry.certificate.is_empty() {
                continue;
            }
            if let Some(owner) = self.index_of(&record.record.node) {
                self.learn_certificate(node, owner);
            }
            if record.record.left
                && let Some(process) = &mut self.nodes[node].process
            {
                let me = name_of(node);
                process.cluster.swim.handle_heard(now, &me, record);
            }
        }
        self.tally.count("rosters_restored");
    }

    pub(super) fn sign(&mut self, node: usize, record: Record) {
        let now = self.local(node);
        let fails = self.conditions.is_unsigned(node);
        self.note(&[2, node as u64, record.incarnation, u64::from(record.left)]);
        if fails {
            self.tally.fault("unsigned");
            if let Some(process) = &mut self.nodes[node].process {
                process.cluster.swim.handle_sign_failed(now);
            }
            return;
        }
        if let Err(why) = self.truth.signs(node, &record) {
            self.violate(node, &why);
        }
        let signed = self.registry.sign(record);
        if let Some(process) = &mut self.nodes[node].process {
            process.cluster.handle_signed(now, signed);
        }
    }

    pub(super) fn on_resolved(&mut self, node: usize, life: u32, seed: &str) {
        if self.life(node) != Some(life) {
            return;
        }
        let names: Vec<&str> = seed.split('|').collect();
        let addr = names[self.rng.index(names.len())]
            .parse::<NodeId>()
            .ok()
            .and_then(|name| self.index_of(&name))
            .map(|index| quic_addr(self.nodes[index].addr));
        let result = if self.conditions.no_names() {
            self.tally.fault("no_names");
            Err("no name service".to_owned())
        } else {
            addr.map(|addr| vec![addr])
                .ok_or_else(|| "no such name".to_owned())
        };
        let now = self.local(node);
        if let Some(process) = &mut self.nodes[node].process {
            process.cluster.mesh.handle_resolved(now, seed, result);
        }
        self.settle(node);
    }

    // ---- telling

    pub(super) fn on_event(&mut self, node: usize, event: &Event) {
        let at = self.now;
        self.say(|| format!("{} {event:?}", name_of(node)));
        self.note(&[8, node as u64, at]);
        self.note_bytes(format!("{event:?}").as_bytes());
        let seeds = self.process(node).map(|it| it.cluster.mesh.seeds().next());
        let is_first = seeds.is_some_and(|seed| seed.is_none_or(|seed| seed.is_this_node()));
        if *event == Event::Started && is_first {
            self.ensure_key(node);
        }
        self.tally.event(event);
        if self.options.checked {
            self.check_event(node, event);
            self.adapt_expectations(node, event);
        }
    }

    /// Creates the first gossip key if the node has none.
    pub(super) fn ensure_key(&mut self, node: usize) {
        if self.process(node).is_some_and(|process| process.keys == 0) {
            let key = 1 << (self.next_key % 64);
            self.next_key += 1;
            self.merge_keys(node, key);
        }
    }
}

pub(super) fn exponential(rng: &mut Rng, mean: u64) -> u64 {
    let uniform = (rng.u64() >> 11) as f64 / (1_u64 << 53) as f64;
    // Limits the result to ten times the mean. Only one value in twenty thousand would be larger.
    ((-(1.0 - uniform).ln()).min(10.0) * mean as f64) as u64
}

fn print_line(line: &str) {
    use std::io::Write as _;
    // Ignores errors, because the program that reads the output may have ended.
    let _ = writeln!(std::io::stdout(), "{line}");
}
