//! Checks what guests must get once the members agree, and that they leave nothing behind.
//!
//! 1. Each guest and each member list each other, as far as `max_guests` allows. The guests
//!    are in contact and have all shared state, and events arrive in both directions.
//! 2. A member that is cut off with all guests has no contact, and neither have they, not even one
//!    that starts there. The other members keep theirs.
//! 3. The guests crash. No member loses contact or is suspected, and all forget them.
//!
//! The other steps of the ending then find a cluster without guests.

use std::time::Duration;

use nodosum::MemberStatus;

use super::{
    POLL,
    partition::{JOINER_WATCHED_FOR, MAX_PARTITION},
};
use crate::{
    sim::{Group, network::Hosts},
    worlds::cluster::{
        check::{Verdict, listed_guests},
        connections::MAX_DELAY_BY_LOSS,
        node::{Fate, name_of},
        script::{Memory, Profile},
        simulation::Simulation,
    },
};

/// Pushes need one trip.
const EVENTS_WITHIN: Duration = Duration::from_secs(1);

/// The time until the next ping to a silent host, and for those that follow it. A simulated node
/// pings only at its own ticks, which are up to 5 s apart.
const FORGOTTEN_WITHIN: Duration = Duration::from_secs(21);
const FORGOTTEN_WITHIN_ON_WAN: Duration = Duration::from_secs(46);

impl Simulation {
    /// Returns the nodes that were guests.
    pub(super) fn see_guests_off(&mut self) -> Vec<usize> {
        let guests = self.running_guests();
        if guests.is_empty() {
            return guests;
        }

        let core = self.core();
        let is_healthy = core.len() + guests.len() == self.process_count()
            && !self.has_impaired_pair(&[&core[..], &guests[..]].concat());
        if !is_healthy {
            self.tally.excused("guests_are_served");
        } else if guests.len() > self.config.mesh.max_guests {
            self.tally.applied("guests_fill_the_limit");
            self.await_settled(|it| it.check_limit_is_used(&core));
        } else {
            self.tally.applied("guests_are_served");
            if self.owes_complete_views(&core) {
                self.tally.applied("guests_are_complete");
            } else {
                self.tally.excused("guests_are_complete");
            }
            self.await_settled(|it| it.check_guests_agree(&core, &guests));
            self.exchange_events_with_guest(core[0], guests[0], &core);
            self.cut_off_with_guests(&core, &guests);
        }

        if !self.has_failed() {
            self.crash_guests(&core, &guests, is_healthy);
        }
        guests
    }

