//! One application with the real queue, its handlers, and the requests that wait at its callers.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use nodosum::{
    NodeId,
    unversioned::schedule::{Limits, MAX_WAITING_BYTES, Queue, Rejection, RunEnd, Ticket, Timing},
};

use crate::{
    nodes::id,
    sim::{Clock, Outcome},
};

#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) caller: NodeId,
    pub(super) at: Duration,
    pub(super) timeout: Duration,
    pub(super) work: Duration,
    pub(super) bytes: usize,
    /// The caller withdraws the request after this time.
    pub(super) patience: Option<Duration>,
    /// The handler gives up with an error this long before the deadline.
    pub(super) margin: Option<Duration>,
    /// The handler returns an error after its work.
    pub(super) fails: bool,
}

impl Call {
    /// Returns a small request with a timeout of a second.
    pub(super) fn new(caller: &str, at: Duration, work: Duration) -> Self {
        Self {
            caller: id(caller),
            at,
            timeout: Duration::from_secs(1),
            work,
            bytes: 100,
            patience: None,
            margin: None,
            fails: false,
        }
    }

    fn is_withdrawn(&self, now: Duration) -> bool {
        self.patience.is_some_and(|it| now >= self.at + it)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    InTime,
    Late,
    Failed,
    Refused(Rejection),
    Withdrawn,
}

#[derive(Debug)]
pub(super) struct Ended {
    pub(super) call: Call,
    pub(super) fate: Fate,
    pub(super) at: Duration,
}

pub(super) enum Event {
    Call(Call),
    Finish(Call, Ticket),
    Pause(NodeId),
    Resume(NodeId),
    StopBy(Duration),
}

pub(super) struct Service {
    pub(super) clock: Clock<Event>,
    pub(super) queue: Queue<Call>,
    pub(super) round_trip: Duration,
    callers: BTreeMap<NodeId, Caller>,
    largest_bytes: usize,
    ended: Vec<Ended>,
}

#[derive(Default)]
struct Caller {
    /// The requests for which the queue has had no room.
    unsent: VecDeque<Call>,
    /// When the request was made that has started last.
    last_started: Duration,
    is_paused: bool,
}

impl Service {
    pub(super) fn new(threads: usize) -> Self {
        let mut queue = Queue::default();
        queue.limits = Limits {
            threads,
            max_running: Some(threads),
            max_queue_time: None,
            ..Limits::default()
        };

        Self {
            clock: Clock::new(),
            queue,
            round_trip: Duration::ZERO,
            callers: BTreeMap::new(),
            largest_bytes: 0,
            ended: Vec::new(),
        }
    }

    pub(super) fn call(&mut self, call: Call) {
        self.largest_bytes = self.largest_bytes.max(call.bytes);
        self.clock.schedule_at(call.at, Event::Call(call));
    }

    /// Plays all events. Returns the requests in the order in which they have ended.
    pub(super) fn run(mut self, outcome: &mut Outcome) -> Vec<Ended> {
        while let Some(at) = self.clock.next_at()
            && let Some(event) = self.clock.next_until(at)
        {
            self.handle(event, outcome);
            self.admit(outcome);
            while self.queue.has_work() {
                self.start(outcome);
                self.admit(outcome);
            }
        }

        let is_empty = self.queue.waiting().bytes == 0 && self.queue.running().bytes == 0;
        if !is_empty || self.callers.values().any(|it| !it.unsent.is_empty()) {
            outcome.violate("a request has never ended".into());
        }
        outcome.events += self.clock.played();
        outcome.node_time += self.clock.now();
        self.ended
    }

