//! Keeps requests from collapsing at their caller, if the network is the bottleneck.
//!
//! A send queue has the same fault as the queue of a service: it grows until each request leaves just before its
//! deadline. The evidence is a request that has timed out unsent. From then on, requests with a similar timeout are
//! dropped while most of their time is left, until a whole timeout has passed without a drop.

use std::time::Instant;

use super::overload::Timing;

/// The state of a send queue in which a request has timed out.
#[derive(Debug)]
pub struct Congestion {
    class: u32,
    until: Instant,
}

impl Congestion {
    /// Begins with the request that has timed out unsent.
    pub fn new(now: Instant, timing: &Timing) -> Self {
        Self {
            class: timing.class(),
            until: now + timing.timeout,
        }
    }

    /// Returns true if the queue keeps up again.
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.until
    }

    /// Decides whether the first unsent request is dropped. One that is sent still needs time for QUIC's buffer, the
    /// path and the handler, so it gets only a quarter of its timeout here.
    pub fn drops(&mut self, now: Instant, timing: &Timing) -> bool {
        if timing.class() != self.class || timing.waited(now) <= timing.timeout / 4 {
            return false;
        }
        self.until = now + timing.timeout;
        true
    }
}
