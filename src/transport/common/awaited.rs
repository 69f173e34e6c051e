//! A request of this node that waits for its reply, and who gets the outcome.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{delivery::tracking::Tracking, error::RequestError, sys::slot::Slot};

/// The result of a request: the reply or an error.
pub(in crate::transport) type Outcome = Result<Vec<u8>, RequestError>;

/// A function that the connection calls with the outcome of a request.
pub(crate) type Callback = Box<dyn FnOnce(Outcome) + Send>;

/// The place to which the connection delivers the outcome of a request.
pub(in crate::transport) enum Waiter {
    Slot(Arc<Slot<Outcome>>),
    Callback(Callback),
}

/// A request that waits for its reply.
pub(in crate::transport) struct Awaited {
    pub(in crate::transport) id: u64,
    pub(in crate::transport) waiter: Waiter,
    pub(in crate::transport) deadline: Instant,
    pub(in crate::transport) timeout: Duration,
    pub(in crate::transport) tracking: Tracking,
}

impl Awaited {
    /// Returns the time at which the connection must fail the request with a timeout. Returns
    /// `None` if a thread waits for the reply, because that thread checks the deadline itself.
    pub(in crate::transport) fn expires_at(&self) -> Option<Instant> {
        match self.waiter {
            Waiter::Slot(_) => None,
            Waiter::Callback(_) => Some(self.deadline),
        }
    }

    /// Adds the outcome to the statistics, and returns the waiter.
    pub(in crate::transport) fn over(self, outcome: &Outcome, now: Instant) -> Waiter {
        self.tracking.end(outcome.as_ref().err(), now);
        self.waiter
    }
}
