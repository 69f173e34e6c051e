//! The voter's side of leases. A node that wants a lease sends a *claim*. For each lease, a voter
//! votes for one claim at a time.

use std::collections::BTreeMap;

use super::{Claim, Core, Message, Now};
use nodosum::NodeId;

/// The maximum number of claims per node. A voter that already stores this many claims of a node
/// accepts no new ones from that node. This limits the memory for one node's claims to about 1 MiB.
/// The voter also reads at most this many claims from one message.
const MAX_CLAIMS: usize = 4_096;

/// The maximum length of the name of a lease in bytes.
pub(crate) const MAX_NAME_BYTES: usize = 128;

/// Fences are derived from the wall clock, in microseconds. A voter refuses a fence that is more
/// than this (a day) ahead of its own clock. Fences only rise, so one wrong clock could otherwise
/// use up their whole range.
pub(super) const MAX_AHEAD: u64 = 86_400_000_000;

#[derive(Debug)]
struct Waiting {
    node: NodeId,
    process: u64,
    /// The time when `node` last asked for the vote, by the clock of `node`.
    asked_at: u64,
    /// The voter forgets the claim at this time.
    until: u64,
    held_since: u64,
}

/// All claims to one lease, keyed by fence. The voter votes for the claim with the lowest fence
/// until that claim ends.
#[derive(Debug, Default)]
pub(super) struct Lease {
    claims: BTreeMap<u64, Waiting>,
    /// The fence and the `held_since` of the claim that this voter votes for. `(0, 0)` if it votes
    /// for none.
    choice: (u64, u64),
    /// The highest fence that this voter has voted for. New claims need a higher fence.
    fence: u64,
}

impl Lease {
    /// Returns the answer to a claim: whether this voter votes for the claim, and which node holds
    /// the lease.
    fn answer(&self, process: u64, fence: u64) -> Claim {
        let chosen = self.claims.get(&self.choice.0);
        // Compares the process too, because the claims of two processes can have the same fence.
        let is_chosen = self.choice.0 == fence && chosen.is_some_and(|it| it.process == process);
        let holder = chosen.filter(|it| it.held_since > 0);
        Claim {
            fence,
            least: self.fence * u64::from(!is_chosen),
            held_since: self.choice.1,
            node: holder.map_or_else(String::new, |it| it.node.to_string()),
            ..Claim::default()
        }
    }
}

impl Core {
    pub(super) fn handle_question(&mut self, now: Now, from: &NodeId, question: &Message) {
        let refusal = self.refusal(now, question);
        let all = self.leases.values().flat_map(|lease| lease.claims.values());
        let mut stored = all.filter(|it| it.node == *from).count();
        let count = MAX_CLAIMS * usize::from(refusal.is_none());
        let claims = question.claims.iter().take(count);
        let claims: Vec<&Claim> = claims
            .filter(|claim| claim.name.len() <= MAX_NAME_BYTES)
            .collect();
        for claim in &claims {
            let lease = self.leases.entry(claim.name.clone());
            let lease = lease.or_insert_with(|| Lease {
                fence: self.forgotten_fence,
                ..Lease::default()
            });
            // If the asker already holds the lease and this voter votes for no claim, any fence is
            // accepted. Otherwise, a restarted voter could refuse the holder's fence as too low.
            let is_holder = claim.held_since > 0 && lease.choice.0 == 0;
            let is_new = stored < MAX_CLAIMS && (is_holder || claim.fence > lease.fence);
            let known = lease.claims.get(&claim.fence);
            let is_known = known.map(|it| it.process == question.process);
            if is_known.unwrap_or(is_new) {
                let waiting = Waiting {
                    node: from.clone(),
                    process: question.process,
                    asked_at: question.asked_at,
                    until: now.uptime + question.time,
                    held_since: claim.held_since,
                };
                stored += usize::from(lease.claims.insert(claim.fence, waiting).is_none());
            }
        }
        self.settle(now);
        let votes = claims
            .iter()
            .map(|claim| match self.leases.get(&claim.name) {
                Some(lease) => lease.answer(question.process, claim.fence),
                None => Claim {
                    fence: claim.fence,
                    least: self.forgotten_fence,
                    ..Claim::default()
                },
            });
        // A question without claims asks for a list of all held leases.
        let is_held = |lease: &Lease| question.claims.is_empty() && lease.choice.1 > 0;
        let held = self.leases.iter().filter(|(_, lease)| is_held(lease));
        let held = held.map(|(name, lease)| Claim {
            name: name.clone(),
            ..lease.answer(0, lease.choice.0)
        });
        let silent = self.silent_until.saturating_sub(now.uptime);
        let seconds = silent.div_ceil(1_000_000);
        let silent = (silent > 0).then(|| format!("it has just started, and votes in {seconds} s"));
        let answer = Message {
            asked_at: question.asked_at,
            process: question.process,
            objection: refusal.or(silent).unwrap_or_default(),
            claims: votes.chain(held).collect(),
            ..Message::default()
        };
        self.out.push_back((from.clone(), answer));
    }

    /// Forgets claims that nobody has repeated in time, and gives the vote for each lease to the
    /// claim with the lowest fence. If the vote or the holder has changed, tells all nodes that
    /// claim this lease.
    pub(super) fn settle(&mut self, now: Now) {
        // A voter that has just started collects claims, but does not vote yet. Otherwise, it could
        // vote for another node before it has heard from the current holder.
        let may_vote = now.uptime >= self.silent_until;
        self.leases.retain(|_, lease| {
            lease.claims.retain(|_, claim| claim.until > now.uptime);
            let first = lease.claims.first_key_value().filter(|_| may_vote);
            let first = first.map_or((0, 0), |(fence, claim)| (*fence, claim.held_since));
            if first != lease.choice {
                lease.choice = first;
                lease.fence = lease.fence.max(first.0);
                self.out.extend(lease.claims.iter().map(|(fence, claim)| {
                    let message = Message {
                        asked_at: claim.asked_at,
                        process: claim.process,
                        claims: vec![lease.answer(claim.process, *fence)],
                        ..Message::default()
                    };
                    (claim.node.clone(), message)
                }));
            }
            if lease.claims.is_empty() {
                self.forgotten_fence = self.forgotten_fence.max(lease.fence);
            }
            !lease.claims.is_empty()
        });
    }

    /// Returns the reason why this voter refuses `question`, or `None` if it accepts the question.
    fn refusal(&self, now: Now, question: &Message) -> Option<String> {
        let is_ours = |voter: &&String| self.voters.contains(voter.as_str());
        let common = question.voters.iter().filter(is_ours).count();
        // The asker's list of voters may have one name more or less than this voter's list. A
        // question without claims only asks which leases are held. It needs an exact match, so that
        // the asker learns of any difference.
        let tolerated = usize::from(!question.claims.is_empty());
        let is_ahead = |claim: &Claim| claim.fence > now.wall + MAX_AHEAD;
        if question.voters.len() + self.voters.len() > 2 * common + tolerated {
            Some(format!("its voters are {:?}", self.voters))
        } else if question.time > self.time {
            Some(format!("its lease time is only {} ms", self.time / 1_000))
        } else {
            let ahead = question.claims.iter().any(is_ahead);
            ahead.then(|| "its clock is more than a day behind".to_owned())
        }
    }
}
