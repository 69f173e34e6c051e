//! Compares what the senders were told with what has arrived.
//!
//! In a round in which no connection breaks, nothing may be lost, and a call with a long timeout may not fail. In the
//! other rounds, a lost message must be reported at both ends. Order, duplicates and damage are checked in all rounds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{EventKind, NodeId, RequestError};
use parking_lot::Mutex;

use super::actors::Member;
use kit::wait::TIMEOUT;

/// What the sender of a message was told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accepted {
    No,
    /// `send_confirmed` has failed, so the message may have arrived.
    Perhaps,
    Yes,
    Confirmed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteEnd {
    Finished,
    Aborted,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadEnd {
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
pub(crate) struct Totals {
    messages: usize,
    messages_lost: usize,
    requests: usize,
    requests_failed: usize,
    streams_finished: usize,
    streams_aborted: usize,
}

impl Totals {
    /// Fails if the test has not tried what it claims to.
    pub(crate) fn assert_everything_happened(&self) {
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
    sent: BTreeMap<(Pair, u64), Accepted>,
    arrived: BTreeSet<(Pair, u64)>,
    requests: BTreeMap<u64, Result<(), RequestError>>,
    ran: BTreeSet<u64>,
    written: BTreeMap<u64, WriteEnd>,
    read: BTreeMap<u64, ReadEnd>,
    /// The errors of calls that had plenty of time.
    failed_calls: Vec<String>,
    /// For each pair, how many messages the sender has reported as unacknowledged.
    unacknowledged: BTreeMap<Pair, u64>,
    /// The pairs whose receiver has reported that messages may be missing.
    gaps: BTreeSet<Pair>,
    violations: Vec<String>,
}

#[derive(Default)]
pub(crate) struct Ledger {
    last_number: AtomicU64,
    round: Mutex<Round>,
    last_arrived: Mutex<BTreeMap<Pair, u64>>,
    /// Each thread that reads a stream holds a clone.
    readers: Arc<()>,
    totals: Mutex<Totals>,
}

impl Ledger {
    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Relaxed) + 1
    }

    pub(crate) fn totals(&self) -> Totals {
        *self.totals.lock()
    }

    pub(crate) fn violation(&self, what: String) {
        self.round.lock().violations.push(what);
    }

    pub(crate) fn call_failed(&self, timeout: Duration, error: &impl Debug) {
        if timeout == TIMEOUT {
            self.round.lock().failed_calls.push(format!("{error:?}"));
        }
    }

    pub(crate) fn message_sent(&self, from: &NodeId, to: &NodeId, number: u64, accepted: Accepted) {
        let pair = (from.clone(), to.clone());
        self.round.lock().sent.insert((pair, number), accepted);
    }

    pub(crate) fn message_arrived(&self, from: &NodeId, to: &NodeId, number: u64, is_intact: bool) {
        let pair = (from.clone(), to.clone());
        let last = self.last_arrived.lock().insert(pair.clone(), number);
        if last >= Some(number) || !is_intact {
            self.violation(format!(
                "{pair:?}: message {number} after {last:?}, intact: {is_intact}"
            ));
        }
        self.round.lock().arrived.insert((pair, number));
    }

    pub(crate) fn request_ran(&self, number: u64, is_intact: bool) {
        let is_first = self.round.lock().ran.insert(number);
        if !is_first || !is_intact {
            self.violation(format!("request {number} ran twice or is damaged"));
        }
    }

    pub(crate) fn request_ended(&self, number: u64, outcome: Result<(), RequestError>) {
        self.round.lock().requests.insert(number, outcome);
    }

    pub(crate) fn stream_written(&self, number: u64, end: WriteEnd) {
        self.round.lock().written.insert(number, end);
    }

    /// Returns a value that the reader of a stream keeps until it is done. The round does not close before that.
    pub(crate) fn begin_reading(&self) -> Arc<()> {
        Arc::clone(&self.readers)
    }

    pub(crate) fn stream_read(&self, number: u64, end: ReadEnd) {
        self.round.lock().read.insert(number, end);
    }

    /// Waits until everything that must arrive has arrived, checks the round, and begins the next one.
    pub(crate) fn close_round(&self, members: &[Member], has_broken: bool) {
        let deadline = Instant::now() + TIMEOUT;
        let mut missing;
        loop {
            let is_quiet = Arc::strong_count(&self.readers) == 1
                && members.iter().all(|it| it.app.inbox_bytes() == 0);
            let mut round = self.round.lock();
            members.iter().for_each(|it| round.take_events(it));
            missing = round.missing(has_broken);
            drop(round);

            if (is_quiet && missing.is_empty()) || Instant::now() > deadline {
                break;
            }
            thread::sleep(Duration::from_millis(10));
        }

        let round = std::mem::take(&mut *self.round.lock());
        let violations = [missing, round.wrong(has_broken)].concat();
        assert!(
            violations.is_empty(),
            "broken: {has_broken}, {violations:#?}"
        );
        round.add_to(&mut self.totals.lock());
    }
}

impl Round {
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
                EventKind::MessagesMissed { node, .. } => {
                    self.gaps.insert((node, here.clone()));
                }
                EventKind::Lagged { .. } => self.violations.push("events were dropped".to_owned()),
                _ => {}
            }
        }
    }

    /// Returns the messages that their senders take for accepted, but that have not arrived.
    fn lost(&self) -> impl Iterator<Item = (&Pair, u64, Accepted)> {
        let lost = self.sent.iter().filter(|(key, accepted)| {
            matches!(accepted, Accepted::Yes | Accepted::Confirmed) && !self.arrived.contains(key)
        });
        lost.map(|((pair, number), accepted)| (pair, *number, *accepted))
    }

    /// Returns what must still arrive or be reported.
    fn missing(&self, has_broken: bool) -> Vec<String> {
        let mut missing = Vec::new();
        let mut lost: BTreeMap<&Pair, u64> = BTreeMap::new();
        for (pair, number, accepted) in self.lost() {
            *lost.entry(pair).or_default() += 1;
            if !has_broken || accepted == Accepted::Confirmed {
                missing.push(format!("{pair:?}: message {number} ({accepted:?}) is lost"));
            }
        }

        for (pair, count) in lost {
            if self
                .unacknowledged
                .get(pair)
                .is_none_or(|reported| *reported < count)
            {
                missing.push(format!(
                    "{pair:?}: the sender does not know of {count} losses"
                ));
            }
            if !self.gaps.contains(pair) {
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
                    .map(|pair| format!("{pair:?}: a gap is reported")),
            );
        }

        for key in &self.arrived {
            if self.sent.get(key) == Some(&Accepted::No) {
                wrong.push(format!("{key:?} has arrived, although its call failed"));
            }
        }

        for (number, outcome) in &self.requests {
            let has_run = self.ran.contains(number);
            let is_right = match outcome {
                Ok(()) => has_run,
                Err(error) => error.may_have_run() || !has_run,
            };
            if !is_right {
                wrong.push(format!("request {number}: {outcome:?}, has run: {has_run}"));
            }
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
        let streams = |end| self.written.values().filter(|it| **it == end).count();
        totals.messages += self.arrived.len();
        totals.messages_lost += self.lost().count();
        totals.requests += self.requests.len();
        totals.requests_failed += self.requests.values().filter(|it| it.is_err()).count();
        totals.streams_finished += streams(WriteEnd::Finished);
        totals.streams_aborted += streams(WriteEnd::Aborted);
    }
}
