//! Queries: a node asks other nodes a question and collects their answers.
//!
//! **Asking.** The question spreads like an event, so it also reaches members without a connection
//! to the asking node. The node expects an answer from each member that is alive at the start and
//! matches the caller's filter. The iterator [`Answers`] ends when all these members have answered
//! or refused, or at the timeout.
//!
//! **Answering.** Each handler has its own thread and its own [queue](super::questions). So a slow
//! handler does not delay other work. The thread sends the answer as a request to the internal
//! application [`internal::QUERIES`] on the asking node, and does not wait for it. A node whose
//! handler is missing or overloaded sends a refusal, so that the asking node does not wait for it.
//!
//! **Limits.** The constants below limit the number of queries and the size of answers.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    ops::ControlFlow,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::{RecvTimeoutError, Sender};
use parking_lot::{Condvar, Mutex};
use prost::Message as _;

use crate::{
    apps::{app::App, context::AppContext, internal, questions::Questions},
    delivery::request::Request,
    error::{RegisterError, RequestError},
    names::{BootId, NodeId},
    observe::words::Length,
    schedule::{Rejection, RunEnd, Ticket, Timing},
    sys::{
        fork,
        threads::{catch_handler, log_safely},
        waker::{deadline_after, now},
    },
};

/// The maximum size in bytes of an answer to a query. If your data is larger, answer only with the
/// place where the asking node can fetch it.
pub const MAX_ANSWER_BYTES: usize = 16 * 1_024;

/// The maximum size in bytes of an encoded answer without its payload.
const MAX_ENVELOPE_BYTES: usize = 512;

/// The maximum number of queries that a node has open at the same time. The limit bounds memory,
/// because each query stores the list of members that should answer.
pub(crate) const MAX_QUERIES: usize = 64;

/// The maximum size in bytes of all unread answers to one query. At this limit, the node refuses
/// new answers.
const MAX_WAITING_BYTES: usize = 16 << 20;

/// The estimated size in bytes of an unread answer without its payload.
const ANSWER_OVERHEAD_BYTES: usize = 128;

/// The maximum number of refusals that wait to be sent, which is a whole burst of events. Further
/// queries stay unanswered, and are counted.
const REFUSAL_CAPACITY: usize = 1_024;

/// The reason that the asking node gets from a handler that could not have answered in time.
const OVERLOADED: &str = "overloaded";

/// How a member that takes no new work says so on the wire, and in a [`QueryReport`].
const STOPPING: &str = "stopping";

/// The maximum number of query handlers. Each handler needs a thread.
const MAX_HANDLERS: usize = 32;

/// The maximum length in characters of the reason for a refusal. The node cuts off the rest.
const MAX_REASON: usize = 256;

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
    /// node gets the first 256 characters of its text. An answer of more than [`MAX_ANSWER_BYTES`]
    /// becomes a refusal too.
    pub fn reply(self, outcome: Result<Vec<u8>, String>) {
        self.finish(match outcome {
            Ok(answer) => Outcome::of_answer(answer),
            Err(reason) => Outcome::Refusal(reason.chars().take(MAX_REASON).collect()),
        });
    }

    fn finish(mut self, outcome: Outcome) {
        if fork::refuses() {
            return;
        }
        self.end = Some(match outcome {
            Outcome::Refusal(_) => RunEnd::Error,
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
            let refusal = Outcome::Refusal("no answer".to_owned());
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
        }
    }
}

/// The nodes that have answered a query, and the nodes that have not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueryReport {
    /// The nodes that have answered. Some of their answers may still wait in [`Answers`].
    pub answered: Vec<NodeId>,
    /// The nodes that have refused to answer, each with the reason. That is `no handler`,
    /// `overloaded`, `stopping`, or a text about the handler. A node is also listed here if its
    /// answer found 16 MiB of unread ones.
    pub refused: Vec<(NodeId, String)>,
    /// The nodes that have neither answered nor refused yet. Nodes that were not alive at the start
    /// of the query are not in this list.
    pub missing: Vec<NodeId>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AnswerWire {
    #[prost(bytes = "vec", tag = "1")]
    boot: Vec<u8>,
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(oneof = "Outcome", tags = "3, 4")]
    outcome: Option<Outcome>,
}

