//! Decides which stream of a connection sends next.
//!
//! The node's own traffic goes first. All other streams belong to *flows*, which get equal shares
//! of the bytes by start-time fair queuing: the flow that has sent the least goes next. A flow that
//! was idle has no credit for that time, but it goes before all busy ones. So a small request
//! passes bulk data, and cannot starve it. The streams of one flow take turns.

use std::{cmp::Reverse, collections::BTreeMap};

/// The most flows that are remembered. That is more than 32 applications can use at a time, so only
/// idle ones are forgotten.
const MAX_FLOWS: usize = 256;

/// The traffic with which a stream shares its part of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// Small traffic on which the node depends.
    Urgent,
    /// One kind of traffic of one application, named by any number.
    Shared(u64),
}

/// A stream that has bytes to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The flow of the stream.
    pub flow: Flow,
    /// The id of the stream.
    pub stream: u64,
}

/// What the flows of one connection have sent.
#[derive(Debug, Default)]
pub struct Shares {
    accounts: BTreeMap<u64, Account>,
    /// The virtual time: the bytes that a flow would have sent if it had always been busy.
    clock: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Account {
    /// The virtual time up to which the flow has had its share.
    served_until: u64,
    last_stream: u64,
}

/// The lowest rank goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Urgent,
    Shared {
        served_until: u64,
        /// True if the stream has had its turn in this round of its flow.
        was_served: bool,
    },
}

impl Shares {
    /// Sorts the claims so that `pop` returns the one that sends next.
    pub fn sort(&self, claims: &mut [Claim]) {
        claims.sort_unstable_by_key(|claim| Reverse((self.rank(claim), claim.stream)));
    }

    /// Notes that a stream has sent these bytes.
    pub fn charge(&mut self, claim: Claim, bytes: usize) {
        let Flow::Shared(flow) = claim.flow else {
            return;
        };

        let account = self.accounts.entry(flow).or_default();
        self.clock = self.clock.max(account.served_until);
        account.served_until = self.clock + bytes as u64;
        account.last_stream = claim.stream;

        if self.accounts.len() > MAX_FLOWS
            && let Some((&idlest, _)) = self.accounts.iter().min_by_key(|(_, it)| it.served_until)
        {
            self.accounts.remove(&idlest);
        }
    }

    fn rank(&self, claim: &Claim) -> Rank {
        let Flow::Shared(flow) = claim.flow else {
            return Rank::Urgent;
        };

        let account = self.accounts.get(&flow).copied().unwrap_or_default();
        Rank::Shared {
            served_until: account.served_until,
            was_served: claim.stream <= account.last_stream,
        }
    }
}
