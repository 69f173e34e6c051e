//! Requests that any of several nodes can answer.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::app::App;
use crate::{
    error::RequestError,
    names::NodeId,
    observe::{counts::RequestOutcome, rows::MemberStatus},
    schedule::{Health, Replicas},
    sys::waker::{deadline_after, now},
};

/// A refusal arrives a moment before its request ends. Only a peer that was silent for longer may be frozen.
const MIN_SILENCE: Duration = Duration::from_millis(20);

/// When a request goes on to the next candidate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failover {
    /// Only if the previous candidate has certainly not run it.
    IfNotRun,
    /// After every error.
    Always,
}

impl App {
    /// Returns the `candidates` in the order in which they will probably answer soonest. This call never waits. Call it
    /// for each request, and pass the result to [`request_any`](Self::request_any). Async code asks the nodes in this
    /// order with [`try_request`](Self::try_request).
    ///
    /// The order follows the latency of this application's requests to each node, and how many are in flight. Nodes that
    /// have just refused or failed come after the others, then those that are suspect or silent, and the dead come last.
    /// The application measures its requests from the first call on.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{App, errors::RequestError};
    /// fn price(orders: &App) -> Result<Vec<u8>, RequestError> {
    ///     let replicas = orders.by_load(&orders.members());
    ///     let (_, reply) = orders.request_any(&replicas, "price", Duration::from_secs(2))?;
    ///     Ok(reply)
    /// }
    /// ```
    pub fn by_load(&self, candidates: &[NodeId]) -> Vec<NodeId> {
        let replicas = self.inbox().replicas.get_or_init(|| {
            let seed = RandomState::new().hash_one(self.name());
            Arc::new(Mutex::new(Replicas::new(seed)))
        });

        let mut judged = Vec::with_capacity(candidates.len());
        for node in candidates {
            let unanswered_at = replicas.lock().unanswered_at(node);
            judged.push((node.clone(), self.health_of(node, unanswered_at)));
        }
        replicas.lock().order(now(), judged)
    }

    fn health_of(&self, node: &NodeId, unanswered_at: Option<Instant>) -> Health {
        let snapshot = &self.context().snapshot;
        if *node == self.context().node {
            return match snapshot.registry.get(self.name()) {
                Some(inbox) if inbox.takes_requests.load(Relaxed) => Health::Good,
                Some(_) | None => Health::Gone,
            };
        }

        match snapshot.status_of(node) {
            Some(MemberStatus::Alive) => {}
            Some(MemberStatus::Suspect) => return Health::Suspect,
            Some(MemberStatus::Dead | MemberStatus::Left) | None => return Health::Gone,
        }

        // Gossip needs seconds to suspect a node. Until then, no request is spent on finding out whether it is back.
        let is_silent = match snapshot.peer(node) {
            Some(connection) => unanswered_at.is_some_and(|at| {
                connection
                    .info()
                    .idle
                    .is_some_and(|idle| idle > now() - at + MIN_SILENCE)
            }),
            None => !snapshot.is_on_demand(node),
        };
        if is_silent {
            Health::Suspect
        } else {
            Health::Good
        }
    }

    /// Sends a request to one of the `candidates`. Returns the reply and the node that sent it.
    ///
    /// This function asks the candidates in order. It asks the next one only if the previous one has certainly not
    /// executed the request; see [`RequestError::may_have_run`]. So at most one node executes the request. To spread
    /// requests over replicas, order them [`by_load`](Self::by_load).
    ///
    /// The whole call takes at most `timeout`. If a candidate is alive but not connected, this function waits for the
    /// connection, but not for the whole time: with three candidates and a `timeout` of 3 s, the first one has 1 s to
    /// connect.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, ca::CertificateAuthority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = CertificateAuthority::new(&"test".parse()?, hour)?;
    /// # let node = Node::builder(authority.identity(&"n1".parse()?, hour)?).start()?;
    /// let app = node.register("orders")?;
    /// app.on_request(1, |_| Ok(b"done".to_vec()))?;
    /// // Nobody knows the first candidate, so it cannot have executed the request.
    /// let candidates = ["stranger".parse()?, node.id().clone()];
    /// let error = app.request(&candidates[0], "x", Duration::from_secs(5)).unwrap_err();
    /// assert!(!error.may_have_run());
    /// let (who, reply) = app.request_any(&candidates, "x", Duration::from_secs(5))?;
    /// assert_eq!((&who, &reply[..]), (node.id(), &b"done"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`RequestError::NoCandidate`] if the list is empty. Otherwise, the error of the last candidate that was asked.
    pub fn request_any(
        &self,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        self.try_each(candidates, payload.as_ref(), timeout, Failover::IfNotRun)
    }

    /// Does the same as [`request_any`](Self::request_any), but goes on to the next candidate after every error. So
    /// several nodes may execute the request. Use this function if that does no harm, for example for a request that
    /// only reads.
    ///
    /// The candidates share the time: with three candidates and a `timeout` of 3 s, the first one has 1 s to reply.
    ///
    /// # Errors
    ///
    /// The same errors as for [`request_any`](Self::request_any).
    pub fn request_any_idempotent(
        &self,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        self.try_each(candidates, payload.as_ref(), timeout, Failover::Always)
    }

    fn try_each(
        &self,
        candidates: &[NodeId],
        payload: &[u8],
        timeout: Duration,
        failover: Failover,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        let registry = &self.context().snapshot.registry;
        if candidates.is_empty()
            && let Some(flight) = registry.flight(self.inbox(), now())
        {
            flight.end(RequestOutcome::Disconnected, now());
        }

        let started_at = now();
        let deadline = deadline_after(started_at, timeout);
        let mut last_error = RequestError::NoCandidate;
        for (tried, candidate) in candidates.iter().enumerate() {
            let remaining = deadline.saturating_duration_since(now());
            let untried = u32::try_from(candidates.len() - tried).unwrap_or(u32::MAX);
            let share = remaining / untried;
            let reply_timeout = match failover {
                Failover::IfNotRun => remaining,
                Failover::Always => share,
            };

            let outcome = self.call(candidate, reply_timeout, |options| {
                let connect_by = options.started_at + share;
                if failover == Failover::IfNotRun {
                    // The time at earlier candidates counts as waiting, so that an overloaded one can refuse at once.
                    options.started_at = started_at;
                    options.timeout = timeout;
                }
                self.ask(candidate, payload, options, connect_by)
            });
            match outcome {
                Ok(reply) => return Ok((candidate.clone(), reply)),
                Err(error) if failover == Failover::IfNotRun && error.may_have_run() => {
                    return Err(error);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}