/// The answer of a node, or the reason why the node refuses to answer.
#[derive(Clone, PartialEq, prost::Oneof)]
enum Outcome {
    #[prost(bytes = "vec", tag = "3")]
    Answer(Vec<u8>),
    #[prost(string, tag = "4")]
    Refusal(String),
}

impl Outcome {
    fn of_answer(answer: Vec<u8>) -> Self {
        let bytes = answer.len();
        if bytes > MAX_ANSWER_BYTES {
            let why = format!("the answer has {bytes} bytes, more than {MAX_ANSWER_BYTES}");
            return Self::Refusal(why);
        }
        Self::Answer(answer)
    }
}

/// The state of a query that this node has started, and the condition variable that wakes the
/// thread waiting for its answers.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    state: Mutex<SlotState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct SlotState {
    waiting: BTreeSet<NodeId>,
    /// The members that have left without an answer.
    gone: BTreeSet<NodeId>,
    /// The suspect members that have not answered. Nobody waits for them, unless they move to
    /// `waiting`.
    suspects: BTreeSet<NodeId>,
    /// The members that take no new work. Their refusal is certain, so nobody waits for it.
    stopping: BTreeSet<NodeId>,
    answered: BTreeSet<NodeId>,
    refused: BTreeMap<NodeId, String>,
    ready: VecDeque<(NodeId, Vec<u8>)>,
    bytes: usize,
    /// True if the node has stopped.
    closed: bool,
}

impl Slot {
    /// Sets the nodes that should answer the query. Call this before sending the query.
    pub(crate) fn expect(&self, nodes: BTreeSet<NodeId>) {
        self.state.lock().waiting = nodes;
    }

    pub(crate) fn note_stopping(&self, node: NodeId) {
        self.state.lock().stopping.insert(node);
    }

    pub(crate) fn note_suspect(&self, node: NodeId) {
        self.state.lock().suspects.insert(node);
    }

    fn give_up_on(&self, node: &NodeId) {
        let mut state = self.state.lock();
        state.suspects.remove(node);
        if state.waiting.remove(node) {
            state.gone.insert(node.clone());
            self.changed.notify_all();
        }
    }

    /// Stores the answer or the refusal of a node. Each node can answer only once. A node that was
    /// not passed to [`expect`](Self::expect) may answer too, because it may have just joined.
    fn take(&self, from: &NodeId, outcome: Outcome) -> Result<(), &'static str> {
        let mut state = self.state.lock();
        if state.answered.contains(from) || state.refused.contains_key(from) {
            return Err("already answered");
        }

        state.stopping.remove(from);
        let mut result = Ok(());
        match outcome {
            Outcome::Answer(answer)
                if state.bytes + answer.len() + ANSWER_OVERHEAD_BYTES > MAX_WAITING_BYTES =>
            {
                let why = "too many answers are unread";
                state.refused.insert(from.clone(), why.to_owned());
                result = Err(why);
            }
            Outcome::Answer(answer) => {
                state.bytes += answer.len() + ANSWER_OVERHEAD_BYTES;
                state.answered.insert(from.clone());
                state.ready.push_back((from.clone(), answer));
            }
            Outcome::Refusal(reason) => {
                if reason == STOPPING {
                    state.stopping.insert(from.clone());
                }
                let reason = reason.chars().take(MAX_REASON).collect();
                state.refused.insert(from.clone(), reason);
            }
        }

        state.waiting.remove(from);
        state.gone.remove(from);
        state.suspects.remove(from);
        drop(state);
        self.changed.notify_all();
        result
    }

    fn close(&self) {
        self.state.lock().closed = true;
        self.changed.notify_all();
    }
}

/// An iterator over the answers to a query. To end the query before its timeout, drop this value.
///
/// The iterator ends when all asked nodes have answered, refused or left. It also ends at the
/// timeout, and when this node stops. After the end, call [`report`](Self::report) to see which
/// nodes have answered.
#[must_use = "the query ends when its `Answers` are dropped"]
pub struct Answers {
    pub(crate) slot: Arc<Slot>,
    pub(crate) deadline: Instant,
}

