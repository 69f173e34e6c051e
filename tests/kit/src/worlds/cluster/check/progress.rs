//! Checks that doubt stops nothing and ends, also while faults last and when members never come
//! back.
//!
//! 1. `change_arrives`: what an owner writes or withdraws reaches a watcher within
//!    [`ARRIVES_WITHIN`], if the two have a connection that no fault touches. The faults of all
//!    other members are no excuse.
//! 2. `doubt_ends`: a node misses a member for at most [`RECOVERY`] in contact, and for at most
//!    `give_up_after` in a minority of two or more. The first time begins anew if a further member
//!    goes missing while the node is out of contact.
//! 3. `dead_are_dropped`: a watcher drops the entries of a member that is gone and no longer
//!    missed, unless it has no others.
//! 4. `missing_are_kept`, the opposite error: it drops none of a member that is missed, and no
//!    death empties it.
//!
//! The first three are checked once a second. The tally has how often each rule applied, and how
//! often it was excused.

use std::{collections::BTreeMap, mem, time::Duration};

use nodosum::{BootId, Incomplete, MemberStatus, NoContact, NodeId};

use super::Verdict;
use crate::worlds::cluster::{node::Process, script::Kind, simulation::Simulation, watcher::GRACE};

/// A fetch from a silent relay, the backoff after a fault that has just ended, and the grace period
/// all take less.
const ARRIVES_WITHIN: Duration = Duration::from_secs(10);

/// The wait of a node in a cluster of fewer than 100 members.
const RECOVERY: Duration = Duration::from_secs(11);

/// For each so many further members, the manual allows a second more.
const MEMBERS_PER_SECOND: usize = 50;

/// Pings in flight delay the end of a doubt, clocks drift, and this check only takes samples.
const TOLERANCE: Duration = Duration::from_secs(5);

/// What the rules must remember about one process.
#[derive(Default)]
pub(crate) struct Progress {
    checked_at: Duration,
    /// For each owner, the oldest version that the watcher is known to lack.
    awaited: BTreeMap<usize, Awaited>,
    doubts: BTreeMap<NodeId, Doubt>,
    was_out_of_contact: bool,
    /// Since when the watcher has kept the entries of each member without a reason but the grace
    /// period.
    needless_since: BTreeMap<usize, Duration>,
}

impl Progress {
    /// Notes that a member is back or given up, so that its next loss is a new one.
    pub(super) fn end_doubt(&mut self, member: &NodeId) {
        self.doubts.remove(member);
    }
}

#[derive(Clone, Copy)]
struct Awaited {
    boot: BootId,
    version: u64,
    since: Duration,
}

/// For how long a node has missed a member.
#[derive(Default)]
struct Doubt {
    in_contact: Duration,
    in_minority: Duration,
}

impl Simulation {
    pub(super) fn check_progress(&mut self, node: usize) -> Verdict {
        let mut progress = mem::take(&mut self.observed_mut(node).observer.progress);
        for owner in 0..self.script.nodes {
            if owner != self.identity(node) && self.is_writer(owner) {
                self.check_arrival(node, owner, &mut progress)?;
                self.check_dropped(node, owner, &mut progress)?;
            }
        }
        self.check_doubts(node, &mut progress)?;

        progress.checked_at = self.now();
        self.observed_mut(node).observer.progress = progress;
        Ok(())
    }

    fn check_arrival(&mut self, node: usize, owner: usize, progress: &mut Progress) -> Verdict {
        let earlier = progress.awaited.remove(&owner);
        let Some(writer) = self.process(owner) else {
            return Ok(());
        };
        let latest = Awaited {
            boot: writer.boot,
            version: writer.state.own.version(),
            since: self.now(),
        };
        let name = &self.nodes[owner].name;
        let shown = self
            .observed(node)
            .state
            .watcher
            .version_of(name, latest.boot);

        if !self.has_sound_link(node, owner, progress.checked_at) {
            self.tally.excused("change_arrives");
            return Ok(());
        }
        self.tally.applied("change_arrives");
        if self.observed(node).state.incomplete.is_some() {
            self.tally.applied("change_arrives_despite_doubt");
        }
        if shown >= latest.version {
            return Ok(());
        }

        let awaited = earlier
            .filter(|it| it.boot == latest.boot && shown < it.version)
            .unwrap_or(latest);
        if self.now() > awaited.since + ARRIVES_WITHIN {
            return Err(format!(
                "its watcher does not get version {} of {name}",
                awaited.version
            ));
        }
        progress.awaited.insert(owner, awaited);
        Ok(())
    }

    /// Returns whether `node` lists `owner` and keeps a connection to it, and no fault has touched
    /// the two `since` then.
    fn has_sound_link(&self, node: usize, owner: usize, since: Duration) -> bool {
        let name = &self.nodes[owner].name;
        let cluster = &self.observed(node).cluster;
        let is_linked = cluster.living_process(name) == self.process(owner).map(|it| it.boot)
            && cluster.mesh.current(name).is_some()
            && cluster.mesh.peer(name).is_some_and(|peer| peer.is_kept);
        if !is_linked {
            return false;
        }

        [(node, owner), (owner, node)]
            .into_iter()
            .all(|(from, to)| {
                !self.network.is_blocked(from, to)
                    && !self.network.is_delayed(from, to)
                    && self.network.loss_percent(from, to) == 0
                    && !self.is_backing_off(from, to)
                    && self.has_run_steadily(from, since)
            })
    }

