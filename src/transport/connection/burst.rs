//! Decides whether an application's thread sends its data itself, or leaves it to the worker.
//!
//! A lone call is fastest if its own thread sends it. But an event loop often sends a *burst*: many
//! messages and replies in a row, to one peer or to several in turn. So do many threads that share
//! a connection. Each call would then have its own packet and its own system call. Instead, the
//! calls of a burst wake the worker, which packs all that has gathered until it runs. Nothing waits
//! for a timer.
//!
//! A call is part of a burst if it follows another one closely, and cannot be the reaction to an
//! answer. Time in a system call does not count as a pause, because one can take longer than a
//! thread needs to prepare many messages.
//!
//! Nobody knows whether a call is the first of a burst. It is taken for one while bursts are
//! frequent. Each call that follows another earns a *credit*, and each that does not spends one. So
//! a connection without bursts has none.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

/// A longer pause between two calls ends a burst. It is about the time that waking the worker takes
/// on a slow host.
const MAX_PAUSE: Duration = Duration::from_micros(50);

/// After the last burst, at most this many lone calls take the way through the worker, and none
/// after this time.
const MAX_CREDITS: u32 = 4;
const EXPECTED_FOR: Duration = Duration::from_millis(20);

thread_local! {
    static OF_THREAD: Cell<Option<Series>> = const { Cell::new(None) };
}

/// The calls that one thread has made without a pause, on any connections.
#[derive(Clone, Copy)]
struct Series {
    began_at: Instant,
    last_at: Instant,
}

/// The recent calls on one connection.
#[derive(Debug, Default)]
pub(in crate::transport) struct Calls {
    last_at: Option<Instant>,
    last_in_burst_at: Option<Instant>,
    credits: u32,
}

/// What a call finds on its connection.
#[derive(Debug, Clone, Copy)]
pub(in crate::transport) struct Situation {
    /// When the last packet of the peer arrived.
    pub(in crate::transport) heard_at: Instant,
    /// True if another thread is sending or about to.
    pub(in crate::transport) is_taken_along: bool,
}

impl Calls {
    /// Notes a call of the current thread. Returns true if it is, or probably begins, a burst.
    pub(in crate::transport) fn begin(&mut self, now: Instant, situation: Situation) -> bool {
        let began_at = match OF_THREAD.get() {
            Some(series) if now < series.last_at + MAX_PAUSE => series.began_at,
            Some(_) | None => now,
        };
        OF_THREAD.set(Some(Series {
            began_at,
            last_at: now,
        }));

        let previous_at = self.last_at.replace(now);
        let follows =
            previous_at.is_some_and(|at| began_at < at + MAX_PAUSE && situation.heard_at < at);
        if follows || situation.is_taken_along {
            self.last_in_burst_at = Some(now);
            self.credits = MAX_CREDITS.min(self.credits + 1);
            return true;
        }

        if self.credits > 0 && self.expects_bursts(now) {
            self.credits -= 1;
            return true;
        }
        self.credits = 0;
        false
    }

    /// Returns true if the worker will probably be woken for a burst soon.
    pub(in crate::transport) fn expects_bursts(&self, now: Instant) -> bool {
        self.last_in_burst_at
            .is_some_and(|at| now < at + EXPECTED_FOR)
    }
}

/// Notes that the current thread has made a system call for its last call, and is only now free for
/// the next.
pub(in crate::transport) fn end_call(now: Instant) {
    if let Some(mut series) = OF_THREAD.get() {
        series.last_at = now;
        OF_THREAD.set(Some(series));
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "some time is as good as another")]

    use super::*;

    const MICROSECOND: Duration = Duration::from_micros(1);

    fn heard_at(heard_at: Instant) -> Situation {
        Situation {
            heard_at,
            is_taken_along: false,
        }
    }

    #[test]
    fn calls_with_pauses_between_them_are_lone() {
        let start = Instant::now();
        let mut calls = Calls::default();
        for round in 1..10 {
            assert!(!calls.begin(start + round * MAX_PAUSE, heard_at(start)));
        }
    }

    #[test]
    fn calls_that_each_follow_an_answer_are_lone_however_fast_they_come() {
        let mut now = Instant::now();
        let mut calls = Calls::default();
        for _ in 0..10 {
            now += 2 * MICROSECOND;
            assert!(!calls.begin(now, heard_at(now - MICROSECOND)));
        }
    }

    #[test]
    fn a_burst_to_several_peers_survives_slow_system_calls() {
        let mut now = Instant::now();
        let silent = heard_at(now - MICROSECOND);
        let mut peers: [Calls; 5] = Default::default();
        for peer in &mut peers {
            assert!(!peer.begin(now, silent), "the first call leaves at once");
            now += 10 * MAX_PAUSE;
            end_call(now);
        }
        for peer in &mut peers {
            assert!(peer.begin(now, silent));
        }
    }

    #[test]
    fn soon_after_the_last_burst_calls_are_lone_again() {
        for (pause, left_to_worker) in [(MAX_PAUSE, MAX_CREDITS), (EXPECTED_FOR, 0)] {
            let mut now = Instant::now() + 100 * EXPECTED_FOR;
            let silent = heard_at(now - MICROSECOND);
            let mut calls = Calls::default();
            for _ in 0..100 {
                calls.begin(now, silent);
            }

            for round in 0..10 {
                now += pause;
                assert_eq!(calls.begin(now, silent), round < left_to_worker);
            }
        }
    }
}