impl fmt::Debug for Answers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answers")
            .field("deadline", &self.deadline)
            .finish_non_exhaustive()
    }
}

impl Answers {
    /// Waits for the next answer, but not longer than `timeout`. Use this function if your thread
    /// must also do other work.
    ///
    /// # Errors
    ///
    /// `Timeout` if no answer has arrived in this time, and `Disconnected` if no more answers will
    /// arrive.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<(NodeId, Vec<u8>), RecvTimeoutError> {
        if fork::refuses() {
            return Err(RecvTimeoutError::Disconnected);
        }
        let until = deadline_after(now(), timeout).min(self.deadline);
        let mut state = self.slot.state.lock();
        loop {
            if let Some((node, answer)) = state.ready.pop_front() {
                state.bytes -= answer.len() + ANSWER_OVERHEAD_BYTES;
                return Ok((node, answer));
            }
            if state.waiting.is_empty() || state.closed {
                return Err(RecvTimeoutError::Disconnected);
            }

            let waited = self.slot.changed.wait_until(&mut state, until);
            if waited.timed_out() && state.ready.is_empty() {
                if until < self.deadline {
                    return Err(RecvTimeoutError::Timeout);
                }
                return Err(RecvTimeoutError::Disconnected);
            }
        }
    }

    /// The earlier form of [`recv_timeout`](Self::recv_timeout).
    #[doc(hidden)]
    pub fn next_within(&mut self, timeout: Duration) -> ControlFlow<(), Option<(NodeId, Vec<u8>)>> {
        match self.recv_timeout(timeout) {
            Ok(answer) => ControlFlow::Continue(Some(answer)),
            Err(RecvTimeoutError::Timeout) => ControlFlow::Continue(None),
            Err(RecvTimeoutError::Disconnected) => ControlFlow::Break(()),
        }
    }

    /// Also waits for the members that were suspect when the query began. Only the program
    /// `nodosum` uses this call.
    #[doc(hidden)]
    pub fn await_suspects(&self) {
        let state = &mut *self.slot.state.lock();
        state.waiting.append(&mut state.suspects);
    }

    /// Returns the nodes that have refused because they are stopping. Only the program `nodosum`
    /// uses this call.
    #[doc(hidden)]
    pub fn stopping(&self) -> Vec<NodeId> {
        self.slot.state.lock().stopping.iter().cloned().collect()
    }

    /// Returns the nodes that have answered so far, and the nodes that have not.
    pub fn report(&self) -> QueryReport {
        if fork::refuses() {
            return QueryReport::default();
        }
        let state = self.slot.state.lock();
        let mut refused = state.refused.clone();
        for node in &state.stopping {
            refused.insert(node.clone(), STOPPING.to_owned());
        }

        QueryReport {
            answered: state.answered.iter().cloned().collect(),
            refused: refused.into_iter().collect(),
            missing: state.waiting.union(&state.gone).cloned().collect(),
        }
    }
}

impl Iterator for Answers {
    type Item = (NodeId, Vec<u8>);

    fn next(&mut self) -> Option<Self::Item> {
        self.recv_timeout(Duration::MAX).ok()
    }
}

/// Counts lost questions and answers.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// The number of incoming queries that this node has neither answered nor refused. Usually, the
    /// query had timed out.
    pub(crate) unanswered: AtomicU64,
    /// The number of answers whose delivery to the asking node has failed or timed out.
    pub(crate) answers_lost: AtomicU64,
}

type Handler = dyn Fn(&Query) -> Option<Vec<u8>> + Send + Sync;

/// The queries that this node has started, and the handlers that answer queries from all nodes.
pub(crate) struct Queries {
    context: Arc<AppContext>,
    boot: BootId,
    /// The open queries. A query ends when its [`Answers`] are dropped.
    asked: Mutex<BTreeMap<u64, Weak<Slot>>>,
    /// `None` after the node has stopped.
    handlers: Mutex<Option<Handlers>>,
    /// The internal application that sends and receives answers. The node creates it for the first
    /// query or the first answer.
    app: OnceLock<App>,
    pub(crate) counters: Counters,
}

