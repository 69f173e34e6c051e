//! The jobs of `nodosum lock` that run under the leases of this node, and how they end when the
//! node stops.
//!
//! The node cannot release a lease while its job runs. And a lease that is not released blocks the
//! next holder until it expires. So a stopping node keeps renewing its leases while it goes through
//! two more [phases](Phase), and leaves the cluster as soon as the last job has exited.

use std::{
    cell::Cell,
    os::unix::net::UnixStream,
    time::{Duration, Instant},
};

use nodosum::{Node, unversioned::peer_of};
use parking_lot::Mutex;

use crate::{
    print::{Deadline, clock::now, duration},
    sys,
};

/// How long the jobs are left alone, at most. When a pod is deleted or a host shuts down,
/// `nodosum lock` gets a SIGTERM of its own at about the same time as the node. Many programs take
/// a second one as the order to exit at once.
const MAX_SIGNAL_SKEW: Duration = Duration::from_secs(1);

/// The time that the node has for leaving the cluster, even if its jobs have used up the leave
/// timeout.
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
    state: Mutex<JobTable>,
}

/// Who has asked for a lock, or waits for a condition. A worker may need either for work that a
/// stopping node has accepted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin {
    ancestry: Ancestry,
    /// When the client has asked, if a worker was busy at that time.
    busy_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
enum Ancestry {
    Standalone,
    /// A worker is among the client's ancestors.
    Worker,
    /// The client has named no ancestors, and nothing says that it is in another container.
    /// Programs that use the socket themselves name none, and on macOS nobody does.
    Unnamed,
    /// The node cannot match the process ids of the client, as for one in another container.
    Unknown,
}

/// What the system says about the process of a client.
#[derive(Debug, Clone, Copy)]
enum Process {
    Visible(i32),
    /// It is in another container.
    Hidden,
    /// This system names no client's process.
    NeverNamed,
}

impl Process {
    fn of(client: &UnixStream) -> Self {
        match pid_of(client) {
            Some(pid) => Self::Visible(pid),
            None if sys::NAMES_PEER_PROCESS => Self::Hidden,
            None => Self::NeverNamed,
        }
    }
}

impl Ancestry {
    fn of(process: Process, lineage: &[i32], workers: &[Option<i32>]) -> Self {
        let pid = match process {
            Process::Visible(pid) => pid,
            Process::Hidden => return Self::Unknown,
            Process::NeverNamed => return Self::Unnamed,
        };

        if lineage.is_empty() {
            Self::Unnamed
        } else if lineage[0] != pid {
            Self::Unknown
        } else if workers.iter().flatten().any(|it| lineage.contains(it)) {
            Self::Worker
        } else {
            Self::Standalone
        }
    }
}

impl Origin {
    /// `nodosum wait` in another container does not count, because its script may wait for this
    /// node's successor. A client without named ancestors counts while a worker is busy, because it
    /// may be that worker or its child.
    pub(super) fn counts_as_worker(self) -> bool {
        match self.ancestry {
            Ancestry::Worker => true,
            Ancestry::Unnamed => self.busy_at.is_some(),
            Ancestry::Standalone | Ancestry::Unknown => false,
        }
    }
}

#[derive(Default)]
struct JobTable {
    phase: Phase,
    /// The locks of workers follow `phase` only when the work is done.
    phase_of_workers: Phase,
    /// An older lock counts as standalone, because the leave timeout is meant to cover a worker's
    /// longest job.
    workers_since: Option<Instant>,
    running: Vec<RunningJob>,
    /// The process of each registered application.
    workers: Vec<Option<i32>>,
}

struct RunningJob {
    /// The process of its client.
    pid: Option<i32>,
    /// True if a stop neither ends nor awaits the job.
    is_spared: bool,
}

impl JobTable {
    fn awaited(&self) -> impl Iterator<Item = &RunningJob> {
        self.running.iter().filter(|job| !job.is_spared)
    }

    /// Returns the phase for a job that has yet to begin.
    fn phase_of(&self, origin: Origin) -> Phase {
        match origin.ancestry {
            Ancestry::Standalone => self.phase,
            Ancestry::Worker => self.phase_of_workers,
            Ancestry::Unnamed | Ancestry::Unknown => self.phase_since(origin.busy_at),
        }
    }

    fn phase_since(&self, busy_at: Option<Instant>) -> Phase {
        if busy_at.is_some() && busy_at >= self.workers_since {
            self.phase_of_workers
        } else {
            self.phase
        }
    }
}

