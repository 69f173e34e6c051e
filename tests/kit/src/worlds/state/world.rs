//! The processes, their connections, and the agenda of a run.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use nodosum::{
    BootId, NodeId,
    state::{Map, Members, Replica, Replicator, Signer},
    unversioned::{ConnectionId, Rng, record::Signed},
    wire::{control::Control, state::StateFrame},
};

/// The time during which writes and faults happen.
const STORM: Duration = Duration::from_secs(16);

/// The time after the storm in which all nodes must agree. It covers the longest backoff and two overdue fetches.
const CALM: Duration = Duration::from_secs(90);

const ACTS: u64 = 80;

pub(super) type Verdict = Result<(), String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Mesh,
    /// A full mesh in which only the neighbours on a ring are sure to reach each other.
    Holes,
    /// Each node keeps its neighbours on a ring, and has some on-demand connections.
    Large,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    Act,
    Calm,
    Start(usize),
    /// The first node learns the truth about the second.
    Learn(usize, usize),
    Dial(usize, usize),
    /// The next item of a connection arrives at one of its two ends.
    Arrive(ConnectionId, usize),
    Timer(usize),
    Heal,
}

pub(super) enum Item {
    Up,
    Frame(Vec<u8>),
    Down,
}

/// What one process believes about the members.
pub(super) struct View {
    /// `None` for a member that is dead.
    pub(super) members: BTreeMap<NodeId, Option<BootId>>,
    /// The members whose certificates this process lacks.
    pub(super) strangers: BTreeSet<NodeId>,
}

impl Members for View {
    fn living(&self, node: &NodeId) -> Option<BootId> {
        self.members.get(node).copied().flatten()
    }

    fn is_known(&self, node: &NodeId) -> bool {
        self.members.contains_key(node)
    }

    fn announced(&self, _: &NodeId) -> Option<u64> {
        None
    }

    fn expects_link(&self, _: &NodeId) -> bool {
        false
    }

    fn verify(&mut self, node: &NodeId, head: &Signed) -> Option<Signer> {
        let is_valid = !self.strangers.contains(node) && head.signature == signature(&head.payload);
        is_valid.then_some(Signer::default())
    }
}

/// Stands in for a signature, which only the owner calls for. It is short, and depends on every byte.
pub(super) fn signature(payload: &[u8]) -> Vec<u8> {
    let mut hash = 0_u64;
    for byte in payload {
        hash = Rng::new(hash ^ u64::from(*byte)).u64();
    }
    hash.to_be_bytes().to_vec()
}

pub(super) struct Process {
    pub(super) boot: BootId,
    pub(super) core: Replicator,
    pub(super) own: Map,
    pub(super) view: View,
    /// What the application sees of other nodes.
    pub(super) shown: BTreeMap<NodeId, Arc<Map>>,
    /// The last process and version that the application has seen of each node.
    pub(super) seen: BTreeMap<NodeId, (BootId, u64)>,
    pub(super) frozen_until: Duration,
    timer_at: Option<Duration>,
}

pub(super) struct Host {
    pub(super) name: NodeId,
    pub(super) capacity_bytes: usize,
    pub(super) is_cut_off: bool,
    pub(super) process: Option<Process>,
}

/// One end of a connection.
pub(super) struct End {
    /// The host and its process, or `None` for a liar.
    pub(super) owner: Option<(usize, BootId)>,
    /// What is on its way to this end.
    pub(super) arriving: VecDeque<Item>,
    /// The frames that this end has sent, and for which it has got no acknowledgement.
    pub(super) in_flight: u32,
}

pub(super) struct Connection {
    pub(super) ends: [End; 2],
    pub(super) is_kept: bool,
    pub(super) is_broken: bool,
    pub(super) stalled_until: Duration,
}

impl Connection {
    pub(super) fn hosts(&self) -> [Option<usize>; 2] {
        self.ends.each_ref().map(|end| end.owner.map(|it| it.0))
    }
}

