//! Leases: each lease has at most one holder in the cluster, whatever the network and the processes do.
//!
//! A few nodes are *voters*. A node holds a lease while a majority of them votes for it. Each vote expires after a
//! fixed duration, the *lease time*. No node writes to a disk: a voter that restarts waits until its forgotten votes
//! have expired. The clocks of the hosts need not be synchronised. This is the idea of PaxosLease (Trencseni, Gazso and
//! Reinhardt, arXiv 1209.4187). PaxosLease needs two round trips, *prepare* and *propose*. Here, one vote serves as the
//! answer to both, so one round trip is enough.
//!
//! **Question.** A node has a *claim* for each lease that it wants or holds. It sends its claims to all voters in a
//! *question*, five times in each lease time. The node that sends a question is the *asker* (module `asker`). A
//! question contains the time at which it was sent, and the answer repeats this time.
//!
//! **Vote.** For each lease, a voter votes for one claim. This vote lasts for one lease time after the last question
//! about the claim. Meanwhile, the other claims wait. Each claim has a number, its *fence*. When the vote ends, the
//! voter votes for the waiting claim with the lowest fence, and tells the node that made that claim (module `voter`).
//!
//! **Why two nodes never hold one lease.** Two majorities have a voter in common, and this voter votes
//! for one claim at a time. So it is enough that the asker stops relying on a vote before the voter ends that vote:
//!
//! - The asker measures the time of a vote from the moment before it sends the question. The voter measures it from the
//!   arrival of the question.
//! - The asker relies on a vote for only 4/5 of the lease time. The margin covers clock drift. While NTP slews a clock,
//!   the clock may run fast or slow by a twelfth (`maxslewrate` of chrony). At worst, the asker's clock thus runs at
//!   11/13 of the speed of the voter's clock, and 4/5 is less than 11/13.
//! - A voter that has just started has forgotten its votes. So it votes for nobody for one lease time.
//! - A voter refuses a question with a longer lease time than its own. Otherwise, the voter could restart, wait for
//!   its own lease time, and vote again while its earlier vote is still valid.
//! - Each question contains the asker's list of voters. A voter refuses the question if its own list differs by more
//!   than one added or removed name. Up to that difference, majorities of the two lists always have a voter in common.
//! - Operators must finish one change of the list on all nodes before they begin the next. The voter's check alone is
//!   not enough: two askers can both pass it with lists that differ from each other by two names.
//! - An asker that releases its votes early also deletes the claim. So a late or repeated answer cannot make it rely on
//!   such a vote again.
//!
//! **Why some node gets the lease.** If several nodes ask at once, the votes may be split, so that no claim has a
//! majority. The lowest fence cannot win this tie, because a voter does not go back to a lower fence once it has voted.
//! So a node gives up its waiting claim when it learns that a voter has voted for a higher fence. Of the claims that
//! split the votes, only the one with the highest fence remains, so the freed votes go to that claim. The nodes that
//! gave up make new claims with still higher fences. These claims wait until the winning claim ends.
//!
//! **Fence.** A fence is a fencing token: each holder of a lease has a higher fence than all holders before. A voter
//! remembers the fences of claims that have ended, and votes for higher ones only. The fence of a new claim is at least
//! the Unix time in microseconds. So fences rise even if all voters forget them, unless the clocks were set back.

mod asker;
pub(crate) mod error;
mod voter;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message as _;

pub use self::{
    asker::{Claimed, NO_ANSWER},
    voter::MAX_NAME_BYTES,
};
use crate::{names::NodeId, pure};

/// What the clocks of a host show, in microseconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Now {
    /// The monotonic time since the host booted, including the time while the host was suspended.
    pub uptime: u64,
    /// The wall-clock time since the Unix epoch.
    pub wall: u64,
}

