//! Waits for conditions that no event announces.

use std::{
    thread,
    time::{Duration, Instant},
};

pub use nodosum::testing::TIMEOUT;

/// The limits of the pause between two attempts.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// Repeats `attempt` until it succeeds. After `timeout`, returns its last error.
///
/// Each pause lasts four times as long as the attempt before it. So an attempt that starts a
/// process leaves CPU time to what it waits for.
pub fn retry<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + timeout;
    loop {
        let began = Instant::now();
        let result = attempt();
        let remaining = deadline.saturating_duration_since(Instant::now());
        if result.is_ok() || remaining.is_zero() {
            return result;
        }
        let pause = (4 * began.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE);
        thread::sleep(pause.min(remaining));
    }
}

/// Waits until `holds` is true. Panics after [`TIMEOUT`].
#[track_caller]
pub fn eventually(what: &str, holds: impl FnMut() -> bool) {
    within(TIMEOUT, what, holds);
}

/// Like [`eventually`], where the time limit is what the test checks.
#[track_caller]
pub fn within(limit: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let waited = retry(limit, || if holds() { Ok(()) } else { Err(()) });
    assert!(waited.is_ok(), "not within {limit:?}: {what}");
}

/// Like [`eventually`], for a condition that takes many seconds, and starts a process for each
/// look. The long pauses leave the CPUs to the other tests.
#[track_caller]
pub fn poll(what: &str, mut holds: impl FnMut() -> bool) {
    within(2 * TIMEOUT, what, || {
        let is_true = holds();
        if !is_true {
            thread::sleep(MAX_PAUSE);
        }
        is_true
    });
}

/// Repeats `attempt` until it takes less than `limit`, and returns its result.
///
/// A busy host can delay any one attempt, but code that waits too long delays all of them. So the
/// limit can stay tight.
#[track_caller]
pub fn promptly<T>(limit: Duration, mut attempt: impl FnMut() -> T) -> T {
    /// Few enough that the situation of the test still holds at the last one.
    const ATTEMPTS: usize = 5;

    let mut times = Vec::new();
    for _ in 0..ATTEMPTS {
        let began = Instant::now();
        let result = attempt();
        let took = began.elapsed();
        if took < limit {
            return result;
        }
        times.push(took);
    }
    panic!("no attempt took less than {limit:?}: {times:?}");
}

/// Lets a fault last, such as a cut network. This is the only reason to wait for a time.
pub fn for_a_while(length: Duration) {
    thread::sleep(length);
}