impl Jobs {
    /// Counts the client as a worker until the result is dropped.
    pub(super) fn add_worker(&self, client: &UnixStream) -> Worker<'_> {
        let pid = pid_of(client);
        self.state.lock().workers.push(pid);
        Worker { jobs: self, pid }
    }

    /// The client names its `lineage`, because a service manager may hide the processes of other
    /// users from the node.
    pub(super) fn origin_of(&self, node: &Node, client: &UnixStream, lineage: &[i32]) -> Origin {
        let busy_at = node.has_work().then(now);
        let ancestry = Ancestry::of(Process::of(client), lineage, &self.state.lock().workers);
        Origin { ancestry, busy_at }
    }

    /// Spares each job that may have started `client`. A job that calls `nodosum leave` waits for
    /// the node, so the node must not wait for it.
    pub(super) fn spare_ancestors_of(&self, client: &UnixStream, lineage: &[i32]) {
        let is_known = is_lineage_of(client, lineage);
        for job in &mut self.state.lock().running {
            if !is_known || job.pid.is_some_and(|pid| lineage.contains(&pid)) {
                job.is_spared = true;
            }
        }
    }

    pub(super) fn spare_none(&self) {
        for job in &mut self.state.lock().running {
            job.is_spared = false;
        }
    }

    pub(super) fn phase(&self, origin: Origin) -> Phase {
        self.state.lock().phase_of(origin)
    }

    /// Counts a job until the result is dropped. Returns `None` if the node is stopping.
    pub(super) fn admit(&self, client: &UnixStream, origin: Origin) -> Option<Job<'_>> {
        let pid = pid_of(client);
        let mut state = self.state.lock();
        if state.phase_of(origin) != Phase::Open {
            return None;
        }
        state.running.push(RunningJob {
            pid,
            is_spared: false,
        });

        // Only a worker's job can begin in a stop.
        let busy_at = if state.phase == Phase::Open {
            origin.busy_at
        } else {
            Some(now())
        };
        Some(Job {
            jobs: self,
            pid,
            busy_at,
        })
    }

    /// Ends the jobs while `stop` runs, which makes the node leave or shut down. The node waits up
    /// to `leave_timeout` for them, as for its other work.
    pub(super) fn end_during<T>(
        &self,
        leave_timeout: Duration,
        stop: impl FnOnce(Duration, &dyn Fn(bool) -> bool) -> T,
    ) -> T {
        let mut state = self.state.lock();
        if state.phase == Phase::Open {
            state.phase = Phase::Closed;
        }
        state.workers_since = now().checked_sub(leave_timeout);
        let jobs = state.awaited().count();
        drop(state);

        let mut timeout = leave_timeout;
        if jobs > 0 {
            log::info!(target: "node", jobs, timeout = duration(leave_timeout).as_str(); "waiting for jobs that hold leases");
            timeout += MIN_LEAVE_TIME.min(leave_timeout);
        }

        let skew = Deadline::after(MAX_SIGNAL_SKEW.min(leave_timeout / 4));
        // A job that the stop cuts off would strand its lease, so each gets a second to exit before
        // the leave.
        let last_call =
            Deadline::after(timeout.saturating_sub(2 * MIN_LEAVE_TIME).max(timeout / 2));
        let remaining_jobs = Cell::new(jobs);
        let report = stop(timeout, &|is_busy| {
            let mut state = self.state.lock();
            if skew.is_over() {
                state.phase = Phase::Terminating;
            }
            if !is_busy || last_call.is_over() {
                state.phase_of_workers = state.phase;
            }
            remaining_jobs.set(state.awaited().count());
            remaining_jobs.get() > 0
        });

        let jobs = remaining_jobs.get();
        if jobs > 0 {
            log::warn!(target: "node", jobs;
                "jobs still run after leave_timeout, so their leases stay taken until they expire");
        }
        report
    }
}

/// Keeps a stopping node in the cluster. Drop the lease first, so that the release can still reach
/// the voters.
pub(super) struct Job<'a> {
    jobs: &'a Jobs,
    pid: Option<i32>,
    /// This alone decides when the job must exit. Its ancestors do not, because a worker can start
    /// a service that outlives its request.
    busy_at: Option<Instant>,
}

impl Job<'_> {
    pub(super) fn must_exit(&self) -> bool {
        let state = self.jobs.state.lock();
        state.phase_since(self.busy_at) == Phase::Terminating
            && state.awaited().any(|job| job.pid == self.pid)
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        let running = &mut self.jobs.state.lock().running;
        let index = running.iter().position(|job| job.pid == self.pid);
        running.swap_remove(index.expect("it was admitted"));
    }
}

pub(super) struct Worker<'a> {
    jobs: &'a Jobs,
    pid: Option<i32>,
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        let workers = &mut self.jobs.state.lock().workers;
        let index = workers.iter().position(|pid| *pid == self.pid);
        workers.swap_remove(index.expect("it was added"));
    }
}

/// The process ids of another container mean nothing here.
fn is_lineage_of(client: &UnixStream, lineage: &[i32]) -> bool {
    pid_of(client).is_some_and(|pid| lineage.first() == Some(&pid))
}

fn pid_of(client: &UnixStream) -> Option<i32> {
    peer_of(client).ok()?.pid
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts_as_worker(process: Process, busy_at: Option<Instant>) -> bool {
        let ancestry = Ancestry::of(process, &[], &[None]);
        Origin { ancestry, busy_at }.counts_as_worker()
    }

    #[test]
    fn where_the_system_names_no_process_a_client_counts_as_a_worker_while_one_is_busy() {
        assert!(counts_as_worker(Process::NeverNamed, Some(now())));
        assert!(!counts_as_worker(Process::NeverNamed, None));
    }

    #[test]
    fn a_client_in_another_container_does_not_count_as_a_worker() {
        assert!(!counts_as_worker(Process::Hidden, Some(now())));
    }
}
