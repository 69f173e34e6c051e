//! Rate limits for warnings, and for work that other nodes can provoke.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// Allows an action `max` times within any `period`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rate {
    pub(super) max: usize,
    pub(super) period: Duration,
}

/// A sliding-window rate limiter. It can also allow only one action for each key, such as a node or
/// an address.
pub(super) struct RateLimiter<K = ()> {
    rate: Rate,
    /// The actions of the last period, the oldest first.
    recent: VecDeque<(Instant, K)>,
}

impl<K> RateLimiter<K> {
    pub(super) fn new(rate: Rate) -> Self {
        Self {
            rate,
            recent: VecDeque::new(),
        }
    }

    fn has_room(&mut self, now: Instant) -> bool {
        while self
            .recent
            .front()
            .is_some_and(|(at, _)| now >= *at + self.rate.period)
        {
            self.recent.pop_front();
        }
        self.recent.len() < self.rate.max
    }
}

impl RateLimiter {
    /// Counts an action and returns true, if the rate allows it now.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        if !self.has_room(now) {
            return false;
        }
        self.recent.push_back((now, ()));
        true
    }
}

impl<K: Clone + PartialEq> RateLimiter<K> {
    /// Counts an action and returns true, if the rate allows it now and `key` has had none within
    /// the period.
    pub(super) fn try_acquire_for(&mut self, now: Instant, key: &K) -> bool {
        if !self.has_room(now) || self.recent.iter().any(|(_, other)| other == key) {
            return false;
        }
        self.recent.push_back((now, key.clone()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_gets_one_action_and_all_together_the_maximum() {
        let now = Instant::now();
        let period = Duration::from_secs(1);
        let mut limiter = RateLimiter::new(Rate { max: 2, period });
        let allowed = [1, 1, 2, 3].map(|key| limiter.try_acquire_for(now, &key));
        assert_eq!(allowed, [true, false, true, false]);
        assert!(limiter.try_acquire_for(now + period, &1));

        let mut limiter = RateLimiter::new(Rate { max: 2, period });
        assert_eq!(
            [now; 3].map(|now| limiter.try_acquire(now)),
            [true, true, false]
        );
    }
}
