//! Records the calls and arrivals of each round, and judges them.
//!
//! In a round in which no connection breaks, nothing may be lost, and a call with a long timeout may not fail. In the
//! other rounds, a lost message must be reported at both ends. Order, duplicates and damage are checked in all rounds.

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
    Aborted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReadEnd {
    Complete,
    Failed,
    /// The reader has not read the stream to its end.
    Dropped,
    Wrong(String),
}

/// A sender and a receiver.
type Pair = (NodeId, NodeId);

/// How often each thing has happened in all rounds.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Totals {
    messages: usize,
    messages_lost: usize,
    requests: usize,
    requests_failed: usize,
    streams_finished: usize,
    streams_aborted: usize,
}

impl Totals {
    /// Fails if the test has not tried what it claims to.
    pub(super) fn assert_everything_happened(&self) {
        let counts = [
            self.messages,
            self.requests,
            self.requests_failed,
            self.streams_finished,
            self.streams_aborted,
        ];
        assert!(counts.iter().all(|count| *count > 0), "{self:?}");
    }
}

/// The entries of one round.
#[derive(Default)]
struct Round {
    messages: Ledger<Pair>,
    /// Requests may overtake each other, so they are all in one flow whose order does not matter.
    requests: Ledger<()>,
    request_outcomes: BTreeMap<u64, Result<(), RequestError>>,
    written: BTreeMap<u64, WriteEnd>,
    read: BTreeMap<u64, ReadEnd>,
    /// The errors of calls that had plenty of time.
    failed_calls: Vec<String>,
    /// For each pair, how many messages the sender has reported as unacknowledged.
    unacknowledged: BTreeMap<Pair, u64>,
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

    pub(super) fn message_sent(&self, from: &NodeId, to: &NodeId, number: u64, sent: Sent) {
        let pair = (from.clone(), to.clone());
        self.round.lock().messages.record_sent(pair, number, sent);
    }

    pub(super) fn message_arrived(&self, from: &NodeId, to: &NodeId, number: u64) {
        let pair = (from.clone(), to.clone());
        let arrival = self.round.lock().messages.record_arrival(pair, number);
        if arrival != Arrival::InOrder {
            self.violation(format!("message {number} from {from} to {to}: {arrival:?}"));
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

    pub(super) fn stream_written(&self, number: u64, end: WriteEnd) {
        self.round.lock().written.insert(number, end);
    }

    /// Returns a value that the reader of a stream keeps until it is done. The round does not close before that.
    pub(super) fn begin_reading(&self) -> Arc<()> {
        Arc::clone(&self.readers)
    }

    pub(super) fn stream_read(&self, number: u64, end: ReadEnd) {
        self.round.lock().read.insert(number, end);
    }

    /// Waits until everything that must arrive has arrived, checks the round, and begins the next one.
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
        Arc::strong_count(&self.readers) == 1 && members.iter().all(|it| it.app.inbox_bytes() == 0)
    }
}

impl Round {
    /// Returns the entries and leaves an empty round, whose messages must continue the order of the old ones.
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
            *losses.entry(&lost.flow).or_default() += 1;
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

        for (number, end) in &self.written {
            if *end == WriteEnd::Finished && !has_broken && !self.read.contains_key(number) {
                missing.push(format!("stream {number} was not read"));
            }
        }
        missing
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

        for (number, read) in &self.read {
            let written = self.written.get(number);
            let is_right = match read {
                ReadEnd::Complete => written != Some(&WriteEnd::Aborted),
                ReadEnd::Failed => written != Some(&WriteEnd::Finished) || has_broken,
                ReadEnd::Dropped => true,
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

        for end in self.written.values() {
            match end {
                WriteEnd::Finished => totals.streams_finished += 1,
                WriteEnd::Aborted => totals.streams_aborted += 1,
            }
        }
    }
}
