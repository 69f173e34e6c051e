//! Plays leases on simulated hosts, with the code of production that votes and asks for votes.
//!
//! Seven seeds of eight play a storm. Messages get lost, come twice, late or in another order. Processes crash, stand
//! still and restart, clocks run apart by the limit, whole virtual machines stop, and one host can have wrong settings.
//! Some seeds replace a voter as docs/LEASES.md tells, some have wrong wall clocks, some cut holders off from one voter
//! after the other, and some mix in processes of commit 052320a. These rules must hold:
//!
//! - No two claims hold a lease at the same time. The claims of a virtual machine that was stopped are an exception.
//! - Each holder has a higher fence than all holders before, unless a clock was wrong and a voter has restarted too.
//! - After the faults, somebody gets each lease within two lease times, and everybody gets a turn.
//!
//! The eighth seed plays the mild faults of the module `steady`, under which stricter rules hold.

mod first_version;
mod process;
mod steady;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
};

use nodosum::{NodeId, unversioned::Rng};

use self::process::{Clocks, Process, Settings, Standing};

/// A host that corrects its clock runs fast or slow by at most a twelfth. This is the limit of chrony.
const MAX_SLEW_PPM: i64 = 83_333;

/// All times are in microseconds.
const MILLISECOND: u64 = 1_000;

/// What a correct wall clock shows at the beginning of a run.
const EPOCH: u64 = 1_800_000_000_000 * MILLISECOND;

/// Returns what a wall clock that is wrong shows at the beginning of a run.
fn wrong_epoch(rng: &mut Rng, lease_time: u64) -> u64 {
    const HOUR: u64 = 3_600_000 * MILLISECOND;
    let errors = [3 * lease_time, HOUR, 48 * HOUR, 10 * 365 * 24 * HOUR];
    let error = errors[rng.index(errors.len())];
    if rng.below(2) == 0 {
        EPOCH + error
    } else {
        EPOCH - error
    }
}

/// The leases for which the hosts compete.
const LEASES: [&str; 2] = ["report", "cleanup"];

/// The number of random events in a run.
const ACTS: u64 = 60;

/// How often in a run a host restarts twice in a row.
const DOUBLE_BOOTS: u64 = 3;

/// How often a run with rolling cuts begins one.
const ROLLING_CUTS: u64 = 4;

/// What happened in a run.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) violation: Option<String>,
    pub(crate) tally: BTreeMap<&'static str, u64>,
}

impl Outcome {
    fn violated(&mut self, why: String) {
        self.violation.get_or_insert(why);
    }

    fn count(&mut self, what: &'static str) {
        *self.tally.entry(what).or_default() += 1;
    }
}

enum Event {
    /// A message of a node arrives at a host.
    Arrival(usize, NodeId, Vec<u8>),
    /// A process looks at its leases. The number tells which process of the host it is.
    Turn(usize, u32),
    /// Something happens by chance.
    Chance,
    /// A holder begins to lose its connections to the voters, one after the other.
    RollingCut,
    /// Two hosts cannot reach each other until the given time.
    Cut(usize, usize, u64),
    /// A host restarts, and a service on it wants its lease at once. If the host has no battery for its clock, the time
    /// of day is the same after each restart.
    Boot(usize, &'static str, Option<u64>),
    /// An operator gives all hosts the next list of voters, one after the other.
    Configure,
    /// All faults end.
    Calm,
    /// Somebody must have got each lease by now.
    Check,
}

/// A claim, as the user of the lease sees it.
struct Claim {
    id: usize,
    lease: &'static str,
    /// Set while the claim holds the lease.
    fence: Option<u64>,
    /// True if the user has seen that the lease is lost.
    is_over: bool,
    /// True if the virtual machine was stopped meanwhile. Only the fence protects against such a claim.
    is_excused: bool,
}

struct Host {
    node: NodeId,
    voters: BTreeSet<NodeId>,
    lease_time: u64,
    /// `None` after a crash.
    core: Option<Process>,
    process: u32,
    claims: Vec<Claim>,
    /// The leases of crashed processes with their ends. Commands of `nodosum lock` may still run until then.
    orphans: Vec<(&'static str, u64)>,
    /// The host's clock showed `shown` at the time `since`, and runs too fast by `ppm` millionths.
    shown: u64,
    since: u64,
    ppm: i64,
    /// The difference between the time of day and the time of the simulation.
    wall: u64,
    /// Messages from and to the host take up to this much longer.
    distance: u64,
    /// The process does nothing before this time.
    still_until: u64,
    /// True while the whole virtual machine stands still with its clocks.
    is_frozen: bool,
}

impl Host {
    fn now(&self, time: u64) -> Clocks {
        let passed = if self.is_frozen { 0 } else { time - self.since };
        let slew = i128::from(passed) * i128::from(self.ppm) / 1_000_000;
        let uptime = i128::from(self.shown + passed) + slew;
        Clocks {
            uptime: u64::try_from(uptime).expect("time runs forward"),
            wall: time + self.wall,
        }
    }

