//! Leases: at most one node of the cluster holds a lease, whatever the network and the processes do.
//!
//! A few nodes are *voters*. A node holds a lease while a majority of them votes for it. Each vote ends
//! by itself, so nothing is written to a disk, and the clocks of the hosts may show different times.
//! This is the idea of PaxosLease (Trencseni, Gazso and Reinhardt, arXiv 1209.4187). There, a node
//! first asks for promises and then proposes itself. Here, a vote is both, so one round is enough.
//!
//! **Question.** A node sends its *claims* to all voters: the leases that it wants or holds. It repeats
//! them five times in each lease time. A question contains the time at which it was sent, and the
//! answer repeats this time (`asker`).
//!
//! **Vote.** For each lease, a voter votes for one claim. This vote lasts for one lease time after the last
//! question about the claim. When the vote ends, the voter votes for the waiting claim with the lowest
//! fence, and tells the node that made this claim (`voter`).
//!
//! **Why two nodes never hold one lease.** Two majorities have a voter in common, and this voter votes
//! for one claim at a time. So it is enough that each vote ends for the asker before it ends for the
//! voter:
//!
//! - The *asker* is the node that sent the question. It measures the time of a vote from the moment before
//!   sending. The voter measures it from the arrival of the question.
//! - The asker relies on a vote for only 4/5 of the lease time. While a host corrects its clock, the clock
//!   may run fast or slow by a twelfth (`maxslewrate` of chrony). At worst, the asker's clock thus runs at
//!   11/13 of the speed of the voter's clock, and 4/5 is less than 11/13.
//! - A voter that has just started has forgotten its votes. So it votes for nobody for one lease time.
//! - A voter refuses a longer lease time than its own. Such a vote could outlast the time for which the
//!   voter waits after a restart.
//! - A voter refuses a list of voters that differs from its own by more than one name. Majorities of such
//!   lists might have no voter in common. With a difference of one name, they always have one.
//! - An asker that gives votes back also ends the claim. So it ignores late and repeated answers about that
//!   claim.
//!
//! **Why some node gets the lease.** If several nodes ask at once, each of them may get some votes. The
//! claim with the highest fence then stays, and the others end. Their nodes make new claims, which have
//! higher fences and wait.
//!
//! **Fence.** Each holder has a higher fence than all holders before. A voter remembers the fences of
//! claims that have ended, and votes for higher ones only. The first fence of a claim is the time of day
//! in microseconds. So fences rise even if all voters forget them, unless the clocks were set back.

mod asker;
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
    /// The time since the start of the host, including the time while the host was sleeping.
    pub uptime: u64,
    /// The time since 1970.
    pub wall: u64,
}

/// A question to a voter, or its answer. Only questions contain the list of voters.
#[derive(Clone, PartialEq, prost::Message)]
struct Message {
    /// The time of the question by the clock of the asker, in microseconds.
    #[prost(uint64, tag = "1")]
    asked_at: u64,
    #[prost(string, repeated, tag = "2")]
    voters: Vec<String>,
    /// The lease time of the asker in microseconds. Zero if the asker gives the claims back.
    #[prost(uint64, tag = "3")]
    time: u64,
    #[prost(message, repeated, tag = "4")]
    claims: Vec<Claim>,
    /// The reason why the voter does not vote, as a text for people to read.
    #[prost(string, tag = "5")]
    objection: String,
    /// The random number of the process that asks. The answer repeats it. Without it, a restarted node
    /// could accept an answer that was meant for its earlier process.
    #[prost(uint64, tag = "6")]
    process: u64,
}

/// A claim to a lease.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Claim {
    /// The name of the lease. It is empty in the answer to a claim, because the fence identifies the claim.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A process never uses a fence twice. So the fence also says which claim an answer is about.
    #[prost(uint64, tag = "2")]
    pub fence: u64,
    /// The time of day at which the holder got the lease, in microseconds since 1970. Zero before that.
    #[prost(uint64, tag = "3")]
    pub held_since: u64,
    /// In an answer, the node that holds the lease.
    #[prost(string, tag = "4")]
    pub node: String,
    /// In an answer, zero if the claim has the vote. Otherwise, a claim needs a fence above this value to
    /// get the vote.
    #[prost(uint64, tag = "5")]
    least: u64,
}

/// The part of a node that decides about leases. It has no socket, clock, thread or lock.
#[derive(Debug, Default)]
pub struct Core {
    /// A random number that tells this process from earlier processes of the same node.
    process: u64,
    voters: BTreeSet<NodeId>,
    /// The lease time in microseconds.
    time: u64,
    /// The highest fence that this node has used or heard of.
    fence: u64,
    /// The claims of this node by their fences. A claim disappears when the node has lost the lease, or if the
    /// claim cannot win. The node must then make a new one.
    pub claims: BTreeMap<u64, Claimed>,
    next_question: u64,
    /// For each voter, the latest reason why it does not vote. The text is empty if the voter votes.
    answers: BTreeMap<NodeId, String>,
    /// The leases that the voters have named since the last [`look`](Self::look).
    pub seen: BTreeSet<Claim>,
    /// The claims of all nodes, by the names of the leases.
    leases: BTreeMap<String, voter::Lease>,
    /// The highest fence of the leases that this voter has forgotten.
    forgotten_fence: u64,
    /// This node votes for nobody before this time.
    silent_until: u64,
    out: VecDeque<(NodeId, Message)>,
}

impl Core {
    /// `time` is the lease time in microseconds. `process` must be a new random number in each process.
    pub fn new(now: Now, voters: BTreeSet<NodeId>, time: u64, process: u64) -> Self {
        Self {
            silent_until: now.uptime + time,
            // This process does not know the fences for which earlier processes of this node have voted.
            // Fences follow the time of day, so those fences are lower than this value.
            forgotten_fence: now.wall + time,
            process,
            voters,
            time,
            ..Self::default()
        }
    }

    /// Takes a message of another node. The caller must read the clocks after the message has arrived.
    /// Ignores bytes that cannot be decoded.
    pub fn handle_message(&mut self, now: Now, from: &NodeId, bytes: &[u8]) {
        match Message::decode(bytes) {
            Ok(question) if !question.voters.is_empty() => {
                self.handle_question(now, from, &question);
            }
            Ok(answer) => self.handle_answer(now, from, answer),
            Err(_) => {}
        }
    }

    /// Returns the next message and its receiver.
    pub fn poll_transmit(&mut self) -> Option<(NodeId, Vec<u8>)> {
        pure::pop(&mut self.out).map(|(to, message)| (to, message.encode_to_vec()))
    }
}

#[cfg(test)]
mod tests;
