//! Plays each seed with and without a trigger, and checks that the trigger leaves nothing behind.
//!
//! As soon as the nodes agree again, one of them is cut off while no seed can be found. Nodes that
//! give up and forget quickly are then split in halves, for longer than both take. After each
//! partition, all must be one cluster and in contact in the promised time, without an operator. The
//! run then waits for [`SETTLING`], and for twice a short `remember_for`, and watches the cluster
//! at rest. Compared with the run without the trigger:
//!
//! 1. The first partition heals at most [`HEALING_TOLERANCE`] later.
//! 2. The nodes have the same problems.
//! 3. They send at most a tenth more datagrams, and no more entries in syncs.
//! 4. They remember and dial no more members.
//!
//! If `remember_for` is longer than the run, the members of the churn may be listed as dead, and
//! the fourth rule is excused. All rules of [`check`](super::check) apply to both runs.

use std::time::Duration;

use nodosum::{MemberStatus, unversioned::mesh};

use super::{
    check::Verdict,
    connections::HANDSHAKE_TIMEOUT,
    script::{self, Script, WEEK},
    simulation::Simulation,
};
use crate::sim::{Coverage, Group, Outcome, Tally, World};

/// Long enough for the pauses between the dials of dead members to be at their maximum.
const PARTITION: Duration = Duration::from_secs(45);

/// Long enough to declare the other side dead, give up on it, and forget it.
const LONG_PARTITION: Duration = Duration::from_secs(90);

/// The end of a partition can fall anywhere in the pause between two dials, or in a dial.
const HEALING_TOLERANCE: Duration = mesh::DEAD_RETRY.saturating_add(HANDSHAKE_TIMEOUT);

/// In this time, each node has two regular syncs, and one that was away gives up on the members
/// that have gone meanwhile.
const SETTLING: Duration = Duration::from_secs(60);
const WATCHED: Duration = Duration::from_secs(60);

pub struct AftermathWorld;

impl World for AftermathWorld {
    type Script = Script;

    const NAME: &'static str = "sim-aftermath";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 60,
        required: &[
            (
                Group::Acts,
                &["leave", "crash", "crash_host", "pause", "block", "stop"],
            ),
            (Group::Faults, &["expired_certificate"]),
            (Group::Transitions, &["forgotten"]),
            (
                Group::Applied,
                &["same_aftermath", "all_is_forgotten", "contact_returns"],
            ),
        ],
    };

    fn generate(&self, seed: u64) -> Script {
        script::generate_trigger(seed)
    }

    fn run(&self, script: &Script, verbose: bool) -> Outcome {
        let mut calm = Simulation::new(script.without_trigger(), false);
        let Some(expected) = calm.play_aftermath() else {
            let mut outcome = calm.into_outcome(None);
            outcome.violation = outcome
                .violation
                .map(|why| format!("without the trigger: {why}"));
            return outcome;
        };

        let mut triggered = Simulation::new(script.clone(), verbose);
        if let Some(found) = triggered.play_aftermath()
            && let Err(why) = triggered.compare(&found, &expected)
        {
            triggered.fail(why);
        }
        triggered.into_outcome(None)
    }
}

/// The figures are sums over the nodes that run.
struct Aftermath {
    healed_after: Duration,
    problems: Vec<String>,
    datagrams: u64,
    sync_entries: u64,
    dials: u64,
    /// The entries in the tables of members, of peers, and in the rosters.
    remembered: usize,
}

impl Simulation {
    /// Returns `None` if a rule was broken.
    fn play_aftermath(&mut self) -> Option<Aftermath> {
        self.run_until(self.script.faults_end);
        self.await_agreement()?;

        let core = self.core();
        let (last, others) = core.split_last()?;
        let healed_after = self.heal_without_seeds(&[*last], others, PARTITION);
        self.await_contact(&core);

        if self.forgets_in_time() && self.script.give_up_after().is_some() {
            let (left, right) = core.split_at(core.len() / 2);
            self.heal_without_seeds(left, right, LONG_PARTITION);
            self.await_contact(&core);
        }

        self.run_for(SETTLING);
        if self.forgets_in_time() {
            // A node that was away learns late that a member has gone, and counts from then.
            self.run_for(2 * self.script.remember_for);
        }

        let before = self.tally.clone();
        let datagrams_before = self.datagrams_sent;
        self.run_for(WATCHED);
        if self.has_failed() {
            return None;
        }

        Some(Aftermath {
            healed_after,
            problems: self.problems(&core),
            datagrams: self.datagrams_sent - datagrams_before,
            sync_entries: self.counted_since(&before, "sync_entries"),
            dials: self.counted_since(&before, "dials_of_members"),
            remembered: core.iter().map(|node| self.remembered_by(*node)).sum(),
        })
    }

    fn forgets_in_time(&self) -> bool {
        self.script.remember_for < WEEK
    }

    fn counted_since(&self, before: &Tally, name: &str) -> u64 {
        self.tally.get(Group::Counts, name) - before.get(Group::Counts, name)
    }

    fn problems(&mut self, core: &[usize]) -> Vec<String> {
        let are_dead_excused = !self.forgets_in_time();

        let mut problems = Vec::new();
        for &node in core {
            let name = self.nodes[node].name.clone();
            let now = self.local_now(node);
            let cluster = self.cluster_mut(node).expect("the core runs");
            if let Some(why) = cluster.standing(now).incomplete() {
                problems.push(format!("{name}: {why}"));
            }

            for member in cluster.swim.members() {
                let is_problem = match member.status {
                    MemberStatus::Suspect => true,
                    MemberStatus::Dead => !are_dead_excused,
                    _ => false,
                };
                if is_problem {
                    let other = &member.record.record.node;
                    problems.push(format!("{name}: {other} is {}", member.status));
                }
            }
        }
        problems
    }

    fn remembered_by(&self, node: usize) -> usize {
        let cluster = self.cluster(node).expect("the core runs");
        let in_roster = cluster.roster.latest_first(self.local_now(node)).len();
        cluster.swim.members().count() + cluster.mesh.known() + in_roster
    }

    fn compare(&mut self, found: &Aftermath, expected: &Aftermath) -> Verdict {
        self.tally.applied("same_aftermath");
        if found.healed_after > expected.healed_after + HEALING_TOLERANCE {
            return Err(format!(
                "a partition heals in {:?}, and in {:?} without the trigger",
                found.healed_after, expected.healed_after
            ));
        }
        if found.problems != expected.problems {
            return Err(format!(
                "the problems are {:?}, and {:?} without the trigger",
                found.problems, expected.problems
            ));
        }

        let tolerated = expected.datagrams + expected.datagrams / 10;
        at_most("datagrams at rest", found.datagrams, tolerated)?;

        at_most(
            "entries in syncs at rest",
            found.sync_entries,
            expected.sync_entries,
        )?;

        if !self.forgets_in_time() {
            self.tally.excused("all_is_forgotten");
            return Ok(());
        }
        self.tally.applied("all_is_forgotten");
        at_most("dials at rest", found.dials, expected.dials)?;
        at_most(
            "entries in tables",
            found.remembered as u64,
            expected.remembered as u64,
        )
    }
}

fn at_most(what: &str, found: u64, limit: u64) -> Verdict {
    if found > limit {
        return Err(format!(
            "{found} {what}, where the run without the trigger allows {limit}"
        ));
    }
    Ok(())
}
