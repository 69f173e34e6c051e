//! Dispatches received data to applications.
//!
//! Most data goes directly into the inbox of its application. But some applications have an
//! *inline* handler. This is a function that runs on the thread that has received the data.
//!
//! Application code must not run while a thread holds the connection's lock. So each call of
//! application code first waits in a queue, as an [`Effect`]. The thread that has received the data
//! releases the lock, and then makes the calls in the order of the queue.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::{Connection, Guard};
use crate::{
    delivery::{
        inbox::{Inbox, InlineMessages, InlineRequests, Message},
        request::{Answer, Request},
        stream::Stream,
    },
    observe::counts::DropReason,
    schedule::Rejection,
    sys::clock,
    transport::common::{
        awaited::{Callback, Outcome},
        role::ThreadRole,
    },
};

/// The number of queued effects (such as calls of inline handlers) that a thread runs before it
/// sends the replies. A higher number would save system calls, but the peer would wait longer.
const EFFECTS_AT_ONCE: usize = 16;

/// When the queue of [`Effect`]s becomes empty, it keeps memory for at most this many effects.
const MAX_SPARE_EFFECTS: usize = 64;

/// Work that must wait until the connection's lock is released, because most of this work runs
/// application code.
pub(in crate::transport) enum Effect {
    /// The outcome of a request, and the application's function that receives this outcome.
    Reply { then: Callback, outcome: Outcome },
    /// A request for an *inline* handler, which runs on the thread that has received the request.
    Request {
        handler: Arc<InlineRequests>,
        inbox: Arc<Inbox>,
        id: u64,
        request: Request,
    },
    /// A message for an *inline* handler, which runs on the thread that has received the message.
    Message {
        handler: Arc<InlineMessages>,
        inbox: Arc<Inbox>,
        message: Message,
    },
    /// The next messages must [follow](super::inline_order) those of this earlier connection.
    Follow(Weak<Connection>),
    /// A stream that the peer has opened for an application.
    Stream { inbox: Arc<Inbox>, stream: Stream },
    /// The warning that an application is overloaded. Its handler threads cannot log that if they
    /// all hang.
    Warning(Arc<Inbox>),
}

/// The state that one connection needs to deliver received data to applications. `effects` queues
/// work that must wait until the connection is unlocked, such as calls of inline handlers.
#[derive(Default)]
pub(in crate::transport) struct Dispatch {
    pub(in crate::transport) effects: VecDeque<Effect>,
    /// True while a thread does the work in `effects`. The same thread must also do the work that
    /// is added during this time. Otherwise, the work could be done in the wrong order.
    pub(in crate::transport) is_running: bool,
    /// True if a later connection waits until `is_running` is false.
    pub(super) is_awaited: bool,
    /// The inbox that last received data. The next data is probably for the same application, so
    /// this saves a search.
    pub(in crate::transport) recent: Option<Arc<Inbox>>,
    /// When the peer last sent a message, a request or a datagram to an application.
    pub(in crate::transport) asked_at: Option<Instant>,
}

impl Dispatch {
    /// Returns whether `effects` contains work, such as calls of inline handlers, and no thread is
    /// doing that work.
    pub(in crate::transport) fn has_work(&self) -> bool {
        !self.effects.is_empty() && !self.is_running
    }

    /// Returns whether the peer has sent a message, a request or a datagram to an application
    /// within the last `span`.
    pub(in crate::transport) fn is_asked(&self, span: Duration, now: Instant) -> bool {
        self.asked_at.is_some_and(|at| now < at + span)
    }
}

impl Connection {
    /// Runs the queued *effects* in order. An effect is work that must run without the connection's
    /// lock, such as a call of an inline handler. Does nothing if another thread is already running
    /// the effects.
    pub(in crate::transport) fn run_effects<'a>(
        &'a self,
        state: Guard<'a>,
        buffer: &mut [u8],
        now: Instant,
    ) -> Guard<'a> {
        self.run_effects_while(state, buffer, now, || true)
    }

    /// Does the same, but asks `may_run` before each effect, and leaves the rest in the queue.
    pub(in crate::transport) fn run_effects_while<'a>(
        &'a self,
        mut state: Guard<'a>,
        buffer: &mut [u8],
        now: Instant,
        may_run: impl Fn() -> bool,
    ) -> Guard<'a> {
        if !state.dispatch.has_work() {
            return state;
        }

        state.dispatch.is_running = true;
        let is_measured = self.context.registry.is_measured();
        let mut done = 0;
        while may_run()
            && let Some(effect) = state.dispatch.effects.pop_front()
        {
            // Sends now if data is waiting (`has_more`), because the next handler may be slow. Also
            // sends after every `EFFECTS_AT_ONCE` effects, so that the first replies do not wait
            // for the last.
            if state.has_more || (done > 0 && done % EFFECTS_AT_ONCE == 0) {
                self.finish_cycle(&mut state, buffer, now);
            }

            done += 1;
            drop(state);
            let role = ThreadRole::Inline(Some(self.serial));
            state = match role.play(|| effect.run(now, is_measured)) {
                Some((inbox, id, answer)) => self.reply_at_once(&inbox.name, id, answer),
                None => self.state.lock(),
            };
        }

        state.dispatch.is_running = false;
        if std::mem::take(&mut state.dispatch.is_awaited) {
            self.changed.notify_all();
        }
        state.dispatch.effects.shrink_to(MAX_SPARE_EFFECTS);
        if state.session.is_stalled() {
            // The session may have stopped reading the peer's requests because too many were
            // waiting for inline handlers. Those are answered now, so the worker can continue to
            // read.
            self.waker.wake();
        }
        state
    }
}

impl Effect {
    /// Calls the application. For a request, returns the application's inbox, the request's id and
    /// the answer.
    fn run(self, now: Instant, is_measured: bool) -> Option<(Arc<Inbox>, u64, Answer)> {
        match self {
            Self::Reply { then, outcome } => then(outcome),
            Self::Request {
                handler,
                inbox,
                id,
                request,
            } => {
                inbox.stats.requests_received.fetch_add(1, Relaxed);
                let answer = if now >= request.deadline() {
                    inbox.stats.drop_for(DropReason::Expired, 1);
                    Answer::Refused(Rejection::Expired)
                } else if is_measured {
                    let started_at = clock::now();
                    let answer = handler(&request);
                    inbox.stats.note_answered(None, clock::now() - started_at);
                    answer
                } else {
                    handler(&request)
                };
                return Some((inbox, id, answer));
            }
            Self::Message {
                handler,
                inbox,
                message,
            } => handler(&inbox, message),
            Self::Follow(earlier) => {
                if let Some(earlier) = earlier.upgrade() {
                    earlier.finish_effects();
                }
            }
            Self::Warning(inbox) => inbox.requests.refusals.warn_if_due(),
            Self::Stream { inbox, stream } => inbox.deliver_stream(stream),
        }
        None
    }
}