/// A request for votes (a *question*) from a node that claims leases (the *asker*), or the answer of a voter. Only
/// questions contain the list of voters.
#[derive(Clone, PartialEq, prost::Message)]
struct Message {
    /// When the asking node sent its request for votes, in microseconds by its own clock.
    #[prost(uint64, tag = "1")]
    asked_at: u64,
    #[prost(string, repeated, tag = "2")]
    voters: Vec<String>,
    /// How long the asker wants the votes to last, in microseconds. Zero releases the claims.
    #[prost(uint64, tag = "3")]
    time: u64,
    #[prost(message, repeated, tag = "4")]
    claims: Vec<Claim>,
    /// The reason why the voter does not vote, as a text for people to read.
    #[prost(string, tag = "5")]
    objection: String,
    /// The random number that identifies the asker's process. The voter copies it into the answer. Without this number,
    /// a restarted node could accept an answer that was meant for its earlier process.
    #[prost(uint64, tag = "6")]
    process: u64,
}

/// A node's request to get or keep one lease. A voter's reply to that request uses the same type.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Claim {
    /// The name of the lease. It is empty in the answer to a claim, because `fence` identifies the
    /// claim.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The claim's fencing token. A process never uses the same fence for two claims, so the fence also
    /// identifies the claim in a voter's answer.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// The Unix time at which the holder got the lease, in microseconds. Zero while the claim still waits for the
    /// lease.
    #[prost(uint64, tag = "3")]
    pub held_since: u64,
    /// In an answer, the node that holds the lease.
    #[prost(string, tag = "4")]
    pub node: String,
    /// In an answer, 0 means that the voter votes for the claim. Any other value is a refusal. A new
    /// claim needs a fence above this value to get the vote.
    #[prost(uint64, tag = "5")]
    least: u64,
}

/// The part of a node that decides about leases. It has no socket, clock, thread or lock.
#[derive(Debug, Default)]
pub struct Core {
    /// A random number that distinguishes this process from earlier processes of the same node.
    process: u64,
    voters: BTreeSet<NodeId>,
    /// The lease time: how long a vote lasts, in microseconds.
    time: u64,
    /// The highest fence that this node has used or heard of.
    fence: u64,
    /// This node's claims, keyed by fence. A claim is removed when this node loses the lease, or when
    /// the claim can no longer win it. To try again, this node must make a new claim.
    pub claims: BTreeMap<u64, Claimed>,
    next_question: u64,
    /// For each voter, the reason why it does not vote: its latest objection, or the error from sending
    /// to it. The text is empty if the voter does vote.
    answers: BTreeMap<NodeId, String>,
    /// The leases that have a holder, as the voters have reported them. [`look`](Self::look) clears
    /// this set and asks the voters again.
    pub seen: BTreeSet<Claim>,
    /// The claims that this node has received as a voter, by lease name.
    leases: BTreeMap<String, voter::Lease>,
    /// The highest fence that this voter has voted for in leases that it has since forgotten. It
    /// forgets a lease when the last claim ends. A claim to an unknown lease needs a higher fence.
    forgotten_fence: u64,
    /// This node votes for nobody before this uptime, because votes from before its restart may still be valid.
    silent_until: u64,
    out: VecDeque<(NodeId, Message)>,
}

impl Core {
    /// Creates this node's lease state. `time` is how long a vote lasts, in microseconds. `process`
    /// identifies this process, so it must be a new random number after each restart.
    pub fn new(now: Now, voters: BTreeSet<NodeId>, time: u64, process: u64) -> Self {
        Self {
            silent_until: now.uptime + time,
            // A restarted voter has forgotten which fences it voted for. Fences come from the wall clock, so the voter
            // assumes that every old fence is below `now.wall + time`.
            forgotten_fence: now.wall + time,
            process,
            voters,
            time,
            ..Self::default()
        }
    }

    /// Handles a message from another node, or ignores it if it cannot be decoded. The argument `now` must be a time
    /// that the caller measured after the message arrived.
    pub fn handle_message(&mut self, now: Now, from: &NodeId, bytes: &[u8]) {
        match Message::decode(bytes) {
            Ok(question) if !question.voters.is_empty() => {
                self.handle_question(now, from, &question);
            }
            Ok(answer) => self.handle_answer(now, from, answer),
            Err(_) => {}
        }
    }

    /// Returns the next message to send, and the node to which it goes.
    pub fn poll_transmit(&mut self) -> Option<(NodeId, Vec<u8>)> {
        pure::pop(&mut self.out).map(|(to, message)| (to, message.encode_to_vec()))
    }
}

#[cfg(test)]
mod tests;
