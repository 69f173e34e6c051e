//! Keeps the latest events, so that a sync can repair what gossip has missed.
//!
//! Gossip does not reach every member. In a big cluster where each member sends an
//! event `r` times, a member misses it with a probability of about `exp(-r)`. But members also ask
//! each other for missing records from time to time, in a *sync*. Each sync also contains the
//! events of the last two sync intervals, up to 64 KiB. So a member gets the events that it has
//! missed, even after a short network failure. One sync is not always enough, because the other
//! member can have missed the same event. So the next sync goes to a different member.

use std::time::Instant;

use crate::membership::{Swim, VerifiedEvent};

use super::UserEvents;

/// The maximum total size of the recent events that this node keeps, in bytes. Each sync sends
/// these events over the control stream of a connection. With this limit, they fill at most a
/// quarter of that stream's send queue.
const MAX_RECENT_BYTES: usize = 64 * 1_024;

/// An estimate of the memory that each recent event needs besides its payload and signature, in
/// bytes.
const RECENT_OVERHEAD_BYTES: usize = 100;

#[derive(Debug)]
pub(super) struct Recent {
    arrived_at: Instant,
    event: VerifiedEvent,
}

impl Recent {
    fn bytes(&self) -> usize {
        self.event.signed.payload.len() + self.event.signed.signature.len() + RECENT_OVERHEAD_BYTES
    }
}

impl UserEvents {
    pub(super) fn remember(&mut self, now: Instant, event: VerifiedEvent) {
        self.recent.push_back(Recent {
            arrived_at: now,
            event,
        });
        while self.recent.iter().map(Recent::bytes).sum::<usize>() > MAX_RECENT_BYTES {
            self.recent.pop_front();
        }
    }
}

impl Swim {
    /// Returns the recent events, which this node sends again in each sync, each with the time of
    /// its arrival. The oldest event comes first.
    pub fn recent_events(&self, now: Instant) -> impl Iterator<Item = (Instant, &VerifiedEvent)> {
        let keep = self.config.sync_every(self.members.live()) * 2;
        self.user_events
            .recent
            .iter()
            .filter(move |recent| now < recent.arrived_at + keep)
            .map(|recent| (recent.arrived_at, &recent.event))
    }
}
