//! Counts the requests or queries that a handler refuses, and warns of an overload.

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
    sys::threads::log_safely,
};

/// An application counts as overloaded for this long after a refusal, so that the state does not
/// flicker.
const OVERLOADED_FOR: Duration = Duration::from_secs(10);

/// A lasting overload is logged this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The name of what can be overloaded.
pub(crate) enum Subject {
    Application(String),
    Query(String),
}

pub(crate) struct Refusals {
    subject: Subject,
    stats: Arc<SharedAppStats>,
    times: Mutex<Times>,
    /// A connection notes refusals under its lock, where it must not log.
    is_warning_due: AtomicBool,
}

#[derive(Default)]
struct Times {
    overloaded_until: Option<Instant>,
    next_warning_at: Option<Instant>,
    /// True if the present overload has got a warning.
    has_warned: bool,
}

impl Refusals {
    pub(crate) fn new(subject: Subject, stats: Arc<SharedAppStats>) -> Self {
        Self {
            subject,
            stats,
            times: Mutex::default(),
            is_warning_due: AtomicBool::new(false),
        }
    }

    /// Notes the refusal of a request that has waited in the queue.
    pub(crate) fn note(&self, now: Instant, rejection: Rejection) {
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

    /// Counts a request that its handler has refused. That is no sign of an overload: the node may
    /// just be the wrong one.
    pub(crate) fn note_by_handler(&self) {
        self.stats.drop_for(DropReason::Overloaded, 1);
    }

    pub(crate) fn note_overload(&self, now: Instant) {
        let mut times = self.times.lock();
        if times.overloaded_until.is_some_and(|until| now >= until) {
            times.has_warned = false;
        }
        times.overloaded_until = Some(now + OVERLOADED_FOR);

        if times.next_warning_at.is_none_or(|at| now >= at) {
            times.next_warning_at = Some(now + WARNING_INTERVAL);
            times.has_warned = true;
            self.is_warning_due.store(true, Relaxed);
        }
    }

    /// Notes the refusal of a request that has just arrived. If it has expired, the network may be
    /// to blame.
    pub(crate) fn note_at_arrival(&self, now: Instant, rejection: Rejection) {
        match rejection {
            Rejection::Expired => self.stats.drop_for(DropReason::Expired, 1),
            Rejection::Overloaded | Rejection::Stopping => self.note(now, rejection),
        }
    }

    pub(crate) fn is_overloaded(&self, now: Instant) -> bool {
        self.times
            .lock()
            .overloaded_until
            .is_some_and(|until| now < until)
    }

    /// Returns true during an overload of which the log has told.
    pub(crate) fn is_overload_logged(&self, now: Instant) -> bool {
        self.is_overloaded(now) && self.times.lock().has_warned
    }

    pub(crate) fn is_warning_due(&self) -> bool {
        self.is_warning_due.load(Relaxed)
    }

    /// Logs the overload if it is time for that. The caller must hold no lock.
    pub(crate) fn warn_if_due(&self) {
        if !self.is_warning_due() || !self.is_warning_due.swap(false, Relaxed) {
            return;
        }
        log_safely(|| self.warn());
    }

    fn warn(&self) {
        match &self.subject {
            Subject::Application(app) => log::warn!(target: "nodosum::node", app = app.as_str();
                "an application is overloaded, and its requests wait too long to be answered, or take too much memory, or its streams find no place; unless its handlers hang, add handlers or replicas"),
            Subject::Query(query) => log::warn!(target: "nodosum::node", query = query.as_str();
                "a query handler is overloaded, and its queries wait too long to be answered; unless it hangs, ask less often or answer faster"),
        }
    }
}
