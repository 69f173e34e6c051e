//! Records what each caller was told and what the programs have handled, and compares the two.
//!
//! - What was confirmed has been handled, or was still in the inbox when its receiver crashed, or
//!   is counted in the report of its receiver's stop.
//! - What an error called not arrived or not run has not been handled.
//! - Nothing was handled twice, and the messages of each thread came in order.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Display},
    sync::LazyLock,
    time::{Duration, Instant},
};

use kit::ledger::{Arrival, Ledger, Sent};
use nodosum::NodeId;
use parking_lot::Mutex;

/// The bytes at the start of each payload, which name its [`Item`].
pub(super) const HEADER_BYTES: usize = 16;

/// More examples of one kind of fault would bury the other kinds.
const MAX_EXAMPLES: usize = 5;

/// A message, request, stream or datagram.
#[derive(Debug, Clone, Copy)]
pub(super) struct Item {
    /// The thread that has sent it.
    pub(super) caller: u64,
    pub(super) number: u64,
}

impl Item {
    pub(super) fn payload(self, bytes: usize) -> Vec<u8> {
        let mut payload = [self.caller.to_be_bytes(), self.number.to_be_bytes()].concat();
        payload.resize(bytes.max(HEADER_BYTES), 0);
        payload
    }

    /// Returns `None` for an empty payload, which the books do not follow.
    fn of(payload: &[u8]) -> Option<Self> {
        let (caller, rest) = payload.split_first_chunk()?;
        Some(Self {
            caller: u64::from_be_bytes(*caller),
            number: u64::from_be_bytes(*rest.first_chunk().unwrap()),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Route {
    /// The messages of an application to a node, which keep their order.
    Messages(&'static str, NodeId),
    /// Everything else. Whichever node gets such an item, only one may handle it.
    Unordered,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    caller: u64,
    route: Route,
}

type Key = (Flow, u64);

fn key(route: Route, item: Item) -> Key {
    let caller = item.caller;
    (Flow { caller, route }, item.number)
}

/// The messages that a process had accepted at its end, in queues that nobody can read any more,
/// such as that of an inline handler. So only their number can be checked.
pub(super) struct Allowance {
    pub(super) route: Route,
    pub(super) messages: u64,
}

#[derive(Default)]
pub(super) struct Books(Mutex<Entries>);

/// Returns the time by which faults and results are matched after a failure.
pub(super) fn uptime() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

#[derive(Default)]
struct Entries {
    ledger: Ledger<Flow>,
    /// What each caller was told, and when.
    results: BTreeMap<Key, (String, Duration)>,
    left_in_inbox: BTreeSet<Key>,
    allowances: Vec<Allowance>,
    faults: Faults,
    /// How often each thing has happened that a round must show.
    counts: BTreeMap<String, u64>,
    callers: u64,
}

impl Books {
    pub(super) fn new_caller(&self) -> u64 {
        let mut entries = self.0.lock();
        entries.callers += 1;
        entries.callers
    }

    /// Records that `call` has succeeded, which promises that the item has arrived.
    pub(super) fn confirmed(&self, route: Route, item: Item, call: &str) {
        self.count(call, 1);
        self.record(
            key(route, item),
            Sent::Acknowledged,
            format!("Ok from {call}"),
        );
    }

    /// Records an error that says that the item has not arrived.
    pub(super) fn refused(&self, route: Route, item: Item, error: &dyn Display) {
        self.count("refused", 1);
        self.record(key(route, item), Sent::Refused, error.to_string());
    }

    fn record(&self, key: Key, sent: Sent, result: String) {
        let mut entries = self.0.lock();
        entries.ledger.record_sent(key.0.clone(), key.1, sent);
        entries.results.insert(key, (result, uptime()));
    }

    pub(super) fn handled(&self, route: Route, payload: &[u8]) {
        let Some(item) = Item::of(payload) else {
            return;
        };
        let (flow, number) = key(route, item);

        let mut entries = self.0.lock();
        let fault = match entries.ledger.record_arrival(flow.clone(), number) {
            Arrival::InOrder => return,
            Arrival::After(_) if flow.route == Route::Unordered => return,
            Arrival::After(_) => "handled after a later one",
            Arrival::Duplicate => "handled twice",
        };
        entries
            .faults
            .add(fault.to_owned(), (flow, number), uptime());
    }

    pub(super) fn left_in_inbox(&self, route: Route, payload: &[u8]) {
        if let Some(item) = Item::of(payload) {
            self.0.lock().left_in_inbox.insert(key(route, item));
        }
    }

    pub(super) fn allow(&self, allowance: Allowance) {
        self.0.lock().allowances.push(allowance);
    }

    pub(super) fn count(&self, what: &str, times: u64) {
        *self.0.lock().counts.entry(what.to_owned()).or_default() += times;
    }

    /// Returns something that has not happened yet, and without which the books would prove less.
    pub(super) fn lacking(&self) -> Option<&'static str> {
        let entries = self.0.lock();
        [
            "receipt",
            "receipt of another thread",
            "send_confirmed",
            "request",
            "request_async",
            "request_then",
            "try_request_then",
            "request_any",
            "finish_confirmed",
            "admin send",
            "admin request",
            "refused",
            "receipt with a refusal",
            "receipt with a broken connection",
            "evicted",
            "replaced",
        ]
        .into_iter()
        .find(|what| entries.counts.get(*what).is_none_or(|count| *count == 0))
    }

    pub(super) fn summary(&self) -> String {
        let entries = self.0.lock();
        format!(
            "{} handled; {:?}",
            entries.ledger.arrivals(),
            entries.counts
        )
    }

    /// Must run when all callers and handlers have ended.
    pub(super) fn assert_balanced(&self) {
        let mut entries = std::mem::take(&mut *self.0.lock());
        let mut faults = entries.faults;

        for (flow, number) in entries.ledger.refused_but_arrived() {
            let key = (flow.clone(), number);
            let (error, at) = &entries.results[&key];
            faults.add(format!("handled despite {error:?}"), key, *at);
        }
        for missing in entries.ledger.missing() {
            let key = (missing.flow.clone(), missing.number);
            if !entries.left_in_inbox.contains(&key) && !spend(&mut entries.allowances, &key.0) {
                let (result, at) = &entries.results[&key];
                faults.add(format!("lost despite {result}"), key, *at);
            }
        }

        assert!(faults.0.is_empty(), "the books do not balance:\n{faults}");
    }
}

/// The items with which something is wrong, by the kind of fault.
#[derive(Default)]
struct Faults(BTreeMap<String, Vec<(Key, Duration)>>);

impl Faults {
    fn add(&mut self, kind: String, key: Key, at: Duration) {
        self.0.entry(kind).or_default().push((key, at));
    }
}

impl Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, keys) in &self.0 {
            writeln!(f, "{} {kind}, such as", keys.len())?;
            for ((flow, number), at) in keys.iter().take(MAX_EXAMPLES) {
                writeln!(f, "    number {number} of {flow:?}, at {at:.3?}")?;
            }
        }
        Ok(())
    }
}

/// Returns true if an allowance covers one more lost message of `flow`.
fn spend(allowances: &mut [Allowance], flow: &Flow) -> bool {
    for allowance in allowances {
        if allowance.route == flow.route && allowance.messages > 0 {
            allowance.messages -= 1;
            return true;
        }
    }
    false
}
