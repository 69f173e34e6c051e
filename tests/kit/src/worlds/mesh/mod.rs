//! Simulates the code that decides which nodes connect to each other, with two or three nodes.
//!
//! Two nodes can dial each other at the same time. Connections fail late or disappear silently. Processes are killed
//! and restarted. A test writes a scenario with the methods of [`Simulation`], and a campaign plays it with many seeds.
//!
//! - `nodes` runs the processes, and `connections` is the transport between them.
//! - `faults` is what happens to them.
//! - `invariants` is what must hold. They are assertions, like those of a scenario.

mod connections;
mod faults;
mod invariants;
mod nodes;

use std::{collections::BTreeMap, time::Duration};

use nodosum::{CloseReason, unversioned::Rng};

use self::{
    connections::{Connection, End, Handle},
    nodes::{Node, Process},
};
use crate::sim::{self, Clock, Coverage, Group, Network, Outcome, Seeded, World, network::Jitter};

/// A run that needs more steps for one call of [`Simulation::run_for`] is in a busy loop.
const MAX_STEPS: usize = 50_000;

pub struct MeshWorld {
    /// The numbers of nodes, which the seeds take in turn.
    pub sizes: &'static [usize],
    /// Begins with nodes that run, but know nothing of each other.
    pub scenario: fn(&mut Simulation),
}

impl World for MeshWorld {
    type Script = Seeded;

    const NAME: &'static str = "mesh";
    /// What must happen depends on the scenario, so each test checks that.
    const COVERAGE: Coverage = Coverage {
        min_seeds: 0,
        required: &[],
    };

    /// The scenario decides the faults, so there is nothing to shrink.
    fn generate(&self, seed: u64) -> Seeded {
        Seeded::new(seed, 0)
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        let size = self.sizes[script.seed as usize % self.sizes.len()];
        let mut simulation = Simulation::new(script.seed, size, verbose);
        (self.scenario)(&mut simulation);

        let mut outcome = simulation.outcome;
        outcome.events = simulation.clock.played();
        outcome.node_time = simulation.clock.now() * size as u32;
        outcome
    }
}

#[derive(Debug)]
enum Event {
    Up(End),
    /// The message USE arrives.
    Used(End),
    Down(End, CloseReason),
    /// A dial fails before there is a connection.
    DialFailed(Handle, CloseReason),
    /// A replaced connection has finished its work.
    Drained(Handle),
    Cut {
        connection: usize,
    },
    MemberUp {
        observer: usize,
        member: Process,
    },
    Kill(usize),
    Restart(usize),
}

pub struct Simulation {
    seed: u64,
    rng: Rng,
    clock: Clock<Event>,
    network: Network,
    nodes: Vec<Node>,
    /// Also those that are closed.
    connections: Vec<Connection>,
    ends: BTreeMap<Handle, End>,
    /// Whether new connections can fail.
    is_faulty: bool,
    outcome: Outcome,
    verbose: bool,
}

impl Simulation {
    fn new(seed: u64, size: usize, verbose: bool) -> Self {
        let max = Duration::from_millis(5);
        let mut simulation = Self {
            seed,
            rng: Rng::new(seed),
            clock: Clock::new(),
            network: Network::new(Duration::ZERO, Jitter::Uniform { max }),
            nodes: (0..size).map(|_| Node::default()).collect(),
            connections: Vec::new(),
            ends: BTreeMap::new(),
            is_faulty: false,
            outcome: Outcome::default(),
            verbose,
        };

        for node in 0..size {
            simulation.start(node);
        }
        simulation
    }

    /// Lets a scenario go through its variants.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns how often a node has reported that a peer is disconnected.
    pub fn disconnections(&self) -> u64 {
        self.outcome.tally.get(Group::Transitions, "disconnected")
    }

    pub fn run_for(&mut self, time: Duration) {
        let until = self.clock.now() + time;
        let mut steps = 0;
        while self.step(until) {
            steps += 1;
            assert!(steps < MAX_STEPS, "a busy loop");
        }
    }

    /// Plays the next event or timer up to `until`. If there is none, advances to `until` and returns false.
    fn step(&mut self, until: Duration) -> bool {
        let timer = self.next_timer().filter(|(at, _)| *at <= until);
        let limit = timer.map_or(until, |(at, _)| at);
        if let Some(event) = self.clock.next_until(limit) {
            self.handle(event);
            return true;
        }

        let Some((_, node)) = timer else {
            return false;
        };
        self.handle_timeout(node);
        true
    }

    fn handle(&mut self, event: Event) {
        if self.verbose {
            sim::log(self.clock.now(), &format!("{event:?}"));
        }

        match event {
            Event::Up(end) => self.handle_up(end),
            Event::Used(end) => self.handle_used(end),
            Event::Down(end, reason) => self.handle_down(end, &reason),
            Event::DialFailed(handle, reason) => self.report_down(handle, &reason),
            Event::Drained(handle) => self.handle_drained(handle),
            Event::Cut { connection } => self.cut(connection),
            Event::MemberUp { observer, member } => self.handle_member_up(observer, member),
            Event::Kill(node) => self.kill(node),
            Event::Restart(node) => self.restart(node),
        }
    }
}
