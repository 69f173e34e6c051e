//! Virtual time, which jumps from one scheduled event to the next.

use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;

/// The time since the start of a run, and the future events of type `E`.
pub(crate) struct Clock<E> {
    /// The cores take an `Instant`, and only the real clock makes one. No result depends on its
    /// value.
    origin: Instant,
    now: Duration,
    future: BinaryHeap<Reverse<Entry<E>>>,
    ties: Ties,
    played: u64,
}

/// Decides the order of events that have the same time.
enum Ties {
    InOrder { scheduled: u64 },
    Shuffled(Rng),
}

struct Entry<E> {
    at: Duration,
    rank: u64,
    event: E,
}

impl<E> Clock<E> {
    /// Events with the same time happen in the order in which they were scheduled.
    pub(crate) fn new() -> Self {
        Self::with_ties(Ties::InOrder { scheduled: 0 })
    }

    /// Events with the same time happen in an order that depends on `seed`.
    pub(crate) fn shuffled(seed: u64) -> Self {
        Self::with_ties(Ties::Shuffled(Rng::new(seed)))
    }

    fn with_ties(ties: Ties) -> Self {
        Self {
            // A core may look a little into the past.
            origin: Instant::now() + Duration::from_secs(1),
            now: Duration::ZERO,
            future: BinaryHeap::new(),
            ties,
            played: 0,
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Returns the present time as the cores take it.
    pub(crate) fn instant(&self) -> Instant {
        self.instant_at(self.now)
    }

    pub(crate) fn instant_at(&self, time: Duration) -> Instant {
        self.origin + time
    }

    /// The inverse of [`instant_at`](Self::instant_at).
    pub(crate) fn time_of(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.origin)
    }

    /// An event whose time has passed happens next.
    pub(crate) fn schedule_at(&mut self, at: Duration, event: E) {
        let rank = match &mut self.ties {
            Ties::InOrder { scheduled } => {
                *scheduled += 1;
                *scheduled
            }
            Ties::Shuffled(rng) => rng.u64(),
        };
        self.future.push(Reverse(Entry { at, rank, event }));
    }

    pub(crate) fn schedule_after(&mut self, delay: Duration, event: E) {
        self.schedule_at(self.now + delay, event);
    }

    pub(crate) fn next_at(&self) -> Option<Duration> {
        self.future.peek().map(|Reverse(entry)| entry.at)
    }

    /// Advances to the next event and returns it. If there is none up to `limit`, advances to
    /// `limit`.
    pub(crate) fn next_until(&mut self, limit: Duration) -> Option<E> {
        if self.next_at().is_none_or(|at| at > limit) {
            self.now = self.now.max(limit);
            return None;
        }

        let Reverse(entry) = self.future.pop()?;
        self.now = self.now.max(entry.at);
        self.played += 1;
        Some(entry.event)
    }

    /// Returns the number of events that have happened.
    pub(crate) fn played(&self) -> u64 {
        self.played
    }
}

impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.at.cmp(&other.at).then(self.rank.cmp(&other.rank))
    }
}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for Entry<E> {}
