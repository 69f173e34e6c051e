//! The mild faults. None depends on the state of the nodes, so all are drawn before the run.

use std::{ops::Range, time::Duration};

use super::{Event, LENGTH, Simulation};
use crate::{
    sim::{
        Seeded,
        network::{Effect, Hosts, Links},
    },
    worlds::{
        leases::{EPOCH, wrong_epoch},
        random::Draw as _,
    },
};

const CLOCK_STEPS: usize = 8;

/// The outages of voters follow each other, and about eight fit into a run.
const MAX_OUTAGES: usize = 40;

/// The number of faults in a whole script.
pub(in crate::worlds::leases) const FAULTS: usize = MAX_OUTAGES + CLOCK_STEPS;

#[derive(Debug)]
pub(super) enum Fault {
    Crash { voter: usize },
    Restart { voter: usize, process_id: u64 },
    Cut { voter: usize, from: Range<usize> },
    Heal,
    StepClock { host: usize, epoch: Duration },
}

/// A time in which one voter is down or cut off.
struct Outage {
    begin: Fault,
    end: Fault,
    length: Duration,
    /// The time between its end and the next outage.
    rest: Duration,
}

impl Simulation {
    /// Also draws the faults that the script lacks, so that the others stay the same.
    pub(super) fn schedule_faults(&mut self, script: &Seeded) {
        let mut at = 2 * self.lease_time;
        for number in 0..MAX_OUTAGES {
            let outage = self.draw_outage();
            if script.has_fault(number) {
                self.schedule_fault(at, number, outage.begin);
                self.schedule_fault(at + outage.length, number, outage.end);
            }
            at += outage.length + outage.rest;
        }

        for number in MAX_OUTAGES..FAULTS {
            let at = self.rng.up_to(LENGTH * self.lease_time);
            let step = self.draw_clock_step();
            if self.has_wrong_clocks && script.has_fault(number) {
                self.schedule_fault(at, number, step);
            }
        }
    }

    fn schedule_fault(&mut self, at: Duration, number: usize, fault: Fault) {
        self.clock.schedule_at(at, Event::Fault { number, fault });
    }

    fn draw_outage(&mut self) -> Outage {
        let voter = self.rng.index(self.voter_count);
        match self.rng.below(4) {
            0 => self.draw_cut(voter, 0..self.hosts.len()),
            1 => self.draw_cut(voter, self.leader()..self.leader() + 1),
            _ => self.draw_restart(voter),
        }
    }

    fn draw_cut(&mut self, voter: usize, from: Range<usize>) -> Outage {
        let rest = if self.rng.one_in(2) {
            self.rng.up_to(self.lease_time)
        } else {
            Duration::ZERO
        };
        Outage {
            begin: Fault::Cut { voter, from },
            end: Fault::Heal,
            length: self.rng.up_to(2 * self.lease_time),
            rest,
        }
    }

    fn draw_restart(&mut self, voter: usize) -> Outage {
        let process_id = self.rng.u64();
        Outage {
            begin: Fault::Crash { voter },
            end: Fault::Restart { voter, process_id },
            length: self.rng.up_to(self.lease_time / 2),
            // An operator waits until the voter votes, and a little longer.
            rest: self.lease_time * 11 / 10,
        }
    }

    fn draw_clock_step(&mut self) -> Fault {
        let host = self.rng.index(self.hosts.len());
        let epoch = if self.rng.one_in(3) {
            wrong_epoch(&mut self.rng, self.lease_time)
        } else {
            EPOCH
        };
        Fault::StepClock { host, epoch }
    }

    pub(super) fn inject(&mut self, number: usize, fault: Fault) {
        self.log(format_args!("fault {number}: {fault:?}"));
        // A restarted voter stays silent for a while, so the restart changes nothing for those who
        // wait.
        if !matches!(fault, Fault::Restart { .. }) {
            self.extend_deadlines();
        }

        match fault {
            Fault::Crash { voter } => {
                self.hosts[voter].process = None;
                self.outcome.tally.count("steady_restarts");
            }
            Fault::Restart { voter, process_id } => self.start(voter, process_id),
            Fault::Cut { voter, from } => {
                let links = Links::BothWays(Hosts::of([voter]), Hosts::of(from));
                self.network.begin(links, Effect::Block);
                self.outcome.tally.count("steady_cuts");
            }
            Fault::Heal => self.network.heal(),
            Fault::StepClock { host, epoch } => {
                self.hosts[host].epoch = epoch;
                self.outcome.tally.count("steady_clock_steps");
            }
        }
    }

    pub(super) fn set_all_clocks(&mut self, epoch: Duration) {
        self.log(format_args!("all hosts set their epochs to {epoch:?}"));
        for host in &mut self.hosts {
            host.epoch = epoch;
        }
    }
}
