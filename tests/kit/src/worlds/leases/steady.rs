//! Plays the days on which leases must simply work: a quorum is always there, and no message between healthy hosts is
//! lost. All times are in microseconds.
//!
//! One voter at a time restarts, is cut off from everybody, or is cut off from the leader. Hosts are at very different
//! distances, and in some seeds their wall clocks are wrong and get corrected. One host takes a new lease for each of
//! many small jobs, and also takes one *hot* lease again and again. These rules must hold:
//!
//! - The leader never loses its lease, although two standbys wait for it.
//! - A free lease is granted within a few round trips, unless a fault begins or ends meanwhile.
//! - While the clocks are right, each host gets its turn at the hot lease.
//! - No two claims hold a lease at the same time, and fences rise, whatever the clocks show.

use std::collections::{BTreeMap, BTreeSet};

use nodosum::{NodeId, unversioned::Rng};

use super::{
    EPOCH, MILLISECOND, Outcome,
    process::{Clocks, Process, Settings, Standing},
    wrong_epoch,
};

/// The length of a run in lease times.
const LENGTH: u64 = 12;

/// A free lease takes one round trip. A claim needs another one for each voter that refuses its fence.
const ROUND_TRIPS: u64 = 3;

/// With wrong clocks, a claim may also have to find out which voters to follow.
const ROUND_TRIPS_WITH_WRONG_CLOCKS: u64 = 6;

/// The hosts that are no voters: the leader, two standbys, and the busy host.
const ASKERS: usize = 4;

enum Event {
    Arrival {
        from: usize,
        to: usize,
        bytes: Vec<u8>,
    },
    Tick {
        host: usize,
        process: u64,
    },
    Want(usize, Purpose),
    /// The busy host begins its next job.
    Job,
    /// Some host wants a free lease, or the hot one.
    Probe,
    BeginFault,
    Start(usize),
    Heal,
    StepClock,
    SetAllClocks(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Lead,
    /// Takes a lease that nobody else wants, and gives it back.
    Free,
    /// Takes the hot lease, and gives it back.
    Hot,
    /// Takes the hot lease, and keeps it until the next job.
    BusyHot,
}

struct Claim {
    id: usize,
    name: String,
    purpose: Purpose,
    /// The claim must hold its lease by this time.
    deadline: Option<u64>,
    is_held: bool,
}

struct Host {
    node: NodeId,
    /// `None` while the host is down.
    core: Option<Process>,
    process: u64,
    claims: Vec<Claim>,
    /// The time that a message takes between this host and the middle of the network.
    distance: u64,
    /// What the wall clock would have shown at the beginning.
    epoch: u64,
}

struct World {
    rng: Rng,
    time: u64,
    agenda: BTreeMap<(u64, u64), Event>,
    planned: u64,
    hosts: Vec<Host>,
    /// The voters are the first hosts.
    voters: usize,
    lease_time: u64,
    has_wrong_clocks: bool,
    cuts: BTreeSet<(usize, usize)>,
    /// The highest fence of each lease.
    fences: BTreeMap<String, u64>,
    outcome: Outcome,
}

pub(super) fn play(seed: u64) -> Outcome {
    let mut world = World::new(seed);
    let lease_time = world.lease_time;
    let leader = world.voters;

    // The voters vote after one lease time.
    world.plan(lease_time, Event::Want(leader, Purpose::Lead));
    world.plan(2 * lease_time, Event::Want(leader + 1, Purpose::Lead));
    world.plan(2 * lease_time, Event::Want(leader + 2, Purpose::Lead));
    world.plan(2 * lease_time, Event::BeginFault);
    if world.has_wrong_clocks && world.rng.below(3) == 0 {
        // All clocks are wrong together, and the hot lease is taken only twice. So restarted voters cannot see in other
        // claims how high its fence was.
        let epoch = wrong_epoch(&mut world.rng, lease_time);
        world.handle(Event::SetAllClocks(epoch));
        world.plan(lease_time * 3 / 2, Event::Want(leader, Purpose::Hot));
        world.plan(2 * lease_time, Event::SetAllClocks(EPOCH));
        world.plan((LENGTH - 1) * lease_time, Event::Want(leader, Purpose::Hot));
    } else {
        world.plan(2 * lease_time, Event::Job);
        world.plan(2 * lease_time, Event::Probe);
    }
    if world.has_wrong_clocks {
        for _ in 0..8 {
            let at = world.rng.below(LENGTH * lease_time);
            world.plan(at, Event::StepClock);
        }
    }

    while let Some(((at, _), event)) = world.agenda.pop_first() {
        if at > LENGTH * lease_time || world.outcome.violation.is_some() {
            break;
        }
        world.time = at;
        world.handle(event);
    }
    if !world.fences.contains_key("leader") {
        world.outcome.violated("nobody leads".to_owned());
    }
    world.outcome
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let lease_time = (500 + rng.below(9_500)) * MILLISECOND;
        let voters = [3, 3, 5][rng.index(3)];
        let has_wrong_clocks = rng.below(2) == 0;

        let mut hosts = Vec::new();
        for number in 0..voters + ASKERS {
            let distances = [
                50,
                50,
                lease_time / 2_000,
                lease_time / 200,
                lease_time / 60,
            ];
            let epoch = if has_wrong_clocks && rng.below(3) == 0 {
                wrong_epoch(&mut rng, lease_time)
            } else {
                EPOCH + rng.below(2) * rng.below(lease_time / 10)
            };
            hosts.push(Host {
                node: NodeId::new(&format!("n{number}")).expect("a name"),
                core: None,
                process: 0,
                claims: Vec::new(),
                distance: distances[rng.index(distances.len())],
                epoch,
            });
        }

        let mut world = Self {
            rng,
            time: 0,
            agenda: BTreeMap::new(),
            planned: 0,
            hosts,
            voters,
            lease_time,
            has_wrong_clocks,
            cuts: BTreeSet::new(),
            fences: BTreeMap::new(),
            outcome: Outcome::default(),
        };
        for host in 0..voters + ASKERS {
            world.start(host);
        }
        world
    }