    fn handle(&mut self, event: Event, outcome: &mut Outcome) {
        match event {
            Event::Call(call) => {
                if !self.queue.has_room_for(&call.caller) {
                    outcome.tally.count("no room");
                }
                self.caller(&call.caller).unsent.push_back(call);
            }
            Event::Finish(call, ticket) => {
                let now = self.clock.now();
                let (end, fate) = if call.is_withdrawn(now) {
                    (RunEnd::Withdrawn, Fate::Withdrawn)
                } else if call.fails {
                    (RunEnd::Error, Fate::Failed)
                } else if now + self.round_trip > call.at + call.timeout {
                    (RunEnd::Reply, Fate::Late)
                } else {
                    (RunEnd::Reply, Fate::InTime)
                };
                self.queue.finish(self.clock.instant(), ticket, end);
                self.end(call, fate, outcome);
            }
            Event::Pause(caller) => {
                self.queue.pause(&caller);
                self.caller(&caller).is_paused = true;
            }
            Event::Resume(caller) => {
                self.queue.resume(&caller);
                self.caller(&caller).is_paused = false;
            }
            Event::StopBy(at) => self.queue.stop_by(Some(self.clock.instant_at(at))),
        }
    }

    fn caller(&mut self, name: &NodeId) -> &mut Caller {
        self.callers.entry(name.clone()).or_default()
    }

    fn admit(&mut self, outcome: &mut Outcome) {
        let now = self.clock.instant();
        let mut refused = Vec::new();
        for (name, caller) in &mut self.callers {
            while let Some(call) = caller.unsent.pop_front() {
                let timing = Timing {
                    deadline: self.clock.instant_at(call.at + call.timeout),
                    timeout: call.timeout,
                    round_trip: self.round_trip,
                };

                if let Some(rejection) = self.queue.judge_arrival(now, name, &timing) {
                    refused.push((call, rejection));
                } else if self.queue.has_room_for(name) {
                    self.queue.push(now, name.clone(), timing, call.bytes, call);
                } else {
                    caller.unsent.push_front(call);
                    break;
                }
            }
        }
        self.refuse(refused, outcome);

        // Each caller may get its share of a full queue, and exceed it by one request.
        let allowed: usize = (1..=self.callers.len())
            .map(|callers| MAX_WAITING_BYTES / callers + self.largest_bytes + 256)
            .sum();
        if self.queue.waiting().bytes > allowed {
            outcome.violate(format!("{:?} wait", self.queue.waiting()));
        }
    }

    fn start(&mut self, outcome: &mut Outcome) {
        let mut refused = Vec::new();
        let started = self.queue.start(self.clock.instant(), &mut refused);
        self.refuse(refused, outcome);
        let Some((mut call, ticket)) = started else {
            return;
        };
        if call.is_withdrawn(self.clock.now()) {
            self.queue.skip(ticket);
            return self.end(call, Fate::Withdrawn, outcome);
        }

        if self.clock.now() >= call.at + call.timeout {
            outcome.violate(format!("{call:?} has started after its deadline"));
        }
        let caller = self.caller(&call.caller);
        if call.at < caller.last_started {
            outcome.violate(format!("{call:?} was overtaken"));
        }
        if caller.is_paused {
            outcome.violate(format!("{call:?} has started although replies pile up"));
        }

        caller.last_started = call.at;

        if let Some(margin) = call.margin {
            let left = (call.at + call.timeout).saturating_sub(self.clock.now() + margin);
            call.fails |= left < call.work;
            call.work = call.work.min(left);
        }
        self.clock
            .schedule_after(call.work, Event::Finish(call, ticket));
    }

    fn refuse(&mut self, refused: Vec<(Call, Rejection)>, outcome: &mut Outcome) {
        for (call, rejection) in refused {
            self.end(call, Fate::Refused(rejection), outcome);
        }
    }

    fn end(&mut self, call: Call, fate: Fate, outcome: &mut Outcome) {
        outcome.tally.count(match fate {
            Fate::InTime => "in time",
            Fate::Late => "late",
            Fate::Failed => "failed",
            Fate::Refused(Rejection::Expired) => "expired",
            Fate::Refused(Rejection::Overloaded) => "overloaded",
            Fate::Refused(Rejection::Stopping) => "stopping",
            Fate::Withdrawn => "withdrawn",
        });

        let at = self.clock.now();
        self.ended.push(Ended { call, fate, at });
    }
}
