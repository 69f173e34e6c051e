//! Requests to whichever node holds a lease.

use std::time::{Duration, Instant};

use super::{LeaseHolder, LeaseWatch};
use crate::{
    apps::app::App,
    error::RequestError,
    names::NodeId,
    sys::clock::{deadline_after, now},
    transport::must_not_wait,
};

/// The pause before the same holder is asked again doubles within these limits. A new holder may be
/// ready a moment after the voters name it, or may need seconds to load its data.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// How long one attempt waits for a connection. The dial goes on, but the caller looks whether the
/// lease has moved.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// # Requests to the holder of a lease
impl App {
    /// Sends a request to the node that holds the watched lease, such as the leader. Returns the
    /// reply and the node that sent it, which can be this node.
    ///
    /// The call waits until there is a holder, and follows a handover, for at most `timeout` in
    /// all. It asks again only after an error that proves that the request has not run; see
    /// [`RequestError::may_have_run`]. **So at most one handler runs the request.**
    ///
    /// The voters' word can be out of date. So the handler must check
    /// [`is_held`](crate::Lease::is_held), and otherwise [`refuse`](crate::Request::refuse):
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Identity, Node, Secret};
    /// # let timeout = Duration::from_secs(20);
    /// # let identity = Identity::from_secret(&Secret::generate(&"demo".parse()?)?, &"n1".parse()?)?;
    /// # let node = Node::builder(identity).voters(["n1"]).lease_time(Duration::from_secs(2)).start()?;
    /// let lease = node.lease("scheduler", timeout)?;
    /// let server = node.register("jobs")?;
    /// server.on_request(1, move |request| {
    ///     if !lease.is_held() {
    ///         return request.refuse();
    ///     }
    ///     Ok(b"scheduled".to_vec())
    /// })?;
    ///
    /// // On any node:
    /// let scheduler = node.watch_lease("scheduler")?;
    /// let jobs = node.client("jobs")?;
    /// let (holder, reply) = jobs.request_holder(&scheduler, "backup", timeout)?;
    /// assert_eq!((&holder, &reply[..]), (node.id(), &b"scheduled"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Keep the watch for all requests, so that none has to ask the voters. Threads can share it,
    /// and this call takes nothing out of its channel. To outlast the crash of a holder, `timeout`
    /// must be longer than the [`lease_time`](crate::Builder::lease_time). If this node is a
    /// candidate too, read its campaign on another thread, or it cannot take over during the call.
    ///
    /// # Errors
    ///
    /// - [`RequestError::NoHolder`] if no holder is known at the timeout, or at once in an inline
    ///   handler.
    /// - The last error of the holder, if it has taken no request until shortly before the timeout.
    /// - Any error after which the request may have run, or that another attempt would not mend. A
    ///   request that is sent to a holder which has just crashed or frozen ends in this way.
    pub fn request_holder(
        &self,
        lease: &LeaseWatch,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        let deadline = deadline_after(now(), timeout);
        let mut holder = self.await_holder(lease, deadline)?;
        let mut pause = MIN_PAUSE;
        loop {
            let remaining = deadline.saturating_duration_since(now());
            let outcome = self.call(&holder.node, remaining, |options| {
                let connect_by = options.deadline.min(options.started_at + CONNECT_TIMEOUT);
                self.ask(&holder.node, payload.as_ref(), options, connect_by)
            });
            let error = match outcome {
                Ok(reply) => return Ok((holder.node, reply)),
                Err(error) if !may_pass(&error) => return Err(error),
                Err(error) => error,
            };

            let has_moved = lease.await_other_holder(&holder, deadline.min(now() + pause));
            if has_moved {
                holder = self.await_holder(lease, deadline)?;
                pause = MIN_PAUSE;
            }
            // An attempt without time for its reply would leave open whether the request has run.
            if now() + pause >= deadline {
                return Err(error);
            }
            pause = MAX_PAUSE.min(2 * pause);
        }
    }

    fn await_holder(
        &self,
        lease: &LeaseWatch,
        deadline: Instant,
    ) -> Result<LeaseHolder, RequestError> {
        let deadline = if must_not_wait() { now() } else { deadline };
        lease
            .await_holder(deadline)
            .inspect_err(|_| self.count_request_to_nobody())
    }
}

/// Returns true if the request has not run, and this holder or the next one may take it later.
fn may_pass(error: &RequestError) -> bool {
    let may_pass = matches!(
        error,
        RequestError::NotConnected(_)
            | RequestError::NoHandler { .. }
            | RequestError::Overloaded(_)
            | RequestError::Busy(_)
            | RequestError::TooManyConnections { .. }
            | RequestError::PeerFull(_)
    );
    debug_assert!(!(may_pass && error.may_have_run()));
    may_pass
}
