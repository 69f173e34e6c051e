//! Sends requests to members that are not connected yet, without holding up the caller.
//!
//! In a large cluster, a node connects to most members only when an application needs that. `request_async` and
//! `request_then` do not wait for such a connection, but put the request into a list. One thread sends each request in
//! the list as soon as its connection is there. So a program can ask thousands of members at the same time.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{app::App, home::Home};
use crate::{
    error::{RegisterError, RequestError},
    names::NodeId,
    sys::waker::{deadline_after, now},
    transport::{Then, must_not_wait, run_inline},
};

/// The maximum memory for all requests that wait for a connection. At this limit, a new request is not queued. Instead,
/// its caller blocks until the connection is up.
const MAX_BYTES: usize = 64 << 20;

/// The memory that a waiting request needs beside its payload, rounded up.
const OVERHEAD_BYTES: usize = 1_024;

/// The pause before `serve` retries a request that a connection has not accepted yet. `serve` must
/// not block on one connection, because its thread sends the requests to all other members too.
const RETRY_AFTER: Duration = Duration::from_millis(1);

/// The requests that wait for a connection.
#[derive(Default)]
pub(super) struct Far {
    /// The requests that the thread in [`serve`] has not taken yet.
    new: Vec<Waiting>,
    /// The bytes of memory that all waiting requests use. The thread in [`serve`] runs while this number is not 0.
    bytes: usize,
}

struct Waiting {
    app: App,
    to: NodeId,
    payload: Vec<u8>,
    deadline: Instant,
    ask_at: Instant,
    /// `None` after the request has been sent or has failed.
    then: Option<Then>,
}

/// The pairs of member and application for which a send has failed in the current pass of `serve`'s
/// loop. The pass skips further requests of these pairs, because a failed send copies the payload
/// for nothing.
type Blocked = BTreeSet<(NodeId, Arc<str>)>;

impl App {
    /// Returns true if a request to `to` should wait for a connection. That is the case if `to` is a
    /// far (on-demand) member without a connection, and the list of waiting requests has room. Asks the
    /// reactor to dial such a member, even if the list is full.
    ///
    /// On a thread that must not wait, returns false and does nothing.
    pub(super) fn is_far(&self, to: &NodeId, timeout: Duration) -> bool {
        let home = &self.0.home;
        !must_not_wait() && home.snapshot.ask(to, timeout) && home.far.lock().bytes < MAX_BYTES
    }

    /// Sends a request as soon as there is a connection. Then calls `then` with the reply or an error.
    pub(super) fn request_far(
        &self,
        to: &NodeId,
        payload: &[u8],
        timeout: Duration,
        then: Then,
    ) -> Result<(), RequestError> {
        let request = Waiting {
            app: self.clone(),
            to: to.clone(),
            payload: payload.to_vec(),
            deadline: deadline_after(now(), timeout),
            ask_at: now(),
            then: Some(then),
        };
        let home = self.0.home.clone();
        let mut far = self.0.home.far.lock();
        if far.bytes == 0 {
            let started = self.0.home.workers.start(move || serve(&home));
            started.map_err(|error| match error {
                RegisterError::Stopped => RequestError::Stopped,
                _ => RequestError::Busy(to.clone()),
            })?;
        }
        far.bytes += request.bytes();
        far.new.push(request);
        drop(far);
        self.0.home.snapshot.wake();
        Ok(())
    }
}

/// The main function of the thread that sends each waiting request once its peer is connected.
/// Returns when no request is waiting.
fn serve(home: &Home) {
    let (mut waiting, mut freed) = (Vec::new(), 0);
    loop {
        let seen = home.snapshot.changes();
        let mut far = home.far.lock();
        far.bytes -= freed;
        if far.bytes == 0 {
            return;
        }
        waiting.append(&mut far.new);
        drop(far);
        let mut blocked = Blocked::new();
        run_inline(|| {
            waiting
                .iter_mut()
                .for_each(|it: &mut Waiting| it.advance(&mut blocked))
        });
        let over = waiting.extract_if(.., |request| request.then.is_none());
        freed = over.map(|request| request.bytes()).sum();
        let retry = (!blocked.is_empty()).then(|| now() + RETRY_AFTER);
        if let Some(next) = waiting.iter().map(|it| it.deadline).chain(retry).min() {
            home.snapshot.await_news(seen, next);
        }
    }
}

impl Waiting {
    fn bytes(&self) -> usize {
        self.payload.len() + OVERHEAD_BYTES
    }

    /// Tries to send the request. The request keeps waiting if the connection is missing or busy. It
    /// fails at its deadline, or after an error that a retry cannot fix.
    fn advance(&mut self, blocked: &mut Blocked) {
        let (snapshot, to) = (&self.app.0.home.snapshot, &self.to);
        if snapshot.peer(to).is_none() && snapshot.may_come(to, self.deadline, &mut self.ask_at) {
            return;
        }
        let left = self.deadline.saturating_duration_since(now());
        let key = (to.clone(), Arc::clone(&self.app.0.inbox.name));
        if blocked.contains(&key) && !left.is_zero() {
            return;
        }
        let (error, may_pass) =
            match (self.app).request_then_on(to, &self.payload, left, &mut self.then) {
                Ok(()) => return,
                Err(error @ RequestError::Busy(_)) => (error, true),
                // The connection ended before it accepted the request. So a retry cannot deliver the request twice.
                Err(RequestError::NotConnected(_) | RequestError::Disconnected { .. }) => (
                    RequestError::NotConnected(to.clone()),
                    snapshot.may_connect(to),
                ),
                Err(error) => (error, false),
            };
        if may_pass && !left.is_zero() {
            blocked.insert(key);
        } else if let Some(then) = self.then.take() {
            then(Err(error));
        }
    }
}
