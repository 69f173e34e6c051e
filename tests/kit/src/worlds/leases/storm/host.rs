//! A machine: its settings, its clocks, and what the users of leases on it believe.
//!
//! The argument `now` is always the true time of the simulation.

use std::{collections::BTreeSet, time::Duration};

use nodosum::{NodeId, unversioned::Rng};

use crate::worlds::{
    leases::{
        EPOCH,
        process::{ClaimIndex, Clocks, Process},
    },
    random::Draw as _,
};

/// The rate of a correct clock, in parts per million.
pub(super) const TRUE_RATE: u32 = 1_000_000;

/// A claim, as the user of the lease sees it.
pub(super) struct Claim {
    pub(super) index: ClaimIndex,
    pub(super) lease: &'static str,
    pub(super) state: ClaimState,
    /// True if the virtual machine was frozen meanwhile. Only the fence protects against such a
    /// claim.
    pub(super) is_excused: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimState {
    Waiting,
    Held,
    /// The user has seen that the time of the lease is over.
    Expired,
}

/// A lease of a crashed process. The command of `nodosum lock` may run until it expires.
struct Orphan {
    lease: &'static str,
    until: Duration,
}

pub(super) struct Host {
    pub(super) node: NodeId,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) lease_time: Duration,
    /// `None` after a crash.
    pub(super) process: Option<Process>,
    /// The number of processes that have started here.
    pub(super) generation: u32,
    pub(super) claims: Vec<Claim>,
    orphans: Vec<Orphan>,
    uptime: UptimeClock,
    /// What the wall clock would have shown at the beginning of the run.
    pub(super) epoch: Duration,
    /// Messages from and to the host take up to this much longer.
    pub(super) distance: Duration,
    /// The process does nothing before this time.
    pub(super) paused_until: Duration,
}

/// The monotonic clock of a host. It showed `shown` at the true time `since`.
struct UptimeClock {
    shown: Duration,
    since: Duration,
    /// In parts per million.
    rate: u32,
    is_frozen: bool,
}

impl UptimeClock {
    fn read(&self, now: Duration) -> Duration {
        if self.is_frozen {
            return self.shown;
        }
        self.shown + (now - self.since) * self.rate / TRUE_RATE
    }

    /// Lets the time up to `now` count as it has run, whatever changes next.
    fn rebase(&mut self, now: Duration) {
        self.shown = self.read(now);
        self.since = now;
    }
}

impl Host {
    pub(super) fn new(
        rng: &mut Rng,
        node: NodeId,
        voters: BTreeSet<NodeId>,
        lease_time: Duration,
    ) -> Self {
        let near = Duration::ZERO;
        Self {
            node,
            voters,
            lease_time,
            process: None,
            generation: 0,
            claims: Vec::new(),
            orphans: Vec::new(),
            uptime: UptimeClock {
                shown: rng.up_to(Duration::from_secs(1_000)),
                since: Duration::ZERO,
                rate: TRUE_RATE,
                is_frozen: false,
            },
            // Many hosts have exactly the same time of day, so that they can choose the same fence.
            epoch: EPOCH + Duration::from_millis(rng.pick(&[0, 200])),
            distance: rng.pick(&[near, near, near, lease_time / 100, lease_time / 10]),
            paused_until: Duration::ZERO,
        }
    }

    pub(super) fn clocks(&self, now: Duration) -> Clocks {
        Clocks {
            uptime: self.uptime.read(now),
            wall: self.epoch + now,
        }
    }

    pub(super) fn is_paused(&self, now: Duration) -> bool {
        now < self.paused_until
    }

    pub(super) fn can_claim(&self, now: Duration) -> bool {
        self.process.is_some() && !self.is_paused(now)
    }

    /// Returns how many users on this host believe that they hold the lease.
    pub(super) fn holders(&self, lease: &str, now: Duration) -> usize {
        let uptime = self.uptime.read(now);
        let mut holders = self
            .orphans
            .iter()
            .filter(|orphan| orphan.lease == lease && orphan.until > uptime)
            .count();

        for claim in &self.claims {
            if claim.lease == lease
                && self
                    .relied_on_until(claim)
                    .is_some_and(|until| until > uptime)
            {
                holders += 1;
            }
        }
        holders
    }

    /// Returns the uptime until which no other claim may hold the lease of this one.
    fn relied_on_until(&self, claim: &Claim) -> Option<Duration> {
        if claim.is_excused {
            return None;
        }
        self.process.as_ref()?.held_until(claim.index)
    }

    pub(super) fn crash(&mut self) {
        for claim in std::mem::take(&mut self.claims) {
            if let Some(until) = self.relied_on_until(&claim) {
                let lease = claim.lease;
                self.orphans.push(Orphan { lease, until });
            }
        }
        self.process = None;
    }

    /// Ends the commands that have survived a crash. The uptime then repeats values that it has had
    /// before.
    pub(super) fn reboot(&mut self, now: Duration) {
        self.orphans.clear();
        self.uptime.shown = Duration::ZERO;
        self.uptime.since = now;
    }

    pub(super) fn set_clock_rate(&mut self, now: Duration, rate: u32) {
        if !self.uptime.is_frozen {
            self.uptime.rebase(now);
            self.uptime.rate = rate;
        }
    }

    /// Stops the whole virtual machine, with its uptime.
    pub(super) fn freeze(&mut self, now: Duration) {
        if self.uptime.is_frozen {
            return;
        }
        self.uptime.rebase(now);
        self.uptime.is_frozen = true;

        self.orphans.clear();
        for claim in &mut self.claims {
            claim.is_excused = true;
        }
    }

    /// Lets a frozen virtual machine go on. Its uptime lacks the time in between.
    pub(super) fn thaw(&mut self, now: Duration) {
        if self.uptime.is_frozen {
            self.uptime.rebase(now);
            self.uptime.is_frozen = false;
        }
    }
}
