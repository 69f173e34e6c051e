//! Plays transcripts: text files that describe what happens in a small cluster and what its nodes
//! must then know.
//!
//! Each line is a command, and `#` begins a comment. The nodes run nodosum's real membership code,
//! in simulated time. A datagram takes 1 to 5 ms. The rest of a node is simulated in a simple way:
//! records have empty signatures, and connections work if the network is not divided.
//!
//! ```text
//! nodes 5 [lan|wan|local]     n1 … n5, not yet connected; or names: nodes a b c
//! tombstones 5m               how long members remember the dead; must stand before `nodes`
//! join b a | join all         connects b to a, or all nodes to the first one
//! crash a | restart a [moved] | pause a | resume a | leave a | tags a k=v | force-leave b a
//! start z at a                starts a new node at the address of a, which has crashed
//! drop a->b | pass a->b       `drop` loses all datagrams from a to b; `pass` ends this
//! partition a b | c d e       loses everything between the two groups; `heal` ends all faults
//! loss 5                      loses 5 % of all datagrams
//! connections on|off          whether a probe also sends a ping over the connection
//! evidence on                 connections send health pings every second and report the results
//! doubt a of b: refused|lost|stalled|unanswered
//!                             a's connection to b reports this sign that b may be dead
//! remember a                  stores the present record of a
//! replay a to b via c         c sends the stored record of a to b
//! say c to b: suspect|dead|forced-leave a@1 by d [unsigned]
//!                             c sends b a statement that d made about record number 1 of a
//! advance 3s
//! expect b sees a dead        fails if not; also: expect all sees all alive
//! within 8s all sees a dead   waits until this is true, at most 8 s
//! never 30s b sees a dead     waits 30 s and fails if this becomes true
//! events b a: up suspect dead   b reported exactly these events about a since the last such line
//! count b refutations 1       the value of a counter; also: >= 1, <= 1
//! incarnation a 2
//! ```
//!
//! `commands` interprets the lines, with the help of `faults` and `expectations`. `nodes` runs the
//! processes, and `messages` carries what they send. `invariants` are checked after every step.

mod commands;
mod expectations;
mod faults;
mod invariants;
mod messages;
mod nodes;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use nodosum::{
    NodeId,
    unversioned::{Rng, membership::Config, wire::record::VerifiedRecord},
};

use self::{messages::Delivery, nodes::Node};
use crate::sim::{
    self, Clock, Coverage, Network, Outcome, Seeded, World,
    network::{FaultId, Jitter},
};

/// The text names all faults, so a seed decides only the latencies, the losses and the choices of
/// the nodes.
pub struct Transcript<'a> {
    /// The file name, for messages.
    pub name: &'a str,
    pub text: &'a str,
}

impl World for Transcript<'_> {
    type Script = Seeded;

    const NAME: &'static str = "transcript";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 0,
        required: &[],
    };

    fn generate(&self, seed: u64) -> Seeded {
        Seeded::new(seed, 0)
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        let mut simulation = Simulation::new(script.seed);
        let verdict = self.play(&mut simulation, verbose);

        let mut outcome = simulation.outcome;
        outcome.violation = verdict.err();
        outcome.events = simulation.clock.played();
        outcome.node_time = simulation.clock.now() * simulation.nodes.len() as u32;
        outcome
    }
}

impl Transcript<'_> {
    fn play(&self, simulation: &mut Simulation, verbose: bool) -> Verdict {
        for (number, line) in (1..).zip(self.text.lines()) {
            let command = line.split('#').next().unwrap_or_default().trim();
            if command.is_empty() {
                continue;
            }
            if verbose {
                sim::log(simulation.clock.now(), command);
            }

            if let Err(why) = simulation.execute(command) {
                return Err(format!(
                    "{}:{number}: {command}\n  {why}\n  at {:?}\n{}",
                    self.name,
                    simulation.clock.now(),
                    simulation.describe_views()
                ));
            }
        }
        Ok(())
    }
}

/// The error says what is wrong with a command, or which expectation or invariant does not hold.
type Verdict = Result<(), String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    HealthPings,
    Membership,
}

struct DueTimer {
    at: Duration,
    kind: Timer,
    node: NodeId,
}

struct Simulation {
    rng: Rng,
    clock: Clock<Delivery>,
    /// The latency and the loss of datagrams.
    datagrams: Network,
    /// The latency of connections, and the partitions, which also stop datagrams.
    connections: Network,
    /// The faults of the command `drop`, by sender and receiver.
    drops: BTreeMap<(usize, usize), FaultId>,
    loss: Option<FaultId>,
    config: Config,
    tombstone: Option<Duration>,
    nodes: BTreeMap<NodeId, Node>,
    last_port: u16,
    /// Whether a probe also sends a ping over the connection.
    pings_over_connections: bool,
    remembered: BTreeMap<NodeId, Arc<VerifiedRecord>>,
    outcome: Outcome,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let jitter = Jitter::Uniform {
            max: Duration::from_millis(4),
        };
        Self {
            rng: Rng::new(seed),
            clock: Clock::new(),
            datagrams: Network::new(Duration::from_millis(1), jitter),
            // Without jitter, the messages of a connection stay in order.
            connections: Network::new(Duration::from_millis(3), Jitter::None),
            drops: BTreeMap::new(),
            loss: None,
            config: Config::lan(),
            tombstone: None,
            nodes: BTreeMap::new(),
            last_port: 1,
            pings_over_connections: true,
            remembered: BTreeMap::new(),
            outcome: Outcome::default(),
        }
    }

    fn advance(&mut self, time: Duration) -> Verdict {
        let until = self.clock.now() + time;
        while self.step(until)? {}
        Ok(())
    }

    /// Plays the next event up to `until`. If there is none, advances to `until` and returns false.
    fn step(&mut self, until: Duration) -> Result<bool, String> {
        let timer = self.next_timer().filter(|timer| timer.at <= until);
        let limit = timer.as_ref().map_or(until, |timer| timer.at);
        if let Some(delivery) = self.clock.next_until(limit) {
            self.deliver(delivery)?;
            return Ok(true);
        }

        let Some(DueTimer { kind, node, .. }) = timer else {
            return Ok(false);
        };
        match kind {
            Timer::HealthPings => self.send_health_pings(&node)?,
            Timer::Membership => self.handle_timeout(&node)?,
        }
        Ok(true)
    }

    fn next_timer(&self) -> Option<DueTimer> {
        let mut timers = Vec::new();
        for (name, node) in &self.nodes {
            if let Some(at) = node.health_pings_at {
                timers.push((at, Timer::HealthPings, name));
            }
            if node.is_active()
                && let Some(deadline) = node.process.core.poll_timeout()
            {
                timers.push((self.clock.time_of(deadline), Timer::Membership, name));
            }
        }

        let (at, kind, name) = timers.into_iter().min()?;
        let node = name.clone();
        Some(DueTimer { at, kind, node })
    }
}
