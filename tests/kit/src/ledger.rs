//! Compares what senders were told with what has arrived, and so finds losses, duplicates and a
//! wrong order.
//!
//! The ledger only states facts. Which of them are violations depends on the faults, so each test
//! judges them itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Instant,
};

/// What a sender was told about a message or a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sent {
    /// It must not arrive.
    Refused,
    /// It may or may not arrive.
    Unknown,
    /// The sender's node has queued it. It arrives unless a connection breaks.
    Accepted,
    /// The receiver's node has confirmed it.
    Acknowledged,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    InOrder,
    /// The number is not higher than this one, which arrived before.
    After(u64),
    Duplicate,
}

/// An item that was accepted or acknowledged, but has not arrived.
#[derive(Debug, Clone)]
pub struct Missing<Flow> {
    pub flow: Flow,
    pub number: u64,
    pub sent: Sent,
    /// When the ledger learned what the sender was told.
    pub since: Instant,
}

/// The record of numbered items. A `Flow` names a series whose numbers rise, such as all messages
/// from one node to another. The sender and the receiver may report an item in either order.
#[derive(Debug)]
pub struct Ledger<Flow> {
    accounts: BTreeMap<Flow, Account<Flow>>,
    last_arrived: BTreeMap<Flow, u64>,
}

#[derive(Debug)]
struct Account<Flow> {
    arrived: BitSet,
    missing: BTreeMap<u64, Missing<Flow>>,
    refused: BTreeSet<u64>,
}

impl<Flow> Default for Ledger<Flow> {
    fn default() -> Self {
        Self {
            accounts: BTreeMap::new(),
            last_arrived: BTreeMap::new(),
        }
    }
}

impl<Flow: Ord + Clone> Ledger<Flow> {
    pub fn record_sent(&mut self, flow: Flow, number: u64, sent: Sent) {
        let account = self.account(flow.clone());
        match sent {
            Sent::Refused => {
                account.refused.insert(number);
            }
            Sent::Accepted | Sent::Acknowledged if !account.arrived.contains(number) => {
                let missing = Missing {
                    flow,
                    number,
                    sent,
                    since: Instant::now(),
                };
                account.missing.insert(number, missing);
            }
            Sent::Accepted | Sent::Acknowledged | Sent::Unknown => {}
        }
    }

    #[must_use]
    pub fn record_arrival(&mut self, flow: Flow, number: u64) -> Arrival {
        let previous = self.last_arrived.insert(flow.clone(), number);
        let account = self.account(flow);
        if account.arrived.contains(number) {
            return Arrival::Duplicate;
        }

        account.arrived.insert(number);
        account.missing.remove(&number);
        match previous {
            Some(previous) if previous >= number => Arrival::After(previous),
            _ => Arrival::InOrder,
        }
    }

    /// Returns how many different items have arrived.
    pub fn arrivals(&self) -> usize {
        self.accounts.values().map(|it| it.arrived.len()).sum()
    }

    /// Returns what has not arrived yet. Once all traffic has stopped, these are the losses.
    pub fn missing(&self) -> impl Iterator<Item = &Missing<Flow>> {
        self.accounts.values().flat_map(|it| it.missing.values())
    }

    /// Returns the flows and numbers of the items that have arrived although their senders were
    /// told the opposite.
    pub fn refused_but_arrived(&self) -> Vec<(&Flow, u64)> {
        let mut found = Vec::new();
        for (flow, account) in &self.accounts {
            for &number in &account.refused {
                if account.arrived.contains(number) {
                    found.push((flow, number));
                }
            }
        }
        found
    }

    /// Moves all entries into a new ledger. This one still knows the last number of each flow, so
    /// an old item that arrives again is out of order.
    pub fn take_entries(&mut self) -> Self {
        Self {
            accounts: mem::take(&mut self.accounts),
            last_arrived: self.last_arrived.clone(),
        }
    }

    fn account(&mut self, flow: Flow) -> &mut Account<Flow> {
        self.accounts.entry(flow).or_insert_with(|| Account {
            arrived: BitSet::default(),
            missing: BTreeMap::new(),
            refused: BTreeSet::new(),
        })
    }
}

/// A set that needs little more than a bit for each of many consecutive numbers. A run of hours has
/// millions of them.
#[derive(Debug, Default)]
struct BitSet {
    words: BTreeMap<u64, u64>,
}

impl BitSet {
    fn insert(&mut self, number: u64) {
        *self.words.entry(number / 64).or_default() |= 1 << (number % 64);
    }

    fn contains(&self, number: u64) -> bool {
        self.words
            .get(&(number / 64))
            .is_some_and(|word| word & (1 << (number % 64)) != 0)
    }

    fn len(&self) -> usize {
        self.words.values().map(|it| it.count_ones() as usize).sum()
    }
}
