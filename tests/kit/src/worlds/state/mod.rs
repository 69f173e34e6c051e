//! Simulates shared state: real replicators, with modelled connections and membership.
//!
//! Nodes write, crash, restart and freeze. Connections stall, break and come twice. The network
//! splits. Each node learns of members late and at times wrongly, forgets them, and lacks their
//! certificates for a while. Some nodes have little room, and some peers lie. The cluster is a full
//! mesh, a mesh with missing connections, or a large cluster.
//!
//! - `nodes` has the processes, and `connections` what is between them.
//! - `faults` is what happens to them, and `liar` answers as a hostile member would.
//! - `invariants` is what must hold.

mod connections;
mod faults;
mod invariants;
mod liar;
mod nodes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use nodosum::{
    BootId,
    unversioned::{ConnectionId, Rng, state::Replica},
};

use self::{connections::Connection, nodes::Host};
use super::random::Draw as _;
use crate::sim::{
    self, Clock, Coverage, Group, Network, Outcome, Seeded, World,
    network::{Hosts, Jitter},
};

/// The time during which writes and faults happen.
const STORM: Duration = Duration::from_secs(16);

/// The time after the storm in which all nodes must agree. It covers the longest backoff and two
/// overdue fetches.
const CALM: Duration = Duration::from_secs(90);

/// The number of writes and faults in a whole script.
const ACTS: usize = 80;

const REQUIRED_COUNTS: &[&str] = &[
    "broken_connections",
    "crashes",
    "false_deaths",
    "forgotten",
    "frozen",
    "full_windows",
    "lies",
    "omitted",
    "partitions",
    "refused",
    "removals",
    "restarts",
    "second_connections",
    "stalls",
    "unknown_certificates",
    "updates",
    "versions_seen",
];

pub struct StateWorld;

impl World for StateWorld {
    type Script = Seeded;

    const NAME: &'static str = "state";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 300,
        required: &[(Group::Counts, REQUIRED_COUNTS)],
    };

    fn generate(&self, seed: u64) -> Seeded {
        Seeded::new(seed, ACTS)
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        let mut simulation = Simulation::new(script.seed, verbose);
        simulation.schedule(script);
        let verdict = simulation.run();

        let mut outcome = simulation.outcome;
        outcome.violation = verdict.err();
        outcome.events = simulation.clock.played();
        outcome.node_time = simulation.clock.now() * simulation.hosts.len() as u32;
        outcome
    }
}

/// The error names the invariant that is broken.
type Verdict = Result<(), String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Topology {
    Mesh,
    /// A full mesh in which only the neighbours on a ring are sure to reach each other.
    Holes,
    /// Each node keeps its neighbours on a ring, and has some on-demand connections.
    Large,
}

impl Topology {
    /// Draws the pairs of hosts that keep a connection, the lower one first.
    fn draw_pairs(self, rng: &mut Rng, count: usize) -> BTreeSet<(usize, usize)> {
        let mut pairs = BTreeSet::new();
        for low in 0..count {
            for high in low + 1..count {
                let is_on_ring = high == low + 1 || (low == 0 && high == count - 1);
                let is_kept = match self {
                    Self::Mesh => true,
                    Self::Holes => is_on_ring || rng.one_in(2),
                    Self::Large => is_on_ring || rng.one_in(8),
                };
                if is_kept {
                    pairs.insert((low, high));
                }
            }
        }
        pairs
    }
}

enum Event {
    /// A numbered write or fault of the script.
    Act {
        number: usize,
        rng: Rng,
    },
    Calm,
    Start(usize),
    /// `observer` learns the truth about `host`.
    Learn {
        observer: usize,
        host: usize,
    },
    Dial {
        low: usize,
        high: usize,
    },
    /// The next item of a connection arrives at one of its two ends.
    Arrival {
        id: ConnectionId,
        end: usize,
    },
    Timer(usize),
    Heal,
}

struct Simulation {
    rng: Rng,
    clock: Clock<Event>,
    network: Network,
    topology: Topology,
    hosts: Vec<Host>,
    /// One side of the partition. Empty if there is none.
    cut_off: Hosts,
    /// The pairs of hosts that keep a connection, the lower one first.
    pairs: BTreeSet<(usize, usize)>,
    connections: BTreeMap<ConnectionId, Connection>,
    /// Every version that a process has published.
    published: BTreeMap<BootId, Vec<Replica>>,
    /// The size of the largest values of this run.
    large_bytes: usize,
    has_liars: bool,
    last_frame_at: Duration,
    outcome: Outcome,
    verbose: bool,
}

impl Simulation {
    fn new(seed: u64, verbose: bool) -> Self {
        let mut rng = Rng::new(seed);
        let topology = rng.pick(&[Topology::Mesh, Topology::Holes, Topology::Large]);
        let count = match topology {
            Topology::Mesh | Topology::Holes => 2 + rng.index(5),
            Topology::Large => 4 + rng.index(9),
        };
        // Values that fill a window take most of the time of a campaign, so few runs have them.
        let large_bytes = match rng.below(24) {
            0 => 300_000,
            1..=6 => 10_000,
            _ => 100,
        };

        let mut hosts = Vec::new();
        for host in 0..count {
            // A node without room cannot relay, so only a full mesh works with one.
            let capacity_bytes = if topology == Topology::Mesh && rng.one_in(4) {
                1_000 + large_bytes
            } else {
                usize::MAX / 2
            };
            hosts.push(Host::new(host, capacity_bytes));
        }

        let pairs = topology.draw_pairs(&mut rng, count);
        let max = Duration::from_millis(rng.pick(&[1, 20, 300]));
        Self {
            clock: Clock::new(),
            network: Network::new(Duration::ZERO, Jitter::Uniform { max }),
            topology,
            hosts,
            cut_off: Hosts::default(),
            pairs,
            connections: BTreeMap::new(),
            published: BTreeMap::new(),
            large_bytes,
            has_liars: rng.one_in(3),
            last_frame_at: Duration::ZERO,
            outcome: Outcome::default(),
            verbose,
            rng,
        }
    }

    fn schedule(&mut self, script: &Seeded) {
        for host in 0..self.hosts.len() {
            self.schedule_within(STORM / 4, Event::Start(host));
        }
        for number in 0..ACTS {
            if let Some(mut rng) = script.fault_rng(number) {
                let at = rng.up_to(STORM);
                self.clock.schedule_at(at, Event::Act { number, rng });
            }
        }
        self.clock.schedule_at(STORM, Event::Calm);
    }

    fn schedule_within(&mut self, span: Duration, event: Event) {
        let delay = self.rng.up_to(span);
        self.clock.schedule_after(delay, event);
    }

    fn run(&mut self) -> Verdict {
        while let Some(event) = self.clock.next_until(STORM + CALM) {
            self.handle(event)
                .map_err(|why| format!("at {:?}: {why}", self.clock.now()))?;
        }
        self.check_agreement()
    }

    fn handle(&mut self, event: Event) -> Verdict {
        match event {
            Event::Act { number, rng } => self.inject(number, rng)?,
            Event::Calm => self.calm_down(),
            Event::Start(host) => self.start(host),
            Event::Learn { observer, host } => self.learn(observer, host)?,
            Event::Dial { low, high } => self.dial(low, high),
            Event::Arrival { id, end } => self.deliver(id, end)?,
            Event::Timer(host) => self.fire_timer(host)?,
            Event::Heal => self.heal(),
        }
        Ok(())
    }

    fn log(&self, line: fmt::Arguments<'_>) {
        if self.verbose {
            sim::log(self.clock.now(), &line.to_string());
        }
    }
}
