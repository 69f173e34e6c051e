//! Gets leases for this node, and keeps them.

use std::{any::Any, collections::BTreeMap};

use super::{Claim, Core, Message, Now, voter::MAX_AHEAD};
use nodosum::NodeId;

/// This node asks the voters to renew their votes this many times in each lease time. It relies on
/// a vote for 4/5 of the lease time, so it keeps its lease even if two renewals in a row get lost.
const QUESTIONS: u64 = 5;

/// How many times per lease time a node checks whether leases or votes have expired. A holder may
/// thus notice the end of its lease 1/40 of the lease time late. That is safe, because it relies on
/// each vote for only 4/5 of the lease time.
const TURNS: u64 = 40;

/// The text that explains why a voter does not vote, if no answer has come from that voter.
pub(crate) const NO_ANSWER: &str = "it does not answer";

/// This node's attempt to get or keep one lease, and what the voters have answered.
#[derive(Debug, Default)]
pub struct Claimed {
    claim: Claim,
    /// While this node waits for the lease, this is the current holder, if a voter has named one.
    pub(crate) holder: Option<NodeId>,
    /// The uptime (`Now::uptime`) until which this node holds the lease. 0 while the claim still
    /// waits for a majority.
    pub(crate) until: u64,
    /// [`Core`] drops this value when the claim ends. The caller stores the sender of a channel
    /// here. Dropping the sender disconnects the channel, which tells the receiver that the lease
    /// has ended.
    pub token: Option<Box<dyn Any + Send>>,
    /// For each voter that has voted for this claim, the time until which this node relies on the
    /// vote.
    votes: BTreeMap<NodeId, u64>,
}

impl Core {
    /// Creates a claim to the lease `name`, and asks the voters to vote for it. Returns the claim's
    /// fence, which also identifies the claim.
    pub(crate) fn claim(&mut self, now: Now, name: &str) -> u64 {
        // If two nodes choose the same fence and split the votes, both give up their claims and
        // make new ones. Adding the last digit of the uptime makes it unlikely that the new fences
        // are equal again.
        self.fence = self.fence.max(now.wall) + 1 + now.uptime % 10;
        let mut claimed = Claimed::default();
        claimed.claim.name = name.to_owned();
        claimed.claim.fence = self.fence;
        self.ask(now, self.time, vec![claimed.claim.clone()]);
        self.claims.insert(self.fence, claimed);
        self.fence
    }

    /// Ends a claim, so that another node can get the lease.
    pub(crate) fn release(&mut self, now: Now, fence: u64) {
        if let Some(claimed) = self.claims.remove(&fence) {
            self.ask(now, 0, vec![claimed.claim]);
        }
    }

    /// Asks the voters which leases are held. Their answers fill `seen`.
    pub fn look(&mut self, now: Now) {
        self.answers.clear();
        self.seen.clear();
        self.ask(now, self.time, Vec::new());
    }

    /// Returns each voter, with the reason why it does not vote. The text is empty if the voter
    /// does vote.
    pub fn voters(&self) -> impl Iterator<Item = (&NodeId, &str)> {
        let answer = |voter| self.answers.get(voter).map_or(NO_ANSWER, String::as_str);
        self.voters.iter().map(move |voter| (voter, answer(voter)))
    }

    /// Notes that the caller could not send a message to `to`. If `to` is a voter, this node soon
    /// asks for the votes again, and reports `why` as the reason why `to` does not vote.
    pub(crate) fn handle_unsent(&mut self, now: Now, to: &NodeId, why: String) {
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
            // Ignores votes for a lease that has already expired here. Late votes must not revive
            // it.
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
                    // Repeats the claim at once, now with `held_since`. The voters then tell the
                    // waiting nodes that this node holds the lease.
                    let claim = claimed.claim.clone();
                    self.ask(now, self.time, vec![claim]);
                }
            } else if is_waiting {
                claimed.holder = NodeId::new(&vote.node).ok();
                // The voter has refused, and accepts only fences above `vote.least`. So if the
                // claim's fence is at most `vote.least`, this node gives up the claim.
                //
                // But this node ignores a `vote.least` that is `MAX_AHEAD` or more in the future.
                // Fences come from the wall clock, so such a value means that a clock is wrong.
                if (vote.fence..now.wall + MAX_AHEAD).contains(&vote.least) {
                    self.fence = self.fence.max(vote.least);
                    self.release(now, vote.fence);
                }
            }
        }
    }

    /// Ends expired votes and leases, and asks the voters again if that is due. Returns the time
    /// until the caller must call this function again, in microseconds.
    pub(crate) fn handle_timeout(&mut self, now: Now) -> u64 {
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

    /// Asks all voters to vote for `claims` for the duration `time`. A `time` of zero releases the
    /// claims. If `claims` is empty, the voters report all held leases instead.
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
