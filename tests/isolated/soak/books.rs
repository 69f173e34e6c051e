//! Records the calls and arrivals of each round, and judges them.
//!
//! In a round in which no connection breaks, nothing may be lost, and a call with a long timeout
//! may not fail. In the other rounds, a lost message must be reported at both ends, and a lost
//! stream to its sender. Order, duplicates and damage are checked in all rounds.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use nodosum::{EventKind, NodeId, RequestError};
use parking_lot::Mutex;

use super::actors::Member;
use kit::{
    ledger::{Arrival, Ledger, Sent},
    wait::{TIMEOUT, retry},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteEnd {
    Finished,
    /// The peer has said that it has read everything.
    Confirmed,
    Aborted,
    /// A call has returned an error, so the writer knows that the stream may be incomplete.
    Failed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReadEnd {
    Complete,
    Failed,
    /// The reader has not read the stream to its end.
    Dropped {
        has_all: bool,
    },
    Wrong(String),
}

/// A sender and a receiver.
type Pair = (NodeId, NodeId);

/// What one application sends from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    pair: Pair,
    app: String,
}

impl Flow {
    pub(super) fn new(from: &NodeId, to: &NodeId, app: &str) -> Self {
        Self {
            pair: (from.clone(), to.clone()),
            app: app.to_owned(),
        }
    }
}

/// How often each thing has happened in all rounds.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Totals {
    messages: usize,
    messages_lost: usize,
    requests: usize,
    requests_failed: usize,
    streams_finished: usize,
    streams_confirmed: usize,
    streams_aborted: usize,
    streams_lost: usize,
    /// How often a flood has had to wait for its stalled reader.
    pub(super) full_of_messages: usize,
    pub(super) full_of_streams: usize,
}

impl Totals {
    /// Fails if the test has not tried what it claims to.
    pub(super) fn assert_everything_happened(&self) {
        let counts = [
            self.messages,
            self.requests,
            self.requests_failed,
            self.streams_finished,
            self.streams_confirmed,
            self.streams_aborted,
            self.full_of_messages,
            self.full_of_streams,
        ];
        assert!(counts.iter().all(|count| *count > 0), "{self:?}");
    }
}

/// The entries of one round.
#[derive(Default)]
struct Round {
    messages: Ledger<Flow>,
    /// Requests may overtake each other, so they are all in one flow whose order does not matter.
    requests: Ledger<()>,
    request_outcomes: BTreeMap<u64, Result<(), RequestError>>,
    written: BTreeMap<u64, (Flow, WriteEnd)>,
    read: BTreeMap<u64, ReadEnd>,
    /// The errors of calls that had plenty of time.
    failed_calls: Vec<String>,
    /// For each pair, how many messages the sender has reported as unacknowledged.
    unacknowledged: BTreeMap<Pair, u64>,
    /// For each flow, how many streams the sender has reported as lost.
    streams_lost: BTreeMap<Flow, u64>,
    /// The pairs whose receiver has reported that messages may be missing, with the last reason.
    gaps: BTreeMap<Pair, String>,
    violations: Vec<String>,
}

#[derive(Default)]
pub(super) struct Books {
    last_number: AtomicU64,
    round: Mutex<Round>,
    /// Each thread that reads a stream holds a clone.
    readers: Arc<()>,
    totals: Mutex<Totals>,
}

