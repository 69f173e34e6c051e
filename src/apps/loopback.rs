//! Delivers what applications send to their own node. This needs no connection.
//!
//! Messages, requests and streams wait in the same inboxes as data from other nodes, with the same limits.
//!
//! An *inline* handler normally runs on the thread that has received the data. Here, that would be the sending thread.
//! But the sending thread may hold a lock that the handler needs. Also, a handler that keeps sending to its own
//! application would recurse until the stack overflows. So a separate thread of the node runs the inline handlers.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, SendError, Sender, at, never, select};
use parking_lot::Mutex;

use crate::{
    apps::home::Home,
    delivery::{
        inbox::{Budget, Inbox, InlineMessages, InlineRequests, Message, NOBODY_TAKES_IT, Permit},
        pipe::{Flows, pair},
        request::{Answer, PendingRequest, Replier, Request},
        stream::Stream,
    },
    error::{DatagramError, RegisterError, RequestError, SendErrorKind},
    names::NodeId,
    sys::waker::now,
    transport::{MAX_RAW_STREAMS, Terms, Then, end_of, must_not_wait, run_inline},
};

/// The maximum size of a datagram from a node to itself. A datagram of this size also fits the usual network path
/// between two nodes.
pub(super) const MAX_DATAGRAM_BYTES: usize = 1_100;

/// The maximum size of a message, a request or a reply from a node to itself. By default, the same limit applies
/// between two nodes.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// [`serve`] keeps a list of request deadlines. When the list is longer than this, `serve` removes the entries of
/// requests that have already ended.
const MANY_WATCHED: usize = 8_192;

type Outcome = Result<Vec<u8>, RequestError>;

/// Work for the thread that runs inline handlers.
enum Job {
    Message(Arc<InlineMessages>, Message),
    /// A request for an inline handler. The job keeps the inbox alive, because the last `App` may be dropped before the
    /// handler runs. The handler itself has only a weak reference to the inbox.
    Request(Arc<InlineRequests>, Arc<Inbox>, PendingRequest),
    /// Tells the thread to fail the request with a time-out if there is no reply by this deadline.
    Watch(Instant, Weak<Call>),
    /// Calls an application's callback with the outcome of its request. The replying thread does not
    /// call the callback itself, because that thread may hold a lock that the callback needs.
    Outcome(Then, Outcome, Started),
}

#[derive(Default)]
pub(super) struct Loopback {
    /// The channels to the thread that runs inline handlers. `None` until that thread is first needed.
    /// The first channel carries the jobs. The second is a stop signal: dropping its sender ends the
    /// thread.
    jobs: Mutex<Option<(Sender<Job>, Sender<Infallible>)>>,
    streams: Mutex<Vec<Weak<Flows>>>,
    /// The current token and a list of earlier tokens. Each new request holds a clone of the current
    /// token.
    ///
    /// [`Home::await_idle`] moves the current token to the list and creates a new one. It then waits
    /// until no request holds a token from the list. So it ignores requests that begin while it waits.
    rounds: Mutex<(Started, Vec<Started>)>,
}

/// A token that each request of this node to itself holds until the requester knows the outcome.
/// A shutdown waits until the request drops the token.
type Started = Arc<()>;

/// The interval at which a shutdown checks whether the requests of this node to itself are over.
const LOOK_AGAIN: Duration = Duration::from_millis(2);

impl Loopback {
    /// Ends all streams, and the thread that runs inline handlers. Call this function when the node has stopped.
    pub(super) fn close(&self) {
        for flows in self.streams.lock().drain(..) {
            if let Some(flows) = flows.upgrade() {
                flows.abort();
            }
        }
        self.jobs.lock().take();
    }
}

impl Home {
    /// Waits until all requests of this node to itself are over, but not longer than `deadline`. Ignores requests that
    /// begin after this call. Returns true if at least one request was under way when the call began.
    pub(crate) fn await_idle(&self, deadline: Instant) -> bool {
        let mut rounds = self.loopback.rounds.lock();
        let (current, earlier) = &mut *rounds;
        earlier.push(std::mem::take(current));
        earlier.retain(|started| Arc::strong_count(started) > 1);
        let open: Vec<Weak<()>> = earlier.iter().map(Arc::downgrade).collect();
        // Releases the lock, because handlers may send more requests meanwhile.
        drop(rounds);
        while open.iter().any(|it| it.strong_count() > 1) && now() < deadline {
            std::thread::sleep(LOOK_AGAIN);
        }
        !open.is_empty()
    }

