//! What applications do with a connection: they send messages, requests, replies and datagrams, and open
//! streams.
//!
//! Each of these calls puts its data into the outbox. If the outbox is full, most calls wait for room. Then the calling
//! thread sends the data itself, unless another thread is sending ([`drive`](super::drive)).

use std::{
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use crossbeam_channel::RecvTimeoutError;

use super::{
    connection::{Connection, Guard, State, clock},
    quic::DATAGRAM_QUEUE,
    raw::RawPipe,
    role::must_not_wait,
    session::{
        MAX_RAW_STREAMS, MIN_ROOM_BYTES, Phase, Session,
        outbox::{NoRoomForRaw, Outbox, Undelivered},
        send_stream::{Confirmation, Unit},
    },
    slot::Slot,
};
use crate::{
    delivery::{
        inbox::Inbox,
        request::{Answer, Replier},
    },
    error::{DatagramError, RequestError, SendErrorKind},
    names::NodeId,
    observe::counts::{DropReason, Flight, RequestOutcome},
    sys::waker::deadline_after,
    wire::framing::{self, ReplyStatus, StreamKind},
};

/// The maximum time that a handler's thread waits for room in the outbox for its reply. The outbox fills up if the peer
/// does not read the earlier replies.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// The reason why a connection did not accept a message, a request or a stream.
pub(crate) enum Rejected<E> {
    /// The connection has ended or is being replaced. The caller must try again on the next connection
    /// to the peer.
    Gone,
    /// The operation has failed, and the caller must return this error.
    Failed(E),
}

/// The result of a call that sends a message or opens a stream.
type Sent<T> = Result<T, Rejected<SendErrorKind>>;

/// The result of a call that sends a request.
type Requested<T> = Result<T, Rejected<RequestError>>;

impl<E> From<E> for Rejected<E> {
    fn from(error: E) -> Self {
        Self::Failed(error)
    }
}

/// The application that sends a request, and the request's time limit.
pub(crate) struct RequestOptions<'a> {
    pub(crate) app: &'a Inbox,
    pub(crate) started_at: Instant,
    /// The request carries this timeout to the peer. So the peer does not start to handle a request whose caller has
    /// stopped waiting.
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
}

impl<'a> RequestOptions<'a> {
    /// Starts the timeout of a request that `app` sends now.
    pub(crate) fn new(app: &'a Inbox, timeout: Duration) -> Self {
        let started_at = clock();
        Self {
            app,
            started_at,
            timeout,
            deadline: deadline_after(started_at, timeout),
        }
    }

    /// Returns the error for a request whose caller stops waiting. This is normally `Timeout`. A thread that must not
    /// wait, such as an inline handler, gives up at once and gets `Busy`.
    fn late(&self, peer: NodeId) -> RequestError {
        if must_not_wait() {
            return RequestError::Busy(peer);
        }
        let timeout = self.timeout;
        RequestError::Timeout { peer, timeout }
    }
}

/// The result of a request: the reply or an error.
pub(super) type Outcome = Result<Vec<u8>, RequestError>;

/// A function that the connection calls with the outcome of a request.
pub(crate) type Callback = Box<dyn FnOnce(Outcome) + Send>;

/// The place to which the connection delivers the outcome of a request.
pub(super) enum Waiter {
    Slot(Arc<Slot<Outcome>>),
    Callback {
        then: Callback,
        expires_at: Instant,
        timeout: Duration,
    },
}

impl Waiter {
    /// Returns the time at which the connection must fail the request with a timeout. Returns `None` if a thread waits
    /// for the reply, because that thread checks the deadline itself.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        match self {
            Self::Slot(_) => None,
            Self::Callback { expires_at, .. } => Some(*expires_at),
        }
    }
}

/// What became of the reply of a handler thread.
enum Replied {
    Queued,
    /// The peer has withdrawn the request.
    Unwanted,
    Dropped,
}

/// A request that waits for its reply.
pub(super) struct Awaited {
    pub(super) id: u64,
    pub(super) waiter: Waiter,
    /// Measures the duration of the request. `None` if the node does not measure requests.
    pub(super) flight: Option<Flight>,
}

impl Awaited {
    /// Adds the outcome to the statistics, and returns the waiter.
    pub(super) fn over(self, outcome: &Outcome, now: Instant) -> Waiter {
        if let Some(flight) = self.flight {
            flight.end(end_of(outcome), now);
        }
        self.waiter
    }
}