impl Books {
    pub(super) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Relaxed) + 1
    }

    pub(super) fn totals(&self) -> Totals {
        *self.totals.lock()
    }

    pub(super) fn violation(&self, what: String) {
        self.round.lock().violations.push(what);
    }

    pub(super) fn call_failed(&self, timeout: Duration, error: &impl Debug) {
        if timeout == TIMEOUT {
            self.round.lock().failed_calls.push(format!("{error:?}"));
        }
    }

    pub(super) fn queue_was_full(&self, count_of: impl FnOnce(&mut Totals) -> &mut usize) {
        *count_of(&mut self.totals.lock()) += 1;
    }

    pub(super) fn message_sent(&self, flow: Flow, number: u64, sent: Sent) {
        self.round.lock().messages.record_sent(flow, number, sent);
    }

    pub(super) fn message_arrived(&self, flow: Flow, number: u64) {
        let arrival = self
            .round
            .lock()
            .messages
            .record_arrival(flow.clone(), number);
        if arrival != Arrival::InOrder {
            self.violation(format!("{flow:?}: message {number}: {arrival:?}"));
        }
    }

    pub(super) fn request_ran(&self, number: u64) {
        let arrival = self.round.lock().requests.record_arrival((), number);
        if arrival == Arrival::Duplicate {
            self.violation(format!("request {number} ran twice"));
        }
    }

    pub(super) fn request_ended(&self, number: u64, outcome: Result<(), RequestError>) {
        let sent = match &outcome {
            Ok(()) => Sent::Acknowledged,
            Err(error) if error.may_have_run() => Sent::Unknown,
            Err(_) => Sent::Refused,
        };

        let mut round = self.round.lock();
        round.requests.record_sent((), number, sent);
        round.request_outcomes.insert(number, outcome);
    }

    pub(super) fn stream_written(&self, flow: Flow, number: u64, end: WriteEnd) {
        self.round.lock().written.insert(number, (flow, end));
    }

    /// Returns a value that the reader of a stream keeps until it is done. The round does not close
    /// before that.
    pub(super) fn begin_reading(&self) -> Arc<()> {
        Arc::clone(&self.readers)
    }

    pub(super) fn stream_read(&self, number: u64, end: ReadEnd) {
        self.round.lock().read.insert(number, end);
    }

    /// Waits until everything that must arrive has arrived, checks the round, and begins the next
    /// one.
    pub(super) fn close_round(&self, members: &[Member], has_broken: bool) {
        let settled = retry(TIMEOUT, || {
            let is_quiet = self.is_quiet(members);
            let mut round = self.round.lock();
            for member in members {
                round.take_events(member);
            }

            let missing = round.missing(has_broken);
            if !is_quiet || !missing.is_empty() {
                return Err(missing);
            }
            Ok(())
        });

        let round = self.round.lock().take();
        let mut violations = settled.err().unwrap_or_default();
        violations.extend(round.wrong(has_broken));
        assert!(
            violations.is_empty(),
            "broken: {has_broken}, {violations:#?}"
        );
        round.add_to(&mut self.totals.lock());
    }

    /// Returns whether no stream is being read and all inboxes are empty.
    fn is_quiet(&self, members: &[Member]) -> bool {
        let mut apps = members.iter().flat_map(|it| &it.programs).map(|it| &it.app);
        apps.all(|it| it.inbox_bytes() == 0 && it.streams().is_empty())
            && Arc::strong_count(&self.readers) == 1
    }
}

impl Round {
    /// Returns the entries and leaves an empty round, whose messages must continue the order of the
    /// old ones.
    fn take(&mut self) -> Self {
        let mut closed = mem::take(self);
        self.messages = closed.messages;
        closed.messages = self.messages.take_entries();
        closed
    }

    fn take_events(&mut self, member: &Member) {
        let here = member.node.id();
        while let Ok(event) = member.events.receiver().try_recv() {
            match event.kind {
                EventKind::Disconnected {
                    node,
                    unacknowledged: messages,
                    ..
                }
                | EventKind::Unacknowledged { node, messages } => {
                    *self.unacknowledged.entry((here.clone(), node)).or_default() += messages;
                }
                EventKind::MessagesMissed { node, reason } => {
                    self.gaps.insert((node, here.clone()), reason);
                }
                EventKind::StreamsLost {
                    node, app, streams, ..
                } => {
                    *self
                        .streams_lost
                        .entry(Flow::new(here, &node, &app))
                        .or_default() += streams;
                }
                EventKind::Lagged { .. } => self.violations.push("events were dropped".to_owned()),
                _ => {}
            }
        }
    }

