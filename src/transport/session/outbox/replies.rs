//! Limits the replies that wait for a peer that reads slowly.
//!
//! Above [`MAX_QUEUED_BYTES`] of an application's replies, this node neither reads nor starts
//! further requests of the peer for that application. The send queue has extra room for the replies
//! to those that are running.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    Outbox,
    send_stream::{MAX_QUEUED_BYTES, Unit},
};
use crate::{delivery::request_queue::Pause, wire::framing::StreamKind};

/// If the replies to running requests alone fill the send queue, a handler thread waits for room.
/// But if the peer has accepted no replies for this long, the thread sends an error instead. The
/// thread can then handle the requests of other peers.
const STUCK_AFTER: Duration = Duration::from_secs(2);

impl Outbox {
    /// Notes that a handler thread must answer the peer's request `id`.
    pub(crate) fn owe_reply(&mut self, id: u64) {
        self.asked.insert(id);
    }

    /// Returns false if the request is answered, or the peer has withdrawn it.
    pub(crate) fn owes_reply(&self, id: u64) -> bool {
        self.asked.contains(&id)
    }

    /// Returns the number of requests that handler threads have yet to answer.
    pub(crate) fn owed_replies(&self) -> usize {
        self.asked.len()
    }

    /// Notes that the request needs no further reply. Returns true if it has needed one.
    pub(crate) fn settle_reply(&mut self, id: u64) -> bool {
        self.asked.remove(&id)
    }

    /// Notes that the peer has withdrawn a request. Returns true if a handler thread has owed its
    /// reply. That thread may be waiting for room, which it no longer needs.
    pub(crate) fn waive_reply(&mut self, id: u64) -> bool {
        let was_owed = self.settle_reply(id);
        if was_owed {
            self.wait_list
                .wake_all(|(kind, _)| *kind == StreamKind::Replies);
        }
        was_owed
    }

    /// Returns true if the peer awaits more replies than handler threads owe it. Its other requests
    /// are then still on their way, or unread.
    pub(crate) fn misses_requests(&self) -> bool {
        let running = self.asked.len() as u64;
        self.peer_awaits.is_some_and(|count| count > running)
    }

    /// Returns the number of requests that inline handlers have yet to answer.
    pub(crate) fn inline_requests(&self) -> usize {
        self.answering
    }

    pub(crate) fn begin_inline_request(&mut self) {
        self.answering += 1;
    }

    pub(crate) fn end_inline_request(&mut self) {
        debug_assert!(self.answering > 0, "a request is answered once");
        self.answering = self.answering.saturating_sub(1);
    }

    /// Queues a short reply that the node itself has written, for example an error. Ignores the
    /// limit for waiting bytes.
    pub(crate) fn push_reply(&mut self, app: &Arc<str>, unit: &Unit<'_>) {
        self.app(StreamKind::Replies, app).push_unit(unit, None);
    }

    /// Returns true if the send queue has room for more replies of `app`. While it has none, this
    /// node must not read more requests for `app`.
    pub(crate) fn takes_replies(&mut self, app: &Arc<str>) -> bool {
        let Some(stream) = self.existing(StreamKind::Replies, app) else {
            return true;
        };
        let has_room = stream.queued_bytes <= stream.limit();
        if !has_room {
            stream.is_awaited = true;
        }
        has_room
    }

    /// If too many replies of `app` wait, calls `pause`, and keeps the result until they have left.
    pub(crate) fn pause_if_congested(
        &mut self,
        app: &Arc<str>,
        pause: impl FnOnce() -> Option<Pause>,
    ) {
        if let Some(stream) = self.existing(StreamKind::Replies, app)
            && stream.queued_bytes > MAX_QUEUED_BYTES
            && stream.content.replies().pause.is_none()
        {
            stream.content.replies().pause = pause();
        }
    }

    /// Returns whether a handler thread may keep waiting to queue its reply. The thread must give
    /// up if the peer has accepted no replies for [`STUCK_AFTER`].
    #[cold]
    pub(crate) fn may_wait_for_room(&mut self, app: &Arc<str>, now: Instant) -> bool {
        let stream = self.app(StreamKind::Replies, app);
        // `STUCK_AFTER` applies only if this stream's own queue is full. If the reply waits only
        // because the process is at its memory limit, the peer is not to blame.
        stream.queued_bytes <= MAX_QUEUED_BYTES
            || now < *stream.content.replies().stuck_since.get_or_insert(now) + STUCK_AFTER
    }

    /// Returns whether the send queue has room for a `NoHandler` reply, which tells the peer that
    /// this node has no handler for `app`.
    ///
    /// Even if the process is at its memory limit, the queue may hold 1/16 of `MAX_QUEUED_BYTES`.
    /// So this peer still gets an answer when other peers have used up the memory.
    #[cold]
    pub(crate) fn has_room_for_no_handler(&mut self, app: &Arc<str>, bytes: usize) -> bool {
        match self.existing(StreamKind::Replies, app) {
            Some(stream) => {
                stream.queued_bytes + bytes <= stream.limit().max(MAX_QUEUED_BYTES / 16)
            }
            None => self.make_place(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "some time is as good as another")]

    use super::*;
    use crate::transport::Config;

    #[test]
    fn replies_may_take_most_of_a_small_budget_but_leave_room_for_a_request() {
        let budgets = crate::transport::Budgets::new(Some(64 << 20));
        let mut outbox = Outbox::new(
            true,
            &Config {
                budgets: budgets.clone(),
                ..Config::default()
            },
        );
        let unit = Unit::new(&[], &[7; 60_000]);
        while outbox.offer(StreamKind::Replies, &"files".into(), &unit, None) {}

        assert_eq!(budgets.queued.used() >> 20, 13);
        assert!(outbox.offer(StreamKind::Requests, &"orders".into(), &unit, None));
    }

    #[test]
    fn a_peer_that_takes_no_replies_is_waited_for_once_and_one_that_others_crowd_out_always() {
        let app: Arc<str> = "app".into();
        let mut outbox = Outbox::new(true, &Config::default());
        assert!(outbox.takes_replies(&app) && outbox.is_written_out());
        let now = Instant::now();
        let later = now + STUCK_AFTER;
        assert!([now, later].map(|at| outbox.may_wait_for_room(&app, at)) == [true; 2]);
        let reply = [7; 60_000];
        let unit = Unit::new(&[], &reply);
        while outbox.offer(StreamKind::Replies, &app, &unit, None) {}
        assert!(!outbox.takes_replies(&app));
        assert!([now, later].map(|at| outbox.may_wait_for_room(&app, at)) == [true, false]);
    }
}
