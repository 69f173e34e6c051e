//! The claims to one lease at one voter, and the voter's vote.
//!
//! Mutual exclusion rests on this file: a vote ends only when it has expired, or when its proposer
//! has given it back.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    time::Duration,
};

use crate::{
    lease::{
        Fence, Holder, Uptime,
        message::{Ballot, Occupancy, Stamp, Verdict},
    },
    names::NodeId,
};

/// A claim, as its latest request describes it.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) node: NodeId,
    pub(super) stamp: Stamp,
    pub(super) expires_at: Uptime,
    /// The time after the Unix epoch at which the claim got the lease. `None` while it waits.
    pub(super) held_since: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Vote {
    fence: Fence,
    /// The latest request that this vote answers.
    stamp: Stamp,
    expires_at: Uptime,
}

/// The part of a queue that proposers and watchers are told about when it changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) vote: Option<Fence>,
    is_recalled: bool,
    pub(super) occupancy: Occupancy,
}

#[derive(Debug)]
pub(super) struct Queue {
    entries: BTreeMap<Fence, Entry>,
    /// The entries in the order in which they expire. With these indexes, a request costs
    /// the same however many claims wait.
    by_expiry: BTreeSet<(Uptime, Fence)>,
    /// The entries that say that they hold the lease.
    holders: BTreeSet<Fence>,
    /// The entries by their node and process.
    by_proposer: BTreeSet<(NodeId, u64, Fence)>,
    vote: Option<Vote>,
    /// The highest fence that may have held the lease with an earlier vote of this voter.
    floor: Fence,
}

impl Queue {
    pub(super) fn new(floor: Fence) -> Self {
        Self {
            entries: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
            holders: BTreeSet::new(),
            by_proposer: BTreeSet::new(),
            vote: None,
            floor,
        }
    }

    pub(super) fn entries(&self) -> &BTreeMap<Fence, Entry> {
        &self.entries
    }

    /// Returns the claims to tell of a new holder, so that all learn of it. The claims of a
    /// process share the news, so the last one is enough.
    pub(super) fn listeners(&self) -> impl Iterator<Item = Fence> {
        let lasts = iter::successors(self.by_proposer.last(), |(node, process, _)| {
            let first = (node.clone(), *process, Fence(0));
            self.by_proposer.range(..first).next_back()
        });
        lasts.map(|(_, _, fence)| *fence)
    }

    pub(super) fn last_claim_of(&self, node: &NodeId, process: u64) -> Option<Fence> {
        let [first, last] = [0, u64::MAX].map(|it| (node.clone(), process, Fence(it)));
        let (_, _, fence) = self.by_proposer.range(first..=last).next_back()?;
        Some(*fence)
    }

    /// Returns true if nothing but the floor is left.
    pub(super) fn is_idle(&self) -> bool {
        self.entries.is_empty() && self.vote.is_none()
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.entries.len() > self.holders.len()
    }

    /// Returns the fence that the next holder must exceed.
    pub(super) fn floor(&self) -> Fence {
        match self.vote {
            Some(vote) => self.floor.max(vote.fence),
            None => self.floor,
        }
    }

    /// Returns the fence that a claim must exceed to join the queue at its end.
    pub(super) fn tail(&self) -> Fence {
        match self.entries.last_key_value() {
            Some((last, _)) => self.floor().max(*last),
            None => self.floor(),
        }
    }

    pub(super) fn raise_floor(&mut self, floor: Fence) {
        self.floor = self.floor.max(floor);
    }

    /// Adds a claim or renews it. The caller has checked that no other process uses the fence.
    pub(super) fn store(&mut self, fence: Fence, entry: Entry) {
        if let Some(known) = self.entries.get(&fence) {
            debug_assert_eq!(known.stamp.process, entry.stamp.process);
            if entry.stamp.sent_at < known.stamp.sent_at {
                return;
            }
            self.remove(fence);
        }

        self.by_expiry.insert((entry.expires_at, fence));
        self.by_proposer
            .insert((entry.node.clone(), entry.stamp.process, fence));
        if entry.held_since.is_some() {
            self.holders.insert(fence);
        }
        self.entries.insert(fence, entry);
    }

    /// Ends a claim, and the vote for it. Returns the claim if it was stored.
    pub(super) fn release(&mut self, fence: Fence, process: u64) -> Option<Entry> {
        if self.votes_for(fence, process) {
            self.end_vote();
        }
        if self.entries.get(&fence)?.stamp.process != process {
            return None;
        }
        Some(self.remove(fence))
    }

    /// Takes back the vote for a claim that yields in the request `stamp`. The floor stays, because
    /// the vote has made nobody a holder.
    pub(super) fn take_back(&mut self, fence: Fence, stamp: Stamp) {
        let Some(vote) = self.vote else { return };
        // The request may have been delayed. The proposer relies again on votes that answer it or a
        // later one.
        if self.votes_for(fence, stamp.process) && vote.stamp.sent_at < stamp.sent_at {
            self.vote = None;
        }
    }

