//! Decides which request of an application runs next.
//!
//! Each caller has a *lane*, in which its requests keep their order. The lanes take turns. A turn
//! is one request, or as many quick ones as fit into the time that the last caller has taken.
//!
//! Waiting and running requests have separate budgets. While a budget is used up, a caller that has
//! less than its equal share may still use it. So no caller can keep another one out, and replicas
//! that ask each other do not deadlock. If the running requests of many callers take too much
//! memory, further ones are refused, because those might wait for them.
//!
//! A request without room is not refused: it waits at its caller. [`Rejection`] lists the reasons
//! for a refusal.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use super::{
    overload::{self, Overload, RunEnd},
    timing::Timing,
};
use crate::{names::NodeId, output_queue::pop};

/// The budget for waiting requests. It only has to keep the handlers busy, because further requests
/// wait at their callers.
pub const MAX_WAITING_BYTES: usize = 1 << 20;

/// The budget for running requests, if there are more of them than handler threads.
const MAX_RUNNING_BYTES: usize = 16 << 20;

/// Callers below their share can take either budget to this size, which is four of the largest
/// requests. Running requests may take [more](Limits::max_running_bytes).
const HARD_LIMIT_BYTES: usize = 64 << 20;

/// What a waiting request needs beside its payload.
const OVERHEAD_BYTES: usize = 256;

/// A running request counts as at least this much, for the task that the program keeps for it. So
/// 4,096 fit the budget.
const MIN_RUNNING_BYTES: usize = 4 << 10;

/// During an overload, all lanes are checked this often. Among many callers, a lane's turn may come
/// after its deadline.
const SWEEP_INTERVAL: Duration = Duration::from_millis(10);

/// The most handler time that a series of quick requests gets in one turn. Other callers wait this
/// much longer.
const MAX_TURN: Duration = Duration::from_millis(100);

/// Why a request did not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// Its deadline has passed.
    Expired,
    /// It has made way for a newer one, has waited for [`Limits::max_queue_time`], or would take
    /// too much memory. A handler can also give this reason.
    Overloaded,
    /// The node would stop before the reply.
    Stopping,
}

/// What the program has chosen, and what its process can afford.
#[derive(Debug, Clone, Copy, Default)]
pub struct Limits {
    /// The number of handler threads. So many requests may run, however large they are.
    pub threads: usize,
    /// The most requests that run at the same time.
    pub max_running: Option<usize>,
    /// The longest time that a request waits in this queue.
    pub max_queue_time: Option<Duration>,
    /// While the running requests beyond one for each thread hold this much, and at least 64 MiB,
    /// further ones are refused.
    pub max_running_bytes: usize,
}

/// A number of requests, and the bytes that they count as.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of requests.
    pub requests: usize,
    /// Their payloads and overhead.
    pub bytes: usize,
}

impl Load {
    fn add(&mut self, bytes: usize) {
        self.requests += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: usize) {
        self.requests -= 1;
        self.bytes -= bytes;
    }
}

/// The place of a running request. Return it with [`Queue::finish`] or [`Queue::skip`].
#[derive(Debug)]
pub struct Ticket {
    caller: NodeId,
    bytes: usize,
    /// True if it has started although there was a running request for each thread.
    is_extra: bool,
    timing: Timing,
    /// When the request entered the queue.
    pub arrived_at: Instant,
    /// When it left the queue.
    pub started_at: Instant,
}

impl Ticket {
    /// Returns false if the request has hardly waited. The queue then need not learn of
    /// [`RunEnd::Withdrawn`].
    pub fn has_waited(&self) -> bool {
        overload::has_waited(&self.timing, self.started_at)
    }
}

/// The requests of one application.
#[derive(Debug)]
pub struct Queue<T> {
    /// What the program has chosen.
    pub limits: Limits,
    /// The callers that have waiting or running requests, or are paused.
    lanes: BTreeMap<NodeId, Lane<T>>,
    /// The callers that have waiting requests, in the order of their turns.
    turns: VecDeque<NodeId>,
    /// The caller whose turn has ended last, and the handler time of its last request.
    last_turn: Option<(NodeId, Duration)>,
    /// The memory of the last lane that was removed. Without a backlog, each request opens a lane.
    spare: VecDeque<Waiting<T>>,
    waiting: Load,
    running: Load,
    /// The bytes of the [extra](Ticket::is_extra) ones among them.
    extra_bytes: usize,
    /// The sum of the pauses of all lanes.
    pauses: usize,
    overload: Overload,
    sweep_at: Option<Instant>,
    stopping: Option<Stopping>,
}

