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
    observe::{
        counts::RequestOutcome,
        rows::{MemberInfo, MemberStatus},
    },
    schedule::{Candidate, Health, Replicas},
    sys::clock::{deadline_after, now},
};

/// A refusal arrives a moment before its request ends. Only a peer that was silent for longer may
/// be frozen.
const MIN_SILENCE: Duration = Duration::from_millis(20);

/// When a request goes on to the next candidate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failover {
    /// Only if the previous candidate has certainly not run it.
    IfNotRun,
    /// After every error.
    Always,
}

/// # Load balancing and failover
impl App {
    /// Returns the `candidates` in the order in which they will probably answer soonest. This call
    /// never waits. Call it for each request, and pass the result to
    /// [`request_any`](Self::request_any). Async code asks the nodes in this order with
    /// [`try_request`](Self::try_request).
    ///
    /// The order follows the latency of this application's requests to each node, and how many are
    /// in flight. Nodes that have just refused or failed come after the others, then those that are
    /// suspect or silent, and the dead and the stopping come last. The application measures its
    /// requests from the first call on.
    ///
    /// - A node that was not asked lately is taken to need as long as the others, plus its round
    ///   trip. So a new or repaired replica soon gets its share of the requests, but is not
    ///   flooded.
    /// - A node without a connection comes first only if the connected ones are busy or slow.
    /// - Each error of a handler makes its replica look twice as slow, which fades within seconds.
    /// - One quick reply, such as a cache hit, attracts no batch, because a replica with requests
    ///   in flight is judged by about its last eight replies.
    ///
    /// Right after a start, call [`wait_for_members`](Self::wait_for_members) before a function
    /// like this:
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

        // The lock of a connection comes before that of the replicas, so the connections are asked
        // in between.
        let mut unanswered = Vec::with_capacity(candidates.len());
        let known = replicas.lock();
        for node in candidates {
            unanswered.push(known.unanswered_at(node));
        }
        drop(known);

