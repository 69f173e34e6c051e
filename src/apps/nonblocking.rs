//! Requests for callers that must never wait: event loops and async runtimes.

use std::{
    fmt, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;

use super::{app::App, deferred::Caller, withdrawal::Withdrawal, workers::catch_panic};
use crate::{
    error::RequestError,
    names::NodeId,
    sys::fork,
    transport::{Callback, run_inline},
};

/// # Requests from async code
impl App {
    /// Begins a request, and returns a future for its reply. This call never waits, so use it in
    /// async code. The future needs no particular runtime.
    ///
    /// If the peer is alive but not connected, or reads too slowly, the request waits inside the
    /// node until its `timeout`. Up to 4 MiB wait for each peer and application, and 64 MiB in all.
    /// A request counts as its payload plus 1 KiB. A request to this node itself has only the room
    /// of the inbox.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{App, NodeId, errors::RequestError};
    /// async fn price(orders: &App, shop: &NodeId) -> Result<Vec<u8>, RequestError> {
    ///     orders.try_request(shop, "price", Duration::from_secs(2))?.await
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// [`RequestError::Busy`] if there is no room for the request; try again after an earlier one
    /// has ended. Another [`RequestError`] if it cannot be sent at all, for example to a dead
    /// member. After any error of this call, the request has not run. The future returns all later
    /// errors. They include `Busy` if the timeout has ended while the request still waited for
    /// room. [`RequestError::may_have_run`] tells whether a retry is safe.
    pub fn try_request(
        &self,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<ReplyFuture, RequestError> {
        let progress = Arc::new(Mutex::new(Progress::Waiting(Waker::noop().clone())));
        let withdrawal = Withdrawal::default();
        let future = ReplyFuture {
            progress: Arc::clone(&progress),
            withdrawal: withdrawal.clone(),
            withdraws_on_drop: false,
        };

        self.begin_request(
            to,
            payload.as_ref(),
            timeout,
            Some(withdrawal),
            move |outcome| {
                let before = mem::replace(&mut *progress.lock(), Progress::Done(outcome));
                if let Progress::Waiting(waker) = before {
                    waker.wake();
                }
            },
        )?;
        Ok(future)
    }

    /// Does the same as [`try_request`](Self::try_request), but with a callback, for a GUI or a
    /// game loop. After `Ok`, the node calls `callback` once, with the reply or with an error.
    /// `callback` must not block; see [`request_then`](Self::request_then).
    ///
    /// # Errors
    ///
    /// The same errors as for [`try_request`](Self::try_request). The node then does not call
    /// `callback`.
    pub fn try_request_then(
        &self,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
        callback: impl FnOnce(Result<Vec<u8>, RequestError>) + Send + 'static,
    ) -> Result<(), RequestError> {
        self.begin_request(to, payload.as_ref(), timeout, None, callback)
    }

    fn begin_request(
        &self,
        to: &NodeId,
        payload: &[u8],
        timeout: Duration,
        withdrawal: Option<Withdrawal>,
        callback: impl FnOnce(Result<Vec<u8>, RequestError>) + Send + 'static,
    ) -> Result<(), RequestError> {
        let context = self.context();
        let inbox = Arc::clone(self.inbox());
        let then: Callback = Box::new(move |outcome| {
            catch_panic(&inbox, || callback(outcome));
        });

        self.call(to, timeout, |options| {
            if *to != context.node {
                let then = Some(then);
                let caller = Caller::Callback { then, withdrawal };
                return context
                    .deferred
                    .try_request(self.inbox(), to, payload, options, caller);
            }

            let mut outcome = Ok(());
            run_inline(|| {
                outcome = context
                    .loopback
                    .request_then(payload, options, then, withdrawal)
            });
            outcome
        })
    }
}

/// The reply to [`App::try_request`], as a [`Future`]. It completes at the request's timeout at the
/// latest.
///
/// The request proceeds whether or not you poll the future. Dropping it discards the reply, but
/// does not withdraw the request, unless you ask for that with
/// [`withdraw_on_drop`](Self::withdraw_on_drop).
#[must_use = "the reply is discarded unless you await it"]
pub struct ReplyFuture {
    progress: Arc<Mutex<Progress>>,
    withdrawal: Withdrawal,
    withdraws_on_drop: bool,
}

impl ReplyFuture {
    /// Makes the future withdraw its request when it is dropped, for example by `select!` or
    /// because a client has hung up. The peer then skips the request unless a handler has it
    /// already, so the request may or may not have run.
    pub fn withdraw_on_drop(mut self) -> Self {
        self.withdraws_on_drop = true;
        self
    }
}

impl Drop for ReplyFuture {
    fn drop(&mut self) {
        if !self.withdraws_on_drop || fork::is_child() {
            return;
        }

        // Takes the waker out first. The connection would otherwise drop it under its lock.
        let progress = mem::replace(&mut *self.progress.lock(), Progress::Returned);
        if matches!(progress, Progress::Waiting(_)) {
            self.withdrawal.withdraw();
        }
    }
}

enum Progress {
    /// The waker is that of the latest poll.
    Waiting(Waker),
    Done(Result<Vec<u8>, RequestError>),
    Returned,
}

impl Future for ReplyFuture {
    type Output = Result<Vec<u8>, RequestError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if fork::refuses() {
            return Poll::Ready(Err(RequestError::Inherited));
        }
        // Cloning and dropping a waker runs code of the runtime, so both happen outside the lock.
        let waker = context.waker().clone();
        let mut progress = self.progress.lock();
        match mem::replace(&mut *progress, Progress::Returned) {
            Progress::Waiting(earlier) => {
                *progress = Progress::Waiting(waker);
                drop(progress);
                drop(earlier);
                Poll::Pending
            }
            Progress::Done(outcome) => Poll::Ready(outcome),
            Progress::Returned => panic!("a `ReplyFuture` was polled after it had completed"),
        }
    }
}

impl fmt::Debug for ReplyFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyFuture").finish_non_exhaustive()
    }
}
