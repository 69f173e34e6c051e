//! Sends the answers of handlers to the peer.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use crate::{
    delivery::{
        request::{Answer, Replier},
        wait_list::Reservation,
    },
    observe::counts::DropReason,
    sys::{clock, threads::log_safely},
    transport::{
        connection::{Connection, Guard, Locked, waiting::Attempt},
        session::{
            Session,
            outbox::{Outbox, send_stream::Unit},
        },
    },
    wire::framing::{self, ReplyStatus, StreamKind},
};

/// The maximum time that a handler's thread waits for room in the outbox for its reply. The outbox
/// fills up if the peer does not read the earlier replies.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// What became of the reply of a handler thread.
enum Replied {
    Queued,
    /// The peer has withdrawn the request.
    Unwanted,
    Dropped,
}

impl Connection {
    /// Converts a handler's answer into the status and the payload of the reply. The requester
    /// would close the connection on a reply above `max_message_bytes`. So this function replaces
    /// such a reply with an error, and truncates an error message that is too long.
    fn reply_of(&self, answer: Answer) -> (ReplyStatus, Vec<u8>) {
        let max = self.context.config.max_message_bytes;
        let (status, mut payload) = match answer {
            Answer::Reply(Ok(payload)) if payload.len() > max => (
                ReplyStatus::Error,
                b"reply is larger than a message may be".to_vec(),
            ),
            answer => answer.into_wire(),
        };
        if status == ReplyStatus::Expired {
            self.context.count(|counts| counts.requests_expired += 1);
        }

        payload.truncate(max);
        (status, payload)
    }

    /// Queues the answer to a request that no handler has seen. Such an answer is short, and never
    /// waits for room.
    #[cold]
    pub(in crate::transport) fn push_refusal(
        &self,
        outbox: &mut Outbox,
        app: &Arc<str>,
        id: u64,
        answer: Answer,
    ) {
        let (status, payload) = self.reply_of(answer);
        outbox.push_reply(app, &Unit::new(&framing::reply_head(id, status), &payload));
    }

    /// Puts the reply of an inline handler into the outbox without waiting, because the calling
    /// thread also serves other requests. If the outbox has no room for the reply, the requester
    /// receives an error instead. This is rare, because the outbox has more room for replies than
    /// for other data. Returns the guard of the connection's lock.
    pub(in crate::transport) fn reply_at_once(
        &self,
        app: &Arc<str>,
        id: u64,
        answer: Answer,
    ) -> Guard<'_> {
        let (status, payload) = self.reply_of(answer);
        let head = framing::reply_head(id, status);

        // Builds the unit before taking the lock, so that other threads do not wait while a large
        // reply is copied.
        let unit = Unit::new(&head, &payload);
        let mut state = self.state.lock();
        let Session { phase, outbox, .. } = &mut state.session;
        outbox.end_inline_request();
        let is_open = !phase.has_ended();
        if is_open && outbox.offer(StreamKind::Replies, app, &unit, Some(id)) {
            return state;
        }

        if is_open {
            push_no_room(outbox, app, id);
        }

        Guard::unlocked(&mut state, || self.note_dropped_reply(app));
        state
    }

    /// Puts the reply of a handler thread into the outbox. Returns the guard of the connection's
    /// lock, or `None` if the reply was dropped. The requester then gets an error.
    fn queue_reply(
        &self,
        app: &Arc<str>,
        id: u64,
        answer: Answer,
        expires_at: Instant,
    ) -> Option<Guard<'_>> {
        if !matches!(answer, Answer::Reply(_)) {
            let mut state = Locked::enter(&self.state)?;
            let Session { phase, outbox, .. } = &mut state.session;
            if outbox.settle_reply(id) && !phase.has_ended() {
                self.push_refusal(outbox, app, id, answer);
            }
            return Some(state);
        }

        // Limits the wait for room in the outbox. A reply after `expires_at` is useless, because
        // the requester has stopped waiting. `REPLY_TIMEOUT` also limits the wait, because other
        // requests need this thread.
        let deadline = expires_at.min(clock::now() + REPLY_TIMEOUT);
        let (status, payload) = self.reply_of(answer);
        let head = framing::reply_head(id, status);
        let unit = Unit::new(&head, &payload);
        let reservation = Reservation::default();
        let outcome = self.await_session(deadline, |Session { phase, outbox, .. }| {
            // If `id` is not among the peer's unanswered requests, the peer has withdrawn it and
            // expects no reply.
            if !outbox.owes_reply(id) {
                return Attempt::Done(Replied::Unwanted);
            }

            if phase.has_ended() {
                return Attempt::Done(Replied::Dropped);
            }
            if outbox.offer(StreamKind::Replies, app, &unit, Some(id)) {
                outbox.settle_reply(id);
                outbox.pause_if_congested(app, || {
                    let inbox = self.context.registry.get(app)?;
                    Some(inbox.requests.pause(self.peer_name()))
                });
                return Attempt::Done(Replied::Queued);
            }
            if !outbox.may_wait_for_room(app, clock::now()) {
                return Attempt::Done(Replied::Dropped);
            }

            Attempt::InLine(outbox.await_room_for_reply(app, &reservation))
        });
        drop(reservation);

        if let Some((Replied::Queued | Replied::Unwanted, state)) = outcome {
            return Some(state);
        }

        drop(outcome);
        self.note_dropped_reply(app);
        let app = Arc::clone(app);
        self.change(move |session, _| {
            if session.outbox.settle_reply(id) {
                push_no_room(&mut session.outbox, &app, id);
            }
        });
        None
    }

    #[cold]
    fn note_dropped_reply(&self, app: &str) {
        self.context.count(|counts| counts.replies_dropped += 1);
        let stats = self.context.registry.stats_of(app);
        stats.drop_for(DropReason::Reply, 1);
        log_safely(|| {
            log::debug!(target: "nodosum::transport", peer:% = self.peer_name(), app:%; "a reply was not delivered");
        });
    }
}

/// Tells the requester that its request has run, but that the reply is dropped.
#[cold]
fn push_no_room(outbox: &mut Outbox, app: &Arc<str>, id: u64) {
    let head = framing::reply_head(id, ReplyStatus::Error);
    let why = b"replies pile up: the requester does not read them fast enough";
    outbox.push_reply(app, &Unit::new(&head, why));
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
        if let Some(connection) = self.upgrade()
            && let Some(state) = Locked::enter(&connection.state)
        {
            connection.send_queued(state);
        }
    }

    fn flush_and_read(&self, is_done: &dyn Fn() -> bool) {
        if let Some(connection) = self.upgrade() {
            connection.read_requests_as_handler(is_done);
        }
    }

    fn is_awaited(&self, id: u64) -> bool {
        let Some(connection) = self.upgrade() else {
            return false;
        };
        Locked::enter(&connection.state).is_none_or(|state| state.session.outbox.owes_reply(id))
    }

    fn is_over(&self) -> bool {
        self.upgrade()
            .is_none_or(|it| Locked::enter(&it.state).is_some_and(|state| state.is_over()))
    }
}
