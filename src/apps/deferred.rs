//! Keeps requests that cannot be sent yet, so that their callers need not wait.
//!
//! In a large cluster, a node connects to most members only when an application needs that.
//! `request_async` and `request_then` do not wait for such a connection, but put the request into a
//! list. One thread sends each request in the list as soon as its connection is there. So a program
//! can ask thousands of members at the same time.
//!
//! `try_request` and the answers to queries never wait, so the list also takes them if a connection
//! has no room. Each pair of peer and application, a *lane*, gets only a share of the list, so that
//! a slow one does not use it up.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use parking_lot::Mutex;

use super::{
    routing::{self, Unsent},
    withdrawal::Withdrawal,
    workers::Workers,
};
use crate::{
    delivery::{
        inbox::{Inbox, Owner},
        tracking::Tracking,
        wait_list::Reservation,
    },
    error::{FromUnsent as _, RegisterError, RequestError},
    names::NodeId,
    snapshot::Snapshot,
    sys::clock::now,
    transport::{
        Callback, Connection, Rejected, RequestOptions, SentRequest, must_not_wait, run_inline,
    },
};

/// The maximum memory for all requests that wait for a connection. At this limit, a new request is
/// not queued. Instead, its caller blocks until the connection is up, or gets `Busy` if it must not
/// wait.
const MAX_BYTES: usize = 64 << 20;

/// The memory from which a lane takes no more requests of callers that must not wait; they get
/// `Busy`. It has room for a burst of four times a connection's send queue, and it takes 16 slow
/// lanes to fill the list.
const MAX_LANE_BYTES: usize = 4 << 20;

/// The memory that a waiting request needs beside its payload, rounded up.
const OVERHEAD_BYTES: usize = 1_024;

/// The pause before `serve` retries a request that a connection has not accepted yet. `serve` must
/// not block on one connection, because its thread sends the requests to all other members too.
const RETRY_AFTER: Duration = Duration::from_millis(1);

/// How often at most `serve` looks for expired and withdrawn requests behind the first one of each
/// lane.
const SWEEP_INTERVAL: Duration = Duration::from_millis(5);

/// A peer and the name of an application.
type Lane = (NodeId, Arc<str>);

/// The requests that wait for a connection, or for room in it.
pub(crate) struct DeferredRequests {
    snapshot: Arc<Snapshot>,
    workers: Arc<Workers>,
    backlog: Mutex<Backlog>,
}

#[derive(Default)]
struct Backlog {
    /// The requests that the sending thread has not taken yet.
    new: Vec<Waiting>,
    requests: usize,
    /// The part of `requests` that the library itself has made, such as the answers to queries.
    requests_of_library: usize,
    /// The bytes of memory that all waiting requests use. The sending thread runs while this number
    /// is not 0.
    bytes: usize,
    /// The part of `bytes` that each lane uses. It has no entries of 0.
    lanes: BTreeMap<Lane, usize>,
}

impl Backlog {
    fn add(&mut self, request: Waiting) {
        self.requests += 1;
        if request.inbox.owner == Owner::Library {
            self.requests_of_library += 1;
        }
        self.bytes += request.bytes();
        *self.lanes.entry(request.lane()).or_default() += request.bytes();
        self.new.push(request);
    }

    fn free(&mut self, request: &Waiting) {
        self.requests -= 1;
        if request.inbox.owner == Owner::Library {
            self.requests_of_library -= 1;
        }
        self.bytes -= request.bytes();

        let lane = request.lane();
        let bytes = self.lanes.get_mut(&lane).expect("`add` has counted it");
        *bytes -= request.bytes();
        if *bytes == 0 {
            self.lanes.remove(&lane);
        }
    }

    fn has_room_for(&self, lane: &Lane, payload: &[u8]) -> bool {
        let used = self.lanes.get(lane).copied().unwrap_or(0);
        used < MAX_LANE_BYTES && self.bytes + payload.len() < MAX_BYTES
    }
}

struct Waiting {
    /// The application that sends the request.
    inbox: Arc<Inbox>,
    to: NodeId,
    payload: Vec<u8>,
    started_at: Instant,
    timeout: Duration,
    deadline: Instant,
    /// When to ask the reactor for a connection again.
    ask_at: Instant,
    caller: Caller,
    tracking: Tracking,
    reservation: Reservation,
}

