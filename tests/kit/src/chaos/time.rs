//! Waits that Ctrl-C can end, and times as the reports show them.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use super::Outcome;
use crate::wait;

/// Set when the user presses Ctrl-C. Every wait then ends with an error, so that the test can clean
/// up.
pub static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// How soon [`let_pass`] notices Ctrl-C.
const INTERRUPT_LATENCY: Duration = Duration::from_millis(200);

/// Like [`wait::retry`], but Ctrl-C ends it, and its error names the limit.
pub(super) fn retry<T>(limit: Duration, mut attempt: impl FnMut() -> Outcome<T>) -> Outcome<T> {
    let waited = wait::retry(limit, || match attempt() {
        Err(_) if INTERRUPTED.load(Relaxed) => Ok(None),
        outcome => outcome.map(Some),
    });

    match waited {
        Ok(Some(value)) => Ok(value),
        Ok(None) => Err("interrupted".to_owned()),
        Err(why) => Err(format!("not within {}: {why}", span(limit))),
    }
}

/// Lets a fault last. Fails if the user presses Ctrl-C.
pub(super) fn let_pass(length: Duration) -> Outcome<()> {
    let end = Instant::now() + length;
    while let Some(remaining) = end.checked_duration_since(Instant::now()) {
        if INTERRUPTED.load(Relaxed) {
            return Err("interrupted".to_owned());
        }
        thread::sleep(remaining.min(INTERRUPT_LATENCY));
    }
    Ok(())
}

/// Formats a duration for people.
pub(super) fn span(duration: Duration) -> String {
    match duration.as_secs_f64() {
        seconds if seconds < 0.1 => format!("{:.0} ms", seconds * 1e3),
        seconds if seconds < 10.0 => format!("{seconds:.1} s"),
        seconds if seconds < 600.0 => format!("{seconds:.0} s"),
        seconds => format!("{:.0} min", seconds / 60.0),
    }
}

/// Returns the seconds since 1970. The row `clock` changes this clock for the members.
pub fn time_of_day() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}
