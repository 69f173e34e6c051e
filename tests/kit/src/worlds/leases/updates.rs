//! Changes the settings of a cluster whose nodes compete for a lease, also in ways that
//! docs/LEASES.md forbids. The network works, because voters cannot learn of a careless update
//! across a partition.
//!
//! - No update gives the lease two holders, and each holder has a higher fence than those before.
//! - After the update, the lease is granted again.
//! - The opposite error: neither a valid update nor a typo on one node costs a holder its lease,
//!   and a valid update keeps no voter from granting others.

use std::{mem, time::Duration};

use nodosum::{
    BootId, LeaseWarning, VoterState,
    unversioned::{
        Rng,
        lease::{Checkpoint, ClaimId, Config, Core, Event, Fence, Now, Presence, Uptime},
    },
};

use super::{EPOCH, host_of, node_name, process::Clocks, random_lease_time};
use crate::{sim::Outcome, worlds::random::Draw as _};

const SALT: u64 = 0x0ca2_e1e5_5c4a_26e5;

const HOSTS: usize = 7;

/// This host is never a voter. It keeps its process and a lease through the harmless updates.
const KEEPER: usize = HOSTS - 1;

/// No host has this number.
const MISSPELT: usize = 9;

/// A message takes one step, of which the shorter lease time has this many.
const STEPS_PER_LEASE_TIME: u32 = 20;

/// In the longer lease times. A list is remembered for two, and a conflict lasts for one more.
const TIMEOUT: u32 = 5;

#[derive(Debug, Clone, Copy)]
struct Settings {
    voters: &'static [usize],
    lease_time: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Valid,
    /// One node gets wrong settings, and the others restart with the right ones.
    Typo,
    Careless,
    /// A second valid change begins although one node lacks the first.
    Overlapping,
}

#[derive(Debug, Clone, Copy)]
struct Plan {
    kind: Kind,
    old: Settings,
    new: Settings,
    has_disks: bool,
}

impl Plan {
    fn draw(rng: &mut Rng) -> Self {
        const THREE: &[usize] = &[0, 1, 2];

        let time = random_lease_time(rng);
        let other = time * rng.pick(&[2, 3, 5]);
        let with = |voters: &'static [usize], lease_time| Settings { voters, lease_time };
        let choices = [
            (Kind::Valid, with(THREE, time), with(&[0, 1, 2, 3], time)),
            (Kind::Valid, with(&[0, 1, 2, 3], time), with(THREE, time)),
            (Kind::Valid, with(THREE, time), with(THREE, other)),
            (Kind::Typo, with(THREE, time), with(&[0, 1, MISSPELT], time)),
            (Kind::Typo, with(THREE, time), with(&[2], time)),
            (Kind::Typo, with(THREE, time), with(&[0, 1], time)),
            (Kind::Typo, with(THREE, time), with(THREE, other)),
            (Kind::Typo, with(THREE, other), with(THREE, time)),
            (Kind::Careless, with(&[0], time), with(THREE, time)),
            (Kind::Careless, with(THREE, time), with(&[0], time)),
            (Kind::Careless, with(THREE, time), with(&[0, 1, 3], time)),
            (Kind::Careless, with(THREE, time), with(&[3, 4, 5], time)),
            (
                Kind::Careless,
                with(THREE, time),
                with(&[0, 1, 2, 3, 4], time),
            ),
            (Kind::Careless, with(THREE, other), with(THREE, time)),
            (Kind::Careless, with(&[0], other), with(&[0], time)),
            (Kind::Overlapping, with(THREE, time), with(&[1, 2, 3], time)),
        ];
        let (kind, old, new) = rng.pick(&choices);

        // Only its disk can tell a single voter of a job that has outlived its own process.
        let needs_disks = old.voters.len() == 1 && new.lease_time < old.lease_time;
        Self {
            kind,
            old,
            new,
            has_disks: needs_disks || rng.one_in(2),
        }
    }
}

struct Process {
    boot: BootId,
    core: Core,
    /// The claim to the lease for which all compete.
    claim: ClaimId,
    next_comparison_at: Duration,
}

#[derive(Default)]
struct Host {
    process: Option<Process>,
    disk: Checkpoint,
    /// The job of an earlier process may run until this time.
    orphan_until: Uptime,
}

struct Update {
    rng: Rng,
    plan: Plan,
    now: Duration,
    hosts: Vec<Host>,
    /// Each message with its sender and its receiver.
    in_flight: Vec<(usize, usize, Vec<u8>)>,
    highest_fence: Fence,
    /// The keeper's claim to a lease of its own, once it holds that.
    kept: Option<ClaimId>,
}

