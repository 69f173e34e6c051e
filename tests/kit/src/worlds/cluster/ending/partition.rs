//! Splits a healthy cluster in two, and checks that it heals as soon as
//! docs/internals/RELIABILITY.md promises. A node that joins the smaller side meanwhile must not be
//! in contact.

use std::time::Duration;

use super::{super::contact::SEATED_WITHIN, POLL};
use crate::{
    sim::network::{Hosts, below},
    worlds::cluster::{
        check::Verdict,
        event::Event,
        script::{Act, Kind, LinkFault, Memory, Profile},
        simulation::Simulation,
    },
};

pub(in crate::worlds::cluster) const HEALS_WITHIN: Duration = Duration::from_secs(52);

/// After this long, the pauses between the dials of dead members are at their maximum.
pub(super) const MAX_PARTITION: Duration = Duration::from_secs(90);

/// Longer than a node with a majority waits for missing members.
pub(super) const JOINER_WATCHED_FOR: Duration = Duration::from_secs(15);

/// One run in so many has a partition, which takes as long to play as the rest of the run.
const ONE_IN: u64 = 4;

impl Simulation {
    pub(super) fn split_and_heal(&mut self) {
        let mut core = self.core();
        if core.len() < 2 || self.rng.below(ONE_IN) != 0 {
            return;
        }
        if self.script.profile == Profile::Wan || self.has_permanent_faults() {
            self.tally.excused("partition_heals");
            return;
        }
        self.tally.applied("partition_heals");
        self.await_settled(Self::check_agreement);

        self.rng.shuffle(&mut core);
        let (left, right) = core.split_at(1 + self.rng.index(core.len() - 1));
        let length = POLL + below(&mut self.rng, MAX_PARTITION);
        // A seed joins the two sides within seconds, and would hide a fault in the dials of dead
        // members.
        if self.rng.below(2) == 0 {
            self.heal_without_seeds(left, right, length);
        } else {
            self.heal(left, right, length);
        }

        if !self.has_failed() {
            self.join_a_minority(&core);
        }
    }

    /// Cuts two nodes off, of which one then restarts without its roster.
    fn join_a_minority(&mut self, core: &[usize]) {
        let [seed, joiner, majority @ ..] = core else {
            return;
        };
        self.await_contact(core);
        if majority.len() < 3 || self.script.give_up_after().is_some() || self.script.has_insider()
        {
            self.tally.excused("late_joiner_has_no_contact");
            return;
        }

        // The two would be the majority of a roll on which the returning members have no seats yet.
        self.run_for(SEATED_WITHIN);

        let minority = [*seed, *joiner];
        let until = self.now() + MAX_PARTITION + JOINER_WATCHED_FOR;
        self.block(&minority, majority, until);
        self.block(majority, &minority, until);
        self.run_for(MAX_PARTITION);

        self.tally.applied("late_joiner_has_no_contact");
        self.watch_joiner(*joiner, *seed, until);

        self.run_until(until);
        self.await_healing();
    }

    fn watch_joiner(&mut self, joiner: usize, seed: usize, until: Duration) {
        self.kill(joiner);
        self.start(joiner, Hosts::of([seed]), Memory::Lost);
        while !self.has_failed() && self.now() + POLL < until {
            self.run_for(POLL);
            if self.is_in_contact(joiner) {
                self.violate(joiner, "is in contact, although it has joined a minority");
            }
        }
    }

    /// Like [`heal`](Self::heal), while no seed can be found.
    pub(in crate::worlds::cluster) fn heal_without_seeds(
        &mut self,
        left: &[usize],
        right: &[usize],
        length: Duration,
    ) -> Duration {
        self.add_act(Kind::NoNames, self.now() + length + HEALS_WITHIN);
        self.heal(left, right, length)
    }

    /// Separates two groups for `length`, and returns how long the nodes then take to agree.
    fn heal(&mut self, left: &[usize], right: &[usize], length: Duration) -> Duration {
        let until = self.now() + length;
        self.block(left, right, until);
        self.block(right, left, until);
        self.run_until(until);

        self.await_healing();
        self.now().saturating_sub(until)
    }

    /// All nodes must soon be connected and alive for each other. Gossip can miss a node, which
    /// then gets the latest record of a member only with a regular sync.
    fn await_healing(&mut self) {
        self.run_while(POLL, HEALS_WITHIN, |it| it.check_reunion().is_err());
        if let Err(why) = self.check_reunion() {
            self.fail(format!("{HEALS_WITHIN:?} after a partition: {why}"));
            return;
        }

        let limit = 2 * self.config.swim.sync_every(self.script.nodes);
        self.run_while(POLL, limit, |it| it.check_agreement().is_err());
        if let Err(why) = self.check_agreement() {
            self.fail(format!("{limit:?} after a partition has healed: {why}"));
        }
    }

    fn check_reunion(&self) -> Verdict {
        self.check_unity()?;
        for lag in self.lags() {
            if self.alive_record(&lag).is_none() {
                return Err(lag.why);
            }
        }
        Ok(())
    }

    pub(in crate::worlds::cluster) fn block(
        &mut self,
        from: &[usize],
        to: &[usize],
        until: Duration,
    ) {
        let kind = Kind::Link {
            from: Hosts::of(from.iter().copied()),
            to: Hosts::of(to.iter().copied()),
            fault: LinkFault::Block,
        };
        self.add_act(kind, until);
    }

    /// Adds an act to the script, from which the other rules learn who is disturbed.
    fn add_act(&mut self, kind: Kind, until: Duration) {
        let act = self.script.acts.len();
        self.script.acts.push(Act {
            at: self.now(),
            until: Some(until),
            kind,
        });
        self.begin_act(act);
        self.clock.schedule_at(until, Event::EndAct(act));
    }
}
