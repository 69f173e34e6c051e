//! The jobs of `nodosum lock` that run under the leases of this node, and how they end when the node stops.
//!
//! The node cannot release a lease while its job runs. And a lease that is not released blocks the next holder until it
//! expires. So a stopping node keeps renewing its leases while it goes through two more [phases](Phase), and leaves the
//! cluster as soon as the last job has exited.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use nodosum::{Node, ShutdownReport};
use parking_lot::Mutex;

use crate::print::{Deadline, clock::now, duration};

/// How long the jobs are left alone, at most. When a pod is deleted or a host shuts down, `nodosum lock` gets a SIGTERM
/// of its own at about the same time as the node. Many programs take a second one as the order to exit at once.
const MAX_SIGNAL_SKEW: Duration = Duration::from_secs(1);

/// The time that the node has for leaving the cluster, even if its jobs have used up the leave timeout.
const MIN_LEAVE_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Open,
    /// No further job starts.
    Closed,
    /// The jobs that still run are asked to exit.
    Terminating,
}

#[derive(Default)]
pub(super) struct Jobs {
    state: Mutex<State>,
}

/// Who has asked for a lock. A worker may need one for work that a stopping node has accepted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin {
    /// No worker had anything to do at that time.
    Standalone,
    PossiblyWorker {
        asked_at: Instant,
    },
}

impl Origin {
    pub(super) fn of_new_lock(node: &Node) -> Self {
        if !node.has_work() {
            return Self::Standalone;
        }
        Self::PossiblyWorker { asked_at: now() }
    }
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// The locks of workers follow `phase` only when the work is done.
    phase_of_workers: Phase,
    /// An older lock counts as standalone, because the leave timeout is meant to cover a worker's longest job.
    workers_since: Option<Instant>,
    running: usize,
}

impl State {
    fn phase_of(&self, origin: Origin) -> Phase {
        match origin {
            Origin::PossiblyWorker { asked_at } if Some(asked_at) >= self.workers_since => {
                self.phase_of_workers
            }
            Origin::PossiblyWorker { .. } | Origin::Standalone => self.phase,
        }
    }
}

impl Jobs {
    pub(super) fn phase(&self, origin: Origin) -> Phase {
        self.state.lock().phase_of(origin)
    }

    /// Counts a job until the result is dropped. Returns `None` if the node is stopping.
    pub(super) fn admit(&self, origin: Origin) -> Option<Job<'_>> {
        let mut state = self.state.lock();
        if state.phase_of(origin) != Phase::Open {
            return None;
        }
        state.running += 1;
        Some(Job(self))
    }

    /// Shuts the node down, which waits up to `leave_timeout` for the jobs as for its other work.
    pub(super) fn shut_down(&self, node: &Node, leave_timeout: Duration) -> ShutdownReport {
        let mut state = self.state.lock();
        state.phase = Phase::Closed;
        state.workers_since = now().checked_sub(leave_timeout);
        let jobs = state.running;
        drop(state);

        let mut timeout = leave_timeout;
        if jobs > 0 {
            log::info!(target: "node", jobs, timeout = duration(leave_timeout).as_str(); "waiting for jobs that hold leases");
            timeout += MIN_LEAVE_TIME.min(leave_timeout);
        }

        let skew = Deadline::after(MAX_SIGNAL_SKEW.min(leave_timeout / 4));
        // A job that the stop cuts off would strand its lease, so each gets a second to exit before the leave.
        let last_call =
            Deadline::after(timeout.saturating_sub(2 * MIN_LEAVE_TIME).max(timeout / 2));
        let remaining_jobs = Cell::new(jobs);
        let report = node.shutdown_with_jobs(timeout, &|is_busy| {
            let mut state = self.state.lock();
            if skew.is_over() {
                state.phase = Phase::Terminating;
            }
            if !is_busy || last_call.is_over() {
                state.phase_of_workers = state.phase;
            }
            remaining_jobs.set(state.running);
            state.running > 0
        });

        let jobs = remaining_jobs.get();
        if jobs > 0 {
            log::warn!(target: "node", jobs;
                "jobs still run after leave_timeout, so their leases stay taken until they expire");
        }
        report
    }
}

/// Keeps a stopping node in the cluster. Drop the lease first, so that the release can still reach the voters.
pub(super) struct Job<'a>(&'a Jobs);

impl Drop for Job<'_> {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
    }
}
