//! Makes up for the floors that a voter has forgotten in a restart.
//!
//! The voter asks the other voters for theirs. Each earlier holder had a quorum, so the reports are
//! complete once so many voters have answered that each quorum contains one of them.
//!
//! The reports only reach back to the last time when too many voters were down together. For the
//! time before that *horizon*, the voter assumes that fences were close to the wall clock. It
//! computes this floor anew from the present clock each time, so a clock that was wrong leaves no
//! trace. The fence of its checkpoint covers that time too, if the voter has one.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    lease::{
        Config, Fence, Now, Uptime,
        message::{FloorReport, Message},
        output::Output,
    },
    names::NodeId,
};

/// A point in the past, which can be before the boot of this host.
#[derive(Debug, Clone, Copy)]
struct Horizon {
    noted_at: Uptime,
    age_when_noted: Duration,
}

impl Horizon {
    fn age(self, now: Uptime) -> Duration {
        self.age_when_noted.saturating_add(now.since(self.noted_at))
    }
}

#[derive(Debug)]
pub(super) struct Recovery {
    start: Horizon,
    /// The fence of the previous process's checkpoint.
    saved: Fence,
    /// From this time on, no vote of the previous process can make a new holder. Only a report that
    /// was requested later knows all holders that such votes have made.
    final_at: Uptime,
    /// The horizon of each voter whose final report has arrived.
    reports: BTreeMap<NodeId, Horizon>,
    next_request_at: Uptime,
}

impl Recovery {
    pub(super) fn new(now: Now, config: &Config, saved: Fence) -> Self {
        Self {
            saved,
            start: Horizon {
                noted_at: now.uptime,
                age_when_noted: Duration::ZERO,
            },
            // A proposer relies on a vote for 4/5 of the lease time. On a clock that runs 13/11 as
            // fast, that is just below 19/20. The rest is for the reports to arrive before this
            // voter votes.
            final_at: now.uptime + config.lease_time * 19 / 20,
            reports: BTreeMap::new(),
            next_request_at: now.uptime,
        }
    }

    /// Returns how far this voter's knowledge of fences reaches into the past.
    pub(super) fn reach(&self, now: Now, config: &Config) -> Duration {
        let own = self.start.age(now.uptime);
        if !self.is_complete(config) {
            return own;
        }
        self.reports
            .values()
            .map(|horizon| horizon.age(now.uptime))
            .min()
            .unwrap_or(own)
            .max(own)
    }

    /// Returns a fence above all those before the horizon, unless clocks differed by more than a
    /// lease time and there is no checkpoint.
    pub(super) fn assumed_floor(&self, now: Now, config: &Config) -> Fence {
        let horizon = now.wall.saturating_sub(self.reach(now, config));
        let by_clock = Fence::at(horizon) + config.lease_time + config.max_lead();
        by_clock.max(self.saved_floor(now, config))
    }

    /// Returns the fence of the checkpoint, unless the other voters know the time before this
    /// voter's start. Their floors are exact, so that waiting claims keep their places.
    pub(super) fn saved_floor(&self, now: Now, config: &Config) -> Fence {
        if self.reach(now, config) > self.start.age(now.uptime) {
            return Fence::default();
        }
        self.saved
    }

    /// Returns true if this voter still waits for this report.
    pub(super) fn wants(&self, config: &Config, from: &NodeId, report: &FloorReport) -> bool {
        report.stamp.process == config.process
            && config.voters.contains(from)
            && !self.is_complete(config)
    }

    pub(super) fn note_report(&mut self, now: Now, from: &NodeId, report: &FloorReport) {
        if report.stamp.sent_at >= self.final_at {
            let horizon = Horizon {
                noted_at: now.uptime,
                age_when_noted: report.reach,
            };
            self.reports.insert(from.clone(), horizon);
        }
    }

    /// Asks the voters whose final report is missing. Earlier reports help if a voter fails before
    /// its final one. Returns when to call this function again.
    pub(super) fn handle_timeout(
        &mut self,
        now: Now,
        config: &Config,
        out: &mut Output,
    ) -> Option<Uptime> {
        if !config.is_voter() || self.is_complete(config) {
            return None;
        }
        if now.uptime < self.next_request_at {
            return Some(self.next_request_at);
        }

        let stamp = out.stamp(now, config);
        for voter in &config.voters {
            if *voter != config.node && !self.reports.contains_key(voter) {
                out.send(voter, Message::FloorRequest(stamp));
            }
        }

        self.next_request_at = now.uptime + config.renewal_interval();
        if now.uptime < self.final_at {
            self.next_request_at = self.next_request_at.min(self.final_at);
        }
        Some(self.next_request_at)
    }

    /// The restart may have added a voter to the list or removed one. A quorum of other voters also
    /// meets each quorum of such an earlier list in a voter other than this one. With an even
    /// number of voters, fewer would not.
    fn is_complete(&self, config: &Config) -> bool {
        self.reports.len() >= config.quorum()
    }
}