    /// Returns what must still arrive or be reported.
    fn missing(&self, has_broken: bool) -> Vec<String> {
        let mut missing = Vec::new();
        let mut losses: BTreeMap<&Pair, u64> = BTreeMap::new();
        for lost in self.messages.missing() {
            *losses.entry(&lost.flow.pair).or_default() += 1;
            if !has_broken || lost.sent == Sent::Acknowledged {
                missing.push(format!(
                    "{:?}: message {} ({:?}) is lost",
                    lost.flow, lost.number, lost.sent
                ));
            }
        }

        for (pair, count) in losses {
            let reported = self.unacknowledged.get(pair).copied().unwrap_or(0);
            if reported < count {
                missing.push(format!(
                    "{pair:?}: the sender does not know of {count} losses"
                ));
            }
            if !self.gaps.contains_key(pair) {
                missing.push(format!(
                    "{pair:?}: the receiver does not know of {count} losses"
                ));
            }
        }

        for (flow, count) in self.unread_streams() {
            if !has_broken {
                missing.push(format!("{flow:?}: {count} streams were not read"));
            } else if self.streams_lost.get(flow).copied().unwrap_or(0) < count {
                missing.push(format!(
                    "{flow:?}: the sender does not know of {count} lost streams"
                ));
            }
        }
        missing
    }

    /// Returns how many streams of each flow were finished without an error, but did not arrive
    /// whole.
    fn unread_streams(&self) -> BTreeMap<&Flow, u64> {
        let mut counts = BTreeMap::new();
        for (number, (flow, end)) in &self.written {
            let is_unread = matches!(self.read.get(number), None | Some(ReadEnd::Failed));
            if *end == WriteEnd::Finished && is_unread {
                *counts.entry(flow).or_default() += 1;
            }
        }
        counts
    }

    /// Returns what has happened although it must not.
    fn wrong(&self, has_broken: bool) -> Vec<String> {
        let mut wrong = self.violations.clone();
        if !has_broken {
            wrong.extend(self.failed_calls.iter().cloned());
            wrong.extend(
                self.gaps
                    .iter()
                    .map(|(pair, reason)| format!("{pair:?}: a gap is reported: {reason}")),
            );
            wrong.extend(
                self.streams_lost
                    .iter()
                    .map(|(flow, count)| format!("{flow:?}: {count} streams are reported as lost")),
            );
        }

        for (pair, number) in self.messages.refused_but_arrived() {
            wrong.push(format!(
                "{pair:?}: message {number} has arrived, although its call failed"
            ));
        }

        for answered in self.requests.missing() {
            wrong.push(format!(
                "request {} has a reply, but has not run",
                answered.number
            ));
        }
        for ((), number) in self.requests.refused_but_arrived() {
            let outcome = &self.request_outcomes[&number];
            wrong.push(format!("request {number} has run, in spite of {outcome:?}"));
        }

        for (number, (_, end)) in &self.written {
            let read = self.read.get(number);
            let has_all = matches!(
                read,
                Some(ReadEnd::Complete | ReadEnd::Dropped { has_all: true })
            );
            if *end == WriteEnd::Confirmed && !has_all {
                wrong.push(format!(
                    "stream {number} is confirmed, but read as {read:?}"
                ));
            }
        }

        for (number, read) in &self.read {
            let written = self.written.get(number).map(|(_, end)| end);
            let is_right = match read {
                ReadEnd::Complete => written != Some(&WriteEnd::Aborted),
                ReadEnd::Failed => written != Some(&WriteEnd::Finished) || has_broken,
                ReadEnd::Dropped { .. } => true,
                ReadEnd::Wrong(_) => false,
            };
            if !is_right {
                wrong.push(format!(
                    "stream {number}: {written:?}, but read as {read:?}"
                ));
            }
        }
        wrong
    }

    fn add_to(&self, totals: &mut Totals) {
        totals.messages += self.messages.arrivals();
        totals.messages_lost += self.messages.missing().count();
        totals.requests += self.request_outcomes.len();
        totals.requests_failed += self
            .request_outcomes
            .values()
            .filter(|it| it.is_err())
            .count();

        totals.streams_lost += self.unread_streams().values().sum::<u64>() as usize;
        for (_, end) in self.written.values() {
            match end {
                WriteEnd::Finished => totals.streams_finished += 1,
                WriteEnd::Confirmed => totals.streams_confirmed += 1,
                WriteEnd::Aborted | WriteEnd::Failed => totals.streams_aborted += 1,
            }
        }
    }
}
