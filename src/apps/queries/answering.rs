//! Runs the handlers of queries, and sends their answers.
//!
//! Each handler has its own thread and its own [queue](super::questions). So a slow handler does
//! not delay other work. The thread sends the answer as a request to the internal application
//! `nodosum.query` on the asking node, and does not wait for it. A node whose
//! handler is missing or overloaded sends a refusal, so that the asking node does not wait for it.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::Sender;
use prost::Message as _;

use super::{
    Queries,
    questions::Questions,
    wire::{AnswerWire, DECLINED, NO_HANDLER, Outcome, RefusalKind, STOPPING},
};
use crate::{
    error::{RegisterError, RequestError},
    grants::Right,
    names::{BootId, NodeId},
    observe::words::Length,
    schedule::{Rejection, RunEnd, Ticket, Timing},
    sys::{
        clock::now,
        fork,
        threads::{catch_handler, log_safely},
    },
};

/// The maximum number of refusals that wait to be sent, which is a whole burst of events. Further
/// queries stay unanswered, and are counted.
const REFUSAL_CAPACITY: usize = 1_024;

/// The reason that the asking node gets from a handler that could not have answered in time.
const OVERLOADED: &str = "overloaded";

const PANICKED: &str = "the handler panicked";

/// The maximum number of query handlers. Each handler needs a thread.
const MAX_HANDLERS: usize = 32;

/// A question that a handler receives; see [`Node::on_query`](crate::Node::on_query).
#[derive(Clone)]
#[non_exhaustive]
pub struct Query {
    /// The node that has sent and signed the question.
    pub from: NodeId,
    /// The name of the query.
    pub name: String,
    /// The payload of the question.
    pub payload: Vec<u8>,
    /// The Lamport time of the question; see [`EventKind::UserEvent`](crate::EventKind::UserEvent).
    pub lamport: u64,
}

impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Query")
            .field("from", &self.from)
            .field("name", &self.name)
            .field("payload", &Length(&self.payload))
            .field("lamport", &self.lamport)
            .finish()
    }
}

/// A question that waits for its handler.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) query: Query,
    pub(crate) boot: BootId,
    pub(crate) number: u64,
    /// The time at which the asking node stops waiting for answers.
    pub(crate) deadline: Instant,
    pub(crate) timeout: Duration,
}

/// Gives the answer to one query, now or later, from any thread; see
/// [`Node::on_query_later`](crate::Node::on_query_later).
///
/// If you drop this value without an answer, the asking node gets a refusal at once.
pub struct QueryResponder {
    queries: Arc<Queries>,
    question: Question,
    /// `None` until the handler has answered or refused.
    end: Option<RunEnd>,
    /// The queue of the handler, and this question's place among the running ones. `None` only in
    /// `drop`.
    place: Option<(Arc<Questions<Question>>, Ticket)>,
}

impl QueryResponder {
    /// Returns the time at which the asking node stops waiting for answers.
    pub fn deadline(&self) -> Instant {
        self.question.deadline
    }

    /// Sends the answer, and does not wait for its delivery. An `Err` is a refusal, and the asking
    /// node gets the first 256 characters of its text. An answer of more than
    /// [`MAX_ANSWER_BYTES`](super::MAX_ANSWER_BYTES) becomes a refusal too.
    pub fn reply(self, outcome: Result<Vec<u8>, String>) {
        self.finish(match outcome {
            Ok(answer) => Outcome::of_answer(answer),
            Err(reason) => Outcome::failure(&reason),
        });
    }

    /// Declines the query as a drop does, but with a reason. Only the program `nodosum` uses this
    /// call.
    #[doc(hidden)]
    pub fn decline(self, reason: &str) {
        self.finish(Outcome::refusal(RefusalKind::Declined, reason));
    }

    fn finish(mut self, outcome: Outcome) {
        if fork::refuses() {
            return;
        }
        self.end = Some(match outcome {
            Outcome::Refusal(..) => RunEnd::Error,
            Outcome::Answer(_) => RunEnd::Reply,
        });
        self.queries.answer(&self.question, outcome);
    }
}

impl Drop for QueryResponder {
    fn drop(&mut self) {
        if fork::is_child() {
            return;
        }
        if let Some((questions, ticket)) = self.place.take() {
            questions.finish(ticket, self.end.unwrap_or(RunEnd::Error));
        }
        if self.end.is_some() {
            return;
        }

        if now() >= self.question.deadline {
            self.queries.counters.unanswered.fetch_add(1, Relaxed);
        } else {
            // A panic must not pass for a handler that declines.
            let refusal = if thread::panicking() {
                Outcome::failure(PANICKED)
            } else {
                Outcome::refusal(RefusalKind::Declined, DECLINED)
            };
            self.queries.answer(&self.question, refusal);
        }
    }
}

impl fmt::Debug for QueryResponder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueryResponder")
            .field(&self.question.query.name)
            .finish()
    }
}

/// Keeps a handler of [`Node::on_query_later`](crate::Node::on_query_later) registered. Dropping
/// this value frees the name. The handler still gets the questions that have already arrived.
#[must_use = "the handler is removed when this value is dropped"]
#[derive(Debug)]
pub struct QueryHandler {
    queries: Weak<Queries>,
    name: String,
}

