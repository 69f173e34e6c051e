//! Plays leases under the worst faults.
//!
//! Messages get lost, or come twice, late or out of order. Processes crash, pause and restart,
//! clocks drift apart as far as they may, whole virtual machines freeze, and one host can have
//! wrong settings. Some seeds replace a voter as docs/LEASES.md describes, some have wrong wall
//! clocks, and some cut holders off from one voter after the other.
//!
//! - `host` is a machine with its clocks, and `nodes` runs the processes and their users.
//! - `faults` is what happens to them.
//! - `invariants` is what must hold.

mod faults;
mod host;
mod invariants;
mod nodes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use nodosum::{NodeId, unversioned::Rng};

pub(super) use self::faults::FAULTS;
use self::{faults::Fault, host::Host};
use super::{node_name, random_lease_time, wrong_epoch};
use crate::{
    sim::{
        self, Clock, Network, Outcome, Seeded,
        network::{Effect, FaultId, Jitter, Links},
    },
    worlds::random::Draw as _,
};

/// The leases for which the hosts compete.
const LEASES: [&str; 2] = ["report", "cleanup"];

/// The lengths of the two phases, in lease times.
const STORM_LENGTH: u32 = 16;
const CALM_LENGTH: u32 = 8;

const MIN_LATENCY: Duration = Duration::from_micros(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Storm,
    /// All faults have ended, and each user releases a lease as soon as it is granted.
    Calm,
}

#[derive(Clone)]
struct Message {
    from: usize,
    to: usize,
    bytes: Vec<u8>,
    sent_in: Phase,
}

enum Event {
    Arrival(Message),
    /// `generation` tells which process of the host has set the timer.
    Timer {
        host: usize,
        generation: u32,
    },
    /// A numbered fault of the script.
    Fault {
        number: usize,
        fault: Fault,
        rng: Rng,
    },
    Cut {
        host: usize,
        other: usize,
        until: Duration,
    },
    EndCut(FaultId),
    /// The host has no battery for its clock, so it shows the same time of day as after its first
    /// boot.
    SecondBoot {
        host: usize,
        lease: &'static str,
        wall: Duration,
    },
    /// The operator goes on with replacing a voter.
    Reconfigure,
    Calm,
    CheckProgress,
}

struct Simulation {
    rng: Rng,
    clock: Clock<Event>,
    network: Network,
    phase: Phase,
    hosts: Vec<Host>,
    /// At the beginning, the voters are the first hosts.
    voter_count: usize,
    lease_time: Duration,
    /// The most that the network adds to the latency of a message between two nearby hosts.
    max_delay: Duration,
    /// The latest cut between two hosts, the lower one first.
    cuts: BTreeMap<(usize, usize), FaultId>,
    /// The lists of voters that the operator has yet to roll out, the next one last.
    next_voters: Vec<BTreeSet<NodeId>>,
    has_wrong_clocks: bool,
    has_voter_restarted: bool,
    highest_fences: BTreeMap<&'static str, u64>,
    granted_since_calm: BTreeSet<&'static str>,
    outcome: Outcome,
    verbose: bool,
}

pub(super) fn play(script: &Seeded, verbose: bool) -> Outcome {
    let mut simulation = Simulation::new(script.seed, verbose);
    simulation.misconfigure_hosts();
    for host in 0..simulation.hosts.len() {
        simulation.start(host);
    }
    simulation.schedule_faults(script);
    simulation.run()
}

impl Simulation {
    fn new(seed: u64, verbose: bool) -> Self {
        let mut rng = Rng::new(seed);
        let lease_time = random_lease_time(&mut rng);
        let voter_count = rng.pick(&[1, 3, 3, 3, 3, 4, 5]);
        let host_count = voter_count + 2 + rng.index(4);

        let voters: BTreeSet<NodeId> = (0..voter_count).map(node_name).collect();
        let hosts = (0..host_count)
            .map(|host| Host::new(&mut rng, node_name(host), voters.clone(), lease_time))
            .collect();

        let mut network = Network::new(MIN_LATENCY, Jitter::None);
        let percent = rng.pick(&[0, 0, 1, 10, 30]);
        network.begin(Links::All, Effect::Loss { percent });

        Self {
            clock: Clock::new(),
            network,
            phase: Phase::Storm,
            hosts,
            voter_count,
            lease_time,
            max_delay: lease_time / rng.pick(&[1_000, 1_000, 100, 10, 1]),
            cuts: BTreeMap::new(),
            next_voters: Vec::new(),
            has_wrong_clocks: rng.one_in(4),
            has_voter_restarted: false,
            highest_fences: BTreeMap::new(),
            granted_since_calm: BTreeSet::new(),
            outcome: Outcome::default(),
            verbose,
            rng,
        }
    }

    /// Gives the last host wrong settings in some runs, and any host a wrong clock.
    fn misconfigure_hosts(&mut self) {
        if self.rng.one_in(4) {
            let last = self.hosts.len() - 1;
            if self.rng.one_in(2) {
                self.hosts[last].lease_time *= 4;
            } else {
                self.hosts[last].voters = (0..last).rev().take(3).map(node_name).collect();
            }
            self.outcome.tally.count("wrong_settings");
            self.log(format_args!("n{last} has wrong settings"));
        }

        for host in &mut self.hosts {
            if self.has_wrong_clocks && self.rng.one_in(3) {
                host.epoch = wrong_epoch(&mut self.rng, self.lease_time);
            }
        }
    }

    fn run(mut self) -> Outcome {
        let end = (STORM_LENGTH + CALM_LENGTH) * self.lease_time;
        while self.outcome.violation.is_none()
            && let Some(event) = self.clock.next_until(end)
        {
            self.handle(event);
        }
        self.check_nobody_waits();

        self.outcome.events = self.clock.played();
        self.outcome.node_time = self.clock.now() * self.hosts.len() as u32;
        self.outcome
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrival(message) => self.deliver(message),
            Event::Timer { host, generation } => self.fire_timer(host, generation),
            Event::Fault { number, fault, rng } => self.inject(number, fault, rng),
            Event::Cut { host, other, until } => self.cut(host, other, until),
            Event::EndCut(cut) => self.network.end(cut),
            Event::SecondBoot { host, lease, wall } => self.boot_again(host, lease, wall),
            Event::Reconfigure => self.reconfigure(),
            Event::Calm => self.calm_down(),
            Event::CheckProgress => self.check_progress(),
        }
    }

    fn log(&self, line: fmt::Arguments<'_>) {
        if self.verbose {
            sim::log(self.clock.now(), &line.to_string());
        }
    }
}