    /// Returns the error for a missing application: `NoApplication`, or `Stopped` after a shutdown.
    fn nobody(&self, app: &str) -> SendErrorKind {
        if self.is_stopped() {
            return SendErrorKind::Stopped;
        }
        let (peer, app) = (self.node.clone(), app.to_owned());
        SendErrorKind::NoApplication { peer, app }
    }

    fn inbox(&self, app: &str) -> Option<Arc<Inbox>> {
        let inbox = self.snapshot.registry.get(app);
        inbox.filter(|inbox| !inbox.is_gone())
    }

    /// Waits for room in an inbox. In an inline handler, which must not wait, tries only once.
    fn await_room(
        inbox: &Inbox,
        budget: &Arc<Budget>,
        payload: &[u8],
        deadline: Instant,
    ) -> Result<Option<Permit>, SendErrorKind> {
        let (bytes, max) = (payload.len(), MAX_MESSAGE_BYTES);
        if bytes > max {
            return Err(SendErrorKind::TooLarge { bytes, max });
        }
        let deadline = if must_not_wait() { now() } else { deadline };
        Ok(budget.await_room(bytes, deadline, || inbox.is_gone()))
    }

    /// Returns the channel to the thread that runs inline handlers. Starts the thread if necessary.
    fn jobs(&self) -> Result<Sender<Job>, SendErrorKind> {
        let mut jobs = self.loopback.jobs.lock();
        if let Some((jobs, _)) = &*jobs {
            return Ok(jobs.clone());
        }
        if self.is_stopped() {
            return Err(SendErrorKind::Stopped);
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "each job has room in an inbox, which is bounded"
        )]
        let (sender, receiver) = crossbeam_channel::unbounded();
        let (running, stopped) = crossbeam_channel::bounded(0);
        let started = self.workers.start(move || serve(&stopped, &receiver));
        started.map_err(|error| match error {
            RegisterError::Stopped => SendErrorKind::Stopped,
            _ => SendErrorKind::Timeout(self.node.clone()),
        })?;
        Ok(jobs.insert((sender, running)).0.clone())
    }

    pub(super) fn send_to_self(
        &self,
        app: &Arc<str>,
        payload: &[u8],
        deadline: Instant,
    ) -> Result<(), SendErrorKind> {
        let inbox = self.inbox(app).ok_or_else(|| self.nobody(app))?;
        let room = Self::await_room(&inbox, &inbox.message_budget, payload, deadline)?;
        let Some(permit) = room else {
            let late = SendErrorKind::Timeout(self.node.clone());
            return Err(if inbox.is_gone() {
                self.nobody(app)
            } else {
                late
            });
        };
        let message = Message::new(self.node.clone(), payload.to_vec(), permit);
        let Some(handler) = inbox.inline_messages() else {
            inbox.deliver(message);
            return Ok(());
        };
        inbox.figures.received.fetch_add(1, Relaxed);
        let job = Job::Message(handler, message);
        self.jobs()?.send(job).map_err(|_| SendErrorKind::Stopped)
    }

    /// Sends a request to this node. The thread that replies calls `tell` with the outcome.
    fn ask(
        &self,
        payload: &[u8],
        terms: &Terms<'_>,
        tell: impl FnOnce(Outcome, Started) + Send + 'static,
    ) -> Result<Arc<Call>, RequestError> {
        let app = &terms.app.name;
        let inbox = self.inbox(app);
        let inbox = inbox.filter(|inbox| inbox.takes_requests.load(Relaxed));
        let inbox = inbox.ok_or_else(|| self.nobody(app))?;
        let room = Self::await_room(&inbox, &inbox.request_budget, payload, terms.deadline)?;
        let permit = room.ok_or_else(|| RequestError::Busy(self.node.clone()))?;
        let flight = self.snapshot.registry.flight(terms.app, terms.started_at);
        let started = Arc::clone(&self.loopback.rounds.lock().0);
        let tell = move |outcome| {
            if let Some(flight) = flight {
                flight.end(end_of(&outcome), now());
            }
            tell(outcome, started);
        };
        let call = Arc::new(Call {
            node: self.node.clone(),
            timeout: terms.timeout,
            tell: Mutex::new(Some(Box::new(tell))),
        });
        let request = Request::inline(self.node.clone(), payload.to_vec(), terms.deadline);
        let replier = Arc::clone(&call) as Arc<dyn Replier>;
        let pending = PendingRequest::new(request, app, replier, 0, permit);
        match inbox.inline_requests() {
            Some(handler) => {
                inbox.figures.requests_received.fetch_add(1, Relaxed);
                send(&self.jobs()?, Job::Request(handler, inbox, pending));
            }
            None => inbox.deliver_request(pending),
        }
        Ok(call)
    }

    pub(super) fn request_of_self(
        &self,
        payload: &[u8],
        terms: &Terms<'_>,
    ) -> Result<OwnRequest, RequestError> {
        let (sender, outcome) = crossbeam_channel::bounded(1);
        // The channel has room, because it gets only this outcome.
        let tell = move |outcome, _| drop(sender.try_send(outcome));
        Ok(OwnRequest {
            call: self.ask(payload, terms, tell)?,
            outcome,
            deadline: terms.deadline,
        })
    }

    pub(super) fn request_of_self_then(
        &self,
        payload: &[u8],
        terms: &Terms<'_>,
        then: Then,
    ) -> Result<(), RequestError> {
        let jobs = self.jobs()?;
        let outcomes = jobs.clone();
        let tell = move |outcome, started| send(&outcomes, Job::Outcome(then, outcome, started));
        let call = self.ask(payload, terms, tell)?;
        send(&jobs, Job::Watch(terms.deadline, Arc::downgrade(&call)));
        Ok(())
    }

    pub(super) fn open_stream_to_self(&self, app: &Arc<str>) -> Result<Stream, SendErrorKind> {
        if self.is_stopped() {
            return Err(SendErrorKind::Stopped);
        }
        let (flows, [here, there]) = pair(&self.node);
        let mut streams = self.loopback.streams.lock();
        streams.retain(|other| other.strong_count() > 0);
        if streams.len() >= MAX_RAW_STREAMS {
            let (peer, max) = (self.node.clone(), MAX_RAW_STREAMS);
            return Err(SendErrorKind::TooManyStreams { peer, max });
        }
        streams.push(Arc::downgrade(&flows));
        drop(streams);
        let refused = match self.inbox(app) {
            Some(inbox) => inbox.deliver_stream(there).err(),
            None => Some(there),
        };
        if let Some(there) = refused {
            there.reset(NOBODY_TAKES_IT);
        }
        Ok(here)
    }

    pub(super) fn send_datagram_to_self(
        &self,
        app: &Arc<str>,
        payload: &[u8],
    ) -> Result<(), DatagramError> {
        let (bytes, max) = (payload.len(), MAX_DATAGRAM_BYTES);
        if bytes > max {
            return Err(DatagramError::TooLarge { bytes, max });
        }
        if self.is_stopped() {
            return Err(DatagramError::Stopped);
        }
        if let Some(inbox) = self.inbox(app) {
            inbox.deliver_datagram(self.node.clone(), payload.to_vec());
        }
        Ok(())
    }
}