    fn slew(&mut self, time: u64, ppm: i64) {
        self.shown = self.now(time).uptime;
        (self.since, self.ppm) = (time, ppm);
    }

    /// Ends all processes of the host. Its clock then shows again what it has shown before.
    fn reboot(&mut self, time: u64) {
        self.orphans.clear();
        (self.since, self.shown) = (time, 0);
    }

    fn freeze(&mut self, time: u64) {
        if !self.is_frozen {
            self.slew(time, self.ppm);
            self.is_frozen = true;
            self.orphans.clear();
            for claim in &mut self.claims {
                claim.is_excused = true;
            }
        }
    }

    /// Lets a stopped virtual machine go on. Its clocks are late from now on.
    fn thaw(&mut self, time: u64) {
        if std::mem::take(&mut self.is_frozen) {
            self.since = time;
        }
    }

    /// Returns how many users on this host believe to hold the lease.
    fn holders(&self, lease: &str, time: u64) -> usize {
        let now = self.now(time).uptime;
        let until = |claim: &Claim| self.core.as_ref()?.held_until(claim.id);
        let claims = self.claims.iter().filter(|claim| !claim.is_excused);
        let held = claims.filter_map(|claim| Some((claim.lease, until(claim)?)));
        let all = held.chain(self.orphans.iter().copied());
        all.filter(|(name, until)| *name == lease && *until > now)
            .count()
    }
}

struct World {
    rng: Rng,
    time: u64,
    agenda: BTreeMap<(u64, u64), Event>,
    planned: u64,
    hosts: Vec<Host>,
    lease_time: u64,
    /// The lists of voters that the operator still has to configure.
    lists: Vec<BTreeSet<NodeId>>,
    /// Cut connections, with the times at which they work again.
    cuts: BTreeMap<(usize, usize), u64>,
    loss_percent: u64,
    longest_delay: u64,
    /// True if processes can be of commit 052320a.
    is_mixed: bool,
    has_wrong_clocks: bool,
    has_voter_restarted: bool,
    /// The highest fence of each lease.
    fences: BTreeMap<&'static str, u64>,
    calm_since: Option<u64>,
    /// The leases that somebody has got since the faults ended.
    got: BTreeSet<&'static str>,
    outcome: Outcome,
}

/// Many runs together.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) violations: BTreeMap<u64, String>,
    pub(crate) tally: BTreeMap<&'static str, u64>,
}

impl Report {
    /// Returns the kinds of events that never happened, so that the runs have not tested them.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        let mut kinds = KINDS.to_vec();
        kinds.retain(|kind| !self.tally.contains_key(kind));
        kinds
    }
}

const KINDS: [&str; 23] = [
    "booted",
    "clock_steps",
    "configured",
    "crashes",
    "cut",
    "first_version",
    "frozen",
    "held",
    "lost",
    "lost_leases",
    "reboots",
    "released",
    "rolling_cuts",
    "sent",
    "slewed",
    "steady_busy_leases",
    "steady_clock_steps",
    "steady_cuts",
    "steady_free_leases",
    "steady_hot_leases",
    "steady_restarts",
    "stopped",
    "wrong_settings",
];