pub(super) struct World {
    pub(super) rng: Rng,
    epoch: Instant,
    pub(super) time: Duration,
    agenda: BTreeMap<(Duration, u64), Event>,
    planned: u64,
    pub(super) shape: Shape,
    pub(super) hosts: Vec<Host>,
    /// The pairs of hosts that keep a connection, the lower one first.
    pub(super) pairs: BTreeSet<(usize, usize)>,
    pub(super) connections: BTreeMap<ConnectionId, Connection>,
    /// Every version that a process has published.
    pub(super) published: BTreeMap<BootId, Vec<Replica>>,
    longest_delay: Duration,
    /// The size of the largest values of this run.
    pub(super) large_bytes: usize,
    pub(super) has_liars: bool,
    pub(super) last_frame_at: Duration,
    pub(super) tally: BTreeMap<&'static str, u64>,
}

impl World {
    #[expect(clippy::disallowed_methods, reason = "virtual time begins somewhere")]
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let shape = [Shape::Mesh, Shape::Holes, Shape::Large][rng.index(3)];
        let count = match shape {
            Shape::Mesh | Shape::Holes => 2 + rng.index(5),
            Shape::Large => 4 + rng.index(9),
        };
        // Values that fill a window take most of the time of a campaign, so few runs have them.
        let large_bytes = match rng.below(24) {
            0 => 300_000,
            1..=6 => 10_000,
            _ => 100,
        };

        let mut hosts = Vec::new();
        for index in 0..count {
            // A node without room cannot relay, so only a full mesh works with one.
            let is_small = shape == Shape::Mesh && rng.below(4) == 0;
            hosts.push(Host {
                name: NodeId::new(&format!("n{index}")).expect("a valid name"),
                capacity_bytes: if is_small {
                    1_000 + large_bytes
                } else {
                    usize::MAX / 2
                },
                is_cut_off: false,
                process: None,
            });
        }

        let mut pairs = BTreeSet::new();
        for low in 0..count {
            for high in low + 1..count {
                let is_on_ring = high == low + 1 || (low == 0 && high == count - 1);
                let is_kept = match shape {
                    Shape::Mesh => true,
                    Shape::Holes => is_on_ring || rng.below(2) == 0,
                    Shape::Large => is_on_ring || rng.below(8) == 0,
                };
                if is_kept {
                    pairs.insert((low, high));
                }
            }
        }