pub(super) fn play(seed: u64, outcome: &mut Outcome) {
    let mut rng = Rng::new(seed ^ SALT);
    let plan = Plan::draw(&mut rng);
    outcome.tally.count(match plan.kind {
        Kind::Valid | Kind::Typo => "harmless_updates",
        Kind::Careless | Kind::Overlapping => "careless_updates",
    });

    let mut update = Update {
        rng,
        plan,
        now: Duration::ZERO,
        hosts: (0..HOSTS).map(|_| Host::default()).collect(),
        in_flight: Vec::new(),
        highest_fence: Fence::default(),
        kept: None,
    };
    if let Err(why) = update.run() {
        outcome.violate(format!("{plan:?}: {why} at {:?}", update.now));
    }
}

impl Update {
    fn run(&mut self) -> Result<(), String> {
        let Plan { kind, old, new, .. } = self.plan;
        for host in 0..HOSTS {
            self.start(host, old);
        }
        let kept = self.take_lease(KEEPER, "kept")?;

        let mut order: Vec<usize> = (0..KEEPER).collect();
        self.rng.shuffle(&mut order);
        match kind {
            Kind::Valid => {
                self.kept = Some(kept);
                // A longer lease time goes to the voters first.
                order.sort_by_key(|host| !new.voters.contains(host));
                self.roll_out(&order, new)?;
            }
            Kind::Typo => {
                self.kept = Some(kept);
                let victim = self.rng.pick(&[2, 4]);
                self.roll_out(&[victim], new)?;
                // No voter may restart while another one refuses.
                order.retain(|host| *host != victim && !old.voters.contains(&victim));
                self.roll_out(&order, old)?;
                self.pass(2 * old.lease_time)?;
                self.roll_out(&[victim], old)?;
            }
            Kind::Careless => {
                order.insert(self.rng.index(HOSTS), KEEPER);
                self.roll_out(&order, new)?;
            }
            Kind::Overlapping => {
                let voters = &[0, 1, 2, 3];
                self.roll_out(&order, Settings { voters, ..old })?;
                self.roll_out(&[4, 5], new)?;
                self.compete_apart()?;
                self.roll_out(&[0, 1, 2, 3, KEEPER], new)?;
            }
        }
        self.take_lease(order.first().copied().unwrap_or(0), "afterwards")?;
        Ok(())
    }

    /// Restarts the hosts in turn, and waits until each votes.
    fn roll_out(&mut self, hosts: &[usize], settings: Settings) -> Result<(), String> {
        for &host in hosts {
            self.stop(host);
            let downtime = self.rng.up_to(self.shorter_time() / 2);
            self.pass(downtime)?;

            self.start(host, settings);
            self.wait(&format!("the vote of n{host}"), |it| {
                let state = it.process(host).core.own_state(it.clocks());
                !matches!(state, Some(VoterState::Starting { .. }))
            })?;
            // The holders need a moment for the new vote.
            let pause = settings.lease_time / 4 + self.rng.up_to(settings.lease_time / 2);
            self.pass(pause)?;
            if self.plan.kind == Kind::Valid {
                self.check_no_conflict()?;
            }
        }
        Ok(())
    }

    /// Lets the keeper, which has the oldest list, and a node with the newest one ask for a lease.
    /// Each request reaches only a quorum of its own list.
    fn compete_apart(&mut self) -> Result<(), String> {
        let now = self.clocks();
        let claims =
            [KEEPER, 5].map(|host| (host, self.process_mut(host).core.claim(now, "apart")));
        for _ in 0..STEPS_PER_LEASE_TIME / 2 {
            self.step()?;
            self.in_flight
                .retain(|it| !matches!(it, (KEEPER, 2, _) | (5, 1, _)));
        }

        if claims.iter().all(|(host, claim)| self.holds(*host, *claim)) {
            return Err("two lists have granted one lease".to_owned());
        }
        Ok(())
    }

    fn take_lease(&mut self, host: usize, name: &str) -> Result<ClaimId, String> {
        let now = self.clocks();
        let claim = self.process_mut(host).core.claim(now, name);
        self.wait(&format!("the lease {name:?}"), |it| it.holds(host, claim))?;
        Ok(claim)
    }

    fn start(&mut self, host: usize, settings: Settings) {
        let config = Config {
            node: node_name(host),
            voters: settings.voters.iter().copied().map(node_name).collect(),
            lease_time: settings.lease_time,
            process: self.rng.u64(),
        };
        let boot = BootId(u128::from(config.process).to_be_bytes());
        let mut core = Core::restore(self.clocks(), config, self.hosts[host].disk);
        let claim = core.claim(self.clocks(), "job");
        self.hosts[host].process = Some(Process {
            boot,
            core,
            claim,
            next_comparison_at: self.now,
        });
    }

    fn stop(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        let process = host.process.take().expect("it runs");
        if let Some(until) = process.core.held_until(process.claim) {
            host.orphan_until = until;
        }
    }