/// Who gets the outcome of a waiting request.
pub(super) enum Caller {
    /// A callback. The connection takes it out when it accepts the request.
    Callback {
        then: Option<Callback>,
        withdrawal: Option<Withdrawal>,
    },
    /// A [`DeferredReply`], which gets the sent request and then waits for the reply itself.
    Pending(Sender<Result<SentRequest, RequestError>>),
}

/// The reply to a request that may still wait for its connection. Dropping this value withdraws the
/// request.
pub(super) struct DeferredReply {
    peer: NodeId,
    handover: Receiver<Result<SentRequest, RequestError>>,
    /// What [`is_ready`](Self::is_ready) has taken out of `handover`.
    taken: Mutex<Option<Result<SentRequest, RequestError>>>,
}

impl DeferredReply {
    pub(super) fn new(peer: &NodeId) -> (Self, Caller) {
        let (sender, handover) = crossbeam_channel::bounded(1);
        let reply = Self {
            peer: peer.clone(),
            handover,
            taken: Mutex::default(),
        };
        (reply, Caller::Pending(sender))
    }

    pub(super) fn wait(self) -> Result<Vec<u8>, RequestError> {
        let sent = match self.taken.into_inner() {
            Some(sent) => sent,
            None if must_not_wait() && self.handover.is_empty() => {
                Err(RequestError::WouldDeadlock(self.peer))
            }
            // The channel ends without an outcome only if the node has stopped.
            None => self.handover.recv().unwrap_or(Err(RequestError::Stopped)),
        };
        sent?.wait()
    }

    /// Returns false if the request is still open at `until`.
    pub(super) fn await_ready(&self, until: Instant) -> bool {
        let mut taken = self.taken.lock();
        if taken.is_none() {
            *taken = match self.handover.recv_deadline(until) {
                Ok(sent) => Some(sent),
                Err(RecvTimeoutError::Timeout) => return false,
                Err(RecvTimeoutError::Disconnected) => Some(Err(RequestError::Stopped)),
            };
        }
        match &*taken {
            Some(Ok(sent)) => sent.await_ready(until),
            Some(Err(_)) | None => true,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        let mut taken = self.taken.lock();
        if taken.is_none() {
            *taken = self.handover.try_recv().ok();
        }
        match &*taken {
            Some(Ok(sent)) => sent.is_ready(),
            Some(Err(_)) => true,
            None => false,
        }
    }
}

impl Caller {
    fn send(
        &mut self,
        connection: &Arc<Connection>,
        payload: &[u8],
        options: &RequestOptions<'_>,
    ) -> Result<(), Rejected<RequestError>> {
        match self {
            Self::Callback { then, withdrawal } => {
                let id = connection.request_then(payload, options, then)?;
                if let Some(withdrawal) = withdrawal {
                    let connection = Arc::downgrade(connection);
                    withdrawal.note_sent(move || {
                        if let Some(connection) = connection.upgrade() {
                            connection.give_up(id);
                        }
                    });
                }
            }
            Self::Pending(handover) => {
                let sent = connection.request_async(payload, options)?;
                // If the caller has dropped its handle, this drops the request and so withdraws it.
                let _ = handover.try_send(Ok(sent));
            }
        }
        Ok(())
    }

    fn has_withdrawn(&self) -> bool {
        match self {
            Self::Callback { withdrawal, .. } => {
                withdrawal.as_ref().is_some_and(Withdrawal::is_withdrawn)
            }
            Self::Pending(_) => false,
        }
    }
}

/// What became of an attempt to send a waiting request.
#[derive(PartialEq, Eq)]
enum Attempt {
    /// The request is sent, has failed or is withdrawn.
    Done,
    NoConnection,
    NoRoom,
}

impl DeferredRequests {
    pub(super) fn new(snapshot: Arc<Snapshot>, workers: Arc<Workers>) -> Arc<Self> {
        Arc::new(Self {
            snapshot,
            workers,
            backlog: Mutex::default(),
        })
    }

    /// Returns true if a request to `to` should wait in the list. That is the case if `to` is an
    /// on-demand member without a connection, and the list has room. Asks the reactor to dial such
    /// a member, even if the list is full.
    ///
    /// On a thread that must not wait, returns false and does nothing.
    pub(super) fn should_defer(&self, to: &NodeId, timeout: Duration) -> bool {
        if must_not_wait() {
            return false;
        }
        let is_dialling = self.snapshot.ask(to, timeout);
        is_dialling && self.has_room()
    }