    /// Ends what has expired, and returns those claims.
    pub(super) fn expire(&mut self, now: Uptime) -> Vec<Entry> {
        if self.vote.is_some_and(|vote| vote.expires_at <= now) {
            self.end_vote();
        }

        let mut expired = Vec::new();
        while let Some(&(expires_at, fence)) = self.by_expiry.first()
            && expires_at <= now
        {
            expired.push(self.remove(fence));
        }
        expired
    }

    /// Removes and returns the waiting claims that can never get the vote, because they are not
    /// above the floor.
    pub(super) fn remove_too_low(&mut self, other_floor: Fence) -> Vec<(Fence, Entry)> {
        let floor = self.floor().max(other_floor);
        let voted = self.vote.map(|vote| vote.fence);
        let too_low: Vec<Fence> = self
            .entries
            .range(..=floor)
            .filter(|(fence, entry)| entry.held_since.is_none() && Some(**fence) != voted)
            .map(|(fence, _)| *fence)
            .collect();
        too_low
            .into_iter()
            .map(|fence| (fence, self.remove(fence)))
            .collect()
    }

    /// Renews the vote, or casts one if there is none. The holder comes first, and then the lowest
    /// fence, if the voter `serves_waiters`.
    pub(super) fn cast_vote(&mut self, serves_waiters: bool) {
        let fence = match self.vote {
            Some(_) if self.is_recalled() => return,
            Some(vote) => vote.fence,
            None => match (self.latest_holder(), self.first()) {
                (Some(holder), _) => holder,
                (None, Some(first)) if serves_waiters => first,
                (None, _) => return,
            },
        };
        let Some(entry) = self.entries.get(&fence) else {
            return;
        };

        let mut expires_at = entry.expires_at;
        if let Some(vote) = self.vote {
            if vote.stamp.process != entry.stamp.process {
                return;
            }
            expires_at = expires_at.max(vote.expires_at);
        }
        self.vote = Some(Vote {
            fence,
            stamp: entry.stamp,
            expires_at,
        });
    }

    /// Returns the answer to a stored claim. Call [`cast_vote`](Self::cast_vote) first, so that a
    /// vote covers the claim's latest request.
    pub(super) fn verdict(&self, fence: Fence, process: u64) -> Verdict {
        if !self.votes_for(fence, process) {
            return Verdict::Queued;
        }
        if self.is_recalled() {
            return Verdict::Recalled;
        }
        Verdict::Granted
    }

    pub(super) fn ballot(&self, fence: Fence, verdict: Verdict) -> Ballot {
        Ballot {
            fence,
            verdict,
            holder: self.holder().map(|holder| holder.node),
        }
    }

    /// Returns the claim that has the vote, if it has reported that it holds the lease.
    pub(super) fn holder(&self) -> Option<Holder> {
        let fence = self.vote?.fence;
        let entry = self.entries.get(&fence)?;
        Some(Holder {
            node: entry.node.clone(),
            fence,
            since: entry.held_since?,
        })
    }

    pub(super) fn summary(&self) -> Summary {
        let occupancy = match self.holder() {
            Some(holder) => Occupancy::Held(holder),
            None if self.vote.is_some() => Occupancy::Promised,
            None => Occupancy::Vacant,
        };
        Summary {
            vote: self.vote.map(|vote| vote.fence),
            is_recalled: self.is_recalled(),
            occupancy,
        }
    }

    /// Compares the process too, because two processes can choose the same fence.
    fn votes_for(&self, fence: Fence, process: u64) -> bool {
        self.vote
            .is_some_and(|vote| vote.fence == fence && vote.stamp.process == process)
    }

    /// Returns true if the vote is with a waiting claim, although another claim holds the lease.
    /// That happens if the holder could not reach this voter for a while. The holder needs the vote
    /// to survive the loss of another voter.
    fn is_recalled(&self) -> bool {
        let Some(vote) = self.vote else { return false };
        let entry = self.entries.get(&vote.fence);
        let is_waiting = entry.is_none_or(|entry| entry.held_since.is_none());
        is_waiting && self.latest_holder().is_some()
    }

    fn end_vote(&mut self) {
        self.floor = self.floor();
        self.vote = None;
    }

    /// Several claims can say that they hold the lease, if a message was late or a host was paused.
    /// Only the last of them can be right.
    fn latest_holder(&self) -> Option<Fence> {
        self.holders.last().copied()
    }

    fn first(&self) -> Option<Fence> {
        self.entries.keys().next().copied()
    }

    fn remove(&mut self, fence: Fence) -> Entry {
        let entry = self
            .entries
            .remove(&fence)
            .expect("the caller has found it");
        self.by_expiry.remove(&(entry.expires_at, fence));
        self.holders.remove(&fence);
        self.by_proposer
            .remove(&(entry.node.clone(), entry.stamp.process, fence));
        entry
    }
}