pub(crate) fn end_of(outcome: &Outcome) -> RequestOutcome {
    match outcome {
        Ok(_) => RequestOutcome::Ok,
        Err(RequestError::Timeout { .. }) => RequestOutcome::Timeout,
        Err(RequestError::Disconnected { .. } | RequestError::NotConnected(_)) => {
            RequestOutcome::Disconnected
        }
        Err(_) => RequestOutcome::Error,
    }
}

impl Connection {
    // ---- waiting

    /// Waits until applications may use the connection and `take` returns a value. Returns that value
    /// and the lock guard. If `deadline` passes first, returns the error that `late` creates.
    ///
    /// Returns `Rejected::Gone` if the connection is draining or has ended. Nothing was queued, so the
    /// caller can try another connection. But if the connection has ended and this thread must not wait
    /// (as in an inline handler), returns `Rejected::Failed`.
    fn await_open<T, E: From<SendErrorKind>>(
        &self,
        deadline: Instant,
        late: impl FnOnce(NodeId) -> E,
        mut take: impl FnMut(&mut Outbox) -> Result<Option<T>, E>,
    ) -> Result<(T, Guard<'_>), Rejected<E>> {
        let taken = self.await_session(deadline, |session| match session.phase {
            Phase::Handshaking | Phase::Hello | Phase::Ready | Phase::Up => None,
            Phase::InUse if session.is_paused() => None,
            Phase::InUse => take(&mut session.outbox)
                .map_err(Rejected::Failed)
                .transpose(),
            Phase::Ended if must_not_wait() => Some(Err(E::from(self.lost(session, "")).into())),
            Phase::Draining | Phase::Ended => Some(Err(Rejected::Gone)),
        });

        let (taken, state) = taken.ok_or_else(|| late(self.peer_name()))?;
        Ok((taken?, state))
    }

    /// Waits until the earlier connections to this peer have sent the application's older data of this `kind`. If the
    /// data consists of messages, the peer must also have acknowledged them. So new data on this connection cannot
    /// overtake older data. Returns `false` if `deadline` passes first.
    fn await_predecessor(&self, kind: StreamKind, app: &Arc<str>, deadline: Instant) -> bool {
        let replaced = self.history.lock().replaced.clone();
        replaced.iter().filter_map(Weak::upgrade).all(|connection| {
            connection.await_condition(deadline, |session| {
                session.phase == Phase::Ended || session.outbox.has_written_out(kind, app)
            })
        })
    }

    /// Waits until this connection is idle, so that the node can shut down gracefully. There are two
    /// time limits, and `soon` is the earlier one. The function waits for:
    ///
    /// - Acknowledgements of finished raw streams, until `deadline`.
    /// - Acknowledgements of messages, until `soon`.
    /// - Replies in both directions, until `soon`. If the peer has reported that it expects replies,
    ///   the limit is `deadline` instead.
    ///
    /// It does not wait for replies to requests that this node sends after the call began.
    pub(crate) fn await_idle(&self, soon: Instant, deadline: Instant) {
        let next = self.next_request.load(Relaxed);
        self.await_condition(deadline, |Session { phase, outbox, .. }| {
            if !matches!(phase, Phase::InUse | Phase::Draining) {
                return true;
            }
            if outbox.is_ending() {
                return false;
            }

            let has_answered = outbox.has_answered(next);
            if clock() < soon {
                return has_answered && outbox.is_written_out();
            }
            has_answered || outbox.peer_awaits.is_none()
        });
    }

    // ---- errors

    fn no_application(&self, app: &Arc<str>) -> SendErrorKind {
        SendErrorKind::NoApplication {
            peer: self.peer_name(),
            app: app.to_string(),
        }
    }

    /// Returns the error `Disconnected` for lost messages. The error says why the connection has ended. If the
    /// connection has not ended, the error contains the text `otherwise` instead.
    fn lost(&self, session: &Session, otherwise: &str) -> SendErrorKind {
        let reason = session.reason.as_deref().unwrap_or(otherwise).to_owned();
        let peer = self.peer_name();
        SendErrorKind::Disconnected { peer, reason }
    }