    fn has_room(&self) -> bool {
        self.backlog.lock().bytes < MAX_BYTES
    }

    /// Sends a request to a peer without ever waiting, neither for a connection nor for room. After
    /// `Ok`, `caller` gets the outcome.
    pub(super) fn try_request(
        self: &Arc<Self>,
        inbox: &Arc<Inbox>,
        to: &NodeId,
        payload: &[u8],
        options: &RequestOptions<'_>,
        mut caller: Caller,
    ) -> Result<(), RequestError> {
        let lane = (to.clone(), Arc::clone(&inbox.name));

        // New requests must not take the room for which earlier ones wait.
        let is_first = !self.backlog.lock().lanes.contains_key(&lane);
        if is_first {
            let mut outcome = Ok(());
            run_inline(|| {
                // With the present time as its deadline, `on_current` does not wait for the
                // successor of a connection.
                outcome = routing::offer_to_current(
                    &self.snapshot,
                    to,
                    None,
                    options.started_at,
                    |connection| caller.send(connection, payload, options),
                );
            });
            match outcome {
                Err(error) if is_worth_a_retry(&error, &self.snapshot, options.app, to) => {}
                outcome => return outcome.map_err(Unsent::into_error),
            }
        }

        if !self.backlog.lock().has_room_for(&lane, payload) {
            return Err(RequestError::Busy(to.clone()));
        }
        self.push(inbox, to, payload, options, caller)
    }

    /// Sends a request as soon as there is a connection. `caller` gets the outcome.
    pub(super) fn push(
        self: &Arc<Self>,
        inbox: &Arc<Inbox>,
        to: &NodeId,
        payload: &[u8],
        options: &RequestOptions<'_>,
        caller: Caller,
    ) -> Result<(), RequestError> {
        let mut request = Waiting {
            inbox: Arc::clone(inbox),
            to: to.clone(),
            payload: payload.to_vec(),
            started_at: options.started_at,
            timeout: options.timeout,
            deadline: options.deadline,
            ask_at: options.started_at,
            caller,
            tracking: Tracking::default(),
            reservation: Reservation::default(),
        };

        let mut backlog = self.backlog.lock();
        if backlog.bytes == 0 {
            let this = Arc::clone(self);
            self.workers
                .start(move || this.serve())
                .map_err(|error| match error {
                    RegisterError::Stopped => RequestError::Stopped,
                    _ => RequestError::Busy(to.clone()),
                })?;
        }
        request.tracking = options.tracking.take();
        backlog.add(request);
        drop(backlog);

        self.snapshot.wake();
        Ok(())
    }

    /// Returns the number of requests that have neither been sent nor failed.
    pub(crate) fn count(&self) -> usize {
        self.backlog.lock().requests
    }

    /// Like [`count`](Self::count), but without the library's own requests.
    pub(crate) fn count_of_program(&self) -> usize {
        let backlog = self.backlog.lock();
        backlog.requests - backlog.requests_of_library
    }

    /// The main function of the thread that sends each waiting request once its peer is connected.
    /// Returns when no request is waiting.
    fn serve(&self) {
        let mut lanes: BTreeMap<Lane, VecDeque<Waiting>> = BTreeMap::new();
        let mut sweep_at = now();
        loop {
            let seen = self.snapshot.changes();
            let new = mem::take(&mut self.backlog.lock().new);
            for request in new {
                lanes.entry(request.lane()).or_default().push_back(request);
            }

            let now = now();
            let must_sweep = now >= sweep_at;
            if must_sweep {
                sweep_at = now + SWEEP_INTERVAL;
            }

            let mut wake_at = sweep_at;
            let mut done = Vec::new();
            run_inline(|| {
                for lane in lanes.values_mut() {
                    if self.send_lane(lane, &mut done) == Attempt::NoRoom {
                        wake_at = now + RETRY_AFTER;
                    }
                    if must_sweep {
                        self.sweep_lane(lane, now, &mut done);
                    }
                }
            });
            lanes.retain(|_, lane| !lane.is_empty());

            let mut backlog = self.backlog.lock();
            for request in &done {
                backlog.free(request);
            }
            let is_empty = backlog.bytes == 0;
            drop(backlog);
            drop(done);
            if is_empty {
                debug_assert!(lanes.is_empty());
                // A shutdown may be waiting for this.
                self.snapshot.wake();
                return;
            }

            self.snapshot.await_news(seen, wake_at);
        }
    }