    /// Faults of the network do not count here.
    fn has_run_steadily(&self, node: usize, since: Duration) -> bool {
        !self.nodes[node].is_hostile
            && self.is_running(node)
            && !self.was_disturbed(node, since, |kind| {
                matches!(kind, Kind::Link { .. } | Kind::Noise { .. })
            })
    }

    fn check_doubts(&mut self, node: usize, progress: &mut Progress) -> Verdict {
        let process = self.observed(node);
        let incomplete = process.state.incomplete.clone();
        let has_joined = process.state.has_joined;
        let missing: Vec<_> = process.cluster.missing().collect();
        let give_up_after = self.script.give_up_after();
        let passed = self.now() - progress.checked_at;
        let further = (self.script.nodes / MEMBERS_PER_SECOND).saturating_sub(1);
        let recovery = RECOVERY + Duration::from_secs(further as u64);

        let mut earlier = mem::take(&mut progress.doubts);
        let is_out_of_contact = matches!(incomplete, Some(Incomplete::NoContact(_)));
        let was_out_of_contact = mem::replace(&mut progress.was_out_of_contact, is_out_of_contact);
        let misses_another = missing.iter().any(|it| !earlier.contains_key(&it.node));
        let has_lost_another = mem::take(&mut self.observed_mut(node).state.has_lost_another);
        if has_lost_another || (misses_another && (is_out_of_contact || was_out_of_contact)) {
            for doubt in earlier.values_mut() {
                doubt.in_contact = Duration::ZERO;
            }
        }

        for member in missing {
            let Some(mut doubt) = earlier.remove(&member.node) else {
                progress.doubts.insert(member.node, Doubt::default());
                continue;
            };

            match incomplete {
                _ if !has_joined || !self.has_run_steadily(node, progress.checked_at) => {
                    self.tally.excused("doubt_ends");
                }
                Some(Incomplete::Unaccounted(_)) => {
                    self.tally.applied("doubt_ends");
                    doubt.in_contact += passed;
                }
                Some(Incomplete::NoContact(NoContact::Minority { reached: 2.., .. }))
                    if give_up_after.is_some() =>
                {
                    self.tally.applied("doubt_ends");
                    self.tally.applied("doubt_ends_in_a_minority");
                    doubt.in_minority += passed;
                }
                _ => self.tally.excused("doubt_ends"),
            }

            let tolerance = TOLERANCE + self.config.swim.probe_interval;
            if doubt.in_contact > recovery + tolerance
                || doubt.in_minority > give_up_after.unwrap_or_default() + tolerance
            {
                return Err(format!("misses {} beyond its deadline", member.node));
            }
            progress.doubts.insert(member.node, doubt);
        }
        Ok(())
    }

    fn check_dropped(&mut self, node: usize, owner: usize, progress: &mut Progress) -> Verdict {
        let earlier = progress.needless_since.remove(&owner);
        let process = self.observed(node);
        let name = &self.nodes[owner].name;
        if process.cluster.living_process(name).is_some() {
            return Ok(());
        }

        let state = &process.state;
        if !state.has_joined || !state.watcher.has_maps() || misses(process, name) {
            self.tally.excused("dead_are_dropped");
            return Ok(());
        }
        if state.watcher.keeps(name) && self.has_run_steadily(node, progress.checked_at) {
            let since = earlier.unwrap_or_else(|| self.now());
            if self.now() > since + GRACE + TOLERANCE {
                return Err(format!("its watcher keeps {name}, which is gone"));
            }
            progress.needless_since.insert(owner, since);
        }
        self.tally.applied("dead_are_dropped");
        Ok(())
    }

    /// Checks rule 4 after a step of `node`.
    pub(super) fn check_kept(&mut self, node: usize) -> Verdict {
        for owner in mem::take(&mut self.observed_mut(node).state.watcher.vanished) {
            let process = self.observed(node);
            let status = process.cluster.swim.member(&owner).map(|it| it.status);
            if status != Some(MemberStatus::Dead) {
                self.tally.excused("missing_are_kept");
                continue;
            }
            if misses(process, &owner) {
                return Err(format!("its watcher drops {owner}, which may be alive"));
            }
            if process.state.watcher.is_empty() {
                return Err(format!("the death of {owner} empties its watcher"));
            }
            self.tally.applied("missing_are_kept");
        }
        Ok(())
    }
}

/// A guest misses nobody in particular, but doubts every death while its list is incomplete. That
/// it is leaving casts no doubt on the word of its members.
fn misses(process: &Process, member: &NodeId) -> bool {
    if process.cluster.swim.is_guest() {
        let incomplete = process.state.incomplete.as_ref();
        let is_leaving = incomplete == Some(&Incomplete::NoContact(NoContact::Left));
        return !is_leaving && incomplete.is_some_and(Incomplete::concerns_members);
    }
    process.cluster.missing().any(|it| it.node == *member)
}