impl Drop for QueryHandler {
    fn drop(&mut self) {
        if fork::is_child() {
            return;
        }
        if let Some(queries) = self.queries.upgrade()
            && let Some(handlers) = &mut *queries.handlers.lock()
            && let Some(questions) = handlers.by_name.remove(&self.name)
        {
            questions.close();
            queries.advertise(&handlers.by_name);
        }
    }
}

type Handler = dyn Fn(&Query) -> Option<Vec<u8>> + Send + Sync;

/// The ways to the threads that answer questions.
#[derive(Default)]
pub(super) struct Handlers {
    pub(super) by_name: BTreeMap<String, Arc<Questions<Question>>>,
    /// The channel to the thread that sends the refusals of arriving questions, because the reactor
    /// must not wait for a connection. The thread starts at the first refusal.
    refuser: Option<Sender<(Question, Outcome)>>,
}

impl Queries {
    /// Starts a thread that runs `handler` for each query with this name. The thread runs until the
    /// node stops.
    pub(crate) fn on_query(
        self: &Arc<Self>,
        name: &str,
        handler: Arc<Handler>,
    ) -> Result<(), RegisterError> {
        self.add_handler(name, move |responder| {
            let outcome = run_handler(&*handler, &responder.question.query);
            responder.finish(outcome);
        })
    }

    /// Starts a thread that runs `handler` for each query with this name. The thread runs until the
    /// result is dropped or the node stops.
    pub(crate) fn on_query_later(
        self: &Arc<Self>,
        name: &str,
        handler: impl Fn(Query, QueryResponder) + Send + 'static,
    ) -> Result<QueryHandler, RegisterError> {
        self.add_handler(name, move |responder| {
            let query = responder.question.query.clone();
            if let Err(why) = catch_handler(|| handler(query, responder)) {
                log_safely(|| {
                    log::error!(target: "nodosum::node", panic = why.as_str(); "a query handler panicked");
                });
            }
        })?;
        Ok(QueryHandler {
            queries: Arc::downgrade(self),
            name: name.to_owned(),
        })
    }

    fn add_handler(
        self: &Arc<Self>,
        name: &str,
        handle: impl Fn(QueryResponder) + Send + 'static,
    ) -> Result<(), RegisterError> {
        self.context.check_grant(Right::Serve, name)?;
        let stats = Arc::clone(&self.app().inbox().stats);
        let mut handlers = self.handlers.lock();
        let by_name = &mut handlers.as_mut().ok_or(RegisterError::Stopped)?.by_name;
        if by_name.contains_key(name) {
            return Err(RegisterError::Taken(name.to_owned()));
        }
        if by_name.len() >= MAX_HANDLERS {
            return Err(RegisterError::TooMany(MAX_HANDLERS));
        }

        let questions = Arc::new(Questions::new(name, stats));
        let queries = Arc::clone(self);
        let served = Arc::clone(&questions);
        self.context
            .workers
            .start(move || queries.serve(&served, handle))?;
        by_name.insert(name.to_owned(), questions);
        self.advertise(by_name);
        Ok(())
    }

    /// Tells the peers which queries have a handler, so that they know whose answers to miss.
    fn advertise(&self, handlers: &BTreeMap<String, Arc<Questions<Question>>>) {
        let names = handlers.keys().cloned().collect();
        self.context.snapshot.registry.set_query_names(names);
        self.context.advertise_apps();
    }

    /// The main function of a handler's thread.
    fn serve(
        self: &Arc<Self>,
        questions: &Arc<Questions<Question>>,
        handle: impl Fn(QueryResponder),
    ) {
        while !self.context.snapshot.is_stopped()
            && let Some(work) = questions.next()
        {
            for (question, rejection) in work.refused {
                if rejection == Rejection::Expired {
                    self.counters.unanswered.fetch_add(1, Relaxed);
                } else {
                    self.answer(&question, Outcome::failure(OVERLOADED));
                }
            }

            if let Some((question, ticket)) = work.started {
                handle(QueryResponder {
                    queries: Arc::clone(self),
                    question,
                    end: None,
                    place: Some((Arc::clone(questions), ticket)),
                });
            }
        }
    }

    /// Queues an incoming query for its handler, or has it refused. Never waits.
    pub(crate) fn deliver(self: &Arc<Self>, question: Question) {
        if self.context.snapshot.registry.is_stopping() {
            return self.refuse(question, RefusalKind::Stopping, STOPPING);
        }
        let Some(questions) = self.handler_of(&question.query.name) else {
            return self.refuse(question, RefusalKind::NoHandler, NO_HANDLER);
        };

        let timing = Timing {
            deadline: question.deadline,
            timeout: question.timeout,
            round_trip: Duration::ZERO,
        };
        let from = question.query.from.clone();
        let bytes = question.query.payload.len();
        if let Err((question, _)) = questions.push(from, timing, bytes, question) {
            self.refuse(question, RefusalKind::Failure, OVERLOADED);
        }
    }