    fn plan(&mut self, after: u64, event: Event) {
        self.planned += 1;
        self.agenda.insert((self.time + after, self.planned), event);
    }

    fn clocks(&self, host: usize) -> Clocks {
        Clocks {
            uptime: self.time,
            wall: self.hosts[host].epoch + self.time,
        }
    }

    fn delay(&self, from: usize, to: usize) -> u64 {
        if from == to {
            return 1;
        }
        self.hosts[from].distance + self.hosts[to].distance
    }

    fn handle(&mut self, event: Event) {
        if matches!(event, Event::BeginFault | Event::Heal | Event::StepClock) {
            self.extend_deadlines();
        }

        match event {
            Event::Arrival { from, to, bytes } => {
                let now = self.clocks(to);
                let sender = self.hosts[from].node.clone();
                if let Some(core) = &mut self.hosts[to].core {
                    core.handle_message(now, &sender, &bytes);
                    self.follow(to);
                }
            }
            Event::Tick { host, process } => {
                let now = self.clocks(host);
                let it = &mut self.hosts[host];
                if let Some(core) = it.core.as_mut().filter(|_| it.process == process) {
                    let pause = core.handle_timeout(now);
                    self.plan(pause, Event::Tick { host, process });
                    self.follow(host);
                }
            }
            Event::Want(host, purpose) => self.want(host, purpose),
            Event::Job => self.job(),
            Event::Probe => self.probe(),
            Event::BeginFault => self.begin_fault(),
            Event::Start(host) => {
                self.start(host);
                // An operator waits until the voter votes, and a little longer.
                self.plan(self.lease_time * 11 / 10, Event::BeginFault);
            }
            Event::Heal => {
                self.cuts.clear();
                let pause = self.rng.below(2) * self.rng.below(self.lease_time);
                self.plan(pause, Event::BeginFault);
            }
            Event::SetAllClocks(epoch) => {
                for host in &mut self.hosts {
                    host.epoch = epoch;
                }
            }
            Event::StepClock => {
                let host = self.rng.index(self.hosts.len());
                self.hosts[host].epoch = match self.rng.below(3) {
                    0 => wrong_epoch(&mut self.rng, self.lease_time),
                    _ => EPOCH,
                };
                self.outcome.count("steady_clock_steps");
            }
        }
    }

    /// Gives the waiting claims more time, because the voters that they need change. A fault may have swallowed a request
    /// to such a voter, or the release of an earlier fence. The voter then stays blocked for a lease time.
    fn extend_deadlines(&mut self) {
        let claims = self.hosts.iter_mut().flat_map(|host| &mut host.claims);
        for claim in claims.filter(|claim| claim.purpose == Purpose::Free) {
            claim.deadline = claim
                .deadline
                .map(|deadline| deadline + self.lease_time * 5 / 4);
        }
    }

    fn start(&mut self, host: usize) {
        let process = self.rng.u64();
        let voters = self.hosts[..self.voters].iter();
        let settings = Settings {
            node: self.hosts[host].node.clone(),
            voters: voters.map(|voter| voter.node.clone()).collect(),
            lease_time: self.lease_time,
            process,
        };
        self.hosts[host].core = Some(Process::new(self.clocks(host), settings));
        self.hosts[host].process = process;
        self.plan(0, Event::Tick { host, process });
    }

    fn begin_fault(&mut self) {
        let voter = self.rng.index(self.voters);
        let leader = self.voters;
        let length = self.rng.below(2 * self.lease_time);
        let others = match self.rng.below(4) {
            0 => 0..self.hosts.len(),
            1 => leader..leader + 1,
            _ => {
                self.hosts[voter].core = None;
                self.plan(length / 4, Event::Start(voter));
                self.outcome.count("steady_restarts");
                return;
            }
        };

        for other in others.filter(|other| *other != voter) {
            self.cuts.extend([(voter, other), (other, voter)]);
        }
        self.plan(length, Event::Heal);
        self.outcome.count("steady_cuts");
    }