    fn running_guests(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|node| self.runs_as_guest(*node))
            .collect()
    }

    pub(super) fn await_settled(&mut self, check: impl Fn(&Self) -> Verdict) {
        let limit = self.agreement_bound();
        self.run_while(POLL, limit, |it| check(it).is_err());
        if let Err(why) = check(self) {
            self.fail(format!("{limit:?} after the members have agreed, {why}"));
        }
    }

    /// A guest learns of the members from a seed, so only the seeds are sure to be full.
    fn check_limit_is_used(&self, core: &[usize]) -> Verdict {
        let max = self.config.mesh.max_guests;
        let is_used = core
            .iter()
            .filter_map(|node| self.cluster(*node))
            .any(|cluster| listed_guests(cluster).count() == max);
        if !is_used {
            return Err(format!("no member has {max} guests"));
        }
        Ok(())
    }

    fn check_guests_agree(&self, core: &[usize], guests: &[usize]) -> Verdict {
        self.check_agreement()?;
        if self.owes_complete_views(core) {
            for &node in core.iter().chain(guests) {
                if let Some(why) = &self.process(node).expect("it runs").state.incomplete {
                    return Err(format!(
                        "the view of {} is incomplete: {why}",
                        name_of(node)
                    ));
                }
            }
        }

        for &guest in guests {
            let name = name_of(guest);
            let process = self.process(guest).expect("it runs");
            if process.cluster.swim.live_count() != core.len() + 1 {
                return Err(format!("{name} does not list exactly the living members"));
            }

            for &member in core {
                self.check_lists(guest, member)?;
                self.check_lists(member, guest)?;

                let last = self.process(member).expect("it runs").state.own.version();
                let replica = process.state.core.replica(&name_of(member));
                if replica.map_or(0, |it| it.map.version()) != last {
                    return Err(format!("{name} lacks the state of {}", name_of(member)));
                }
            }
        }
        Ok(())
    }

    /// Returns true if the nodes of a healthy cluster must be in contact and have complete views. A
    /// lone member may reach none of its seeds, and an insider may have invented members.
    fn owes_complete_views(&self, core: &[usize]) -> bool {
        core.len() >= 2 && !self.script.has_insider()
    }

    /// Checks that `node` is connected to `other`, and lists it as alive with its latest record.
    pub(super) fn check_lists(&self, node: usize, other: usize) -> Verdict {
        let cluster = self.cluster(node).expect("it runs");
        let latest = &self.cluster(other).expect("it runs").swim.me().record;

        let is_listed = cluster
            .swim
            .member(&latest.node)
            .is_some_and(|it| it.status == MemberStatus::Alive && it.record.record == *latest);
        let is_connected = cluster
            .mesh
            .current(&latest.node)
            .and_then(|id| self.established_end(node, id))
            .is_some_and(|end| self.is_up(end.other()));
        if !is_listed || !is_connected {
            return Err(format!("{} lacks {}", name_of(node), latest.node));
        }
        Ok(())
    }

    fn exchange_events_with_guest(&mut self, member: usize, guest: usize, core: &[usize]) {
        if self.has_failed() {
            return;
        }
        // A frame that was lost during the faults would hold up the pushes behind it.
        self.run_for(MAX_DELAY_BY_LOSS);

        for (origin, receivers) in [(member, &[guest][..]), (guest, core)] {
            let Some(event) = self.emit(origin, 40) else {
                self.violate(origin, "cannot emit at rest");
                return;
            };
            self.settle(origin);
            self.run_for(EVENTS_WITHIN);

            for &receiver in receivers {
                let observer = &self.process(receiver).expect("it runs").observer;
                if !observer.user_events.has_reported(event) {
                    let why = format!("misses an event of {}", name_of(origin));
                    self.violate(receiver, &why);
                }
            }
        }
    }

    fn cut_off_with_guests(&mut self, core: &[usize], guests: &[usize]) {
        let [lone, majority @ ..] = core else {
            return;
        };
        // In a large cluster, a node only estimates how many members answer.
        let is_certain = majority.len() >= 2
            && core.len() <= self.config.mesh.max_connections
            && self.script.profile != Profile::Wan
            && self.owes_complete_views(core);
        if !is_certain || self.has_failed() {
            self.tally.excused("guests_make_no_majority");
            return;
        }
        self.tally.applied("guests_make_no_majority");

        let minority = [&[*lone], guests].concat();
        let until = self.now() + MAX_PARTITION + JOINER_WATCHED_FOR;
        self.block(&minority, majority, until);
        self.block(majority, &minority, until);
        self.run_for(MAX_PARTITION);

        self.kill(guests[0]);
        self.start(guests[0], Hosts::of([*lone]), Memory::Lost);
        while !self.has_failed() && self.now() + POLL < until {
            self.run_for(POLL);
            for &node in &minority {
                if self.is_in_contact(node) {
                    self.violate(node, "is in contact, with only guests and one member");
                }
            }
            self.expect_contact(majority, "beside a minority with guests");
        }

        self.run_until(until);
        self.await_settled(|it| it.check_guests_agree(core, guests));
    }

    fn crash_guests(&mut self, core: &[usize], guests: &[usize], is_healthy: bool) {
        if is_healthy {
            self.await_calm();
        }
        let mut in_contact = &[][..];
        if is_healthy && self.owes_complete_views(core) {
            self.tally.applied("contact_outlasts_guests");
            in_contact = core;
        } else {
            self.tally.excused("contact_outlasts_guests");
        }
        let suspicions = self.tally.get(Group::Transitions, "suspect");

        for &guest in guests {
            self.kill(guest);
            self.nodes[guest].fate = Fate::Crashed;
            self.nodes[guest].is_host_up = guest % 2 == 0;
        }
        let until = match self.script.profile {
            Profile::Wan => self.now() + FORGOTTEN_WITHIN_ON_WAN,
            _ => self.now() + FORGOTTEN_WITHIN,
        };
        while !self.has_failed() && self.now() < until {
            self.run_for(POLL);
            self.expect_contact(in_contact, "after guests have crashed");
        }
        if is_healthy && self.tally.get(Group::Transitions, "suspect") != suspicions {
            self.fail("a member is suspected after guests have crashed".to_owned());
        }

        for &node in core {
            let cluster = self.cluster(node).expect("the core runs");
            let kept = listed_guests(cluster).next().map(|it| it.node.clone());
            if let Some(guest) = kept {
                self.violate(node, &format!("still lists the guest {guest}"));
            }
        }
        self.await_settled(Self::check_agreement);
    }

    pub(super) fn expect_contact(&mut self, nodes: &[usize], when: &str) {
        for &node in nodes {
            if !self.is_in_contact(node) {
                self.violate(node, &format!("is out of contact {when}"));
            }
        }
    }

    pub(in crate::worlds::cluster) fn is_in_contact(&mut self, node: usize) -> bool {
        let now = self.local_now(node);
        let cluster = self.cluster_mut(node).expect("it runs");
        cluster.standing(now).contact.is_ok()
    }
}
