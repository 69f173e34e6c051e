//! Holds the calls of peers back until a starting node has the orders that it may have missed.
//!
//! The first peer may be the very node that those orders deny, and would not pass them on. So the
//! node also waits for a second member, if it is dialling one. All waits have a limit, because a
//! peer can stall them.

use std::time::{Duration, Instant};

/// How long after its start an issuer waits for a peer that it dials. A handshake between
/// continents takes less, and a seed that is off holds up no new host for longer.
const FIRST_PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long after its first connection the node waits for a second member. Dials that began
/// together end within this time, unless a packet is lost or a host is down.
const SECOND_MEMBER_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the node waits for the next of the orders that a member has announced. Only a genuine
/// order that is new here begins this time again, so a peer cannot stretch it at will.
const RECEIVING_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether applications may hear from peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartGate {
    Unconnected { since: Instant },
    Closed { since: Instant, until: Instant },
    Open,
}

/// What the node knows about the members from which it can get orders.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sources {
    /// The number of connected members.
    pub(crate) members: usize,
    /// True if one of them has orders that have not all arrived.
    pub(crate) is_receiving: bool,
    /// True if another member may be about to connect.
    pub(crate) expects_more: bool,
}

impl StartGate {
    pub(crate) fn handle_up(&mut self, now: Instant) {
        if let Self::Unconnected { .. } = self {
            *self = Self::Closed {
                since: now,
                until: now,
            };
        }
    }

    /// Notes that a new order has arrived.
    pub(crate) fn handle_order(&mut self, now: Instant) {
        if let Self::Closed { since, .. } = self {
            *since = now;
        }
    }

    pub(crate) fn review(&mut self, now: Instant, sources: Sources) {
        let Self::Closed { since, .. } = *self else {
            return;
        };
        let mut until = since;
        if sources.is_receiving {
            until += RECEIVING_TIMEOUT;
        } else if sources.members < 2 && sources.expects_more {
            until += SECOND_MEMBER_TIMEOUT;
        }

        *self = if now < until {
            Self::Closed { since, until }
        } else {
            Self::Open
        };
    }

    /// Returns true if the node may be about to hear of orders that it has missed.
    pub(crate) fn awaits_orders(self, now: Instant, is_dialling: bool) -> bool {
        match self {
            Self::Unconnected { since } => is_dialling && now < since + FIRST_PEER_TIMEOUT,
            Self::Closed { .. } => true,
            Self::Open => false,
        }
    }

    pub(crate) fn poll_timeout(self) -> Option<Instant> {
        match self {
            Self::Closed { until, .. } => Some(until),
            Self::Unconnected { .. } | Self::Open => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "any instant can be the start")]
    fn a_start_waits_only_for_what_can_still_come_and_not_for_ever() {
        for (members, is_receiving, expects_more, wait) in [
            (1, false, false, Duration::ZERO),
            (2, false, true, Duration::ZERO),
            (1, false, true, SECOND_MEMBER_TIMEOUT),
            (0, false, true, SECOND_MEMBER_TIMEOUT),
            (2, true, false, RECEIVING_TIMEOUT),
        ] {
            let sources = Sources {
                members,
                is_receiving,
                expects_more,
            };
            let now = Instant::now();
            let mut gate = StartGate::Unconnected { since: now };
            gate.handle_up(now);
            gate.review(now, sources);
            assert_eq!(gate.poll_timeout().unwrap_or(now), now + wait);
            gate.review(now + wait, sources);
            assert_eq!(gate, StartGate::Open);
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "any instant can be the start")]
    fn an_issuer_waits_for_its_first_peer_but_not_for_a_seed_that_is_off() {
        let since = Instant::now();
        let gate = StartGate::Unconnected { since };
        assert!(gate.awaits_orders(since, true));
        assert!(!gate.awaits_orders(since, false));
        assert!(!gate.awaits_orders(since + FIRST_PEER_TIMEOUT, true));
    }
}
