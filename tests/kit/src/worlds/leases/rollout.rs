//! Rolls a valid change of the settings through a cluster, and waits after each node as the shipped
//! readiness probe does.
//!
//! - Each node becomes ready within [`STEP_TIMEOUT`] lease times.
//! - As long after the last one, all are ready, none misses a voter, and a lease is granted.
//! - The opposite error: a voter that is left alone is not ready.

use std::{collections::BTreeSet, time::Duration};

use nodosum::{
    BootId, NodeId, VoterState,
    unversioned::{
        Rng,
        lease::{Attendance, Config, Core, Now, Presence},
    },
};

use super::{EPOCH, host_of, node_name, process::Clocks, random_lease_time};
use crate::{sim::Outcome, worlds::random::Draw as _};

const SALT: u64 = 0x2011_0075_e771_1265;

/// A voter votes one lease time after its start.
const STEP_TIMEOUT: u32 = 2;

const TICKS_PER_LEASE_TIME: u32 = 20;

#[derive(Debug, Clone, Copy)]
struct Settings {
    /// So many of the first hosts vote.
    voters: usize,
    lease_time: Duration,
}

struct Process {
    boot: BootId,
    /// `None` without the setting `voters`.
    core: Option<Core>,
}

struct Rollout {
    rng: Rng,
    now: Duration,
    tick: Duration,
    hosts: Vec<Option<Process>>,
}

pub(super) fn play(seed: u64, outcome: &mut Outcome) {
    let mut rng = Rng::new(seed ^ SALT);
    let new = Settings {
        voters: rng.pick(&[3, 4, 5]),
        lease_time: random_lease_time(&mut rng),
    };
    let mut old = new;
    match rng.below(5) {
        0 => old.voters = 0,
        1 => old.voters -= 1,
        2 => old.voters += 1,
        3 => old.lease_time /= 2,
        _ => {}
    }

    let mut rollout = Rollout {
        rng,
        now: Duration::ZERO,
        tick: new.lease_time / TICKS_PER_LEASE_TIME,
        hosts: (0..=new.voters).map(|_| None).collect(),
    };
    outcome.tally.count("rollouts");
    if let Err(why) = rollout.run(old, new) {
        outcome.violate(format!("an update from {old:?} to {new:?}: {why}"));
    }
}

impl Rollout {
    fn run(&mut self, old: Settings, new: Settings) -> Result<(), String> {
        let mut order: Vec<usize> = (0..self.hosts.len()).collect();
        self.rng.shuffle(&mut order);
        for &host in &order {
            self.start(host, old);
        }
        self.wait("the first start", |it| {
            order.iter().all(|host| it.is_ready(*host))
        })?;

        for &host in &order {
            self.hosts[host] = None;
            for _ in 0..self.rng.below(10) {
                self.step();
            }
            self.start(host, new);
            self.wait(&format!("the readiness of n{host}"), |it| it.is_ready(host))?;
        }

        self.wait("the end of all problems", |it| {
            order
                .iter()
                .all(|host| it.is_ready(*host) && it.attendance(*host).missing.is_empty())
        })?;

        let now = self.clocks();
        let claim = self
            .core_mut(order[0])
            .expect("it has voters")
            .claim(now, "job");
        self.wait("a lease", |it| {
            it.core(order[0])
                .is_some_and(|core| core.held_until(claim).is_some())
        })?;

        self.hosts[1..].fill_with(|| None);
        self.wait("the last voter to become unready", |it| !it.is_ready(0))
    }

    fn start(&mut self, host: usize, settings: Settings) {
        let process = self.rng.u64();
        let voters: BTreeSet<NodeId> = (0..settings.voters).map(node_name).collect();

        let mut core = None;
        if !voters.is_empty() {
            let config = Config {
                node: node_name(host),
                voters,
                lease_time: settings.lease_time,
                process,
            };
            core = Some(Core::new(self.clocks(), config));
        }

        let boot = BootId(u128::from(process).to_be_bytes());
        self.hosts[host] = Some(Process { boot, core });
    }

    fn wait(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), String> {
        for _ in 0..STEP_TIMEOUT * TICKS_PER_LEASE_TIME {
            self.step();
            if is_done(self) {
                return Ok(());
            }
        }
        Err(format!("waited in vain for {what}"))
    }

    /// Runs the timers of each host, and delivers what it sends. An answer takes up to one tick.
    fn step(&mut self) {
        self.now += self.tick;
        let now = self.clocks();
        let presence = self.presence();

        for host in 0..self.hosts.len() {
            if let Some(core) = self.core_mut(host) {
                core.handle_timeout(now);
                core.call_roll(now, |voter| presence[host_of(voter)]);
            }
            while let Some((to, bytes)) = self.core_mut(host).and_then(Core::poll_transmit) {
                if let Some(receiver) = self.core_mut(host_of(&to)) {
                    receiver.handle_message(now, &node_name(host), &bytes);
                } else if let Some(sender) = self.core_mut(host) {
                    sender.handle_unreachable(now, &to, "it is down, or has no voters".to_owned());
                }
            }
        }
    }

    /// Answers like `nodosum wait --quorum`.
    fn is_ready(&self, host: usize) -> bool {
        match self
            .core(host)
            .and_then(|core| core.own_state(self.clocks()))
        {
            Some(state) => state == VoterState::Voting && self.attendance(host).reaches_quorum,
            None => true,
        }
    }

    fn attendance(&self, host: usize) -> Attendance {
        let presence = self.presence();
        let core = self.core(host).expect("it has voters");
        core.attendance(self.clocks(), |voter| presence[host_of(voter)])
    }

    fn presence(&self) -> Vec<Presence> {
        self.hosts
            .iter()
            .map(|host| match host {
                Some(process) => Presence::Connected(process.boot),
                None => Presence::Absent,
            })
            .collect()
    }

    fn clocks(&self) -> Now {
        Now::from(Clocks {
            uptime: self.now,
            wall: EPOCH + self.now,
        })
    }

    fn core(&self, host: usize) -> Option<&Core> {
        self.hosts[host].as_ref()?.core.as_ref()
    }

    fn core_mut(&mut self, host: usize) -> Option<&mut Core> {
        self.hosts[host].as_mut()?.core.as_mut()
    }
}
