//! What the users do during the storm, what goes wrong, and how it ends.

use std::{mem, time::Duration};

use nodosum::unversioned::Rng;

use super::{
    Event, LEASES, Phase, STORM_LENGTH, Simulation,
    host::{ClaimState, TRUE_RATE},
};
use crate::{
    sim::{
        Seeded,
        network::{Effect, Hosts, Links},
    },
    worlds::{
        leases::{EPOCH, host_of, node_name, wrong_epoch},
        random::Draw as _,
    },
};

const ACTS: usize = 60;
const DOUBLE_BOOTS: usize = 3;
const ROLLING_CUTS: usize = 4;

/// The number of faults in a whole script. The last one replaces a voter.
pub(in crate::worlds::leases) const FAULTS: usize = ACTS + DOUBLE_BOOTS + ROLLING_CUTS + 1;

/// A host that corrects its clock runs fast or slow by at most a twelfth. This is the limit of
/// chrony.
const MAX_SLEW_PPM: u32 = 83_333;

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// A claim, a release, or a fault of one host.
    Act,
    DoubleBoot,
    RollingCut,
}

impl Simulation {
    pub(super) fn schedule_faults(&mut self, script: &Seeded) {
        let mut faults = vec![Fault::Act; ACTS];
        faults.extend([Fault::DoubleBoot; DOUBLE_BOOTS]);
        if self.rng.one_in(3) {
            faults.extend([Fault::RollingCut; ROLLING_CUTS]);
        }

        let storm = STORM_LENGTH * self.lease_time;
        for (number, fault) in faults.into_iter().enumerate() {
            if let Some(mut rng) = script.fault_rng(number) {
                let at = rng.up_to(storm);
                self.clock
                    .schedule_at(at, Event::Fault { number, fault, rng });
            }
        }

        if self.rng.one_in(4) && script.has_fault(FAULTS - 1) {
            self.schedule_voter_replacement();
        }
        self.clock.schedule_at(storm, Event::Calm);
    }

    /// The operator first adds a voter, and then removes another one.
    fn schedule_voter_replacement(&mut self) {
        let count = self.voter_count;
        let after_adding = (0..=count).map(node_name).collect();
        let after_removing = (1..=count).map(node_name).collect();
        self.next_voters = vec![after_removing, after_adding];
        self.clock
            .schedule_at(3 * self.lease_time, Event::Reconfigure);
    }

    pub(super) fn inject(&mut self, number: usize, fault: Fault, rng: Rng) {
        self.log(format_args!("fault {number}: {fault:?}"));

        let background = mem::replace(&mut self.rng, rng);
        match fault {
            Fault::Act => self.act(),
            Fault::DoubleBoot => self.boot_twice(),
            Fault::RollingCut => self.begin_rolling_cut(),
        }
        self.rng = background;
    }

    fn act(&mut self) {
        let host = self.rng.index(self.hosts.len());
        let until = self.clock.now() + self.rng.up_to(2 * self.lease_time);

        match self.rng.below(22) {
            0..=6 => self.claim_any(host),
            7..=11 => self.release_any(host),
            12 => self.crash_or_reboot(host),
            13 | 14 if self.hosts[host].process.is_none() => self.start(host),
            15 => self.pause(host, until),
            16 => self.freeze(host, until),
            17 | 18 => self.cut_off(host, until),
            19 => self.slew_clocks(),
            20 | 21 if self.has_wrong_clocks => self.step_clock(host),
            _ => {}
        }
    }

    fn claim_any(&mut self, host: usize) {
        let lease = self.rng.pick(&LEASES);
        // Sometimes, all hosts want a lease at the same moment, as for a cron job.
        let claimants = if self.rng.one_in(5) {
            0..self.hosts.len()
        } else {
            host..host + 1
        };

        for host in claimants {
            if self.hosts[host].can_claim(self.clock.now()) {
                self.claim(host, lease);
            }
        }
    }