#[derive(Debug)]
struct Lane<T> {
    requests: VecDeque<Waiting<T>>,
    waiting_bytes: usize,
    running_bytes: usize,
    /// The handler time that the caller has had in its present turn.
    turn_time: Duration,
    /// The number of the caller's connections on which replies pile up.
    pauses: usize,
}

#[derive(Debug)]
struct Waiting<T> {
    request: T,
    bytes: usize,
    timing: Timing,
    arrived_at: Instant,
}

#[derive(Debug)]
struct Stopping {
    deadline: Instant,
    /// The longest handler time since the node began to stop.
    longest: Duration,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            lanes: BTreeMap::new(),
            turns: VecDeque::new(),
            last_turn: None,
            spare: VecDeque::new(),
            waiting: Load::default(),
            running: Load::default(),
            extra_bytes: 0,
            pauses: 0,
            overload: Overload::default(),
            sweep_at: None,
            stopping: None,
        }
    }
}

impl<T> Queue<T> {
    /// Returns true if a request of this caller may enter. Its size does not matter, or small
    /// requests could keep a large one out for ever.
    pub fn has_room_for(&self, caller: &NodeId) -> bool {
        if self.waiting.bytes < MAX_WAITING_BYTES {
            return true;
        }

        let is_below_share = self
            .lanes
            .get(caller)
            .is_none_or(|lane| lane.waiting_bytes < MAX_WAITING_BYTES / self.lanes.len());
        is_below_share && (self.waiting.bytes < HARD_LIMIT_BYTES || self.would_be_next(caller))
    }

    /// Returns true if a request of this caller could start, while none of the waiting ones can.
    /// They may all depend on it.
    fn would_be_next(&self, caller: &NodeId) -> bool {
        let may_start = self
            .lanes
            .get(caller)
            .is_none_or(|lane| self.may_start(lane));
        may_start && !self.is_at_max_running() && !self.has_work()
    }

    /// Tells whether a request that arrives now is refused at once, with or without room.
    pub fn judge_arrival(
        &self,
        now: Instant,
        caller: &NodeId,
        timing: &Timing,
    ) -> Option<Rejection> {
        // A request that is old when it arrives comes out of a backlog at its caller.
        if let Some(rejection) = self.judge(now, caller, timing, true) {
            return Some(rejection);
        }
        if !self.overload.is_active(now) {
            return None;
        }

        // A request with little time, such as one that has failed over, would expire unnoticed in
        // the middle of its lane.
        let requests = &self.lanes.get(caller)?.requests;
        let delay = now - requests.get(self.running.requests)?.arrived_at;
        if now + delay >= timing.deadline {
            return Some(Rejection::Overloaded);
        }
        None
    }

    /// Adds a request for which the queue [has room](Self::has_room_for).
    pub fn push(
        &mut self,
        now: Instant,
        caller: NodeId,
        timing: Timing,
        payload_bytes: usize,
        request: T,
    ) {
        let is_idle = self.waiting.requests == 0 && self.running.requests == 0;
        self.overload.note_arrival(now, &caller, &timing, is_idle);

        let bytes = payload_bytes + OVERHEAD_BYTES;
        self.waiting.add(bytes);

        let lane = self.open_lane(&caller);
        lane.waiting_bytes += bytes;
        lane.requests.push_back(Waiting {
            request,
            bytes,
            timing,
            arrived_at: now,
        });
        if lane.requests.len() == 1 {
            self.turns.push_back(caller);
        }
    }

    /// Returns true if [`start`](Self::start) would start or refuse a request.
    pub fn has_work(&self) -> bool {
        self.next_turn().is_some()
    }

    /// Returns the request that runs next. Adds those that it refuses on the way to `refused`.
    pub fn start(
        &mut self,
        now: Instant,
        refused: &mut Vec<(T, Rejection)>,
    ) -> Option<(T, Ticket)> {
        if self.overload.is_active(now) && self.sweep_at.is_none_or(|at| now >= at) {
            self.sweep(now, refused);
        }

        loop {
            let caller = self.turns.remove(self.next_turn()?)?;
            if !self.refuse_from_front(now, &caller, refused) {
                continue;
            }
            if !self.is_out_of_memory() {
                return Some(self.start_first(now, caller));
            }

            refused.push((self.remove_first(&caller).request, Rejection::Overloaded));
            if self.first_of(&caller).is_some() {
                self.turns.push_back(caller);
            }
        }
    }

    /// Refuses what must be refused at the front of every lane.
    pub fn sweep(&mut self, now: Instant, refused: &mut Vec<(T, Rejection)>) {
        self.sweep_at = Some(now + SWEEP_INTERVAL);

        let mut turns = std::mem::take(&mut self.turns);
        turns.retain(|caller| self.refuse_from_front(now, caller, refused));
        self.turns = turns;
    }

