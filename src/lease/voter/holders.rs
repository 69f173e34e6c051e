//! What a voter must know about the holders of leases after a restart, although it has forgotten
//! their claims.
//!
//! - Their **lease time**, because the voter must stay silent for that long. Its own lease time is
//!   too short if the restart has shortened it. Only holders count: a node with a mistyped lease
//!   time never gets a lease, and so keeps no voter waiting.
//! - Their **highest fence**, in case no other voter remembers it and the wall clock is set back.
//!
//! The voter hears of holders in their requests, from the other voters, and from the
//! [`Checkpoint`] of its previous process.

use std::time::Duration;

use crate::lease::{Checkpoint, Config, Fence, Uptime};

#[derive(Debug, Default)]
pub(super) struct Holders {
    checkpoint: Checkpoint,
    /// From this time on, no known holder has the lease time of the checkpoint.
    expires_at: Uptime,
    is_changed: bool,
}

impl Holders {
    pub(super) fn restore(now: Uptime, checkpoint: Checkpoint) -> Self {
        Self {
            checkpoint,
            expires_at: now + checkpoint.lease_time,
            is_changed: false,
        }
    }

    /// Returns the longest lease time of a recent holder, or zero if there is none.
    pub(super) fn lease_time(&self) -> Duration {
        self.checkpoint.lease_time
    }

    /// Notes that some node has held a lease with this lease time at the time `at`.
    pub(super) fn note_lease_time(&mut self, at: Uptime, lease_time: Duration) {
        if lease_time < self.checkpoint.lease_time {
            return;
        }
        if lease_time > self.checkpoint.lease_time {
            self.checkpoint.lease_time = lease_time;
            self.is_changed = true;
        }
        self.expires_at = self.expires_at.max(at + lease_time);
    }

    /// The checkpoint stays ahead of the fences. So it covers the next holders before they appear,
    /// and a busy lease changes it only twice in a lease time. That costs nothing after a restart,
    /// because the voter is silent until its clock has caught up.
    pub(super) fn note_fence(&mut self, config: &Config, fence: Fence) {
        if fence + config.lease_time / 2 > self.checkpoint.fence {
            self.checkpoint.fence = fence + config.lease_time;
            self.is_changed = true;
        }
    }

    pub(super) fn expire(&mut self, now: Uptime) {
        if now >= self.expires_at && !self.checkpoint.lease_time.is_zero() {
            self.checkpoint.lease_time = Duration::ZERO;
            self.is_changed = true;
        }
    }

    /// Returns the checkpoint if it has changed since the last call.
    pub(super) fn poll_checkpoint(&mut self) -> Option<Checkpoint> {
        std::mem::take(&mut self.is_changed).then_some(self.checkpoint)
    }
}