    fn release_any(&mut self, host: usize) {
        let machine = &self.hosts[host];
        if machine.is_paused(self.clock.now()) || machine.claims.is_empty() {
            return;
        }

        let position = self.rng.index(machine.claims.len());
        self.release(host, position);
        self.drive(host);
        self.outcome.tally.count("released");
    }

    fn crash_or_reboot(&mut self, host: usize) {
        self.crash(host);
        if self.rng.one_in(2) {
            self.hosts[host].reboot(self.clock.now());
            self.outcome.tally.count("reboots");
            self.log(format_args!("n{host} reboots"));
        }
    }

    fn pause(&mut self, host: usize, until: Duration) {
        self.hosts[host].paused_until = until;
        self.outcome.tally.count("stopped");
        self.log(format_args!("n{host} pauses until {until:?}"));
    }

    fn freeze(&mut self, host: usize, until: Duration) {
        self.hosts[host].freeze(self.clock.now());
        self.hosts[host].paused_until = until;
        self.outcome.tally.count("frozen");
        self.log(format_args!("n{host} freezes until {until:?}"));
    }

    fn slew_clocks(&mut self) {
        let rates = [
            TRUE_RATE - MAX_SLEW_PPM,
            TRUE_RATE,
            TRUE_RATE + MAX_SLEW_PPM,
        ];
        for host in &mut self.hosts {
            host.set_clock_rate(self.clock.now(), self.rng.pick(&rates));
        }
        self.outcome.tally.count("slewed");
        self.log(format_args!("the clocks change their rates"));
    }

    fn step_clock(&mut self, host: usize) {
        let epoch = if self.hosts[host].epoch == EPOCH {
            wrong_epoch(&mut self.rng, self.lease_time)
        } else {
            EPOCH
        };
        self.hosts[host].epoch = epoch;
        self.outcome.tally.count("clock_steps");
        self.log(format_args!("n{host} sets its epoch to {epoch:?}"));
    }

    /// Cuts the host off from one other host, or from all.
    fn cut_off(&mut self, host: usize, until: Duration) {
        if self.rng.one_in(2) {
            for other in 0..self.hosts.len() {
                self.cut(host, other, until);
            }
        } else {
            let other = self.rng.index(self.hosts.len());
            self.cut(host, other, until);
        }
        self.outcome.tally.count("cut");
    }

    /// Replaces an earlier cut between the two hosts, even one that would last longer.
    pub(super) fn cut(&mut self, host: usize, other: usize, until: Duration) {
        if self.phase == Phase::Calm || host == other {
            return;
        }

        let links = Links::BothWays(Hosts::of([host]), Hosts::of([other]));
        let cut = self.network.begin(links, Effect::Block);
        if let Some(earlier) = self.cuts.insert((host.min(other), host.max(other)), cut) {
            self.network.end(earlier);
        }
        self.clock.schedule_at(until, Event::EndCut(cut));
        self.log(format_args!(
            "n{host} is cut off from n{other} until {until:?}"
        ));
    }

    /// Cuts a holder off from each voter in turn, while another host wants its lease. Each cut
    /// outlasts a vote and overlaps the next one. So votes move between the two, although the
    /// holder may never lose its quorum. Independent cuts rarely line up like this.
    fn begin_rolling_cut(&mut self) {
        let now = self.clock.now();
        let lease = self.rng.pick(&LEASES);
        let Some(host) = self
            .hosts
            .iter()
            .position(|host| host.holders(lease, now) > 0)
        else {
            return;
        };

        let rival = self.rng.index(self.hosts.len());
        if self.hosts[rival].can_claim(now) {
            self.claim(rival, lease);
        }

        let mut voters: Vec<usize> = self.hosts[host].voters.iter().map(host_of).collect();
        self.rng.shuffle(&mut voters);
        let mut from = now;
        for other in voters {
            let until = from + self.lease_time + self.rng.up_to(self.lease_time);
            self.clock
                .schedule_at(from, Event::Cut { host, other, until });
            from = until - self.rng.up_to(self.lease_time);
        }
        self.outcome.tally.count("rolling_cuts");
    }