/// The ways to the threads that answer questions.
#[derive(Default)]
struct Handlers {
    by_name: BTreeMap<String, Arc<Questions<Question>>>,
    /// The channel to the thread that sends the refusals of arriving questions, because the reactor
    /// must not wait for a connection. The thread starts at the first refusal.
    refuser: Option<Sender<(Question, &'static str)>>,
}

impl Queries {
    pub(crate) fn new(context: Arc<AppContext>, boot: BootId) -> Self {
        Self {
            context,
            boot,
            asked: Mutex::default(),
            handlers: Mutex::new(Some(Handlers::default())),
            app: OnceLock::new(),
            counters: Counters::default(),
        }
    }

    /// Returns the internal application for answers, and creates it if necessary. The application
    /// must exist before the node sends a question, because it receives the answers.
    pub(crate) fn app(self: &Arc<Self>) -> &App {
        self.app.get_or_init(|| {
            let app = App::register_internal(&self.context, internal::QUERIES);
            let queries = Arc::downgrade(self);
            app.set_inline_requests(move |request| {
                let queries = queries.upgrade().ok_or("node is shut down")?;
                queries.take_answer(request)
            });
            app
        })
    }

    /// Stores a query before the node sends the question.
    pub(crate) fn insert(&self, number: u64, slot: &Arc<Slot>) {
        self.asked.lock().insert(number, Arc::downgrade(slot));
    }

    /// Lets no open query wait for `node` any longer.
    pub(crate) fn give_up_on(&self, node: &NodeId) {
        for slot in self.asked.lock().values().filter_map(Weak::upgrade) {
            slot.give_up_on(node);
        }
    }

    /// Returns the members whose answers the open queries of this node lack.
    pub(crate) fn awaited_members(&self) -> BTreeSet<NodeId> {
        let mut members = BTreeSet::new();
        for slot in self.asked.lock().values().filter_map(Weak::upgrade) {
            members.extend(slot.state.lock().waiting.iter().cloned());
        }
        members
    }

    /// Returns true if this node can start another query.
    pub(crate) fn has_room(&self) -> bool {
        let mut asked = self.asked.lock();
        asked.retain(|_, slot| slot.strong_count() > 0);
        asked.len() < MAX_QUERIES
    }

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
                    log::error!(target: "node", panic = why.as_str(); "a query handler panicked");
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
        Ok(())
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
                    self.answer(&question, Outcome::Refusal(OVERLOADED.to_owned()));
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
            return self.refuse(question, STOPPING);
        }
        let Some(questions) = self.handler_of(&question.query.name) else {
            return self.refuse(question, "no handler");
        };

