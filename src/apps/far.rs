//! Sends requests to members that are not connected yet, without holding up the caller.
//!
//! In a large cluster, a node connects to most members only when an application needs that. Then a request
//! that nobody waits for waits on a thread of its own until the connection is there. So a program can ask a
//! thousand members at the same time.

use std::time::Duration;

use super::app::App;
use crate::{
    error::{RegisterError, RequestError},
    names::NodeId,
    sys::waker::{deadline_after, now},
    transport::{Then, must_not_wait},
};

/// The maximum number of threads, together with those of the handlers. With more, the caller waits itself.
const MAX_THREADS: usize = 256;

impl App {
    /// Returns true if a request to `to` would first have to wait for a connection on demand.
    pub(super) fn is_far(&self, to: &NodeId, timeout: Duration) -> bool {
        let deadline = deadline_after(now(), timeout);
        let home = &self.0.home;
        home.snapshot.ask(to, deadline) && !must_not_wait() && home.workers.count() < MAX_THREADS
    }

    /// Sends a request as soon as there is a connection. Then calls `then` with the reply or an error.
    pub(super) fn request_far(
        &self,
        to: &NodeId,
        payload: &[u8],
        timeout: Duration,
        then: Then,
    ) -> Result<(), RequestError> {
        let deadline = deadline_after(now(), timeout);
        let (app, node, payload) = (self.clone(), to.clone(), payload.to_vec());
        let body = move || {
            let left = deadline.saturating_duration_since(now());
            let mut then = Some(then);
            let sent = app.request_then_on(&node, &payload, left, &mut then);
            if let (Err(error), Some(then)) = (sent, then) {
                then(Err(error));
            }
        };
        match self.0.home.workers.start(body) {
            Ok(()) => Ok(()),
            Err(RegisterError::Stopped) => Err(RequestError::Stopped),
            Err(_) => Err(RequestError::Busy(to.clone())),
        }
    }
}