    /// Returns the error for messages that the peer has not acknowledged in time: `Timeout`, or
    /// `WouldDeadlock` if this thread must not wait, as in an inline handler.
    fn late(&self) -> SendErrorKind {
        let peer = self.peer_name();
        if must_not_wait() {
            SendErrorKind::WouldDeadlock(peer)
        } else {
            SendErrorKind::Timeout(peer)
        }
    }

    fn check_size(&self, bytes: usize) -> Result<(), SendErrorKind> {
        let max = self.context.config.max_message_bytes;
        if bytes > max {
            return Err(SendErrorKind::TooLarge { bytes, max });
        }
        Ok(())
    }

    // ---- messages

    /// Puts a message into the outbox. If the outbox has no room, waits for room until `deadline`.
    pub(crate) fn send(&self, app: &Arc<str>, payload: &[u8], deadline: Instant) -> Sent<()> {
        self.check_size(payload.len())?;
        self.send_queued(self.put(app, &Unit::new(&[], payload), deadline, None)?);
        Ok(())
    }

    /// Does the same as [`send`](Self::send) for a message of `bytes` bytes that is framed already.
    pub(crate) fn send_unit(
        &self,
        app: &Arc<str>,
        unit: &Unit<'_>,
        bytes: usize,
        deadline: Instant,
    ) -> Sent<()> {
        self.check_size(bytes)?;
        self.send_queued(self.put(app, unit, deadline, None)?);
        Ok(())
    }

    /// Puts a message into the outbox. If the caller passes a `slot`, the slot later tells whether the
    /// message arrived, was refused or was lost.
    fn put(
        &self,
        app: &Arc<str>,
        unit: &Unit<'_>,
        deadline: Instant,
        slot: Option<&Arc<Slot<Confirmation>>>,
    ) -> Sent<Guard<'_>> {
        if !self.await_predecessor(StreamKind::Messages, app, deadline) {
            return Err(SendErrorKind::Timeout(self.peer_name()).into());
        }

