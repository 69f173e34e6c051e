//! Keeps requests from collapsing at their caller, if the network is the bottleneck.
//!
//! A send queue has the same fault as the queue of a service: it grows until each request leaves
//! just before its deadline. The evidence is a request that has timed out unsent. From then on,
//! requests with a similar timeout are dropped while most of their time is left.
//!
//! That ends when none was dropped for as long as one may wait. So once the queue has been empty,
//! nothing more is dropped, because a request that comes afterwards needs just that long to
//! qualify. Callers that replace each dropped request may never let the queue run empty, so it also
//! ends after a fixed time.

use std::time::{Duration, Instant};

use super::timing::{RECOVERY_TIMEOUTS, Timing};

/// The state of a send queue in which a request has timed out.
#[derive(Debug)]
pub struct Congestion {
    class: u32,
    /// When it ends unless a request is dropped.
    calm_at: Instant,
    began_at: Instant,
    max_length: Duration,
}

impl Congestion {
    /// Begins with the request that has timed out unsent.
    pub fn new(now: Instant, timing: &Timing) -> Self {
        Self {
            class: timing.class(),
            calm_at: now + max_wait(timing),
            began_at: now,
            max_length: timing.timeout.saturating_mul(RECOVERY_TIMEOUTS),
        }
    }

    /// Returns true if requests may wait for their whole timeout again.
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.calm_at || now.saturating_duration_since(self.began_at) >= self.max_length
    }

    /// Decides whether the first unsent request is dropped.
    pub fn drops(&mut self, now: Instant, timing: &Timing) -> bool {
        if timing.class() != self.class || timing.waited(now) <= max_wait(timing) {
            return false;
        }
        self.calm_at = now + max_wait(timing);
        true
    }
}

/// A request that is sent still needs time for QUIC's buffer, the path and the handler.
fn max_wait(timing: &Timing) -> Duration {
    timing.timeout / 4
}