    fn wait(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), String> {
        let deadline = self.now + TIMEOUT * self.plan.old.lease_time.max(self.plan.new.lease_time);
        while self.now < deadline {
            self.step()?;
            if is_done(self) {
                return Ok(());
            }
        }
        Err(format!("waited in vain for {what}"))
    }

    fn pass(&mut self, time: Duration) -> Result<(), String> {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += self.shorter_time() / STEPS_PER_LEASE_TIME;
        let now = self.clocks();
        for (from, to, bytes) in mem::take(&mut self.in_flight) {
            if let Some(receiver) = self.hosts.get_mut(to).and_then(|it| it.process.as_mut()) {
                receiver.core.handle_message(now, &node_name(from), &bytes);
            }
        }

        let boots: Vec<Option<BootId>> = self
            .hosts
            .iter()
            .map(|it| Some(it.process.as_ref()?.boot))
            .collect();
        for host in (0..HOSTS).filter(|host| boots[*host].is_some()) {
            self.run_timers(host, &boots);
            self.drain(host)?;
        }
        self.check_holders()
    }

    /// Does what a node and its program do around the core.
    fn run_timers(&mut self, host: usize, boots: &[Option<BootId>]) {
        let now = self.clocks();
        let is_done = self.rng.one_in(u64::from(STEPS_PER_LEASE_TIME) * 2);
        let process = self.hosts[host].process.as_mut().expect("it runs");

        process
            .core
            .call_roll(now, |voter| match boots.get(host_of(voter)) {
                Some(Some(boot)) => Presence::Connected(*boot),
                Some(None) | None => Presence::Absent,
            });
        if self.now >= process.next_comparison_at {
            process.next_comparison_at = self.now + process.core.config().lease_time / 2;
            let mut later = (1..HOSTS).map(|distance| (host + distance) % HOSTS);
            if let Some(neighbour) = later.find(|it| boots[*it].is_some()) {
                process.core.compare_voters(&node_name(neighbour));
            }
        }
        process.core.handle_timeout(now);

        if is_done && process.core.held_until(process.claim).is_some() {
            process.core.release(now, process.claim);
            process.claim = process.core.claim(now, "job");
        }
    }

    fn drain(&mut self, number: usize) -> Result<(), String> {
        let now = self.clocks();
        let host = &mut self.hosts[number];
        let process = host.process.as_mut().expect("it runs");

        while let Some(event) = process.core.poll_event() {
            match event {
                Event::Gained(claim, fence) if claim == process.claim => {
                    if fence <= self.highest_fence {
                        return Err(format!("n{number} gets the lower {fence:?}"));
                    }
                    self.highest_fence = fence;
                }
                Event::Lost(claim, _) if claim == process.claim => {
                    process.claim = process.core.claim(now, "job");
                }
                _ => {}
            }
        }
        while let Some((to, bytes)) = process.core.poll_transmit() {
            self.in_flight.push((number, host_of(&to), bytes));
        }
        if let Some(checkpoint) = process.core.poll_checkpoint()
            && self.plan.has_disks
        {
            host.disk = checkpoint;
        }
        Ok(())
    }

    fn check_holders(&self) -> Result<(), String> {
        let mut holders = Vec::new();
        for (number, host) in self.hosts.iter().enumerate() {
            if host.orphan_until > self.clocks().uptime {
                holders.push(number);
            }
            if host
                .process
                .as_ref()
                .is_some_and(|it| self.holds(number, it.claim))
            {
                holders.push(number);
            }
        }
        if holders.len() > 1 {
            return Err(format!("the hosts {holders:?} hold one lease"));
        }

        if self.kept.is_some_and(|claim| !self.holds(KEEPER, claim)) {
            return Err("a holder loses its lease".to_owned());
        }
        Ok(())
    }

    fn check_no_conflict(&self) -> Result<(), String> {
        for process in self.hosts.iter().filter_map(|host| host.process.as_ref()) {
            for warning in process.core.warnings() {
                if matches!(warning, LeaseWarning::ConflictingVoters { .. }) {
                    return Err(warning.to_string());
                }
            }
        }
        Ok(())
    }

    fn holds(&self, host: usize, claim: ClaimId) -> bool {
        self.process(host).core.held_until(claim) > Some(self.clocks().uptime)
    }

    fn shorter_time(&self) -> Duration {
        self.plan.old.lease_time.min(self.plan.new.lease_time)
    }

    fn clocks(&self) -> Now {
        Now::from(Clocks {
            uptime: self.now,
            wall: EPOCH + self.now,
        })
    }

    fn process(&self, host: usize) -> &Process {
        self.hosts[host].process.as_ref().expect("it runs")
    }

    fn process_mut(&mut self, host: usize) -> &mut Process {
        self.hosts[host].process.as_mut().expect("it runs")
    }
}
