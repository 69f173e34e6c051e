//! Keeps track of the byte and sync streams that have something to send, so that a cycle need not
//! look at the others.
//!
//! A connection can have thousands of these *bidirectional* streams, most of them idle or stalled.
//! The streams of one flow take turns. One that has just got a few bytes goes before those that
//! send much.

use std::collections::{BTreeSet, VecDeque};

use crate::schedule::{Claim, Flow};

/// With more flows than this, the idle ones are forgotten. Keeping a few saves an allocation for
/// each write.
const MAX_IDLE_FLOWS: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Turns {
    flows: Vec<FlowTurns>,
    /// The streams that wait until the peer allows more bytes, or more streams.
    pub(super) stalled: BTreeSet<u64>,
    /// True if one of them waits for the latter.
    pub(super) needs_more_streams: bool,
}

#[derive(Debug)]
struct FlowTurns {
    flow: Flow,
    small: VecDeque<u64>,
    bulk: VecDeque<u64>,
}

impl FlowTurns {
    fn claim(&self) -> Option<Claim> {
        let stream = *self.small.front().or_else(|| self.bulk.front())?;
        Some(Claim {
            flow: self.flow,
            stream,
        })
    }
}

impl Turns {
    pub(super) fn has_work(&self) -> bool {
        self.claims().next().is_some()
    }

    /// Returns the stream of each flow whose turn it is.
    pub(super) fn claims(&self) -> impl Iterator<Item = Claim> + '_ {
        self.flows.iter().filter_map(FlowTurns::claim)
    }

    pub(super) fn claim_of(&self, flow: Flow) -> Option<Claim> {
        self.flows.iter().find(|it| it.flow == flow)?.claim()
    }

    /// Gives a turn to a stream that has none.
    pub(super) fn push(&mut self, claim: Claim, is_small: bool) {
        let known = self.flows.iter().position(|it| it.flow == claim.flow);
        let at = known.unwrap_or_else(|| self.add_flow(claim.flow));
        if is_small {
            self.flows[at].small.push_back(claim.stream);
        } else {
            self.flows[at].bulk.push_back(claim.stream);
        }
    }

    /// Ends the present turn of a flow.
    pub(super) fn pop(&mut self, flow: Flow) {
        if let Some(turns) = self.flows.iter_mut().find(|it| it.flow == flow)
            && turns.small.pop_front().is_none()
        {
            turns.bulk.pop_front();
        }
    }

    fn add_flow(&mut self, flow: Flow) -> usize {
        if self.flows.len() > MAX_IDLE_FLOWS {
            self.flows.retain(|it| it.claim().is_some());
        }
        self.flows.push(FlowTurns {
            flow,
            small: VecDeque::new(),
            bulk: VecDeque::new(),
        });
        self.flows.len() - 1
    }
}