/// Sends a job to the thread that runs inline handlers. If the node has stopped, that thread is gone. This function
/// then calls `Job::refuse`, so that no requester keeps waiting.
fn send(jobs: &Sender<Job>, job: Job) {
    if let Err(SendError(job)) = jobs.send(job) {
        job.refuse();
    }
}

impl Job {
    /// Disposes of a job that is left over after the node has stopped. Every request still gets an outcome.
    fn refuse(self) {
        match self {
            Self::Request(.., pending) => pending.refuse(),
            Self::Outcome(then, outcome, _started) => run_inline(|| then(outcome)),
            Self::Watch(_, call) => abandon(&call),
            Self::Message(..) => {}
        }
    }
}

/// The thread that runs the inline handlers for the messages and requests that this node sends to
/// itself. It also runs the callbacks of such requests, and fails a request at its deadline.
fn serve(stopped: &Receiver<Infallible>, jobs: &Receiver<Job>) {
    let mut watched = BTreeMap::new();
    let mut number = 0_u64;
    loop {
        let first = watched.first_key_value();
        let expiry = first.map_or_else(never, |((at_time, _), _): (&(Instant, u64), _)| {
            at(*at_time)
        });
        select! {
            recv(jobs) -> job => match job {
                Ok(Job::Message(handler, message)) => run_inline(|| handler(message)),
                Ok(Job::Request(handler, _inbox, pending)) => {
                    if let Some((request, mut responder)) = pending.begin() {
                        run_inline(|| responder.answer(handler(&request)));
                    }
                }
                Ok(Job::Watch(at, call)) => {
                    number += 1;
                    watched.insert((at, number), call);
                    if watched.len() > MANY_WATCHED {
                        watched.retain(|_, call| call.strong_count() > 0);
                    }
                }
                Ok(Job::Outcome(then, outcome, _started)) => run_inline(|| then(outcome)),
                Err(_) => break,
            },
            recv(expiry) -> _ => {
                if let Some(call) = watched.pop_first().and_then(|(_, call)| call.upgrade()) {
                    call.end(Err(call.late()));
                }
            }
            recv(stopped) -> _ => break,
        }
    }
    watched.values().for_each(abandon);
    jobs.try_iter().for_each(Job::refuse);
}