        let members = self.context().snapshot.view();
        let mut judged = Vec::with_capacity(candidates.len());
        for (node, unanswered_at) in candidates.iter().zip(unanswered) {
            let found = members.binary_search_by(|member| member.node.cmp(node));
            let member = found.ok().map(|index| &members[index]);
            judged.push(self.judge(node, member, unanswered_at));
        }
        replicas.lock().order(now(), &judged)
    }

    fn judge<'a>(
        &self,
        node: &'a NodeId,
        member: Option<&MemberInfo>,
        unanswered_at: Option<Instant>,
    ) -> Candidate<'a> {
        if *node == self.context().node {
            return Candidate {
                node,
                health: self.own_health(),
                round_trip: Some(Duration::ZERO),
            };
        }

        Candidate {
            node,
            health: member.map_or(Health::Gone, |it| self.health_of(it, unanswered_at)),
            round_trip: member
                .filter(|it| it.connected)
                .map(|it| it.min_rtt.unwrap_or_default()),
        }
    }

    fn own_health(&self) -> Health {
        let registry = &self.context().snapshot.registry;
        match registry.get(self.name()) {
            Some(_) if registry.is_stopping() => Health::Gone,
            Some(inbox) if inbox.takes_requests.load(Relaxed) => Health::Good,
            Some(_) | None => Health::Gone,
        }
    }

    fn health_of(&self, member: &MemberInfo, unanswered_at: Option<Instant>) -> Health {
        if !member.can_take_work() {
            return Health::Gone;
        }
        if member.status == MemberStatus::Suspect {
            return Health::Suspect;
        }

        // Gossip needs seconds to suspect a node. Until then, no request is spent on finding out
        // whether it is back.
        let is_silent = if member.connected {
            unanswered_at.is_some_and(|at| self.is_silent_since(&member.node, at))
        } else {
            !member.on_demand
        };
        if is_silent {
            Health::Suspect
        } else {
            Health::Good
        }
    }

    fn is_silent_since(&self, node: &NodeId, since: Instant) -> bool {
        let Some(connection) = self.context().snapshot.peer(node) else {
            return true;
        };
        connection
            .info()
            .idle
            .is_some_and(|idle| idle > now() - since + MIN_SILENCE)
    }

    /// Sends a request to one of the `candidates`. Returns the reply and the node that sent it.
    ///
    /// This function asks the candidates in order. It asks the next one only if the previous one
    /// has certainly not executed the request; see [`RequestError::may_have_run`]. So at most one
    /// node executes the request. To spread requests over replicas, order them
    /// [`by_load`](Self::by_load).
    ///
    /// The whole call takes at most `timeout`. If a candidate is alive but not connected, this
    /// function waits for the connection, but not for the whole time: with three candidates and a
    /// `timeout` of 3 s, the first one has 1 s to connect.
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
    /// [`RequestError::NoCandidate`] if the list is empty. Otherwise, the error of the last
    /// candidate that was asked. But [`RequestError::NoHandler`] does not replace
    /// [`RequestError::Overloaded`].
    pub fn request_any(
        &self,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        self.try_each(
            candidates,
            payload.as_ref(),
            timeout,
            Failover::IfNotRun,
            None,
        )
    }

    /// Does the same as [`request_any`](Self::request_any), but withdraws the request when
    /// `is_awaited` returns false. Only the program `nodosum` uses this call.
    #[doc(hidden)]
    pub fn request_any_while(
        &self,
        candidates: &[NodeId],
        payload: &[u8],
        timeout: Duration,
        is_awaited: &dyn Fn() -> bool,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        self.try_each(
            candidates,
            payload,
            timeout,
            Failover::IfNotRun,
            Some(is_awaited),
        )
    }

    /// Does the same as [`request_any`](Self::request_any), but goes on to the next candidate after
    /// every error. So several nodes may execute the request. Use this function if that does no
    /// harm, for example for a request that only reads.
    ///
    /// The candidates share the time: with three candidates and a `timeout` of 3 s, the first one
    /// has 1 s to reply. So pass only the best few, such as the first three of
    /// [`by_load`](Self::by_load). If you pass all members, each new instance leaves a handler less
    /// time, until no request succeeds.
    ///
    /// # Errors
    ///
    /// [`RequestError::NoCandidate`] if the list is empty. Otherwise, the error of the last
    /// candidate that [may have run](RequestError::may_have_run) the request. If none may have, the
    /// same error as `request_any`.
    pub fn request_any_idempotent(
        &self,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        self.try_each(
            candidates,
            payload.as_ref(),
            timeout,
            Failover::Always,
            None,
        )
    }

    fn try_each(
        &self,
        candidates: &[NodeId],
        payload: &[u8],
        timeout: Duration,
        failover: Failover,
        is_awaited: Option<&dyn Fn() -> bool>,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        if candidates.is_empty() {
            self.count_request_to_nobody();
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
                    // The time at earlier candidates counts as waiting, so that an overloaded one
                    // can refuse at once.
                    options.started_at = started_at;
                    options.timeout = timeout;
                }
                match is_awaited {
                    Some(is_awaited) => {
                        self.ask_while(candidate, payload, options, connect_by, is_awaited)
                    }
                    None => self.ask(candidate, payload, options, connect_by),
                }
            });
            match outcome {
                Ok(reply) => return Ok((candidate.clone(), reply)),
                Err(error) if failover == Failover::IfNotRun && error.may_have_run() => {
                    return Err(error);
                }
                Err(error) if is_awaited.is_some_and(|is_awaited| !is_awaited()) => {
                    return Err(error);
                }
                Err(error) if outweighs(&last_error, &error) => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Counts a request that has failed because there was no node to ask.
    pub(super) fn count_request_to_nobody(&self) {
        let registry = &self.context().snapshot.registry;
        if let Some(flight) = registry.flight(self.inbox(), now()) {
            flight.end(RequestOutcome::Disconnected, now());
        }
    }
}

/// Returns whether the caller needs the error of an earlier candidate more than that of a later
/// one.
fn outweighs(earlier: &RequestError, later: &RequestError) -> bool {
    match (earlier, later) {
        // `App::members` lists the callers that have registered too. They would hide that the
        // caller should back off.
        (
            RequestError::Overloaded(_),
            RequestError::NoHandler { .. } | RequestError::NotAllowed { .. },
        ) => true,
        _ => earlier.may_have_run() && !later.may_have_run(),
    }
}