    /// Refuses the requests that have waited here for [`Limits::max_queue_time`].
    pub fn enforce_queue_time(&mut self, now: Instant, refused: &mut Vec<(T, Rejection)>) {
        let Some(limit) = self.limits.max_queue_time else {
            return;
        };

        let mut turns = std::mem::take(&mut self.turns);
        turns.retain(|caller| {
            while self
                .first_of(caller)
                .is_some_and(|it| now - it.arrived_at >= limit)
            {
                refused.push((self.remove_first(caller).request, Rejection::Overloaded));
            }
            self.first_of(caller).is_some()
        });
        self.turns = turns;
    }

    /// Notes that a request has been answered.
    pub fn finish(&mut self, now: Instant, ticket: Ticket, end: RunEnd) {
        self.overload
            .note_finished(now, &ticket.caller, &ticket.timing, ticket.started_at, end);

        let took = now.saturating_duration_since(ticket.started_at);
        if let Some(stopping) = &mut self.stopping {
            stopping.longest = stopping.longest.max(took);
        }
        if self.lanes.len() > 1 {
            self.continue_turn(&ticket.caller, took);
        }
        self.release(&ticket);
    }

    /// Notes that a request did not run after all, because it was withdrawn. Its caller keeps the
    /// turn.
    pub fn skip(&mut self, ticket: Ticket) {
        self.release(&ticket);
        self.keep_turn(&ticket.caller);
    }

    /// Starts no requests of this caller until [`resume`](Self::resume), because its replies pile
    /// up.
    pub fn pause(&mut self, caller: &NodeId) {
        self.open_lane(caller).pauses += 1;
        self.pauses += 1;
    }

    /// Undoes one [`pause`](Self::pause).
    pub fn resume(&mut self, caller: &NodeId) {
        self.change_lane(caller, |lane| lane.pauses -= 1);
        self.pauses -= 1;
    }

    /// Starts only requests that will probably be answered by `deadline`. `None` ends this.
    pub fn stop_by(&mut self, deadline: Option<Instant>) {
        self.stopping = deadline.map(|deadline| Stopping {
            deadline,
            longest: Duration::ZERO,
        });
    }

    /// Removes all waiting requests.
    pub fn take_all(&mut self) -> Vec<T> {
        let mut all = Vec::new();
        for caller in std::mem::take(&mut self.turns) {
            self.change_lane(&caller, |lane| {
                all.extend(lane.requests.drain(..).map(|it| it.request));
                lane.waiting_bytes = 0;
            });
        }
        self.waiting = Load::default();
        all
    }

    /// Returns the requests that wait.
    pub fn waiting(&self) -> Load {
        self.waiting
    }

    /// Returns the requests that have started, and have no reply yet.
    pub fn running(&self) -> Load {
        self.running
    }

    /// Returns when the request arrived that has waited here the longest.
    pub fn oldest_arrival(&self) -> Option<Instant> {
        self.lanes
            .values()
            .filter_map(|lane| lane.requests.front())
            .map(|it| it.arrived_at)
            .min()
    }

    /// Returns true if an expired request waits anywhere.
    pub fn has_expired(&self, now: Instant) -> bool {
        self.lanes
            .values()
            .flat_map(|lane| &lane.requests)
            .any(|it| now >= it.timing.deadline)
    }

    /// Returns true if the caller's lane begins with an expired request, as it does while all
    /// handlers hang.
    pub fn is_stuck(&self, now: Instant, caller: &NodeId) -> bool {
        self.first_of(caller)
            .is_some_and(|it| now >= it.timing.deadline)
    }

    fn first_of(&self, caller: &NodeId) -> Option<&Waiting<T>> {
        self.lanes.get(caller)?.requests.front()
    }

    fn remove_first(&mut self, caller: &NodeId) -> Waiting<T> {
        let first = self.change_lane(caller, Lane::take_first);
        self.waiting.remove(first.bytes);
        first
    }

    /// Returns the place in `turns` of the first caller that may start a request.
    fn next_turn(&self) -> Option<usize> {
        if self.turns.is_empty() || self.is_at_max_running() {
            return None;
        }
        // This is asked several times for each request, so the usual case looks at no lane.
        if self.pauses == 0 && self.running.bytes < MAX_RUNNING_BYTES {
            return Some(0);
        }

        self.turns
            .iter()
            .position(|caller| self.may_start(&self.lanes[caller]))
    }

    /// Lets a caller keep its turn if there is time for another request like the last one.
    fn continue_turn(&mut self, caller: &NodeId, took: Duration) {
        let allowed = match &self.last_turn {
            Some((other, time)) if other != caller => MAX_TURN.min(*time),
            Some(_) | None => Duration::ZERO,
        };

        let lane = self.lanes.get_mut(caller).expect("its request is running");
        lane.turn_time += took;
        if lane.turn_time + took < allowed {
            self.keep_turn(caller);
        } else {
            lane.turn_time = Duration::ZERO;
            self.last_turn = Some((caller.clone(), took));
        }
    }