    /// Reboots a host twice within about two round trips, so that answers to the first process
    /// reach the second.
    fn boot_twice(&mut self) {
        // Fences need voters whose clocks are not set back, so this spares all that are or may
        // become one.
        let first = self.voter_count + 1;
        let host = first + self.rng.index(self.hosts.len() - first);
        let lease = self.rng.pick(&LEASES);
        if !self.can_boot(host) {
            return;
        }

        let wall = self.hosts[host].clocks(self.clock.now()).wall;
        let round_trip = 2 * (self.max_delay + self.hosts[host].distance);
        let delay = Duration::from_micros(1) + self.rng.up_to(round_trip);
        self.clock
            .schedule_after(delay, Event::SecondBoot { host, lease, wall });
        self.boot(host, lease);
    }

    pub(super) fn boot_again(&mut self, host: usize, lease: &'static str, wall: Duration) {
        if self.can_boot(host) {
            self.hosts[host].epoch = wall - self.clock.now();
            self.boot(host, lease);
        }
    }

    fn can_boot(&self, host: usize) -> bool {
        self.phase == Phase::Storm && !self.hosts[host].is_paused(self.clock.now())
    }

    /// Reboots a host, on which a service wants its lease at once.
    fn boot(&mut self, host: usize, lease: &'static str) {
        self.crash(host);
        self.hosts[host].reboot(self.clock.now());
        self.start(host);
        self.claim(host, lease);
        self.outcome.tally.count("booted");
    }

    /// Restarts one host with the next list of voters. Goes on to the next list one lease time
    /// after the last host.
    pub(super) fn reconfigure(&mut self) {
        let Some(voters) = self.next_voters.last().cloned() else {
            return;
        };

        match self.hosts.iter().position(|host| host.voters != voters) {
            Some(host) if self.hosts[host].is_paused(self.clock.now()) => {}
            Some(host) => {
                self.log(format_args!("n{host} gets the voters {voters:?}"));
                self.crash(host);
                self.hosts[host].voters = voters;
                self.start(host);
            }
            None => {
                self.next_voters.pop();
                self.outcome.tally.count("configured");
            }
        }
        self.clock
            .schedule_after(self.lease_time, Event::Reconfigure);
    }

    /// Ends all faults.
    pub(super) fn calm_down(&mut self) {
        self.log(format_args!("all faults end"));
        self.phase = Phase::Calm;
        self.next_voters.clear();
        self.network.heal();
        self.max_delay = Duration::ZERO;

        for host in 0..self.hosts.len() {
            self.repair(host);
            self.release_granted(host);
            self.drive(host);
        }
        self.granted_since_calm.clear();
        self.clock
            .schedule_after(2 * self.lease_time, Event::CheckProgress);
    }

    /// Leaves the host running, with the right time and the settings of the first host.
    fn repair(&mut self, host: usize) {
        let voters = self.hosts[0].voters.clone();
        let machine = &mut self.hosts[host];
        machine.paused_until = self.clock.now();
        machine.thaw(self.clock.now());
        machine.distance = Duration::ZERO;
        if self.has_wrong_clocks {
            machine.epoch = EPOCH;
        }

        let is_misconfigured = machine.voters != voters || machine.lease_time != self.lease_time;
        if machine.process.is_none() || is_misconfigured {
            machine.voters = voters;
            machine.lease_time = self.lease_time;
            self.crash(host);
            self.start(host);
        }
    }

    fn release_granted(&mut self, host: usize) {
        while let Some(position) = self.hosts[host]
            .claims
            .iter()
            .position(|claim| claim.state != ClaimState::Waiting)
        {
            self.release(host, position);
        }
    }
}