    fn job(&mut self) {
        let busy = self.hosts.len() - 1;
        let is_hot = |claim: &Claim| claim.purpose == Purpose::BusyHot;
        match self.hosts[busy].claims.iter().position(is_hot) {
            Some(index) if self.hosts[busy].claims[index].is_held => {
                self.release(busy, index);
                self.want(busy, Purpose::BusyHot);
            }
            Some(_) => {}
            None => self.want(busy, Purpose::BusyHot),
        }

        self.want(busy, Purpose::Free);
        self.outcome.count("steady_busy_leases");
        self.plan(self.lease_time / 60, Event::Job);
    }

    fn probe(&mut self) {
        let host = self.voters + self.rng.index(ASKERS - 1);
        if self.rng.below(4) == 0 {
            self.want(host, Purpose::Hot);
            self.outcome.count("steady_hot_leases");
        } else {
            self.want(host, Purpose::Free);
            self.outcome.count("steady_free_leases");
        }
        let pause = self.rng.below(self.lease_time / 2);
        self.plan(pause, Event::Probe);
    }

    fn want(&mut self, host: usize, purpose: Purpose) {
        let name = match purpose {
            Purpose::Lead => "leader".to_owned(),
            Purpose::Free => format!("job {}", self.rng.u64()),
            Purpose::Hot | Purpose::BusyHot => "hot".to_owned(),
        };
        let deadline = self
            .timeout(host, purpose)
            .map(|timeout| self.time + timeout);

        let now = self.clocks(host);
        let it = &mut self.hosts[host];
        let id = it
            .core
            .as_mut()
            .expect("only voters stop")
            .claim(now, &name);
        it.claims.push(Claim {
            id,
            name,
            purpose,
            deadline,
            is_held: false,
        });
        self.follow(host);
    }

    fn timeout(&self, host: usize, purpose: Purpose) -> Option<u64> {
        let delays = (0..self.voters).map(|voter| self.delay(host, voter));
        let round_trip = 2 * delays.max().expect("there are voters");
        match (purpose, self.has_wrong_clocks) {
            (Purpose::Free, false) => Some(ROUND_TRIPS * round_trip),
            (Purpose::Free, true) => {
                // If the voters disagree and one is down, the claim waits for it for a tenth of a lease time and a tick.
                let straggler = self.lease_time / 10 + self.lease_time / 40;
                Some(ROUND_TRIPS_WITH_WRONG_CLOCKS * round_trip + straggler)
            }
            // A release that a cut has swallowed blocks its voter for a lease time.
            (Purpose::Hot, false) => Some(3 * self.lease_time),
            (Purpose::Hot, true) | (Purpose::Lead | Purpose::BusyHot, _) => None,
        }
    }

    fn release(&mut self, host: usize, index: usize) {
        let now = self.clocks(host);
        let it = &mut self.hosts[host];
        let claim = it.claims.remove(index);
        it.core.as_mut().expect("it runs").release(now, claim.id);
    }

    /// Sends what a host wants to send, and does what the users of its leases do.
    fn follow(&mut self, host: usize) {
        self.transmit(host);
        for index in (0..self.hosts[host].claims.len()).rev() {
            self.judge(host, index);
        }
        self.transmit(host);
    }

    fn transmit(&mut self, from: usize) {
        let now = self.clocks(from);
        while let Some((to, bytes)) = self.hosts[from]
            .core
            .as_mut()
            .and_then(|core| core.poll_transmit(now))
        {
            let to = self
                .hosts
                .iter()
                .position(|host| host.node == to)
                .expect("a host");
            if !self.cuts.contains(&(from, to)) {
                self.plan(self.delay(from, to), Event::Arrival { from, to, bytes });
            }
        }
    }

    fn judge(&mut self, host: usize, index: usize) {
        let time = self.time;
        let it = &self.hosts[host];
        let claim = &it.claims[index];
        match it.core.as_ref().expect("it runs").standing(claim.id) {
            Standing::Waiting => {
                if claim.deadline.is_some_and(|deadline| deadline < time) {
                    self.outcome.violated(format!(
                        "{} still waits for {} at {time}",
                        it.node, claim.name
                    ));
                }
            }
            Standing::Held { until, .. } if claim.is_held && until > time => {}
            Standing::Held { fence, .. } if !claim.is_held => self.gain(host, index, fence),
            Standing::Held { .. } | Standing::Lost => {
                self.outcome
                    .violated(format!("{} has lost {} at {time}", it.node, claim.name));
            }
        }
    }

    fn gain(&mut self, host: usize, index: usize, fence: u64) {
        let time = self.time;
        let name = self.hosts[host].claims[index].name.clone();
        let mut claims = self.hosts.iter().flat_map(|host| &host.claims);
        if claims.any(|claim| claim.is_held && claim.name == name) {
            self.outcome.violated(format!("two hold {name} at {time}"));
        }
        if self.fences.insert(name.clone(), fence) >= Some(fence) {
            self.outcome.violated(format!(
                "the fence {fence} of {name} is not higher at {time}"
            ));
        }

        let claim = &mut self.hosts[host].claims[index];
        claim.is_held = true;
        if matches!(claim.purpose, Purpose::Free | Purpose::Hot) {
            self.release(host, index);
        }
    }
}