/// Ends a request, because the node has stopped.
fn abandon(call: &Weak<Call>) {
    if let Some(call) = call.upgrade() {
        let (peer, reason) = (call.node.clone(), "node is shut down".to_owned());
        call.end(Err(RequestError::Disconnected { peer, reason }));
    }
}

/// A request of this node to itself.
struct Call {
    node: NodeId,
    timeout: Duration,
    /// Gives the outcome to the requester. `None` after the reply, or after the requester has stopped waiting.
    tell: Mutex<Option<Then>>,
}

impl Call {
    fn late(&self) -> RequestError {
        let (peer, timeout) = (self.node.clone(), self.timeout);
        RequestError::Timeout { peer, timeout }
    }

    fn end(&self, outcome: Outcome) {
        let tell = self.tell.lock().take();
        if let Some(tell) = tell {
            tell(outcome);
        }
    }
}

impl Replier for Call {
    fn reply(&self, app: &Arc<str>, _: u64, answer: Answer, _: Instant) {
        let remote = |message: &str| {
            let (peer, message) = (self.node.clone(), message.to_owned());
            Err(RequestError::Remote { peer, message })
        };
        self.end(match answer {
            Answer::Reply(Ok(payload)) if payload.len() > MAX_MESSAGE_BYTES => {
                remote("reply is larger than a message may be")
            }
            Answer::Reply(Ok(payload)) => Ok(payload),
            Answer::Reply(Err(message)) => remote(&message),
            Answer::NoHandler => Err(RequestError::NoHandler {
                peer: self.node.clone(),
                app: app.to_string(),
            }),
            Answer::Expired => remote("the request expired before it was handled"),
        });
    }

    fn is_awaited(&self, _: u64) -> bool {
        self.tell.lock().is_some()
    }
}

/// Lets a caller wait for the reply to a request that this node has sent to itself.
pub(super) struct OwnRequest {
    call: Arc<Call>,
    outcome: Receiver<Outcome>,
    deadline: Instant,
}

impl OwnRequest {
    pub(super) fn wait(self) -> Outcome {
        if must_not_wait() && self.outcome.is_empty() {
            return Err(RequestError::WouldDeadlock(self.call.node.clone()));
        }
        let outcome = self.outcome.recv_deadline(self.deadline);
        outcome.unwrap_or_else(|_| Err(self.call.late()))
    }

    pub(super) fn is_ready(&self) -> bool {
        !self.outcome.is_empty()
    }
}

impl Drop for OwnRequest {
    fn drop(&mut self) {
        if now() >= self.deadline {
            self.call.end(Err(self.call.late()));
        }
        // If the callback `tell` has not run yet, the requester has given up early. Dropping the callback
        // counts the request as abandoned.
        let tell = self.call.tell.lock().take();
        drop(tell);
    }
}
