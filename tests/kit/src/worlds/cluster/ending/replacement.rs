//! Replaces all members while a guest sleeps, as the last step of a run.
//!
//! The other guests of the script lend their names to the new members. These must never list an old
//! member, or lose their contact. The guest must forget the old members and get its contact back.

use std::time::Duration;

use nodosum::MemberStatus;

use super::POLL;
use crate::{
    sim::network::Hosts,
    worlds::{
        cluster::{
            check::Verdict,
            node::{Fate, name_of},
            script::{Memory, Role},
            simulation::Simulation,
        },
        random::Draw as _,
    },
};

/// Some outages are so short that the guest still has connections to the old members afterwards.
const MAX_OUTAGE_MS: u64 = 90_000;

/// New members on a sound network meet within this time.
const FORMED_WITHIN: Duration = Duration::from_secs(5);

impl Simulation {
    /// `spare` are nodes without a process, which have last been guests.
    pub(super) fn replace_all_members(&mut self, spare: &[usize]) {
        // An old member may remember a name that has been a member's.
        let mut spare = spare.to_vec();
        spare.retain(|node| !self.truth.has_been_member(*node));
        let old = self.core();
        let [guest, first, ..] = spare[..] else {
            return;
        };
        if self.has_permanent_faults() || self.has_impaired_pair(&[&old[..], &spare].concat()) {
            self.tally.excused("guest_outlives_all_members");
            return;
        }
        self.tally.applied("guest_outlives_all_members");

        self.start(guest, Hosts::of([old[0]]), Memory::Lost);
        self.await_settled(|it| it.check_lists_only(guest, &old));

        let new = &spare[1..];
        let everybody = [&old[..], new].concat();
        let until = self.now() + FORMED_WITHIN + self.rng.millis(0..MAX_OUTAGE_MS);
        self.block(&[guest], &everybody, until);
        self.block(&everybody, &[guest], until);
        for &member in &old {
            self.kill(member);
            self.nodes[member].fate = Fate::Crashed;
            self.nodes[member].is_host_up = self.rng.one_in(2);
        }
        for &member in new {
            self.nodes[member].role = Role::Member;
            self.start(member, Hosts::of([first]), Memory::Lost);
        }
        self.run_until(until);
        self.await_contact(new);

        // This stands for a name in DNS that leads to the new members.
        let now = self.local_now(guest);
        if let Some(cluster) = self.cluster_mut(guest) {
            cluster.mesh.join(now, vec![name_of(first).to_string()]);
        }
        self.settle(guest);
        self.await_return(guest, &old, new);
    }

    fn await_return(&mut self, guest: usize, old: &[usize], new: &[usize]) {
        let deadline = self.now() + self.agreement_bound();
        while !self.has_failed() {
            self.run_for(POLL);
            self.expect_contact(new, "after the return of a guest");
            for &member in new {
                if let Some(stale) = self.first_listed(member, old) {
                    self.violate(member, &format!("has learned of {}", name_of(stale)));
                }
            }

            let mut verdict = self.check_lists_only(guest, new);
            if let Some(stale) = self.first_listed(guest, old) {
                verdict = Err(format!("it still lists {}", name_of(stale)));
            }
            if let Some(why) = &self.process(guest).expect("it runs").state.incomplete {
                verdict = Err(why.to_string());
            }
            match verdict {
                Ok(()) => return,
                Err(why) if self.now() >= deadline => {
                    self.violate(guest, &format!("does not follow its new members: {why}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Returns one of `others` that `node` lists, and not as one that has left.
    fn first_listed(&self, node: usize, others: &[usize]) -> Option<usize> {
        let swim = &self.cluster(node).expect("it runs").swim;
        others.iter().copied().find(|other| {
            let member = swim.member(&name_of(*other));
            member.is_some_and(|it| it.status != MemberStatus::Left)
        })
    }

    /// Checks that a guest is connected to `members`, and lists no other as living.
    fn check_lists_only(&self, guest: usize, members: &[usize]) -> Verdict {
        for &member in members {
            self.check_lists(guest, member)?;
        }
        if self.cluster(guest).expect("it runs").swim.live_count() != members.len() + 1 {
            return Err(format!("{} lists further members", name_of(guest)));
        }
        Ok(())
    }
}
