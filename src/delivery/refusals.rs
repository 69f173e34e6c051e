//! Counts the requests that an application refuses, and warns of an overload.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    observe::counts::{DropReason, SharedAppStats},
    schedule::Rejection,
};

/// An application counts as overloaded for this long after a refusal, so that the state does not flicker.
const OVERLOADED_FOR: Duration = Duration::from_secs(10);

/// A lasting overload is logged this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Refusals {
    app: String,
    stats: Arc<SharedAppStats>,
    times: Mutex<Times>,
    /// A connection notes refusals under its lock, where it must not log.
    is_warning_due: AtomicBool,
}

#[derive(Default)]
struct Times {
    overloaded_until: Option<Instant>,
    next_warning_at: Option<Instant>,
}

impl Refusals {
    pub(super) fn new(app: &str, stats: Arc<SharedAppStats>) -> Self {
        Self {
            app: app.to_owned(),
            stats,
            times: Mutex::default(),
            is_warning_due: AtomicBool::new(false),
        }
    }

    /// Notes the refusal of a request that has waited in the queue.
    pub(super) fn note(&self, now: Instant, rejection: Rejection) {
        let reason = match rejection {
            Rejection::Expired => DropReason::Expired,
            Rejection::Overloaded => DropReason::Overloaded,
            Rejection::Stopping => DropReason::Stopping,
        };
        self.stats.drop_for(reason, 1);
        if rejection != Rejection::Stopping {
            self.note_overload(now);
        }
    }

    pub(super) fn note_overload(&self, now: Instant) {
        let mut times = self.times.lock();
        times.overloaded_until = Some(now + OVERLOADED_FOR);
        if times.next_warning_at.is_none_or(|at| now >= at) {
            times.next_warning_at = Some(now + WARNING_INTERVAL);
            self.is_warning_due.store(true, Relaxed);
        }
    }

    /// Notes the refusal of a request that has just arrived. If it has expired, the network may be to blame.
    pub(super) fn note_at_arrival(&self, now: Instant, rejection: Rejection) {
        match rejection {
            Rejection::Expired => self.stats.drop_for(DropReason::Expired, 1),
            Rejection::Overloaded | Rejection::Stopping => self.note(now, rejection),
        }
    }

    pub(super) fn is_overloaded(&self, now: Instant) -> bool {
        self.times
            .lock()
            .overloaded_until
            .is_some_and(|until| now < until)
    }

    pub(crate) fn is_warning_due(&self) -> bool {
        self.is_warning_due.load(Relaxed)
    }

    /// Logs the overload if it is time for that. The caller must hold no lock.
    pub(crate) fn warn_if_due(&self) {
        if self.is_warning_due() && self.is_warning_due.swap(false, Relaxed) {
            log::warn!(target: "node", app = self.app.as_str();
                "an application is overloaded, and its requests wait too long to be answered; unless its handlers hang, add handlers or replicas");
        }
    }
}