        let ((), state) = self.await_open(deadline, SendErrorKind::Timeout, |outbox| {
            match (outbox.take_refusal(app), slot) {
                (None, _) => {}
                // The peer has refused earlier messages. A caller with a `slot` learns the fate of its own message, so
                // it may try again. The earlier messages count as lost, and `flush` reports them.
                (Some(messages), Some(_)) => self.add_loss(Undelivered {
                    app: Arc::clone(app),
                    messages,
                    was_refused: true,
                }),
                (Some(_), None) => return Err(self.no_application(app)),
            }

            if !outbox.offer(StreamKind::Messages, app, unit, None) {
                return Ok(None);
            }
            if let Some(slot) = slot {
                outbox.confirm(app, slot);
            }

            Ok(Some(()))
        })?;
        Ok(state)
    }

    /// Sends a message and waits until the peer has acknowledged it.
    pub(crate) fn send_confirmed(
        &self,
        app: &Arc<str>,
        payload: &[u8],
        deadline: Instant,
    ) -> Sent<()> {
        self.check_size(payload.len())?;
        let unit = Unit::new(&[], payload);
        let mut outcome = self.send_and_await_confirmation(app, &unit, deadline)?;
        if outcome == Some(Confirmation::Dropped) {
            self.state.lock().session.outbox.report_one_refused(app);
            outcome = self.send_and_await_confirmation(app, &unit, deadline)?;
        }

        let error = match outcome {
            Some(Confirmation::Received) => return Ok(()),
            Some(Confirmation::Refused | Confirmation::Dropped) => {
                self.state.lock().session.outbox.report_one_refused(app);
                self.no_application(app)
            }
            Some(Confirmation::Lost) => {
                self.lost(&self.state.lock().session, "the connection was replaced")
            }
            None => self.late(),
        };
        Err(error.into())
    }

    /// Returns `None` if the fate of the message is unknown at `deadline`.
    fn send_and_await_confirmation(
        &self,
        app: &Arc<str>,
        unit: &Unit<'_>,
        deadline: Instant,
    ) -> Sent<Option<Confirmation>> {
        let slot = Arc::new(Slot::default());
        let state = self.put(app, unit, deadline, Some(&slot))?;
        if must_not_wait() {
            self.send_queued(state);
        } else {
            self.send_and_wait(state, &slot, deadline, |_| ());
        }
        Ok(slot.take())
    }

    /// Waits until the peer has acknowledged all messages of the application, including messages on
    /// replaced connections. Returns an error if a connection ended before the peer had
    /// acknowledged all messages. Later calls do not report the same loss again.
    pub(crate) fn flush(&self, app: &Arc<str>, deadline: Instant) -> Result<(), SendErrorKind> {
        let reported = self
            .losses()
            .lock()
            .get(app)
            .map_or(0, |loss| loss.reported);
        let replaced = self.history.lock().replaced.clone();
        for connection in replaced.iter().filter_map(Weak::upgrade) {
            connection.flush_own(app, reported, deadline)?;
        }
        self.flush_own(app, reported, deadline)
    }

    /// Does the same as [`flush`](Self::flush), but only for this connection. `reported` is the number of lost messages
    /// that the application already knows about. These losses cause no second error.
    fn flush_own(
        &self,
        app: &Arc<str>,
        reported: u64,
        deadline: Instant,
    ) -> Result<(), SendErrorKind> {
        let losses = self.losses();
        let mut awaited = None;
        let outcome = self.await_session(deadline, |session| {
            let (acknowledged, sent) = session.outbox.messages_of(app);

            // Waits only for the messages that had been sent when this closure first ran. Otherwise, other
            // threads could prolong the wait by sending more.
            let awaited = *awaited.get_or_insert(sent);
            if let Some(loss) = losses.lock().get_mut(app)
                && loss.messages > reported
            {
                loss.reported = loss.messages;
                let otherwise = "earlier messages were lost with their connection";
                return Some(Err(if loss.was_refused {
                    self.no_application(app)
                } else {
                    self.lost(session, otherwise)
                }));
            }

            if session.phase == Phase::Ended {
                return Some(Ok(()));
            }

            // `flush` fails if the peer has refused messages because it lacks this application. A draining
            // connection reports each refused message only once (`count` is the number of unreported ones).
            // Otherwise, a later `flush` could not succeed on the new connection.
            let refused = session.outbox.report_refused(app);
            if refused.is_some_and(|count| count > 0 || session.phase != Phase::Draining) {
                return Some(Err(self.no_application(app)));
            }

            (acknowledged >= awaited.min(sent)).then_some(Ok(()))
        });
        match outcome {
            Some((outcome, _)) => outcome,
            None => Err(self.late()),
        }
    }

    // ---- requests

    /// Puts a request into the outbox. If the outbox has no room, waits for room until the
    /// deadline.
    fn submit(
        &self,
        payload: &[u8],
        options: &RequestOptions<'_>,
        mut waiter: impl FnMut() -> Waiter,
    ) -> Requested<(u64, Guard<'_>)> {
        let app = &options.app.name;
        self.check_size(payload.len()).map_err(RequestError::from)?;
        let late = |peer| options.late(peer);
        if !self.await_predecessor(StreamKind::Requests, app, options.deadline) {
            return Err(late(self.peer_name()).into());
        }

        self.note_use();
        let id = self.next_request.fetch_add(1, Relaxed);
        // Rounds up, so that a tiny timeout does not become 0 ms. The peer would skip such a request.
        let timeout_ms = u32::try_from(options.timeout.as_millis() + 1).unwrap_or(u32::MAX);
        let head = framing::request_head(id, timeout_ms);
        let unit = Unit::new(&head, payload);
        self.await_open(options.deadline, late, |outbox| {
            if outbox.reported_unanswered.is_some() {
                return Err(RequestError::NotConnected(self.peer_name()));
            }

            if outbox.requests.len() >= self.context.config.max_requests_in_flight {
                return Err(RequestError::Busy(self.peer_name()));
            }
            if !outbox.offer(StreamKind::Requests, app, &unit, Some(id)) {
                return Ok(None);
            }

            let flight = self
                .context
                .registry
                .flight(options.app, options.started_at);
            let waiter = waiter();
            outbox.expect_reply(Awaited { id, waiter, flight });
            Ok(Some(id))
        })
    }

    /// Sends a request and waits for the reply.
    pub(crate) fn request(
        &self,
        payload: &[u8],
        options: &RequestOptions<'_>,
    ) -> Requested<Outcome> {
        if must_not_wait() {
            return Err(RequestError::WouldDeadlock(self.peer_name()).into());
        }
        let slot = Arc::new(Slot::default());
        let (id, state) = self.submit(payload, options, || Waiter::Slot(Arc::clone(&slot)))?;
        self.send_and_wait(state, &slot, options.deadline, |_| ());
        Ok(slot.take().unwrap_or_else(|| {
            self.give_up(id, options.deadline);
            Err(options.late(self.peer_name()))
        }))
    }

    /// Sends a request. The caller can wait for the reply with the returned value.
    pub(crate) fn request_async(
        &self,
        payload: &[u8],
        options: &RequestOptions<'_>,
    ) -> Requested<SentRequest> {
        let slot = Arc::new(Slot::default());
        let (id, state) = self.submit(payload, options, || Waiter::Slot(Arc::clone(&slot)))?;
        self.send_queued(state);
        Ok(SentRequest {
            connection: self.weak(),
            peer: self.peer_name(),
            id,
            slot,
            deadline: options.deadline,
            timeout: options.timeout,
        })
    }

    /// Sends a request and does not wait for the reply. On success, takes the callback out of `then`;
    /// the thread that reads the reply will call it. On failure, leaves the callback in `then`.
    pub(crate) fn request_then(
        &self,
        payload: &[u8],
        options: &RequestOptions<'_>,
        then: &mut Option<Callback>,
    ) -> Requested<()> {
        let waiter = || Waiter::Callback {
            then: then.take().unwrap_or_else(|| Box::new(drop)),
            expires_at: options.deadline,
            timeout: options.timeout,
        };
        self.send_queued(self.submit(payload, options, waiter)?.1);
        Ok(())
    }

    /// Removes a request whose caller has stopped waiting. Does nothing if the reply has already
    /// arrived.
    fn give_up(&self, request: u64, deadline: Instant) {
        let counters = Arc::clone(&self.context.counters);
        self.change(move |session, now| {
            let Some((awaited, withdrawal)) = session.outbox.withdraw(request) else {
                return;
            };
            session.outbox.has_changed = true;
            counters.note_given_up(withdrawal);
            // Counts the request as timed out only if the deadline has passed. Otherwise, dropping `flight`
            // counts the request as abandoned.
            if now >= deadline
                && let Some(flight) = awaited.flight
            {
                flight.end(RequestOutcome::Timeout, now);
            }
        });
    }

    /// Sends a health ping, and waits for the answer. Returns the round-trip time.
    pub(crate) fn ping(&self, timeout: Duration, deadline: Instant) -> Requested<Duration> {
        let late = |peer| RequestError::Timeout { peer, timeout };
        let ((), mut state) = self.await_open(deadline, late, |_| Ok(Some(())))?;
        let (answer, answered) = crossbeam_channel::bounded(1);
        let now = clock();
        state.session.ping(now, Some(answer));
        self.note_use();
        self.send_now(state, now);

        match answered.recv_deadline(deadline) {
            Ok(round_trip) => Ok(round_trip),
            Err(RecvTimeoutError::Timeout) => Err(late(self.peer_name()).into()),
            Err(RecvTimeoutError::Disconnected) => {
                Err(RequestError::NotConnected(self.peer_name()).into())
            }
        }
    }

    // ---- streams and datagrams

    /// Opens a raw stream, on which the application sends and receives plain bytes.
    pub(crate) fn open_stream(&self, app: &Arc<str>, deadline: Instant) -> Sent<RawPipe> {
        let (id, mut state) = self.await_open(deadline, SendErrorKind::Timeout, |outbox| {
            match outbox.open_raw(app) {
                Ok(id) => Ok(Some(id)),
                Err(NoRoomForRaw::MustWait) => Ok(None),
                Err(NoRoomForRaw::TooMany) => Err(SendErrorKind::TooManyStreams {
                    peer: self.peer_name(),
                    max: MAX_RAW_STREAMS,
                }),
            }
        })?;
        state.session.expect(id, StreamKind::Raw, app, 0);
        self.send_queued(state);
        Ok(RawPipe::new(self, id))
    }

    /// Sends a datagram. If the outbox has no room, returns an error without waiting.
    pub(crate) fn send_datagram(&self, app: &str, payload: &[u8]) -> Result<(), DatagramError> {
        let max = self.max_datagram_bytes(app);
        if payload.len() > max {
            let bytes = payload.len();
            return Err(DatagramError::TooLarge { bytes, max });
        }

        // The length fits in one byte, because the name of an application has at most 64 bytes.
        let datagram = [&[app.len() as u8], app.as_bytes(), payload].concat();
        let full = || DatagramError::Full(self.peer_name());
        let mut state = State::enter(&self.state).ok_or_else(full)?;

        // The reactor publishes a connection as soon as it has chosen it, and the session may learn that a moment later.
        // Until then, the datagram waits in QUIC's queue at the peer.
        if matches!(state.session.phase, Phase::Draining | Phase::Ended) {
            return Err(DatagramError::NotConnected(self.peer_name()));
        }
        if !state.session.outbox.push_datagram(datagram) {
            return Err(full());
        }

        self.note_use();
        // If many datagrams wait, this thread sends them at once. If it left them to the worker, the queue could fill
        // up before the worker runs.
        if state.session.outbox.datagrams.len() > DATAGRAM_QUEUE / 2 {
            self.send_now(state, clock())
        } else {
            self.send_queued(state)
        }
        Ok(())
    }

    /// Returns the maximum payload of a datagram that the application can send now.
    pub(crate) fn max_datagram_bytes(&self, app: &str) -> usize {
        let state = State::enter(&self.state);
        let room = state.map_or(MIN_ROOM_BYTES, |state| state.session.outbox.max_datagram);
        room.saturating_sub(1 + app.len())
    }

    // ---- replies

    /// Converts a handler's answer into the status and the payload of the reply. The requester would close the
    /// connection on a reply above `max_message_bytes`. So this function replaces such a reply with an error, and
    /// truncates an error message that is too long.
    fn reply_of(&self, app: &str, answer: Answer) -> (ReplyStatus, Vec<u8>) {
        let max = self.context.config.max_message_bytes;
        let (status, mut payload) = match answer {
            Answer::Reply(Ok(payload)) if payload.len() > max => (
                ReplyStatus::Error,
                b"reply is larger than a message may be".to_vec(),
            ),
            Answer::Reply(Ok(payload)) => (ReplyStatus::Ok, payload),
            Answer::Reply(Err(message)) => (ReplyStatus::Error, message.into_bytes()),
            Answer::NoHandler => (ReplyStatus::NoHandler, Vec::new()),
            Answer::Expired => {
                self.context.count(|counts| counts.requests_expired += 1);
                let stats = self.context.registry.stats_of(app);
                stats.drop_for(DropReason::Expired, 1);
                (ReplyStatus::Expired, Vec::new())
            }
        };

        payload.truncate(max);
        (status, payload)
    }

    /// Puts the reply of an inline handler into the outbox without waiting, because the calling thread also serves
    /// other requests. If the outbox has no room for the reply, the requester receives an error instead. This is rare,
    /// because the outbox has more room for replies than for other data. Returns the guard of the connection's lock.
    pub(super) fn reply_at_once(&self, app: &Arc<str>, id: u64, answer: Answer) -> Guard<'_> {
        let (status, payload) = self.reply_of(app, answer);
        let head = framing::reply_head(id, status);

        // Builds the unit before taking the lock, so that other threads do not wait while a large reply is copied.
        let unit = Unit::new(&head, &payload);
        let mut state = self.state.lock();
        let Session { phase, outbox, .. } = &mut state.session;
        outbox.answering = outbox.answering.saturating_sub(1);
        let is_open = *phase != Phase::Ended;
        if is_open && outbox.offer(StreamKind::Replies, app, &unit, None) {
            return state;
        }

        if is_open {
            let head = framing::reply_head(id, ReplyStatus::Error);
            let why = b"replies pile up: the requester does not read them fast enough";
            outbox.push_reply(app, &Unit::new(&head, why));
        }

        Guard::unlocked(&mut state, || self.note_dropped_reply(app));
        state
    }

    /// Puts the reply of a handler thread into the outbox. Returns the guard of the connection's lock, or `None` if the
    /// reply was dropped.
    fn queue_reply(
        &self,
        app: &Arc<str>,
        id: u64,
        answer: Answer,
        expires_at: Instant,
    ) -> Option<Guard<'_>> {
        // Limits the wait for room in the outbox. A reply after `expires_at` is useless, because the
        // requester has stopped waiting. `REPLY_TIMEOUT` also limits the wait, because other requests need
        // this thread.
        let deadline = expires_at.min(clock() + REPLY_TIMEOUT);
        let (status, payload) = self.reply_of(app, answer);
        let head = framing::reply_head(id, status);
        let unit = Unit::new(&head, &payload);
        let mut is_first_look = true;
        let outcome = self.await_session(deadline, |Session { phase, outbox, .. }| {
            // If `id` is not among the peer's unanswered requests, the peer has withdrawn it and expects no reply.
            if is_first_look {
                is_first_look = false;
                if !outbox.asked.remove(&id) {
                    return Some(Replied::Unwanted);
                }
            }

            if *phase == Phase::Ended {
                return Some(Replied::Dropped);
            }
            if outbox.offer(StreamKind::Replies, app, &unit, None) {
                return Some(Replied::Queued);
            }
            if !outbox.may_wait_for_room(app, clock()) {
                return Some(Replied::Dropped);
            }

            None
        });

        if let Some((Replied::Queued | Replied::Unwanted, state)) = outcome {
            return Some(state);
        }

        drop(outcome);
        self.note_dropped_reply(app);
        None
    }

    #[cold]
    fn note_dropped_reply(&self, app: &str) {
        self.context.count(|counts| counts.replies_dropped += 1);
        let stats = self.context.registry.stats_of(app);
        stats.drop_for(DropReason::Reply, 1);
        log::debug!(target: "transport", peer:% = self.peer_name(), app:%; "a reply was not delivered");
    }
}

