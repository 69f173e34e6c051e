//! Gets leases for this node, and keeps them.

use std::{any::Any, collections::BTreeMap};

use super::{Claim, Core, Message, Now, voter::MAX_AHEAD};
use crate::names::NodeId;

/// The number of regular questions in one lease time. So three questions in a row can get lost before a
/// lease ends.
const QUESTIONS: u64 = 5;

/// The number of times that a node looks at its claims and votes in one lease time. So the node notices the
/// end of its lease at most a fortieth of the lease time late. That is still before another node can get
/// the lease.
const TURNS: u64 = 40;

/// The text for a voter that has not answered.
pub const NO_ANSWER: &str = "it does not answer";

/// A claim of this node.
#[derive(Debug, Default)]
pub struct Claimed {
    claim: Claim,
    /// The node that holds the lease while this claim waits.
    pub holder: Option<NodeId>,
    /// This node holds the lease until this time. Zero while the claim waits.
    pub until: u64,
    /// [`Core`] drops this value when the claim ends. The caller stores the sender of a channel here, so
    /// that the receiver learns of the end.
    pub token: Option<Box<dyn Any + Send>>,
    /// For each voter that has voted for this claim, the time until which this node relies on the vote.
    votes: BTreeMap<NodeId, u64>,
}

impl Core {
    /// Begins to wait for a lease. Returns the fence of the claim.
    pub fn claim(&mut self, now: Now, name: &str) -> u64 {
        // Two nodes can choose the same fence. Adding the last digit of the uptime makes it likely that
        // their next fences differ.
        self.fence = self.fence.max(now.wall) + 1 + now.uptime % 10;
        let mut claimed = Claimed::default();
        claimed.claim.name = name.to_owned();
        claimed.claim.fence = self.fence;
        self.ask(now, self.time, vec![claimed.claim.clone()]);
        self.claims.insert(self.fence, claimed);
        self.fence
    }

    /// Ends a claim, so that another node can get the lease.
    pub fn release(&mut self, now: Now, fence: u64) {
        if let Some(claimed) = self.claims.remove(&fence) {
            self.ask(now, 0, vec![claimed.claim]);
        }
    }

    /// Asks the voters for all leases.
    pub fn look(&mut self, now: Now) {
        self.answers.clear();
        self.seen.clear();
        self.ask(now, self.time, Vec::new());
    }

    /// Returns the reason why each voter does not vote. The text is empty if the voter votes.
    pub fn voters(&self) -> impl Iterator<Item = (&NodeId, &str)> {
        let answer = |voter| self.answers.get(voter).map_or(NO_ANSWER, String::as_str);
        self.voters.iter().map(move |voter| (voter, answer(voter)))
    }

    /// Notes that a message was not sent. This node soon repeats its questions.
    pub fn handle_unsent(&mut self, now: Now, to: &NodeId, why: String) {
        if self.voters.contains(to) {
            self.next_question = self.next_question.min(now.uptime + self.time / TURNS);
            self.answers.insert(to.clone(), why);
        }
    }

    pub(super) fn handle_answer(&mut self, now: Now, from: &NodeId, answer: Message) {
        if !self.voters.contains(from) || answer.process != self.process {
            return;
        }
        self.answers.insert(from.clone(), answer.objection);
        for vote in answer.claims {
            if !vote.name.is_empty() {
                self.seen.insert(vote);
                continue;
            }
            // A lease whose time is over is lost, even if more votes come.
            let is_open = |it: &&mut Claimed| it.until == 0 || it.until > now.uptime;
            let Some(claimed) = self.claims.get_mut(&vote.fence).filter(is_open) else {
                continue;
            };
            let is_waiting = claimed.until == 0;
            if vote.least == 0 {
                let end = claimed.votes.entry(from.clone()).or_default();
                *end = answer.asked_at.saturating_add(self.time * 4 / 5).max(*end);
                let mut ends: Vec<u64> = claimed.votes.values().copied().collect();
                ends.sort_unstable_by(|one, other| other.cmp(one));
                let until = ends.get(self.voters.len() / 2);
                claimed.until = until.copied().filter(|it| *it > now.uptime).unwrap_or(0);
                if is_waiting && claimed.until > 0 {
                    claimed.claim.held_since = now.wall.max(1);
                    // Tells the voters at once that this node holds the lease. They pass this on to the
                    // nodes that wait.
                    let claim = claimed.claim.clone();
                    self.ask(now, self.time, vec![claim]);
                }
            } else if is_waiting {
                claimed.holder = NodeId::new(&vote.node).ok();
                // If the voter demands a higher fence, the claim cannot win, so this node ends it. This
                // node ignores a demand that is too far in the future, because it comes from a wrong clock.
                if (vote.fence..now.wall + MAX_AHEAD).contains(&vote.least) {
                    self.fence = self.fence.max(vote.least);
                    self.release(now, vote.fence);
                }
            }
        }
    }

    /// Does what is due. Returns the time until the next call, in microseconds.
    pub fn handle_timeout(&mut self, now: Now) -> u64 {
        self.settle(now);
        let is_lost = |(_, it): &(&u64, &Claimed)| it.until > 0 && it.until <= now.uptime;
        let lost = self.claims.iter().filter(is_lost).map(|(fence, _)| *fence);
        for fence in lost.collect::<Vec<_>>() {
            self.release(now, fence);
        }
        if now.uptime >= self.next_question && !self.claims.is_empty() {
            self.next_question = now.uptime + self.time / QUESTIONS;
            let claims = self.claims.values().map(|it| it.claim.clone());
            let claims = claims.collect();
            self.ask(now, self.time, claims);
        }
        self.time / TURNS
    }

    /// Sends a question to all voters. Without claims, it is a question about all leases.
    fn ask(&mut self, now: Now, time: u64, claims: Vec<Claim>) {
        let question = Message {
            asked_at: now.uptime,
            voters: self.voters.iter().map(NodeId::to_string).collect(),
            time,
            claims,
            process: self.process,
            ..Message::default()
        };
        let voters = self.voters.iter();
        self.out
            .extend(voters.map(|voter| (voter.clone(), question.clone())));
    }
}