    /// Sends the requests of a lane in their order, until one has to wait.
    fn send_lane(&self, lane: &mut VecDeque<Waiting>, done: &mut Vec<Waiting>) -> Attempt {
        while let Some(first) = lane.front_mut() {
            match first.advance(&self.snapshot) {
                Attempt::Done => done.extend(lane.pop_front()),
                attempt => return attempt,
            }
        }
        Attempt::Done
    }

    /// Ends the requests of a lane that have expired or are withdrawn.
    fn sweep_lane(&self, lane: &mut VecDeque<Waiting>, now: Instant, done: &mut Vec<Waiting>) {
        if !lane.iter().any(|request| request.is_over(now)) {
            return;
        }

        for mut request in mem::take(lane) {
            if request.is_over(now) && request.advance(&self.snapshot) == Attempt::Done {
                done.push(request);
            } else {
                lane.push_back(request);
            }
        }
    }
}

impl Waiting {
    fn bytes(&self) -> usize {
        self.payload.len() + OVERHEAD_BYTES
    }

    fn lane(&self) -> Lane {
        (self.to.clone(), Arc::clone(&self.inbox.name))
    }

    fn is_over(&self, now: Instant) -> bool {
        now >= self.deadline || self.caller.has_withdrawn()
    }

    /// Tries to send the request. The request keeps waiting if the connection is missing or busy.
    /// It fails at its deadline, or after an error that a retry cannot fix.
    fn advance(&mut self, snapshot: &Snapshot) -> Attempt {
        let to = &self.to;
        if self.caller.has_withdrawn() {
            return Attempt::Done;
        }
        if now() >= self.deadline {
            self.fail(match routing::find_connection(snapshot, to) {
                Ok(_) => RequestError::Busy(to.clone()),
                Err(error) => RequestError::from_unsent(error),
            });
            return Attempt::Done;
        }
        if snapshot.peer(to).is_none()
            && routing::may_come(snapshot, to, self.deadline, &mut self.ask_at)
        {
            return Attempt::NoConnection;
        }

        if let Err(error) = self.send(snapshot) {
            if is_worth_a_retry(&error, snapshot, &self.inbox, &self.to) {
                return Attempt::NoRoom;
            }
            self.fail(error.into_error());
        }
        Attempt::Done
    }

    /// Offers the request to the current connection, and does not wait for one.
    fn send(&mut self, snapshot: &Snapshot) -> Result<(), Unsent<RequestError>> {
        let options = RequestOptions {
            app: &self.inbox,
            started_at: self.started_at,
            timeout: self.timeout,
            deadline: self.deadline,
            tracking: Cell::new(mem::take(&mut self.tracking)),
            reservation: mem::take(&mut self.reservation),
        };

        // With a deadline in the past, `on_current` does not hold up the other lanes for the
        // successor of a connection.
        let sent =
            routing::offer_to_current(snapshot, &self.to, None, self.started_at, |connection| {
                self.caller.send(connection, &self.payload, &options)
            });
        self.tracking = options.tracking.take();
        self.reservation = options.reservation;
        sent
    }

    fn fail(&mut self, error: RequestError) {
        mem::take(&mut self.tracking).end(Some(&error), now());
        match &mut self.caller {
            Caller::Callback { then, .. } => {
                if let Some(then) = then.take() {
                    then(Err(error));
                }
            }
            Caller::Pending(handover) => {
                let _ = handover.try_send(Err(error));
            }
        }
    }
}

/// Returns true if no connection has accepted the request, but one may do so soon. A retry then
/// cannot deliver the request twice.
fn is_worth_a_retry(
    unsent: &Unsent<RequestError>,
    snapshot: &Snapshot,
    app: &Inbox,
    to: &NodeId,
) -> bool {
    let error = match unsent {
        // A stopping member serves the library's own applications until it has left.
        Unsent::Stopping(_) if app.owner != Owner::Library => return false,
        Unsent::Stopping(error) | Unsent::Failed(error) => error,
    };
    match error {
        RequestError::Busy(_) => true,
        RequestError::NotConnected(_)
        | RequestError::TooManyConnections { .. }
        | RequestError::PeerFull(_) => snapshot.may_connect(to),
        _ => false,
    }
}
