//! Records which messages and requests were acknowledged and which arrived. The sender reports the acknowledgements,
//! and the receiver reports the arrivals.
//!
//! A reply acknowledges a request, and a successful `flush` acknowledges messages. Everything acknowledged must arrive,
//! and nothing may arrive twice. An acknowledged message is in the receiver's inbox, but the receiver may not have read
//! it yet. If the receiver is then killed, the message counts as unread and not as lost.
//!
//! Also records who held which lease. No two processes may hold a lease at the same time, and fences must rise.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// After the acknowledgement of a message, the receiver needs at most this time to read it and to report its arrival.
/// If the report is missing, the message counts as lost. There is one exception: if the receiver's process ended less
/// than this time before or after the acknowledgement, the message counts as unread.
const READ_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Request,
    Message,
}

/// A series of requests, or a series of messages, from one process to one other host. The first request or message of
/// each series has the number 1. The host `from` can run several processes, one after the other. `life` tells which of
/// these processes sent the series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Way {
    pub from: usize,
    pub life: u32,
    pub to: usize,
    pub kind: Kind,
}

#[derive(Default)]
struct Account {
    /// One bit for each request or message, in the order of their numbers. The bit is set if the receiver has reported
    /// the arrival.
    arrived: Vec<u64>,
    /// The requests or messages that were acknowledged, but whose arrival the receiver has not reported yet. The keys
    /// are their numbers, and the values are the times of the acknowledgements.
    open: BTreeMap<u64, Instant>,
}

/// A process has held a lease from `first` to `last`, in microseconds. All hosts share this clock.
#[derive(Debug)]
struct Held {
    /// The number of the host, and which of its processes it was.
    holder: (usize, u32),
    first: u64,
    last: u64,
}

#[derive(Default)]
struct Books {
    /// The holders of each lease by their fences.
    leases: BTreeMap<String, BTreeMap<u64, Held>>,
    accounts: BTreeMap<Way, Account>,
    /// The hosts whose processes have ended, and when.
    ends: Vec<(usize, Instant)>,
    last_reply: BTreeMap<(usize, usize), Instant>,
    /// The durations of requests. `None` until a test asks for them.
    took: Option<Vec<Duration>>,
    /// The hosts that do not report what arrives.
    silent: Vec<usize>,
    acknowledged: u64,
    twice: u64,
    wrong: Vec<String>,
}

#[derive(Default)]
pub struct Ledger(Mutex<Books>);

/// The result at the end of a test.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balance {
    pub acknowledged: u64,
    pub lost: Vec<String>,
    /// Messages that were acknowledged, but not read before their receiver was killed.
    pub unread: usize,
    pub twice: u64,
    /// Errors that members reported.
    pub wrong: Vec<String>,
}

impl Ledger {
    /// Notes that this host does not report what arrives.
    pub fn silence(&self, host: usize) {
        self.0.lock().silent.push(host);
    }

    pub fn acknowledge(&self, way: Way, number: u64) {
        let mut books = self.0.lock();
        let now = Instant::now();
        books.acknowledged += 1;
        if way.kind == Kind::Request {
            books.last_reply.insert((way.from, way.to), now);
        }
        if books.silent.contains(&way.to) {
            return;
        }
        let account = books.accounts.entry(way).or_default();
        if !account.has_arrived(number) {
            account.open.insert(number, now);
        }
    }

    /// Returns how long the requests since the last call took. The first call returns nothing and starts the recording.
    pub fn time_requests(&self) -> Vec<Duration> {
        let took = self.0.lock().took.replace(Vec::new());
        took.unwrap_or_default()
    }

    pub fn took(&self, time: Duration) {
        if let Some(took) = &mut self.0.lock().took {
            took.push(time);
        }
    }

    pub fn arrive(&self, way: Way, number: u64) {
        let mut books = self.0.lock();
        let account = books.accounts.entry(way).or_default();
        account.open.remove(&number);
        if account.has_arrived(number) {
            books.twice += 1;
            return;
        }
        let word = (number / 64) as usize;
        if account.arrived.len() <= word {
            account.arrived.resize(word + 1, 0);
        }
        account.arrived[word] |= 1 << (number % 64);
    }

    /// Notes that a process held a lease at the time `at`.
    pub fn hold(&self, holder: (usize, u32), lease: &str, fence: u64, at: u64) {
        let mut books = self.0.lock();
        let lease = books.leases.entry(lease.to_owned()).or_default();
        let held = lease.entry(fence).or_insert(Held {
            holder,
            first: at,
            last: at,
        });
        held.last = held.last.max(at);
        if held.holder != holder {
            let why = format!("{holder:?} and {held:?} have the fence {fence}");
            books.wrong.push(why);
        }
    }

    /// Returns how often a lease went from one holder to the next.
    pub fn handovers(&self) -> usize {
        let books = self.0.lock();
        books.leases.values().map(|held| held.len() - 1).sum()
    }

    pub fn call_wrong(&self, what: String) {
        self.0.lock().wrong.push(what);
    }

    /// Notes that a process has ended and that its unread messages are gone.
    pub fn end(&self, host: usize) {
        self.0.lock().ends.push((host, Instant::now()));
    }

    /// Returns when `from` last received a reply of `to`.
    pub fn last_reply(&self, from: usize, to: usize) -> Option<Instant> {
        self.0.lock().last_reply.get(&(from, to)).copied()
    }

    /// Returns the result. It is only complete when all traffic has stopped.
    pub fn balance(&self) -> Balance {
        let books = self.0.lock();
        let mut balance = Balance {
            acknowledged: books.acknowledged,
            twice: books.twice,
            wrong: books.wrong.clone(),
            ..Balance::default()
        };
        for (lease, held) in &books.leases {
            let pairs = held.values().zip(held.values().skip(1));
            let overlaps = pairs.filter(|(one, next)| one.last >= next.first);
            let wrong = overlaps.map(|pair| format!("two hold {lease}: {pair:?}"));
            balance.wrong.extend(wrong);
        }
        for (way, account) in &books.accounts {
            for (number, at) in &account.open {
                let is_unread = way.kind == Kind::Message
                    && books.ends.iter().any(|(host, end)| {
                        let apart = end.max(at).duration_since(*end.min(at));
                        *host == way.to && apart < READ_WITHIN
                    });
                if is_unread {
                    balance.unread += 1;
                } else {
                    balance.lost.push(format!("{way:?} number {number}"));
                }
            }
        }
        balance
    }
}

impl Account {
    fn has_arrived(&self, number: u64) -> bool {
        let word = self.arrived.get((number / 64) as usize);
        word.is_some_and(|word| word & (1 << (number % 64)) != 0)
    }
}