        Self {
            epoch: Instant::now(),
            time: Duration::ZERO,
            agenda: BTreeMap::new(),
            planned: 0,
            shape,
            hosts,
            pairs,
            connections: BTreeMap::new(),
            published: BTreeMap::new(),
            longest_delay: Duration::from_millis([1, 20, 300][rng.index(3)]),
            large_bytes,
            has_liars: rng.below(3) == 0,
            last_frame_at: Duration::ZERO,
            tally: BTreeMap::new(),
            rng,
        }
    }

    pub(super) fn play(&mut self) -> Verdict {
        for host in 0..self.hosts.len() {
            self.plan_within(STORM / 4, Event::Start(host));
        }
        for _ in 0..ACTS {
            self.plan_within(STORM, Event::Act);
        }
        self.plan(STORM, Event::Calm);

        while let Some(((time, _), event)) = self.agenda.pop_first()
            && time < STORM + CALM
        {
            self.time = time;
            self.handle(event)
                .map_err(|why| format!("at {time:?}: {why}"))?;
        }
        self.time = STORM + CALM;
        self.check_agreement()
    }

    pub(super) fn now(&self) -> Instant {
        self.epoch + self.time
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.tally.entry(what).or_default() += 1;
    }

    pub(super) fn plan(&mut self, at: Duration, event: Event) {
        self.planned += 1;
        self.agenda.insert((at, self.planned), event);
    }

    pub(super) fn plan_within(&mut self, span: Duration, event: Event) {
        let at = self.time + self.rng.between(Duration::ZERO, span);
        self.plan(at, event);
    }

    fn handle(&mut self, event: Event) -> Verdict {
        match event {
            Event::Act => self.act()?,
            Event::Calm => self.calm_down(),
            Event::Start(host) => self.start(host),
            Event::Learn(observer, host) => self.learn(observer, host)?,
            Event::Dial(low, high) => self.dial(low, high),
            Event::Arrive(connection, end) => self.arrive(connection, end)?,
            Event::Timer(host) => self.on_timer(host)?,
            Event::Heal => self.heal(),
        }
        Ok(())
    }

    // ---- processes

    pub(super) fn start(&mut self, host: usize) {
        if self.hosts[host].process.is_some() {
            return;
        }
        let boot = BootId(u128::from(self.rng.u64()).to_be_bytes());
        let name = self.hosts[host].name.clone();
        let capacity_bytes = self.hosts[host].capacity_bytes;
        let mut core = Replicator::new(self.now(), name, capacity_bytes, self.rng.u64());
        core.set_large(self.shape == Shape::Large);

        self.hosts[host].process = Some(Process {
            boot,
            core,
            own: Map::default(),
            view: View {
                members: BTreeMap::new(),
                strangers: BTreeSet::new(),
            },
            shown: BTreeMap::new(),
            seen: BTreeMap::new(),
            frozen_until: Duration::ZERO,
            timer_at: None,
        });
        self.spread_news_of(host);
    }

    /// Lets `host` and all others learn the truth about each other, and dial each other.
    pub(super) fn spread_news_of(&mut self, host: usize) {
        let span = Duration::from_secs(2);
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.plan_within(span, Event::Learn(other, host));
            self.plan_within(span, Event::Learn(host, other));
            self.plan_within(span, Event::Dial(host.min(other), host.max(other)));
        }
    }

    pub(super) fn reaches(&self, one: usize, other: usize) -> bool {
        let [one, other] = [&self.hosts[one], &self.hosts[other]];
        one.process.is_some() && other.process.is_some() && one.is_cut_off == other.is_cut_off
    }

    fn learn(&mut self, observer: usize, host: usize) -> Verdict {
        let name = self.hosts[host].name.clone();
        let mut truth = None;
        if self.reaches(observer, host) {
            truth = self.hosts[host].process.as_ref().map(|it| it.boot);
        }

        let now = self.now();
        let Some(process) = &mut self.hosts[observer].process else {
            return Ok(());
        };
        process.view.strangers.remove(&name);
        // Like membership, this reports only changes. So it cannot stand in for a retry that the core has forgotten.
        if process.view.members.insert(name.clone(), truth) != Some(truth) {
            process.core.handle_member(now, &process.view, &name);
        }
        self.drive(observer)
    }

    fn on_timer(&mut self, host: usize) -> Verdict {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };
        if process.timer_at.is_none_or(|at| self.time < at) {
            return Ok(());
        }
        if self.time < process.frozen_until {
            let until = process.frozen_until;
            self.plan(until, Event::Timer(host));
            return Ok(());
        }
        process.timer_at = None;
        self.drive(host)
    }

    /// Does what the reactor does at the end of a turn.
    pub(super) fn drive(&mut self, host: usize) -> Verdict {
        let now = self.now();
        let process = self.hosts[host].process.as_mut().expect("it runs");
        process.core.handle_timeout(now, &process.view);
        let changed: Vec<_> = std::iter::from_fn(|| process.core.poll_changed()).collect();
        let frames: Vec<_> = std::iter::from_fn(|| process.core.poll_transmit()).collect();

        if let Some(deadline) = process.core.poll_timeout() {
            if deadline <= now {
                return Err(format!("n{host} would never sleep"));
            }
            let at = deadline - self.epoch;
            if process.timer_at.is_none_or(|planned| at < planned) {
                process.timer_at = Some(at);
                self.plan(at, Event::Timer(host));
            }
        }

        self.check_shown(host, changed)?;
        for (connection, frame) in frames {
            let hosts = self.connections[&connection].hosts();
            let from = if hosts[0] == Some(host) { 0 } else { 1 };
            self.check_window(connection, from, &frame)?;
            self.send(connection, 1 - from, frame);
        }
        Ok(())
    }

    // ---- connections

    fn dial(&mut self, low: usize, high: usize) {
        let is_connected = self.connections.values().any(|connection| {
            connection.is_kept
                && !connection.is_broken
                && connection.hosts() == [Some(low), Some(high)]
        });
        if self.pairs.contains(&(low, high)) && self.reaches(low, high) && !is_connected {
            self.connect([Some(low), Some(high)], true);
        }
    }

    pub(super) fn connect(&mut self, hosts: [Option<usize>; 2], is_kept: bool) {
        let ends = hosts.map(|host| End {
            owner: host.map(|host| {
                (
                    host,
                    self.hosts[host].process.as_ref().expect("it runs").boot,
                )
            }),
            arriving: VecDeque::new(),
            in_flight: 0,
        });
        let connection = Connection {
            ends,
            is_kept,
            is_broken: false,
            stalled_until: Duration::ZERO,
        };

        let id = ConnectionId(self.connections.len() as u64);
        self.connections.insert(id, connection);
        for end in 0..2 {
            self.enqueue(id, end, Item::Up);
        }
    }

    /// Loses what is in flight. Each end notices after its own time.
    pub(super) fn break_connection(&mut self, id: ConnectionId) {
        let connection = self.connections.get_mut(&id).expect("it exists");
        if std::mem::replace(&mut connection.is_broken, true) {
            return;
        }
        for end in &mut connection.ends {
            end.arriving = [Item::Down].into();
        }

        let hosts = connection.hosts();
        for end in 0..2 {
            self.plan_within(Duration::from_secs(5), Event::Arrive(id, end));
        }
        if let [Some(low), Some(high)] = hosts {
            self.plan_within(Duration::from_secs(3), Event::Dial(low, high));
        }
    }

    pub(super) fn send(&mut self, connection: ConnectionId, to: usize, frame: StateFrame) {
        self.last_frame_at = self.time;
        if !self.connections[&connection].is_broken {
            let bytes = Control::State(Box::new(frame)).encode_to_vec();
            self.enqueue(connection, to, Item::Frame(bytes));
        }
    }

    fn enqueue(&mut self, id: ConnectionId, to: usize, item: Item) {
        let connection = self.connections.get_mut(&id).expect("it exists");
        connection.ends[to].arriving.push_back(item);
        self.plan_within(self.longest_delay, Event::Arrive(id, to));
    }

    fn arrive(&mut self, id: ConnectionId, end: usize) -> Verdict {
        let now = self.now();
        let connection = self.connections.get_mut(&id).expect("it exists");
        let peer = match connection.ends[1 - end].owner {
            Some((host, _)) => self.hosts[host].name.clone(),
            None => NodeId::new("liar").expect("a valid name"),
        };
        let Some((host, boot)) = connection.ends[end].owner else {
            let item = connection.ends[end].arriving.pop_front();
            return self.lie(id, 1 - end, item);
        };
        let Some(process) = self.hosts[host]
            .process
            .as_mut()
            .filter(|it| it.boot == boot)
        else {
            return Ok(());
        };

        let resumes_at = connection.stalled_until.max(process.frozen_until);
        if self.time < resumes_at {
            self.plan(resumes_at, Event::Arrive(id, end));
            return Ok(());
        }

        let end = &mut connection.ends[end];
        match end.arriving.pop_front() {
            Some(Item::Up) => {
                process.core.handle_up(id, peer);
                process.core.handle_kept(id, connection.is_kept);
            }
            Some(Item::Frame(bytes)) => {
                let frame = decode(&bytes)?;
                end.in_flight = end.in_flight.saturating_sub(frame.acknowledged);
                process.core.handle_frame(now, &mut process.view, id, frame);
            }
            Some(Item::Down) => process.core.handle_down(now, &process.view, id),
            None => return Ok(()),
        }
        self.drive(host)
    }
}

/// Decodes a frame as the transport does, which also checks its size.
pub(super) fn decode(bytes: &[u8]) -> Result<StateFrame, String> {
    match Control::decode(bytes) {
        Ok(Some(Control::State(frame))) => Ok(*frame),
        other => Err(format!("a frame decodes as {other:?}")),
    }
}
