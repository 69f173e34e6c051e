//! Records what the members report about their traffic, and judges it.
//!
//! A reply acknowledges a request, and a receipt acknowledges a message. Everything
//! acknowledged must arrive, and nothing may arrive twice. An acknowledged message is in the
//! receiver's inbox, but the receiver may not have read it yet. If the receiver is then killed, the
//! message does not count as lost.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{cluster::PROGRAM_HOST, tenures::Tenures};
use crate::ledger::{Arrival, Ledger, Missing, Sent};

/// After the acknowledgement of a message, the receiver needs at most this time to read it and to
/// report its arrival.
const READ_WITHIN: Duration = Duration::from_secs(1);

/// One of the processes that a host runs, one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessId {
    pub(super) host: usize,
    /// 1 for the first process of the host.
    pub(super) life: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Request,
    Message,
}

/// The requests, or the messages, from one process to one other host. Their numbers begin with 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    pub(super) from: ProcessId,
    pub(super) to: usize,
    pub(super) kind: Kind,
}

struct Exit {
    host: usize,
    at: Instant,
}

#[derive(Default)]
pub(super) struct Books {
    pub(super) tenures: Tenures,
    ledger: Ledger<Flow>,
    exits: Vec<Exit>,
    /// When the first host of each pair last received a reply from the second.
    last_replies: BTreeMap<(usize, usize), Instant>,
    /// The durations of requests. `None` until a test asks for them.
    latencies: Option<Vec<Duration>>,
    acknowledged: u64,
    duplicates: u64,
    errors: Vec<String>,
}

/// The result at the end of a test.
pub(super) struct Balance {
    pub(super) acknowledged: u64,
    pub(super) lost: Vec<String>,
    pub(super) duplicates: u64,
    /// What members have reported as wrong, and violations of the rules for leases.
    pub(super) errors: Vec<String>,
}

impl Books {
    pub(super) fn record_acknowledgement(&mut self, flow: Flow, number: u64) {
        self.acknowledged += 1;
        if flow.kind == Kind::Request {
            self.last_replies
                .insert((flow.from.host, flow.to), Instant::now());
        }

        // `nodosum run` does not report what arrives.
        if flow.to != PROGRAM_HOST {
            self.ledger.record_sent(flow, number, Sent::Acknowledged);
        }
    }

    pub(super) fn record_arrival(&mut self, flow: Flow, number: u64) {
        if self.ledger.record_arrival(flow, number) == Arrival::Duplicate {
            self.duplicates += 1;
        }
    }

    pub(super) fn record_latency(&mut self, latency: Duration) {
        if let Some(latencies) = &mut self.latencies {
            latencies.push(latency);
        }
    }

    pub(super) fn record_error(&mut self, what: String) {
        self.errors.push(what);
    }

    /// Notes that a process has exited and that its unread messages are gone.
    pub(super) fn record_exit(&mut self, host: usize) {
        let at = Instant::now();
        self.exits.push(Exit { host, at });
    }

    /// Returns how long the requests since the last call took. The first call returns nothing and
    /// starts the recording.
    pub(super) fn take_latencies(&mut self) -> Vec<Duration> {
        self.latencies.replace(Vec::new()).unwrap_or_default()
    }

    /// Returns whether `asker` has received a reply from `peer` after `since`.
    pub(super) fn has_reply(&self, asker: usize, peer: usize, since: Instant) -> bool {
        self.last_replies
            .get(&(asker, peer))
            .is_some_and(|at| *at > since)
    }

    /// Returns the result. It is only final when all traffic has stopped.
    pub(super) fn balance(&self) -> Balance {
        let lost = self
            .ledger
            .missing()
            .filter(|missing| !self.was_left_unread(missing))
            .map(|missing| format!("{:?} number {}", missing.flow, missing.number))
            .collect();

        Balance {
            acknowledged: self.acknowledged,
            lost,
            duplicates: self.duplicates,
            errors: [self.errors.clone(), self.tenures.violations()].concat(),
        }
    }

    /// Returns whether this is a message whose receiver exited at about the time of the
    /// acknowledgement.
    fn was_left_unread(&self, missing: &Missing<Flow>) -> bool {
        if missing.flow.kind != Kind::Message {
            return false;
        }
        self.exits.iter().any(|exit| {
            let apart = exit.at.max(missing.since) - exit.at.min(missing.since);
            exit.host == missing.flow.to && apart < READ_WITHIN
        })
    }
}
