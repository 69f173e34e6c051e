//! The lease core of commit 052320a (protocol version 2), so that the simulation can mix it with
//! the present one.
//!
//! Nodes of both versions must exclude each other, as voters and as askers. Do not improve this
//! code: it stands for programs that are already running.

mod asker;
mod voter;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message as _;

use nodosum::NodeId;

pub use self::asker::Claimed;

/// What the clocks of a host show, in microseconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Now {
    /// The monotonic time since the host booted, including the time while the host was suspended.
    pub(crate) uptime: u64,
    /// The wall-clock time since the Unix epoch.
    pub(crate) wall: u64,
}

/// A request for votes (a *question*) from a node that claims leases (the *asker*), or the answer
/// of a voter. Only questions contain the list of voters.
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
    /// The random number that identifies the asker's process. The voter copies it into the answer.
    /// Without this number, a restarted node could accept an answer that was meant for its earlier
    /// process.
    #[prost(uint64, tag = "6")]
    process: u64,
}

/// A node's request to get or keep one lease. A voter's reply to that request uses the same type.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Claim {
    /// The name of the lease. It is empty in the answer to a claim, because `fence` identifies the
    /// claim.
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The claim's fencing token. A process never uses the same fence for two claims, so the fence
    /// also identifies the claim in a voter's answer.
    #[prost(uint64, tag = "2")]
    pub(crate) fence: u64,
    /// The Unix time at which the holder got the lease, in microseconds. Zero while the claim still
    /// waits for the lease.
    #[prost(uint64, tag = "3")]
    pub(crate) held_since: u64,
    /// In an answer, the node that holds the lease.
    #[prost(string, tag = "4")]
    pub(crate) node: String,
    /// In an answer, 0 means that the voter votes for the claim. Any other value is a refusal. A
    /// new claim needs a fence above this value to get the vote.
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
    /// This node's claims, keyed by fence. A claim is removed when this node loses the lease, or
    /// when the claim can no longer win it. To try again, this node must make a new claim.
    pub(crate) claims: BTreeMap<u64, Claimed>,
    next_question: u64,
    /// For each voter, the reason why it does not vote: its latest objection, or the error from
    /// sending to it. The text is empty if the voter does vote.
    answers: BTreeMap<NodeId, String>,
    /// The leases that have a holder, as the voters have reported them. [`look`](Self::look) clears
    /// this set and asks the voters again.
    pub(crate) seen: BTreeSet<Claim>,
    /// The claims that this node has received as a voter, by lease name.
    leases: BTreeMap<String, voter::Lease>,
    /// The highest fence that this voter has voted for in leases that it has since forgotten. It
    /// forgets a lease when the last claim ends. A claim to an unknown lease needs a higher fence.
    forgotten_fence: u64,
    /// This node votes for nobody before this uptime, because votes from before its restart may
    /// still be valid.
    silent_until: u64,
    out: VecDeque<(NodeId, Message)>,
}

impl Core {
    /// Creates this node's lease state. `time` is how long a vote lasts, in microseconds. `process`
    /// identifies this process, so it must be a new random number after each restart.
    pub(crate) fn new(now: Now, voters: BTreeSet<NodeId>, time: u64, process: u64) -> Self {
        Self {
            silent_until: now.uptime + time,
            // A restarted voter has forgotten which fences it voted for. Fences come from the wall
            // clock, so the voter assumes that every old fence is below `now.wall + time`.
            forgotten_fence: now.wall + time,
            process,
            voters,
            time,
            ..Self::default()
        }
    }

    /// Handles a message from another node, or ignores it if it cannot be decoded. The argument
    /// `now` must be a time that the caller measured after the message arrived.
    pub(crate) fn handle_message(&mut self, now: Now, from: &NodeId, bytes: &[u8]) {
        match Message::decode(bytes) {
            Ok(question) if !question.voters.is_empty() => {
                self.handle_question(now, from, &question);
            }
            Ok(answer) => self.handle_answer(now, from, answer),
            Err(_) => {}
        }
    }

    /// Returns the next message to send, and the node to which it goes.
    pub(crate) fn poll_transmit(&mut self) -> Option<(NodeId, Vec<u8>)> {
        self.out
            .pop_front()
            .map(|(to, message)| (to, message.encode_to_vec()))
    }
}
