//! The jobs of `nodosum lock` that run under the leases of this node, and how they end when the node stops.
//!
//! The node cannot release a lease while its job runs. And a lease that is not released blocks the next holder until it
//! expires. So a stopping node keeps renewing its leases while it goes through two more [phases](Phase), and leaves the
//! cluster as soon as the last job has exited.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::print::{Deadline, duration};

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
    ended: Condvar,
}

#[derive(Default)]
struct State {
    phase: Phase,
    running: usize,
}

impl Jobs {
    pub(super) fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    /// Counts a job until the result is dropped. Returns `None` if the node is stopping.
    pub(super) fn admit(&self) -> Option<Job<'_>> {
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return None;
        }
        state.running += 1;
        Some(Job(self))
    }

    /// Ends the jobs, and waits for them up to `leave_timeout`. Returns the time that is left for leaving the cluster.
    pub(super) fn finish(&self, leave_timeout: Duration) -> Duration {
        let deadline = Deadline::after(leave_timeout);
        let jobs = self.enter(Phase::Closed, Duration::ZERO);
        if jobs == 0 {
            return leave_timeout;
        }

        let timeout = duration(leave_timeout);
        log::info!(target: "node", jobs, timeout = timeout.as_str(); "waiting for jobs that hold leases");
        self.enter(Phase::Closed, MAX_SIGNAL_SKEW.min(leave_timeout / 4));
        let jobs = self.enter(Phase::Terminating, deadline.remaining());
        if jobs > 0 {
            log::warn!(target: "node", jobs;
                "jobs still run after leave_timeout, so their leases stay taken until they expire");
        }
        deadline.remaining().max(MIN_LEAVE_TIME.min(leave_timeout))
    }

    /// Stays in `phase` until all jobs have exited, at most for `timeout`. Returns the number of those that still run.
    fn enter(&self, phase: Phase, timeout: Duration) -> usize {
        let mut state = self.state.lock();
        state.phase = phase;
        self.ended
            .wait_while_for(&mut state, |state| state.running > 0, timeout);
        state.running
    }
}

/// Keeps a stopping node in the cluster. Drop the lease first, so that the release can still reach the voters.
pub(super) struct Job<'a>(&'a Jobs);

impl Drop for Job<'_> {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
        self.0.ended.notify_all();
    }
}