/// A request whose reply the application has not read yet.
pub(crate) struct SentRequest {
    /// The connection that carries the request. A weak reference is enough: if the connection ends
    /// first, it stores an error in `slot`.
    connection: Weak<Connection>,
    peer: NodeId,
    id: u64,
    slot: Arc<Slot<Outcome>>,
    deadline: Instant,
    timeout: Duration,
}

impl SentRequest {
    /// Waits for the reply until the request times out.
    pub(crate) fn wait(mut self) -> Outcome {
        if let Some(connection) = self.connection.upgrade()
            && !self.slot.is_done()
        {
            if must_not_wait() {
                return Err(RequestError::WouldDeadlock(self.peer.clone()));
            }

            connection.send_and_wait(connection.state.lock(), &self.slot, self.deadline, |_| ());
        }
        let Some(outcome) = self.slot.take() else {
            return Err(RequestError::Timeout {
                peer: self.peer.clone(),
                timeout: self.timeout,
            });
        };

        // The request is complete, so `drop` need not withdraw it from the connection.
        self.connection = Weak::new();
        outcome
    }

    /// Returns true if the reply or an error has arrived.
    pub(crate) fn is_ready(&self) -> bool {
        self.slot.is_done()
    }

    /// Waits for the reply, but leaves it in place. Returns false if the request is still open at `until`.
    pub(crate) fn await_ready(&self, until: Instant) -> bool {
        let Some(connection) = self.connection.upgrade() else {
            return true;
        };
        if !self.slot.is_done() {
            let until = until.min(self.deadline);
            connection.send_and_wait(connection.state.lock(), &self.slot, until, |_| ());
        }
        self.slot.is_done() || clock() >= self.deadline
    }
}

