//! Chooses the fence of a claim, and a new one if the voters do not accept it.
//!
//! The first fence is the wall clock, which usually puts the claim at the end of the queue in one
//! round trip. A voter that refuses a fence names a *floor* above which it would accept one.
//!
//! - If the floor is near the fence, another claim was faster. This claim moves above the floor at
//!   once. That also resolves split votes, because the claim with the highest fence stays and gets
//!   the freed votes.
//! - If the floor is far away, some clock is wrong or was wrong. The claim follows such a floor
//!   only if it finds no quorum otherwise. So one wrong clock does not move the fences of the
//!   cluster.

use std::time::Duration;

use crate::lease::{Config, Fence, Now, Uptime, message::Verdict, voter::MAX_AHEAD};

/// How often a claim changes its fence in one tick. At this limit it waits for the next tick, so
/// that it cannot flood voters that accept no fence at all.
const MAX_CHANGES_PER_TICK: u32 = 8;

/// The share of its lead that a bid adds to the floor. That is enough while fences are ahead of the
/// clocks, because they then rise in small steps. The whole lead would let distant nodes drive the
/// fences ever further ahead.
const LEAD_ABOVE_FLOOR: u32 = 64;

/// How a claim came to its present fence.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bid {
    /// The claim takes the first unused fence above this one.
    pub(super) above: Fence,
    /// True if `above` is a floor that is far from this node's clock.
    pub(super) follows_voters: bool,
    made_at: Now,
    /// How far the bid aims ahead, because the floor of a busy lease rises while the request
    /// travels.
    lead: Duration,
    /// False once the voters have found this node's clock to be ahead.
    trusts_clock: bool,
    /// When a far floor was first seen, unless a quorum has accepted the claim since.
    refused_at: Option<Uptime>,
    changes_in_this_tick: u32,
}

impl Bid {
    pub(super) fn first(now: Now) -> Self {
        Self {
            above: Fence::at(now.wall),
            follows_voters: false,
            made_at: now,
            lead: Duration::ZERO,
            trusts_clock: true,
            refused_at: None,
            changes_in_this_tick: 0,
        }
    }

    pub(super) fn begin_tick(&mut self) {
        self.changes_in_this_tick = 0;
    }

    /// Returns the bid that shall replace this one, given the recent verdicts about its fence.
    pub(super) fn next(
        &mut self,
        now: Now,
        config: &Config,
        fence: Fence,
        verdicts: &[Verdict],
    ) -> Option<Self> {
        if self.changes_in_this_tick == MAX_CHANGES_PER_TICK {
            return None;
        }
        let was_set_back = now.wall + config.lease_time < self.made_at.wall;
        if was_set_back && !self.follows_voters {
            return Some(Self::first(now));
        }

        let near = fence + now.uptime.since(self.made_at.uptime) + config.clock_tolerance();
        let mut accepting = 0;
        let mut is_too_high = false;
        let mut floors = Vec::new();
        for verdict in verdicts {
            match *verdict {
                Verdict::Granted | Verdict::Queued | Verdict::Recalled => accepting += 1,
                Verdict::TooLow { floor } if floor <= near => {
                    return Some(self.raise(now, config, floor));
                }
                Verdict::TooLow { floor } => floors.push(floor),
                Verdict::TooHigh { floor } => {
                    is_too_high = true;
                    floors.push(floor);
                }
                Verdict::Full => {}
            }
        }
        floors.retain(|floor| *floor < Fence::at(now.wall) + MAX_AHEAD);
        if accepting >= config.quorum() {
            self.refused_at = None;
            return None;
        }
        if floors.is_empty() {
            return None;
        }

        // For a short time, the voters that have not answered count as accepting.
        let refused_at = *self.refused_at.get_or_insert(now.uptime);
        if now.uptime.since(refused_at) < config.straggler_timeout() {
            accepting += config.voters.len() - verdicts.len();
        }
        let floor = floor_for_quorum(config, accepting, floors)?;

        self.follows_voters = true;
        if is_too_high {
            self.trusts_clock = false;
        }
        Some(self.raise(now, config, floor))
    }

    fn raise(&self, now: Now, config: &Config, floor: Fence) -> Self {
        // A bid that is refused at once has lived for one round trip. An older one tells nothing
        // about the distance.
        let lived = now.uptime.since(self.made_at.uptime);
        let lead = if lived < config.max_lead() {
            (2 * lived.max(self.lead)).min(config.max_lead())
        } else {
            Duration::ZERO
        };

        let mut above = floor + lead / LEAD_ABOVE_FLOOR;
        if self.trusts_clock {
            above = above.max(Fence::at(now.wall) + lead);
        }
        Self {
            above,
            made_at: now,
            lead,
            changes_in_this_tick: self.changes_in_this_tick + 1,
            ..*self
        }
    }
}

/// Returns the lowest of the `floors` that wins enough further voters for a quorum, or a slightly
/// higher one that wins more. Returns `None` if no further voter is needed, or if all of them are
/// not enough.
fn floor_for_quorum(config: &Config, accepting: usize, mut floors: Vec<Fence>) -> Option<Fence> {
    if accepting >= config.quorum() {
        return None;
    }
    let missing = config.quorum() - accepting;

    floors.sort_unstable();
    let limit = *floors.get(missing - 1)? + config.clock_tolerance();
    floors.into_iter().rfind(|floor| *floor <= limit)
}