        let timing = Timing {
            deadline: question.deadline,
            timeout: question.timeout,
            round_trip: Duration::ZERO,
        };
        let from = question.query.from.clone();
        let bytes = question.query.payload.len();
        if let Err((question, _)) = questions.push(from, timing, bytes, question) {
            self.refuse(question, OVERLOADED);
        }
    }

    fn handler_of(&self, name: &str) -> Option<Arc<Questions<Question>>> {
        self.handlers.lock().as_ref()?.by_name.get(name).cloned()
    }

    fn refuse(self: &Arc<Self>, question: Question, reason: &'static str) {
        let is_queued = self
            .refuser()
            .is_ok_and(|refuser| refuser.try_send((question, reason)).is_ok());
        if !is_queued {
            log_safely(|| {
                log::debug!(target: "node", reason; "cannot refuse a query");
            });
            self.counters.unanswered.fetch_add(1, Relaxed);
        }
    }

    /// Returns the channel to the thread that sends refusals. Starts the thread if necessary.
    fn refuser(self: &Arc<Self>) -> Result<Sender<(Question, &'static str)>, RegisterError> {
        let mut handlers = self.handlers.lock();
        let refuser = &mut handlers.as_mut().ok_or(RegisterError::Stopped)?.refuser;
        if let Some(sender) = refuser {
            return Ok(sender.clone());
        }

        let (sender, refused) = crossbeam_channel::bounded::<(Question, &str)>(REFUSAL_CAPACITY);
        let queries = Arc::clone(self);
        self.context.workers.start(move || {
            while !queries.context.snapshot.is_stopped()
                && let Ok((question, reason)) = refused.recv()
            {
                if now() >= question.deadline {
                    queries.counters.unanswered.fetch_add(1, Relaxed);
                } else {
                    queries.answer(&question, Outcome::Refusal(reason.to_owned()));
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
        let answer = AnswerWire {
            boot: question.boot.0.to_vec(),
            number: question.number,
            outcome: Some(outcome),
        };
        let answer = answer.encode_to_vec();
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
                    log::debug!(target: "node", name = name.as_str(), to:% = asker, error:%; "answer to a query not delivered");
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

    /// Stores a peer's answer to a query of this node. The result is the reply to that peer.
    fn take_answer(&self, request: &Request) -> Result<Vec<u8>, String> {
        if request.payload.len() > MAX_ANSWER_BYTES + MAX_ENVELOPE_BYTES {
            return Err("answer too large".to_owned());
        }
        let answer = AnswerWire::decode(&*request.payload).map_err(|_| "malformed answer")?;
        if BootId::from_slice(&answer.boot) != Some(self.boot) {
            return Err("the query came from an earlier process".to_owned());
        }
        let outcome = answer.outcome.ok_or("malformed answer")?;

        let slot = self
            .asked
            .lock()
            .get(&answer.number)
            .and_then(Weak::upgrade)
            .ok_or("the query has ended")?;
        slot.take(&request.from, outcome)?;
        Ok(Vec::new())
    }

    /// Ends all queries, because the node has stopped.
    pub(crate) fn close(&self) {
        let handlers = self.handlers.lock().take();
        for questions in handlers.unwrap_or_default().by_name.values() {
            questions.close();
        }

        let asked = std::mem::take(&mut *self.asked.lock());
        for slot in asked.values().filter_map(Weak::upgrade) {
            slot.close();
        }
    }
}

/// Calls the handler of the application. If the handler panics, this function returns a refusal.
fn run_handler(handler: &Handler, query: &Query) -> Outcome {
    match catch_handler(|| handler(query)) {
        Ok(Some(answer)) => Outcome::of_answer(answer),
        Ok(None) => Outcome::Refusal("no answer".to_owned()),
        Err(why) => {
            log_safely(|| {
                log::error!(target: "node", query = query.name.as_str(), panic = why.as_str();
                    "a query handler panicked");
            });
            Outcome::Refusal("the handler panicked".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn queries() -> Arc<Queries> {
        Arc::new(Queries::new(AppContext::new(id("me")), BootId([1; 16])))
    }

    fn ask(queries: &Arc<Queries>, number: u64, expected: &[&str], timeout: Duration) -> Answers {
        let slot = Arc::new(Slot::default());
        slot.expect(expected.iter().map(|name| id(name)).collect());
        queries.insert(number, &slot);
        let deadline = now() + timeout;
        Answers { slot, deadline }
    }

    fn request(from: &str, boot: u8, number: u64, outcome: impl Into<Option<Outcome>>) -> Request {
        let outcome = outcome.into();
        let answer = AnswerWire {
            boot: vec![boot; 16],
            number,
            outcome,
        };
        Request::inline(id(from), answer.encode_to_vec(), now())
    }

    fn answer(payload: &[u8]) -> Outcome {
        Outcome::Answer(payload.to_vec())
    }

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn who_waits_in_slices_is_told_whether_there_is_more_to_wait_for() {
        let queries = queries();
        let answers = ask(&queries, 1, &["a"], MINUTE);
        let slice = Duration::from_millis(1);
        assert_eq!(answers.recv_timeout(slice), Err(RecvTimeoutError::Timeout));
        assert!(
            queries
                .take_answer(&request("a", 1, 1, answer(b"yes")))
                .is_ok()
        );
        let came = (id("a"), b"yes".to_vec());
        assert_eq!(answers.recv_timeout(slice), Ok(came));
        assert_eq!(
            answers.recv_timeout(slice),
            Err(RecvTimeoutError::Disconnected)
        );
        let late = ask(&queries, 2, &["a"], slice);
        assert_eq!(
            late.recv_timeout(MINUTE),
            Err(RecvTimeoutError::Disconnected)
        );
    }

    #[test]
    fn answers_come_until_everybody_has_answered_or_refused() {
        let queries = queries();
        let mut answers = ask(&queries, 1, &["a", "b", "c"], MINUTE);
        let take = |request: &Request| queries.take_answer(request);
        assert!(take(&request("a", 1, 1, answer(b"yes"))).is_ok());
        let refusal = Outcome::Refusal("no handler".into());
        assert!(take(&request("b", 1, 1, Some(refusal))).is_ok());
        assert_eq!(answers.next(), Some((id("a"), b"yes".to_vec())));
        assert_eq!(answers.report().missing, [id("c")]);
        // The node `late` was not in the list of nodes that should answer.
        assert!(take(&request("late", 1, 1, answer(b"too"))).is_ok());
        assert!(take(&request("c", 1, 1, answer(b""))).is_ok());
        let rest: Vec<_> = answers.by_ref().map(|(node, _)| node).collect();
        assert_eq!(rest, [id("late"), id("c")]);
        let report = answers.report();
        assert_eq!(report.answered, [id("a"), id("c"), id("late")]);
        assert_eq!(report.refused, [(id("b"), "no handler".to_owned())]);
        assert!(report.missing.is_empty());
    }

    #[test]
    fn who_does_not_answer_in_time_is_named() {
        let queries = queries();
        let mut answers = ask(&queries, 1, &["a", "b"], Duration::from_millis(20));
        queries
            .take_answer(&request("a", 1, 1, answer(b"yes")))
            .unwrap();
        assert_eq!(answers.by_ref().count(), 1);
        assert_eq!(answers.report().missing, [id("b")]);
    }

    #[test]
    fn answers_to_nothing_to_another_life_twice_or_malformed_are_refused() {
        let queries = queries();
        let answers = ask(&queries, 7, &["a"], MINUTE);
        let refused = |request: Request| queries.take_answer(&request).unwrap_err();
        assert_eq!(
            refused(request("a", 1, 8, answer(b"x"))),
            "the query has ended"
        );
        assert_eq!(
            refused(request("a", 2, 7, answer(b"x"))),
            "the query came from an earlier process"
        );
        assert_eq!(refused(request("a", 1, 7, None)), "malformed answer");
        let large = vec![0; MAX_ANSWER_BYTES + MAX_ENVELOPE_BYTES + 1];
        assert_eq!(
            refused(request("a", 1, 7, answer(&large))),
            "answer too large"
        );
        queries
            .take_answer(&request("a", 1, 7, answer(b"x")))
            .unwrap();
        assert_eq!(
            refused(request("a", 1, 7, answer(b"x"))),
            "already answered"
        );
        drop(answers);
        assert_eq!(
            refused(request("b", 1, 7, answer(b"x"))),
            "the query has ended"
        );
    }

    #[test]
    fn answers_that_nobody_takes_are_bounded() {
        let queries = queries();
        let mut answers = ask(&queries, 1, &[], MINUTE);
        let whole = vec![0; MAX_ANSWER_BYTES];
        let refused = (0..2_000).find_map(|i| {
            let request = request(&format!("n{i}"), 1, 1, answer(&whole));
            queries.take_answer(&request).err()
        });
        assert_eq!(refused.as_deref(), Some("too many answers are unread"));
        assert_eq!(answers.report().refused.len(), 1, "the asking node knows");
        assert!(answers.next().is_some());
        assert!(
            queries
                .take_answer(&request("last", 1, 1, answer(&whole)))
                .is_ok()
        );
    }

    #[test]
    fn questions_under_way_are_bounded_and_end_with_the_node() {
        let queries = queries();
        let mut all: Vec<_> = (0..64).map(|n| ask(&queries, n, &["a"], MINUTE)).collect();
        assert!(!queries.has_room());
        all.truncate(1);
        assert!(queries.has_room());
        queries.close();
        assert_eq!(all[0].next(), None);
        assert_eq!(all[0].report().missing, [id("a")]);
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
            Outcome::Refusal(reason) => reason,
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
