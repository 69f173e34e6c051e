//! What the voters have answered to one fence of a claim, and which of their votes the claim may
//! rely on.

use std::collections::BTreeMap;

use crate::{
    lease::{
        Config, Uptime,
        message::{Ballot, Verdict},
    },
    names::NodeId,
};

#[derive(Debug, Default)]
struct Record {
    /// The voter's latest ballot, and when the request for it was sent.
    latest: Option<(Uptime, Ballot)>,
    /// The claim relies on the voter's vote until this time.
    reliable_until: Option<Uptime>,
    /// The claim has given back the votes that answer requests before this time.
    yielded_at: Uptime,
}

#[derive(Debug, Default)]
pub(super) struct Votes {
    voters: BTreeMap<NodeId, Record>,
}

impl Votes {
    /// Notes the answer to the request that was sent at `sent_at`. Returns false if the answer no
    /// longer counts.
    pub(super) fn note(
        &mut self,
        config: &Config,
        voter: &NodeId,
        sent_at: Uptime,
        ballot: Ballot,
    ) -> bool {
        let record = self.voters.entry(voter.clone()).or_default();
        if sent_at < record.yielded_at {
            return false;
        }

        if ballot.verdict == Verdict::Granted {
            // The voter counts from the arrival of the request, which was later.
            let until = sent_at + config.reliance();
            record.reliable_until = record.reliable_until.max(Some(until));
        }
        if record.latest.as_ref().is_none_or(|(at, _)| *at <= sent_at) {
            record.latest = Some((sent_at, ballot));
        }
        true
    }

    /// Stops relying on the votes of `voter` that answer requests before `sent_at`.
    pub(super) fn yield_to(&mut self, voter: &NodeId, sent_at: Uptime) {
        let record = Record {
            yielded_at: sent_at,
            ..Record::default()
        };
        self.voters.insert(voter.clone(), record);
    }

    /// Returns until when a quorum votes for the claim. The time may have passed.
    pub(super) fn quorum_until(&self, config: &Config) -> Option<Uptime> {
        let mut ends: Vec<Uptime> = self
            .voters
            .values()
            .filter_map(|it| it.reliable_until)
            .collect();
        ends.sort_unstable();
        ends.into_iter().nth_back(config.quorum() - 1)
    }

    /// Returns the latest ballot of each voter that has answered recently.
    pub(super) fn recent(&self, now: Uptime, config: &Config) -> BTreeMap<&NodeId, &Ballot> {
        let mut recent = BTreeMap::new();
        for (voter, record) in &self.voters {
            let Some((sent_at, ballot)) = &record.latest else {
                continue;
            };
            if now.since(*sent_at) < config.answer_lifetime() {
                recent.insert(voter, ballot);
            }
        }
        recent
    }
}