    fn keep_turn(&mut self, caller: &NodeId) {
        if let Some(turn) = self.turns.iter().rposition(|it| it == caller)
            && let Some(caller) = self.turns.remove(turn)
        {
            self.turns.push_front(caller);
        }
    }

    fn may_start(&self, lane: &Lane<T>) -> bool {
        if lane.pauses > 0 {
            return false;
        }
        if self.running.requests < self.limits.threads || self.running.bytes < MAX_RUNNING_BYTES {
            return true;
        }

        lane.running_bytes < MAX_RUNNING_BYTES / self.lanes.len()
    }

    fn is_at_max_running(&self) -> bool {
        self.running.requests >= self.limits.max_running.unwrap_or(usize::MAX)
    }

    fn is_out_of_memory(&self) -> bool {
        self.extra_bytes >= HARD_LIMIT_BYTES.max(self.limits.max_running_bytes)
            && self.running.requests >= self.limits.threads
    }

    fn judge(
        &self,
        now: Instant,
        caller: &NodeId,
        timing: &Timing,
        has_followers: bool,
    ) -> Option<Rejection> {
        if now >= timing.deadline {
            return Some(Rejection::Expired);
        }
        // The quarter allows for a handler that is a little slower than those before it.
        if let Some(stopping) = &self.stopping
            && now + stopping.longest * 5 / 4 >= stopping.deadline
        {
            return Some(Rejection::Stopping);
        }

        if self
            .overload
            .must_make_way(now, caller, timing, has_followers)
        {
            return Some(Rejection::Overloaded);
        }
        None
    }

    /// Refuses a caller's requests up to the first one that may run. Returns false if there is
    /// none.
    fn refuse_from_front(
        &mut self,
        now: Instant,
        caller: &NodeId,
        refused: &mut Vec<(T, Rejection)>,
    ) -> bool {
        let has_followers = !self.has_room_for(caller);
        while let Some(first) = self.first_of(caller) {
            let Some(rejection) = self.judge(now, caller, &first.timing, has_followers) else {
                return true;
            };

            let first = self.remove_first(caller);
            if rejection == Rejection::Expired {
                self.overload.note_expired(now, caller, &first.timing);
            }
            refused.push((first.request, rejection));
        }
        false
    }

    fn start_first(&mut self, now: Instant, caller: NodeId) -> (T, Ticket) {
        let lane = self.lanes.get_mut(&caller).expect("a turn has a lane");
        let first = lane.take_first();
        self.waiting.remove(first.bytes);
        if !lane.requests.is_empty() {
            self.turns.push_back(caller.clone());
        }

        let bytes = first.bytes.max(MIN_RUNNING_BYTES);
        lane.running_bytes += bytes;
        let is_extra = self.running.requests >= self.limits.threads;
        if is_extra {
            self.extra_bytes += bytes;
        }
        self.running.add(bytes);

        let ticket = Ticket {
            caller,
            bytes,
            is_extra,
            timing: first.timing,
            arrived_at: first.arrived_at,
            started_at: now,
        };
        (first.request, ticket)
    }

    fn release(&mut self, ticket: &Ticket) {
        self.running.remove(ticket.bytes);
        if ticket.is_extra {
            self.extra_bytes -= ticket.bytes;
        }
        self.change_lane(&ticket.caller, |lane| lane.running_bytes -= ticket.bytes);
    }

    fn open_lane(&mut self, caller: &NodeId) -> &mut Lane<T> {
        self.lanes.entry(caller.clone()).or_insert_with(|| Lane {
            requests: std::mem::take(&mut self.spare),
            waiting_bytes: 0,
            running_bytes: 0,
            turn_time: Duration::ZERO,
            pauses: 0,
        })
    }

    /// Changes a lane that is in use, and removes it if it no longer is.
    fn change_lane<R>(&mut self, caller: &NodeId, change: impl FnOnce(&mut Lane<T>) -> R) -> R {
        let lane = self.lanes.get_mut(caller).expect("the lane is in use");
        let result = change(lane);

        if lane.requests.is_empty() && lane.running_bytes == 0 && lane.pauses == 0 {
            debug_assert_eq!(lane.waiting_bytes, 0);
            self.spare = std::mem::take(&mut lane.requests);
            self.lanes.remove(caller);
        }
        result
    }
}

impl<T> Lane<T> {
    fn take_first(&mut self) -> Waiting<T> {
        let first = pop(&mut self.requests).expect("a lane with a turn has a request");
        self.waiting_bytes -= first.bytes;
        first
    }
}