    pub(super) fn handler_of(&self, name: &str) -> Option<Arc<Questions<Question>>> {
        self.handlers.lock().as_ref()?.by_name.get(name).cloned()
    }

    fn refuse(self: &Arc<Self>, question: Question, kind: RefusalKind, reason: &str) {
        let refusal = Outcome::refusal(kind, reason);
        let is_queued = self
            .refuser()
            .is_ok_and(|refuser| refuser.try_send((question, refusal)).is_ok());
        if !is_queued {
            log_safely(|| {
                log::debug!(target: "nodosum::node", reason; "cannot refuse a query");
            });
            self.counters.unanswered.fetch_add(1, Relaxed);
        }
    }

    /// Returns the channel to the thread that sends refusals. Starts the thread if necessary.
    fn refuser(self: &Arc<Self>) -> Result<Sender<(Question, Outcome)>, RegisterError> {
        let mut handlers = self.handlers.lock();
        let refuser = &mut handlers.as_mut().ok_or(RegisterError::Stopped)?.refuser;
        if let Some(sender) = refuser {
            return Ok(sender.clone());
        }

        let (sender, refused) = crossbeam_channel::bounded::<(Question, Outcome)>(REFUSAL_CAPACITY);
        let queries = Arc::clone(self);
        self.context.workers.start(move || {
            while !queries.context.snapshot.is_stopped()
                && let Ok((question, refusal)) = refused.recv()
            {
                if now() >= question.deadline {
                    queries.counters.unanswered.fetch_add(1, Relaxed);
                } else {
                    queries.answer(&question, refusal);
                }
            }
        })?;
        Ok(refuser.insert(sender).clone())
    }

    /// Returns the number of questions that the handlers have yet to answer.
    pub(crate) fn unanswered(&self) -> usize {
        self.handlers
            .lock()
            .iter()
            .flat_map(|handlers| handlers.by_name.values())
            .map(|questions| questions.unanswered())
            .sum()
    }

    /// Returns the names of the queries whose handlers cannot answer in time.
    pub(crate) fn overloaded(&self) -> Vec<String> {
        let now = now();
        self.handlers
            .lock()
            .iter()
            .flat_map(|handlers| &handlers.by_name)
            .filter(|(_, questions)| questions.is_overloaded(now))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(crate) fn is_overload_logged(&self, now: Instant) -> bool {
        self.handlers
            .lock()
            .iter()
            .flat_map(|handlers| handlers.by_name.values())
            .any(|questions| questions.is_overload_logged(now))
    }

    /// Sends an answer to the asking node, which can also be this node.
    fn answer(self: &Arc<Self>, question: &Question, outcome: Outcome) {
        let answer = AnswerWire::new(question.boot, question.number, outcome).encode_to_vec();
        let timeout = question.deadline.saturating_duration_since(now());
        let to = &question.query.from;

        let queries = Arc::downgrade(self);
        let name = question.query.name.clone();
        let asker = to.clone();
        let count_loss = move |outcome: Result<Vec<u8>, RequestError>| {
            if let Err(error) = outcome
                && let Some(queries) = queries.upgrade()
            {
                queries.counters.answers_lost.fetch_add(1, Relaxed);
                log_safely(|| {
                    log::debug!(target: "nodosum::node", name = name.as_str(), to:% = asker, error:%; "answer to a query not delivered");
                });
            }
        };

        if *to == self.context.node {
            let sent = self
                .app()
                .request_then(to, answer, timeout, count_loss.clone());
            if let Err(error) = sent {
                count_loss(Err(error));
            }
        } else {
            let sent = self
                .app()
                .try_request_then(to, answer, timeout, count_loss.clone());
            if let Err(error) = sent {
                count_loss(Err(error));
            }
        }
    }
}

/// Calls the handler of the application. If the handler panics, this function returns a refusal.
fn run_handler(handler: &Handler, query: &Query) -> Outcome {
    match catch_handler(|| handler(query)) {
        Ok(Some(answer)) => Outcome::of_answer(answer),
        Ok(None) => Outcome::refusal(RefusalKind::Declined, DECLINED),
        Err(why) => {
            log_safely(|| {
                log::error!(target: "nodosum::node", query = query.name.as_str(), panic = why.as_str();
                    "a query handler panicked");
            });
            Outcome::failure(PANICKED)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apps::queries::MAX_ANSWER_BYTES;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    #[test]
    fn a_handler_that_panics_or_says_too_much_refuses() {
        let query = Query {
            from: id("a"),
            name: "q".into(),
            payload: vec![],
            lamport: 1,
        };
        let refusal = |outcome| match outcome {
            Outcome::Refusal(_, reason) => reason,
            Outcome::Answer(_) => panic!("answered"),
        };
        assert_eq!(
            refusal(run_handler(&|_| panic!("on purpose"), &query)),
            "the handler panicked"
        );
        assert_eq!(refusal(run_handler(&|_| None, &query)), "no answer");
        let much = run_handler(&|_| Some(vec![0; MAX_ANSWER_BYTES + 1]), &query);
        assert!(refusal(much).contains("16385 bytes"));
    }
}
