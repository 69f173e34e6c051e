//! Hands requests to the handler threads of one application.
//!
//! Waking a thread and sending a datagram each cost more than a short handler does. The queue avoids both where it can:
//!
//! - It wakes one thread at a time. That thread wakes the next one if work is left.
//! - While requests wait, replies stay in the outboxes of their connections, so that they share datagrams.
//! - A thread that runs out of requests may read the next one from the connection itself.
//!
//! A handler may block for any time. So a thread leaves work behind, and reads from a connection, only if another
//! thread is idle. Neither a request nor a reply waits for a handler while a thread sleeps in this queue.

use std::{
    collections::VecDeque,
    sync::Arc,
    thread::{self, ThreadId},
};

use crossbeam_channel::{Receiver, Sender};
use parking_lot::{Mutex, MutexGuard};

use crate::delivery::request::{PendingRequest, Replier};

/// Replies are sent when this many are unsent, even if more requests wait. A higher number would save system calls, but
/// the requesters would wait longer.
const MAX_UNSENT_REPLIES: usize = 16;

/// An empty queue keeps memory for at most this many requests.
const MAX_SPARE_CAPACITY: usize = 64;

pub(crate) struct RequestQueue {
    state: Mutex<State>,
    /// Carries one wake-up to any idle thread.
    wake_up: Sender<()>,
    woken: Receiver<()>,
}

#[derive(Default)]
struct State {
    /// The inbox's budget for requests limits their number.
    requests: VecDeque<PendingRequest>,
    /// One entry for each reply that may still be unsent.
    unsent: Vec<Arc<dyn Replier>>,
    /// The number of threads that wait for a wake-up.
    idle: usize,
    /// True from a wake-up until the woken thread has locked this state.
    is_waking: bool,
    /// The thread that is in [`Replier::flush_and_read`]. No wake-up reaches it, so it does not count as idle.
    reader: Option<ThreadId>,
    is_closed: bool,
}

type Guard<'a> = MutexGuard<'a, State>;

impl State {
    /// Returns true if a thread has a reason to stop waiting.
    fn needs_thread(&self) -> bool {
        !self.requests.is_empty() || !self.unsent.is_empty() || self.is_closed
    }

    fn must_flush(&self) -> bool {
        if self.unsent.is_empty() {
            return false;
        }
        self.requests.is_empty() || self.idle == 0 || self.unsent.len() >= MAX_UNSENT_REPLIES
    }

    fn may_read(&self) -> bool {
        self.requests.is_empty() && self.idle > 0 && self.reader.is_none() && !self.is_closed
    }
}

impl RequestQueue {
    pub(crate) fn new() -> Self {
        let (wake_up, woken) = crossbeam_channel::bounded(1);
        Self {
            state: Mutex::default(),
            wake_up,
            woken,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().requests.len()
    }

    /// Adds a request. Returns it as an error if the queue is closed.
    pub(crate) fn push(&self, request: PendingRequest) -> Result<(), PendingRequest> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(request);
        }
        state.requests.push_back(request);