/// Plays the runs of many seeds on several threads.
pub(crate) fn campaign(from: u64, seeds: u64, threads: usize, stop_at_first: bool) -> Report {
    let next = AtomicU64::new(from);
    let report = Mutex::new(Report::default());
    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Relaxed);
                    if seed >= from + seeds {
                        return;
                    }
                    let outcome = play(seed);
                    let mut report = report.lock().unwrap_or_else(PoisonError::into_inner);
                    for (what, count) in outcome.tally {
                        *report.tally.entry(what).or_default() += count;
                    }
                    if let Some(why) = outcome.violation {
                        report.violations.insert(seed, why);
                        if stop_at_first {
                            next.store(from + seeds, Relaxed);
                        }
                    }
                }
            });
        }
    });
    report.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Plays the run of a seed.
pub(crate) fn play(seed: u64) -> Outcome {
    if seed.is_multiple_of(8) {
        return steady::play(seed);
    }
    play_storm(seed)
}

fn play_storm(seed: u64) -> Outcome {
    let mut world = World::new(seed);
    let length = 16 * world.lease_time;
    for _ in 0..ACTS {
        let at = world.rng.below(length);
        world.plan(at, Event::Chance);
    }
    if world.rng.below(3) == 0 {
        for _ in 0..ROLLING_CUTS {
            let at = world.rng.below(length);
            world.plan(at, Event::RollingCut);
        }
    }
    // Fences need voters whose clocks are not set back.
    let no_voter = world.hosts[0].voters.len() + 1;
    for _ in 0..DOUBLE_BOOTS {
        let host = no_voter + world.rng.index(world.hosts.len() - no_voter);
        let lease = LEASES[world.rng.index(LEASES.len())];
        let at = world.rng.below(length);
        world.plan(at, Event::Boot(host, lease, None));
    }
    world.plan(3 * world.lease_time, Event::Configure);
    world.plan(length, Event::Calm);
    let end = length + 8 * world.lease_time;
    while let Some(((at, _), event)) = world.agenda.pop_first() {
        if at > end || world.outcome.violation.is_some() {
            break;
        }
        world.time = at;
        world.handle(event);
    }
    let waiting: usize = world.hosts.iter().map(|host| host.claims.len()).sum();
    if waiting > 0 {
        world.violated(format!("{waiting} claims wait for ever"));
    }
    world.outcome
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let lease_time = (500 + rng.below(9_500)) * MILLISECOND;
        let voters = [1, 3, 3, 3, 3, 4, 5][rng.index(7)];
        let count = voters + 2 + rng.index(4);
        let node = |host: usize| NodeId::new(&format!("n{host}")).expect("a name");
        let first: BTreeSet<NodeId> = (0..voters).map(node).collect();
        // First adds a voter, and then removes another one.
        let mut second = first.clone();
        second.insert(node(voters));
        let mut third = second.clone();
        third.remove(&node(0));
        let lists = if rng.below(4) == 0 {
            vec![third, second]
        } else {
            Vec::new()
        };
        let hosts = (0..count).map(|host| Host {
            node: node(host),
            voters: first.clone(),
            lease_time,
            core: None,
            process: 0,
            claims: Vec::new(),
            orphans: Vec::new(),
            shown: rng.below(1_000_000 * MILLISECOND),
            since: 0,
            ppm: 0,
            // Two nodes can choose the same fence.
            wall: EPOCH + rng.below(2) * 200 * MILLISECOND,
            distance: [0, 0, 0, lease_time / 100, lease_time / 10][rng.index(5)],
            still_until: 0,
            is_frozen: false,
        });
        let mut hosts: Vec<Host> = hosts.collect();
        // The last host can have wrong settings.
        let odd = &mut hosts[count - 1];
        let wrong = rng.below(8);
        match wrong {
            0 => odd.lease_time *= 4,
            1 => odd.voters = (0..count - 1).rev().take(3).map(node).collect(),
            _ => {}
        }
        let mut world = Self {
            time: 0,
            agenda: BTreeMap::new(),
            planned: 0,
            hosts,
            lease_time,
            lists,
            cuts: BTreeMap::new(),
            loss_percent: [0, 0, 1, 10, 30][rng.index(5)],
            longest_delay: lease_time / [1_000, 1_000, 100, 10, 1][rng.index(5)],
            is_mixed: rng.below(3) == 0,
            has_wrong_clocks: rng.below(4) == 0,
            has_voter_restarted: false,
            fences: BTreeMap::new(),
            calm_since: None,
            got: BTreeSet::new(),
            outcome: Outcome::default(),
            rng,
        };
        for host in 0..count {
            if world.has_wrong_clocks && world.rng.below(3) == 0 {
                world.hosts[host].wall = wrong_epoch(&mut world.rng, lease_time);
            }
            world.start(host);
        }
        if wrong < 2 {
            world.tally("wrong_settings");
        }
        world
    }

    fn violated(&mut self, why: String) {
        self.outcome.violated(why);
    }

    fn tally(&mut self, what: &'static str) {
        self.outcome.count(what);
    }

    fn plan(&mut self, at: u64, event: Event) {
        self.planned += 1;
        self.agenda.insert((at, self.planned), event);
    }

    fn start(&mut self, host: usize) {
        let it = &mut self.hosts[host];
        it.process += 1;
        if it.process > 1 && it.voters.contains(&it.node) {
            self.has_voter_restarted = true;
        }

        let settings = Settings {
            node: it.node.clone(),
            voters: it.voters.clone(),
            lease_time: it.lease_time,
            process: self.rng.u64(),
        };
        let now = it.now(self.time);
        it.core = Some(if self.is_mixed && self.rng.below(2) == 0 {
            self.outcome.count("first_version");
            Process::first_version(now, settings)
        } else {
            Process::new(now, settings)
        });

        let turn = Event::Turn(host, it.process);
        self.plan(self.time, turn);
    }

    fn crash(&mut self, host: usize) {
        let it = &mut self.hosts[host];
        if let Some(core) = it.core.take() {
            let held = it.claims.drain(..).filter(|claim| !claim.is_excused);
            let until = |claim: Claim| Some((claim.lease, core.held_until(claim.id)?));
            let held = held.filter_map(until);
            it.orphans.extend(held);
            self.tally("crashes");
        }
    }

    fn handle(&mut self, event: Event) {
        let time = self.time;
        let host = match event {
            Event::Chance => return self.act(),
            Event::RollingCut => return self.begin_rolling_cut(),
            Event::Cut(host, other, until) => return self.cut(host, other, until),
            Event::Boot(host, lease, shown) => return self.boot(host, lease, shown),
            Event::Configure => return self.configure(),
            Event::Calm => return self.calm(),
            Event::Check => return self.check(),
            Event::Arrival(host, ..) | Event::Turn(host, _) => host,
        };
        let it = &mut self.hosts[host];
        if it.still_until > time {
            let at = it.still_until;
            return self.plan(at, event);
        }
        it.thaw(time);
        let now = it.now(time);
        let Some(core) = &mut it.core else { return };
        match event {
            Event::Arrival(_, from, bytes) => {
                core.handle_message(now, &from, &bytes);
            }
            Event::Turn(_, process) if process == it.process => {
                let pause = core.handle_timeout(now);
                // A busy host is late.
                let late = self.rng.below(self.lease_time / 40);
                self.plan(time + pause + late, Event::Turn(host, process));
            }
            _ => return,
        }
        self.follow(host);
    }

    /// Sends what a host wants to send, and does what the users of its leases do.
    fn follow(&mut self, host: usize) {
        loop {
            let it = &mut self.hosts[host];
            let (now, from) = (it.now(self.time), it.node.clone());
            let message = it.core.as_mut().and_then(|core| core.poll_transmit(now));
            match message {
                Some((to, bytes)) => self.send(host, now, &from, &to, &bytes),
                None if self.look(host) => {}
                None => return self.judge(host),
            }
        }
    }

    /// If a user of this host believes to hold a lease, asks all other users what they believe at this moment.
    fn judge(&mut self, host: usize) {
        for lease in LEASES {
            if self.hosts[host].holders(lease, self.time) == 0 {
                continue;
            }
            let holders = |host: &Host| vec![host.node.clone(); host.holders(lease, self.time)];
            let holders: Vec<NodeId> = self.hosts.iter().flat_map(holders).collect();
            if holders.len() > 1 {
                self.violated(format!("{holders:?} hold {lease} at {}", self.time));
            }
        }
    }

    fn send(&mut self, host: usize, now: Clocks, from: &NodeId, to: &NodeId, bytes: &[u8]) {
        let there = self.hosts.iter().position(|other| other.node == *to);
        let there = there.expect("a host");
        let arrival = || Event::Arrival(there, from.clone(), bytes.to_vec());
        if host == there {
            return self.plan(self.time + 1, arrival());
        }
        let cut = self.cuts.get(&(host, there));
        let is_cut = cut.is_some_and(|until| *until > self.time);
        if is_cut && self.rng.below(2) == 0 {
            // Sometimes, the host notices that it has no connection.
            let core = self.hosts[host].core.as_mut().expect("it sends");
            core.handle_unreachable(now, to);
        }
        if is_cut || self.rng.below(100) < self.loss_percent {
            return self.tally("lost");
        }
        let copies = if self.rng.below(20) == 0 { 2 } else { 1 };
        for _ in 0..copies {
            let distance = self.hosts[host].distance + self.hosts[there].distance;
            let delay = 50 + self.rng.below(self.longest_delay + distance);
            self.plan(self.time + delay, arrival());
        }
        self.tally("sent");
    }

    /// Looks at the claims of a host. Returns true if something has changed.
    fn look(&mut self, host: usize) -> bool {
        let time = self.time;
        for index in 0..self.hosts[host].claims.len() {
            let it = &mut self.hosts[host];
            let (now, claim) = (it.now(time), &mut it.claims[index]);
            let (lease, is_excused) = (claim.lease, claim.is_excused);
            let Some(core) = &mut it.core else {
                return false;
            };
            match (core.standing(claim.id), claim.fence) {
                (Standing::Lost, _) => {
                    it.claims.remove(index);
                    self.tally("lost_leases");
                    return true;
                }
                (Standing::Held { fence, until }, None) if until > now.uptime => {
                    let highest = self.fences.entry(lease).or_default();
                    let is_higher = fence > *highest;
                    *highest = fence.max(*highest);
                    let may_fall = self.has_wrong_clocks && self.has_voter_restarted;
                    if !is_higher && !is_excused && !may_fall {
                        let why = format!("the fence {fence} of {lease} is not higher at {time}");
                        self.violated(why);
                    }
                    self.hosts[host].claims[index].fence = Some(fence);
                    self.tally("held");
                    if self.calm_since.is_some() {
                        self.got.insert(lease);
                        self.release(host, index);
                    }
                    return true;
                }
                (Standing::Held { until, .. }, Some(_)) => {
                    let is_over = until <= now.uptime;
                    if claim.is_over && !is_over {
                        self.violated(format!("{lease} was lost and comes back at {time}"));
                    } else {
                        claim.is_over = is_over;
                    }
                }
                (Standing::Held { .. }, None) | (Standing::Waiting, _) => {}
            }
        }
        false
    }

    fn release(&mut self, host: usize, index: usize) {
        let it = &mut self.hosts[host];
        let (now, claim) = (it.now(self.time), it.claims.remove(index));
        if let Some(core) = &mut it.core {
            core.release(now, claim.id);
        }
    }

    fn act(&mut self) {
        let time = self.time;
        let host = self.rng.index(self.hosts.len());
        let until = time + self.rng.below(2 * self.lease_time);
        let can_act = self.hosts[host].still_until <= time;
        match self.rng.below(22) {
            0..=6 => {
                let lease = LEASES[self.rng.index(LEASES.len())];
                // Sometimes, all hosts want a lease at the same moment, as for a job of cron.
                let all = self.rng.below(5) == 0;
                let hosts = if all {
                    0..self.hosts.len()
                } else {
                    host..host + 1
                };
                for host in hosts {
                    let it = &self.hosts[host];
                    if it.core.is_some() && it.still_until <= time {
                        self.want(host, lease);
                    }
                }
            }
            7..=11 if can_act && !self.hosts[host].claims.is_empty() => {
                let index = self.rng.index(self.hosts[host].claims.len());
                self.release(host, index);
                self.follow(host);
                self.tally("released");
            }
            12 => {
                self.crash(host);
                if self.rng.below(2) == 0 {
                    self.hosts[host].reboot(time);
                    self.tally("reboots");
                }
            }
            13 | 14 if self.hosts[host].core.is_none() => self.start(host),
            15 => {
                self.hosts[host].still_until = until;
                self.tally("stopped");
            }
            16 => {
                self.hosts[host].freeze(time);
                self.hosts[host].still_until = until;
                self.tally("frozen");
            }
            17 | 18 => {
                // Cuts the host off from one other host, or from all.
                let one = self.rng.index(self.hosts.len());
                let is_alone = self.rng.below(2) == 0;
                for other in (0..self.hosts.len()).filter(|other| is_alone || *other == one) {
                    self.cut(host, other, until);
                }
                self.tally("cut");
            }
            19 => {
                for host in self.hosts.iter_mut().filter(|host| !host.is_frozen) {
                    host.slew(time, [-MAX_SLEW_PPM, 0, MAX_SLEW_PPM][self.rng.index(3)]);
                }
                self.tally("slewed");
            }
            20 | 21 if self.has_wrong_clocks => {
                let it = &mut self.hosts[host];
                it.wall = match it.wall {
                    EPOCH => wrong_epoch(&mut self.rng, self.lease_time),
                    _ => EPOCH,
                };
                self.tally("clock_steps");
            }
            _ => {}
        }
    }

    fn cut(&mut self, host: usize, other: usize, until: u64) {
        if self.calm_since.is_none() {
            self.cuts
                .extend([((host, other), until), ((other, host), until)]);
        }
    }

    /// Cuts a holder off from each voter in turn, while another host wants its lease. Each cut outlasts a vote and
    /// overlaps the next one. So votes move between the two, although the holder may never lose its quorum. Independent
    /// cuts rarely line up like this.
    fn begin_rolling_cut(&mut self) {
        let time = self.time;
        let lease = LEASES[self.rng.index(LEASES.len())];
        let holds = |host: &Host| host.holders(lease, time) > 0;
        let Some(holder) = self.hosts.iter().position(holds) else {
            return;
        };

        let rival = self.rng.index(self.hosts.len());
        if self.hosts[rival].core.is_some() && self.hosts[rival].still_until <= time {
            self.want(rival, lease);
        }

        let is_voter = |host: &usize| self.hosts[holder].voters.contains(&self.hosts[*host].node);
        let mut voters: Vec<usize> = (0..self.hosts.len()).filter(is_voter).collect();
        let mut from = time;
        while !voters.is_empty() {
            let voter = voters.swap_remove(self.rng.index(voters.len()));
            let until = from + self.lease_time + self.rng.below(self.lease_time);
            self.plan(from, Event::Cut(holder, voter, until));
            from = until - self.rng.below(self.lease_time);
        }
        self.tally("rolling_cuts");
    }

    /// Restarts one host with the next list of voters. Goes on to the next list one lease time after the last host.
    fn configure(&mut self) {
        let Some(list) = self.lists.last().cloned() else {
            return;
        };
        let is_old = |host: &Host| host.voters != list;
        match self.hosts.iter().position(is_old) {
            Some(host) if self.hosts[host].still_until <= self.time => {
                self.crash(host);
                self.hosts[host].voters = list;
                self.start(host);
            }
            Some(_) => {}
            None => {
                self.lists.pop();
                self.tally("configured");
            }
        }
        self.plan(self.time + self.lease_time, Event::Configure);
    }

    /// Restarts a host. The first time, plans another restart within about two round trips. Answers to the first process
    /// can then still arrive.
    fn boot(&mut self, host: usize, lease: &'static str, shown: Option<u64>) {
        let time = self.time;
        if self.calm_since.is_some() || self.hosts[host].still_until > time {
            return;
        }
        self.crash(host);
        let it = &mut self.hosts[host];
        it.reboot(time);
        match shown {
            Some(shown) => it.wall = shown - time,
            None => {
                let shown = it.now(time).wall;
                let soon = time + 1 + self.rng.below(2 * (self.longest_delay + it.distance));
                self.plan(soon, Event::Boot(host, lease, Some(shown)));
            }
        }
        self.start(host);
        self.want(host, lease);
        self.tally("booted");
    }

    /// Lets a user of the host ask for a lease.
    fn want(&mut self, host: usize, lease: &'static str) {
        let it = &mut self.hosts[host];
        let now = it.now(self.time);
        let id = it.core.as_mut().expect("it runs").claim(now, lease);
        it.claims.push(Claim {
            id,
            lease,
            fence: None,
            is_over: false,
            is_excused: false,
        });
        self.follow(host);
    }

    /// Ends all faults. From now on, each claim gives its lease back at once.
    fn calm(&mut self) {
        let time = self.time;
        self.calm_since = Some(time);
        self.cuts.clear();
        self.lists.clear();
        self.loss_percent = 0;
        // From now on, messages arrive in their order.
        self.longest_delay = 1;
        self.agenda
            .retain(|_, event| !matches!(event, Event::Arrival(..)));
        // The first release does not recover from a wrong clock, so it is replaced.
        if self.has_wrong_clocks {
            self.is_mixed = false;
        }
        let voters = self.hosts[0].voters.clone();
        for host in 0..self.hosts.len() {
            let it = &mut self.hosts[host];
            it.still_until = time;
            it.thaw(time);
            it.distance = 0;
            if self.has_wrong_clocks {
                it.wall = EPOCH;
            }
            let may_stay = |core: &Process| self.is_mixed || !core.is_first_version();
            let is_fit = it.core.as_ref().is_some_and(may_stay);
            if it.voters != voters || it.lease_time != self.lease_time || !is_fit {
                (it.voters, it.lease_time) = (voters.clone(), self.lease_time);
                self.crash(host);
                self.start(host);
            }
            let held = |it: &Host| it.claims.iter().position(|it| it.fence.is_some());
            while let Some(index) = held(&self.hosts[host]) {
                self.release(host, index);
            }
            self.follow(host);
        }
        self.got.clear();
        self.plan(time + 2 * self.lease_time, Event::Check);
    }

    fn check(&mut self) {
        let claims = self.hosts.iter().flat_map(|host| &host.claims);
        let mut leases = claims.map(|claim| claim.lease);
        if let Some(lease) = leases.find(|lease| !self.got.contains(lease)) {
            self.violated(format!("nobody gets {lease}"));
        }
    }
}

pub struct LeasesWorld;

impl crate::sim::World for LeasesWorld {
    type Script = crate::sim::Seeded;
    const NAME: &'static str = "leases";
    const COVERAGE: crate::sim::Coverage = crate::sim::Coverage {
        min_seeds: 500,
        required: &[(crate::sim::Group::Counts, &KINDS)],
    };

    fn generate(&self, seed: u64) -> Self::Script {
        crate::sim::Seeded::new(seed, 0)
    }

    fn run(&self, script: &Self::Script, _verbose: bool) -> crate::sim::Outcome {
        let report = campaign(script.seed, 1, 1, false);
        let mut outcome = crate::sim::Outcome::default();
        outcome.violation = report.violations.into_values().next();
        for (name, number) in report.tally {
            outcome.tally.add(crate::sim::Group::Counts, name, number);
        }
        outcome
    }
}
