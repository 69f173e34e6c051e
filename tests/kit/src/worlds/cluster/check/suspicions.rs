//! The rules for suspicions: a member dies neither too early nor too late.

use std::time::Duration;

use super::{
    Verdict,
    members::{Reported, Seen},
};
use crate::{
    sim::Group,
    worlds::cluster::{
        node::{Process, name_of, with_drift},
        script::Kind,
        simulation::Simulation,
    },
};

/// How many ping intervals a suspicion may last beyond its normal time. A slow node needs this time
/// for a ping and its repetition.
const OVERTIME: u32 = 20;

/// The maximum duration of a ping, in ping intervals. If the node that sends the ping is slow, the
/// ping can take eight intervals. The ninth is for late answers.
const LONGEST_PROBE: u32 = 9;

/// How much longer a node on a busy host waits for answers.
const BUSY_PROBE: Duration = Duration::from_secs(4);

/// By how much a suspicion may seem too short, apart from the drift of clocks.
const TOLERANCE: Duration = Duration::from_millis(2);

impl Simulation {
    /// Checks that `node` had good reasons to declare `member` dead.
    pub(super) fn check_death(&self, node: usize, member: usize, seen: &Seen) -> Verdict {
        let name = name_of(member);
        let swim = &self.config.swim;
        let process = self.observed(node);
        let counters = process.cluster.swim.counters();
        if counters.probes_failed <= seen.probes_failed_before {
            return Err(format!("{name} is dead without a failed probe here"));
        }

        // The ping that has led to the suspicion cannot have begun earlier.
        let longest_probe = BUSY_PROBE + swim.probe_interval * (swim.awareness_max + 1);
        let earliest = seen.suspected_at.saturating_sub(longest_probe);
        if self.were_healthy_since(node, member, earliest) {
            return Err(format!("{name} is dead, and nothing was wrong with it"));
        }
        // A probe outlasts the sleep of its host.
        let slept = self.nodes[node].drift.slept;
        if seen.pinged_at.is_none_or(|at| at + slept < earliest) {
            return Err(format!("{name} is dead without a ping from here"));
        }

        // After a closed port, a suspicion is shorter. In a large cluster, others can have seen the
        // refusal.
        let is_fast = counters.fast_deaths > process.observer.members.fast_deaths;
        let was_refused = seen.refused_at.is_some_and(|at| at >= earliest);
        let is_large = self.nodes.len() > self.config.mesh.max_connections;
        let shortest = if is_fast && (was_refused || is_large) {
            swim.suspicion_floor(1)
        } else {
            swim.suspicion_min(1)
        };

        // The node measures the suspicion with its own clock.
        let suspected_for = self.now() - seen.suspected_at;
        if with_drift(suspected_for) + TOLERANCE < shortest {
            return Err(format!(
                "{name} is dead after {} ms of suspicion",
                suspected_for.as_millis()
            ));
        }
        Ok(())
    }

    /// A busy host does not count as a disturbance.
    fn were_healthy_since(&self, node: usize, member: usize, since: Duration) -> bool {
        // The member has exited, and a guest has its name.
        if self.runs_as_guest(member) {
            return false;
        }

        let is_disturbed = [node, member]
            .into_iter()
            .any(|node| self.was_disturbed(node, since, |kind| matches!(kind, Kind::Busy { .. })));
        !is_disturbed && !self.nodes[node].is_hostile && self.is_honest_since(member, since)
    }

    /// Checks that a node pings its suspects, and that no suspicion lasts too long.
    pub(super) fn check_suspicions(&mut self, node: usize) -> Verdict {
        for (member, seen) in self.observed(node).observer.members.seen.iter().enumerate() {
            if seen.reported == Reported::Suspect {
                self.check_suspect(node, member, seen)?;
            }
        }

        if self.calm_for(node, node) > self.config.swim.probe_interval * OVERTIME {
            self.check_deadlines(node)?;
        }
        Ok(())
    }

    fn check_suspect(&self, node: usize, member: usize, seen: &Seen) -> Verdict {
        let swim = &self.config.swim;
        let overtime = swim.probe_interval * OVERTIME;
        let suspected_for = self
            .calm_for(node, member)
            .min(self.now() - seen.suspected_at);
        if suspected_for > swim.suspicion_max(self.nodes.len()) + overtime {
            return Err(format!("suspects {} without end", name_of(member)));
        }

        let probed_until = seen.pinged_at.map_or(Duration::ZERO, |at| {
            at + swim.probe_interval * LONGEST_PROBE
        });
        let should_have_asked = suspected_for > swim.suspicion_min(self.nodes.len()) / 2 + overtime;
        if should_have_asked && probed_until < seen.suspected_at {
            return Err(format!("suspects {} and has not asked it", name_of(member)));
        }
        Ok(())
    }

    /// Returns for how long neither `node` nor `member` has been disturbed.
    ///
    /// Only that time counts for the limits of a suspicion. A disturbed node may be slow. Or it may
    /// be unable to sign a new record, and so cannot refute the suspicion. It may also answer until
    /// its process ends, so only the time after that end counts.
    fn calm_for(&self, node: usize, member: usize) -> Duration {
        let suspect = &self.nodes[member];
        if suspect.is_hostile {
            return Duration::ZERO;
        }

        let member_since = match suspect.process {
            Some(_) => self.calm_since(member),
            None => Some(suspect.calm_since),
        };
        match (self.calm_since(node), member_since) {
            (Some(node_since), Some(member_since)) => self.now() - node_since.max(member_since),
            _ => Duration::ZERO,
        }
    }

    /// Checks that no member is still a suspect after the deadline of its suspicion. There is a
    /// deadline only if the suspect has not answered this node's own ping.
    ///
    /// New accusations can move the deadline into the past. So the node has one more ping interval
    /// to declare the suspect dead.
    fn check_deadlines(&mut self, node: usize) -> Verdict {
        let now = self.now();
        let local_now = self.local_now(node);
        let grace = self.config.swim.probe_interval;
        let Process {
            cluster, observer, ..
        } = self.observed_mut(node);

        let mut judged = 0;
        for (member, seen) in observer.members.seen.iter_mut().enumerate() {
            let mut deadline = None;
            if seen.reported == Reported::Suspect {
                deadline = cluster
                    .swim
                    .explain(&name_of(member))
                    .and_then(|case| case.dead_at);
            }
            if deadline.is_some() {
                judged += 1;
            }

            if deadline.is_none_or(|at| at >= local_now) {
                seen.overdue_since = None;
            } else if now > *seen.overdue_since.get_or_insert(now) + grace {
                return Err(format!(
                    "{} is suspect, and its time is long over",
                    name_of(member)
                ));
            }
        }

        if judged > 0 {
            self.tally.add(Group::Counts, "suspects_judged", judged);
        }
        Ok(())
    }
}