        // A handler thread that has read the request takes it itself.
        if state.reader.is_none_or(|id| id != thread::current().id()) {
            self.wake_if_needed(state);
        }
        Ok(())
    }

    /// Makes all threads leave [`next`](Self::next). Returns the requests that no thread has taken.
    pub(crate) fn close(&self) -> VecDeque<PendingRequest> {
        let mut state = self.state.lock();
        state.is_closed = true;
        let requests = std::mem::take(&mut state.requests);
        self.wake_if_needed(state);
        requests
    }

    /// Waits for the next request. Returns `None` when the queue is closed.
    ///
    /// `unsent` is the result of the caller's last `Responder::queue_reply`. The queue makes sure that the reply is sent.
    pub(crate) fn next(&self, unsent: Option<Arc<dyn Replier>>) -> Option<PendingRequest> {
        let mut state = self.state.lock();
        state.unsent.extend(unsent);
        loop {
            if state.must_flush() {
                self.flush(&mut state);
            } else if state.needs_thread() {
                let request = state.requests.pop_front();
                self.wake_if_needed(state);
                return request;
            } else {
                self.sleep(&mut state);
            }
        }
    }

    /// Sends the unsent replies. If there is only one and no other work, waits for the next request on its connection.
    fn flush(&self, state: &mut Guard<'_>) {
        let mut unsent = std::mem::take(&mut state.unsent);
        if unsent.len() == 1 && state.may_read() {
            let replier = unsent.remove(0);
            state.reader = Some(thread::current().id());
            Guard::unlocked(state, move || {
                replier.flush_and_read(&|| self.state.lock().needs_thread());
            });
            state.reader = None;
            return;
        }

        // A connection's lock comes before this one.
        Guard::unlocked(state, || {
            unsent.dedup_by(|a, b| Arc::ptr_eq(a, b));
            for replier in unsent {
                replier.flush();
            }
        });
    }

    fn sleep(&self, state: &mut Guard<'_>) {
        state.requests.shrink_to(MAX_SPARE_CAPACITY);
        state.idle += 1;
        // The channel never disconnects, because the queue owns both its ends.
        let _ = Guard::unlocked(state, || self.woken.recv());
        state.idle -= 1;
        state.is_waking = false;
    }

    fn wake_if_needed(&self, mut state: Guard<'_>) {
        if !state.needs_thread() || state.idle == 0 || state.is_waking {
            return;
        }
        state.is_waking = true;
        drop(state);

        let sent = self.wake_up.try_send(());
        debug_assert!(sent.is_ok(), "only one wake-up is in flight");
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "the threads are real")]

    use std::time::{Duration, Instant};

    use super::*;
    use crate::{
        delivery::{
            inbox::Budget,
            request::{Answer, Request},
        },
        sys::waker::Waker,
    };

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Records the calls that the queue makes.
    #[derive(Default)]
    struct Peer {
        calls: Mutex<Vec<&'static str>>,
        /// If set, a thread that reads from this peer gets one request for this queue.
        feeds: Option<Arc<RequestQueue>>,
    }

    impl Replier for Peer {
        fn reply(&self, _: &Arc<str>, _: u64, _: Answer, _: Instant) {}

        fn flush(&self) {
            self.calls.lock().push("flush");
        }

        fn flush_and_read(&self, is_done: &dyn Fn() -> bool) {
            self.calls.lock().push("read");
            if let Some(queue) = &self.feeds {
                assert!(!is_done());
                push(queue, 1);
                assert!(is_done());
            }
        }

        fn is_awaited(&self, _: u64) -> bool {
            true
        }
    }

    fn push(queue: &RequestQueue, count: usize) {
        let waker = Arc::new(Waker::new().unwrap());
        for _ in 0..count {
            let expires_at = Instant::now() + TIMEOUT;
            let request = Request::inline("n1".parse().unwrap(), Vec::new(), expires_at);
            let permit = Arc::new(Budget::default()).take(0, &waker).unwrap();
            let replier = Arc::new(Peer::default());
            let pending = PendingRequest::new(request, &"a".into(), replier, 1, permit);
            assert!(queue.push(pending).is_ok());
        }
    }

    /// Returns a queue with one idle thread that never wakes up, as on a very busy host.
    fn queue_with_idle_thread() -> Arc<RequestQueue> {
        let queue = RequestQueue::new();
        queue.state.lock().idle = 1;
        Arc::new(queue)
    }

    #[test]
    fn replies_are_sent_together_while_requests_wait_and_a_thread_is_idle() {
        let queue = queue_with_idle_thread();
        let peer = Arc::new(Peer::default());
        push(&queue, 2 * MAX_UNSENT_REPLIES);

        for _ in 1..MAX_UNSENT_REPLIES {
            assert!(queue.next(Some(Arc::clone(&peer) as _)).is_some());
        }
        assert!(peer.calls.lock().is_empty());
        assert_eq!(queue.woken.len(), 1);

        assert!(queue.next(Some(Arc::clone(&peer) as _)).is_some());
        assert_eq!(*peer.calls.lock(), ["flush"]);
    }

    #[test]
    fn the_last_free_thread_sends_its_reply_before_the_next_handler() {
        let queue = RequestQueue::new();
        let peer = Arc::new(Peer::default());
        push(&queue, 2);

        assert!(queue.next(Some(Arc::clone(&peer) as _)).is_some());
        assert_eq!(*peer.calls.lock(), ["flush"]);
    }

    #[test]
    fn a_thread_that_reads_its_next_request_wakes_nobody() {
        let queue = queue_with_idle_thread();
        let peer = Arc::new(Peer {
            feeds: Some(Arc::clone(&queue)),
            ..Peer::default()
        });

        assert!(queue.next(Some(Arc::clone(&peer) as _)).is_some());
        assert_eq!(*peer.calls.lock(), ["read"]);
        assert!(queue.woken.is_empty());
    }

    #[test]
    fn closing_sends_the_last_reply_and_ends_all_threads() {
        let queue = RequestQueue::new();
        let peer = Arc::new(Peer::default());
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert!(queue.next(None).is_none()));
            }
            let deadline = Instant::now() + TIMEOUT;
            while queue.state.lock().idle < 4 && Instant::now() < deadline {
                thread::yield_now();
            }
            assert!(queue.close().is_empty());
        });

        assert!(queue.next(Some(Arc::clone(&peer) as _)).is_none());
        assert_eq!(*peer.calls.lock(), ["flush"]);
    }
}
