//! Plays the days on which leases must simply work: a quorum is always there, and no message
//! between healthy hosts is lost.
//!
//! One voter at a time restarts, is cut off from everybody, or is cut off from the leader. Hosts
//! are at very different distances, and in some seeds their wall clocks are wrong and get
//! corrected. One host takes a new lease for each of many small jobs, and also takes one *hot*
//! lease again and again.
//!
//! - `nodes` runs the processes and their users.
//! - `faults` is what happens to them.
//! - `invariants` is what must hold.

mod faults;
mod invariants;
mod nodes;

use std::{collections::BTreeMap, fmt, time::Duration};

use nodosum::unversioned::Rng;

pub(super) use self::faults::FAULTS;
use self::{
    faults::Fault,
    nodes::{Host, Purpose},
};
use super::{EPOCH, node_name, random_lease_time, wrong_epoch};
use crate::{
    sim::{self, Clock, Network, Outcome, Seeded, network::Jitter},
    worlds::random::Draw as _,
};

/// The length of a run, in lease times.
const LENGTH: u32 = 12;

/// The hosts that are not voters: the leader, two standbys, and the busy host.
const CLIENTS: usize = 4;

enum Event {
    Arrival {
        from: usize,
        to: usize,
        bytes: Vec<u8>,
    },
    Timer {
        host: usize,
        process_id: u64,
    },
    Claim {
        host: usize,
        purpose: Purpose,
    },
    /// The busy host begins its next job.
    Job,
    /// Another client wants a free lease, or the hot one.
    Probe,
    /// The beginning or the end of a numbered fault of the script.
    Fault {
        number: usize,
        fault: Fault,
    },
    CorrectAllClocks,
}

struct Simulation {
    rng: Rng,
    clock: Clock<Event>,
    network: Network,
    /// The voters, and then the clients.
    hosts: Vec<Host>,
    voter_count: usize,
    lease_time: Duration,
    has_wrong_clocks: bool,
    highest_fences: BTreeMap<String, u64>,
    outcome: Outcome,
    verbose: bool,
}

pub(super) fn play(script: &Seeded, verbose: bool) -> Outcome {
    let mut simulation = Simulation::new(script.seed, verbose);
    for host in 0..simulation.hosts.len() {
        let process_id = simulation.rng.u64();
        simulation.start(host, process_id);
    }

    simulation.schedule_leaders();
    simulation.schedule_faults(script);
    if simulation.has_wrong_clocks && simulation.rng.one_in(3) {
        simulation.schedule_idle_workload();
    } else {
        simulation.schedule_busy_workload();
    }
    simulation.run()
}

impl Simulation {
    fn new(seed: u64, verbose: bool) -> Self {
        let mut rng = Rng::new(seed);
        let lease_time = random_lease_time(&mut rng);
        let voter_count = rng.pick(&[3, 3, 5]);
        let has_wrong_clocks = rng.one_in(2);

        let near = Duration::from_micros(50);
        let distances = [
            near,
            near,
            lease_time / 2_000,
            lease_time / 200,
            lease_time / 60,
        ];
        let mut network = Network::new(Duration::ZERO, Jitter::None);
        let mut hosts = Vec::new();
        for host in 0..voter_count + CLIENTS {
            let epoch = if has_wrong_clocks && rng.one_in(3) {
                wrong_epoch(&mut rng, lease_time)
            } else if rng.one_in(2) {
                EPOCH + rng.up_to(lease_time / 10)
            } else {
                EPOCH
            };
            hosts.push(Host::new(node_name(host), epoch));
            network.set_distance(host, rng.pick(&distances));
        }

        Self {
            rng,
            clock: Clock::new(),
            network,
            hosts,
            voter_count,
            lease_time,
            has_wrong_clocks,
            highest_fences: BTreeMap::new(),
            outcome: Outcome::default(),
            verbose,
        }
    }

    fn leader(&self) -> usize {
        self.voter_count
    }

    fn schedule_leaders(&mut self) {
        // The voters vote after one lease time.
        self.schedule_claim(self.lease_time, self.leader(), Purpose::Lead);
        for standby in [self.leader() + 1, self.leader() + 2] {
            self.schedule_claim(2 * self.lease_time, standby, Purpose::Lead);
        }
    }

    fn schedule_busy_workload(&mut self) {
        self.clock.schedule_at(2 * self.lease_time, Event::Job);
        self.clock.schedule_at(2 * self.lease_time, Event::Probe);
    }

    /// All clocks are wrong together, and the hot lease is taken only twice. So restarted voters
    /// cannot see in other claims how high its fence was.
    fn schedule_idle_workload(&mut self) {
        let epoch = wrong_epoch(&mut self.rng, self.lease_time);
        self.set_all_clocks(epoch);

        self.schedule_claim(self.lease_time * 3 / 2, self.leader(), Purpose::Hot);
        self.clock
            .schedule_at(2 * self.lease_time, Event::CorrectAllClocks);
        self.schedule_claim((LENGTH - 1) * self.lease_time, self.leader(), Purpose::Hot);
    }

    fn schedule_claim(&mut self, at: Duration, host: usize, purpose: Purpose) {
        self.clock.schedule_at(at, Event::Claim { host, purpose });
    }

    fn run(mut self) -> Outcome {
        while self.outcome.violation.is_none()
            && let Some(event) = self.clock.next_until(LENGTH * self.lease_time)
        {
            self.handle(event);
        }
        self.check_somebody_leads();

        self.outcome.events = self.clock.played();
        self.outcome.node_time = self.clock.now() * self.hosts.len() as u32;
        self.outcome
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrival { from, to, bytes } => self.deliver(from, to, &bytes),
            Event::Timer { host, process_id } => self.fire_timer(host, process_id),
            Event::Claim { host, purpose } => self.claim(host, purpose),
            Event::Job => self.begin_job(),
            Event::Probe => self.probe(),
            Event::Fault { number, fault } => self.inject(number, fault),
            Event::CorrectAllClocks => self.set_all_clocks(EPOCH),
        }
    }

    fn log(&self, line: fmt::Arguments<'_>) {
        if self.verbose {
            sim::log(self.clock.now(), &line.to_string());
        }
    }
}
