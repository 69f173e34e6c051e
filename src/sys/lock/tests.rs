#![expect(clippy::disallowed_methods, reason = "the threads are real")]

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{Condvar, Mutex, MutexGuard, polling::lock_without_queuing, wake_ups};

const TIMEOUT: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(5);

#[derive(Default)]
struct Counter {
    value: Mutex<usize>,
    changed: Condvar,
}

impl Counter {
    fn await_value(&self, wanted: usize) -> MutexGuard<'_, usize> {
        let mut value = self.value.lock();
        self.wait(&mut value, wanted);
        value
    }

    fn wait(&self, value: &mut MutexGuard<'_, usize>, wanted: usize) {
        let deadline = Instant::now() + TIMEOUT;
        while **value != wanted {
            assert!(!self.changed.wait_until(value, deadline).timed_out());
        }
    }

    fn raise(&self, value: &mut usize) {
        *value += 1;
        self.changed.notify_all();
    }
}

#[test]
fn threads_that_take_turns_miss_no_notification() {
    const THREADS: usize = 4;
    const TURNS: usize = 200;
    let counter = &Counter::default();
    thread::scope(|scope| {
        for first in 0..THREADS {
            scope.spawn(move || {
                for turn in (first..TURNS).step_by(THREADS) {
                    counter.raise(&mut counter.await_value(turn));
                }
            });
        }
    });
    assert_eq!(*counter.value.lock(), TURNS);
}

#[test]
fn a_wait_for_the_mutex_ends_at_its_deadline_and_leaves_other_waiters_their_turn() {
    let mutex = Mutex::new(());
    thread::scope(|scope| {
        let guard = mutex.lock();
        let patient = scope.spawn(|| mutex.try_lock_for(TIMEOUT).is_some());

        let deadline = Instant::now() + MOMENT;
        assert!(mutex.try_lock_until(deadline).is_none());
        assert!(Instant::now() >= deadline);

        drop(guard);
        assert!(patient.join().unwrap());
    });
}

#[test]
fn a_wait_without_a_notification_ends_at_its_deadline_with_the_mutex_locked() {
    let counter = Counter::default();
    let mut value = counter.value.lock();
    let deadline = Instant::now() + MOMENT;

    assert!(counter.changed.wait_until(&mut value, deadline).timed_out());
    assert!(Instant::now() >= deadline);
    assert!(counter.value.try_lock().is_none());
}

#[test]
fn a_wake_up_waits_until_the_notifier_has_released_its_last_mutex() {
    let counter = Counter::default();
    let outer = Mutex::new(());
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut value = counter.value.lock();
            counter.raise(&mut value);
            counter.wait(&mut value, 2);
        });
        drop(counter.await_value(1));

        let guard = outer.lock();
        counter.raise(&mut counter.value.lock());
        assert_eq!(wake_ups::deferred(), 1);
        drop(guard);
        assert_eq!(wake_ups::deferred(), 0);
    });
}

#[test]
fn threads_that_poll_get_the_lock_one_by_one_even_after_its_holder_has_panicked() {
    const THREADS: usize = 64;
    let counter = std::sync::Mutex::new(0);
    let started = Counter::default();

    thread::scope(|scope| {
        let holder = scope.spawn(|| {
            let value = lock_without_queuing(&counter);
            started.raise(&mut started.value.lock());
            drop(started.await_value(1 + THREADS));
            std::panic::panic_any(*value);
        });

        drop(started.await_value(1));
        for _ in 0..THREADS {
            scope.spawn(|| {
                started.raise(&mut started.value.lock());
                *lock_without_queuing(&counter) += 1;
            });
        }
        let seen_by_holder = holder.join().unwrap_err();
        assert_eq!(seen_by_holder.downcast_ref(), Some(&0_usize));
    });
    assert_eq!(*lock_without_queuing(&counter), THREADS);
}
