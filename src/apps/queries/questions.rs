//! The questions that wait for one query handler.
//!
//! They wait as requests do, in a [`Queue`]: the asking nodes take turns, and an overloaded handler
//! gets only the questions that it can still answer in time. But a question arrives as an event, so
//! it cannot wait at its sender. One that finds no room is refused.

use std::{sync::Arc, time::Instant};

use parking_lot::{Condvar, Mutex};

use crate::{
    delivery::refusals::{Refusals, Subject},
    names::NodeId,
    observe::counts::SharedAppStats,
    schedule::{Queue, Rejection, RunEnd, Ticket, Timing},
    sys::clock::now,
};

pub(super) struct Questions<T> {
    state: Mutex<QuestionQueue<T>>,
    /// Wakes the thread of the handler.
    changed: Condvar,
    refusals: Refusals,
}

struct QuestionQueue<T> {
    queue: Queue<T>,
    is_closed: bool,
}

/// What the thread of a handler does next.
pub(super) struct Work<T> {
    pub(super) refused: Vec<(T, Rejection)>,
    /// The question to answer. Its ticket goes back to [`Questions::finish`].
    pub(super) started: Option<(T, Ticket)>,
}

impl<T> Questions<T> {
    pub(super) fn new(name: &str, stats: Arc<SharedAppStats>) -> Self {
        let mut queue = Queue::default();
        queue.limits.threads = 1;
        Self {
            state: Mutex::new(QuestionQueue {
                queue,
                is_closed: false,
            }),
            changed: Condvar::new(),
            refusals: Refusals::new(Subject::Query(name.to_owned()), stats),
        }
    }

    /// Queues a question of `bytes` bytes, or returns it with the reason for its refusal. Never
    /// waits.
    pub(super) fn push(
        &self,
        from: NodeId,
        timing: Timing,
        bytes: usize,
        question: T,
    ) -> Result<(), (T, Rejection)> {
        let now = now();
        let mut state = self.state.lock();
        if state.queue.is_stuck(now, &from) {
            self.refusals.note_overload(now);
        }

        let mut rejection = state.queue.judge_arrival(now, &from, &timing);
        if rejection.is_none() && !state.queue.has_room_for(&from) {
            rejection = Some(Rejection::Overloaded);
        }
        let outcome = match rejection {
            Some(rejection) => {
                self.refusals.note_at_arrival(now, rejection);
                Err((question, rejection))
            }
            None => {
                state.queue.push(now, from, timing, bytes, question);
                self.changed.notify_one();
                Ok(())
            }
        };

        drop(state);
        self.refusals.warn_if_due();
        outcome
    }

    /// Waits until there is something to answer or to refuse. Returns `None` once the queue is
    /// closed and has no such work.
    pub(super) fn next(&self) -> Option<Work<T>> {
        let mut state = self.state.lock();
        while !state.queue.has_work() {
            if state.is_closed {
                return None;
            }
            self.changed.wait(&mut state);
        }

        let now = now();
        let mut refused = Vec::new();
        let started = state.queue.start(now, &mut refused);
        drop(state);

        for (_, rejection) in &refused {
            self.refusals.note(now, *rejection);
        }
        self.refusals.warn_if_due();
        Some(Work { refused, started })
    }

    /// Notes that the handler is done with a question.
    pub(super) fn finish(&self, ticket: Ticket, end: RunEnd) {
        self.state.lock().queue.finish(now(), ticket, end);
        self.changed.notify_one();
    }

    /// Lets the thread of the handler end after the questions that wait.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    pub(super) fn unanswered(&self) -> usize {
        let queue = &self.state.lock().queue;
        queue.waiting().requests + queue.running().requests
    }

    pub(super) fn is_overload_logged(&self, now: Instant) -> bool {
        self.refusals.is_overload_logged(now)
    }

    pub(super) fn is_overloaded(&self, now: Instant) -> bool {
        self.refusals.is_overloaded(now) || self.state.lock().queue.has_expired(now)
    }
}