impl Drop for SentRequest {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.upgrade() {
            connection.give_up(self.id, self.deadline);
        }
    }
}

impl Replier for Weak<Connection> {
    fn reply(&self, app: &Arc<str>, id: u64, answer: Answer, expires_at: Instant) {
        if let Some(connection) = self.upgrade()
            && let Some(state) = connection.queue_reply(app, id, answer, expires_at)
        {
            connection.send_queued(state);
        }
    }

    fn queue_reply(&self, app: &Arc<str>, id: u64, answer: Answer, expires_at: Instant) {
        if let Some(connection) = self.upgrade() {
            connection.queue_reply(app, id, answer, expires_at);
        }
    }

    fn flush(&self) {
        if let Some(connection) = self.upgrade() {
            connection.send_queued(connection.state.lock());
        }
    }

    fn flush_and_read(&self, is_done: &dyn Fn() -> bool) {
        if let Some(connection) = self.upgrade() {
            connection.attend_as_handler(is_done);
        }
    }

    fn is_awaited(&self, id: u64) -> bool {
        let Some(connection) = self.upgrade() else {
            return false;
        };
        State::enter(&connection.state).is_none_or(|state| state.session.outbox.asked.contains(&id))
    }

    fn is_over(&self) -> bool {
        self.upgrade()
            .is_none_or(|it| State::enter(&it.state).is_some_and(|state| state.is_over()))
    }
}
