//! Decides when a job must end, so that it is gone before another node can get the lease.
//!
//! Each renewal moves the expiry of the lease. If renewals fail, the remaining time shrinks. The
//! job gets SIGTERM when a third of the usual remaining time is left, and SIGKILL when an eighth is
//! left.

use std::time::Duration;

use crate::print::clock::Uptime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Safe,
    /// The job gets SIGTERM.
    Terminate,
    /// The job gets SIGKILL.
    Kill,
}

/// What the node has reported about the end of a lease.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Expiry {
    expires_at: Uptime,
    /// The longest remaining time of any report. A report that is read late cannot shorten it.
    term: Duration,
}

impl Expiry {
    /// Notes a report that the lease is valid at least until `expires_at`.
    pub(super) fn extend(&mut self, now: Uptime, expires_at: Uptime) {
        self.expires_at = self.expires_at.max(expires_at);
        self.term = self.term.max(expires_at.since(now));
    }

    pub(super) fn term(&self) -> Duration {
        self.term
    }

    pub(super) fn phase(&self, now: Uptime) -> Phase {
        if now >= self.kill_at() {
            return Phase::Kill;
        }
        if now >= self.terminate_at() {
            return Phase::Terminate;
        }
        Phase::Safe
    }

    /// Returns when the next phase begins, unless the lease is renewed.
    pub(super) fn next_phase_at(&self, phase: Phase) -> Uptime {
        match phase {
            Phase::Safe => self.terminate_at(),
            Phase::Terminate | Phase::Kill => self.kill_at(),
        }
    }

    /// Returns when to ask the node again. The questions come faster as SIGTERM approaches, so that
    /// a late renewal still saves the job.
    pub(super) fn next_question_at(&self, now: Uptime) -> Uptime {
        let pause = self.terminate_at().since(now) / 2;
        now + pause.max(self.term / 100).max(MIN_PAUSE)
    }

    fn terminate_at(&self) -> Uptime {
        self.expires_at - self.term / 3
    }

    fn kill_at(&self) -> Uptime {
        self.expires_at - self.term / 8
    }
}

/// The shortest pause between two questions, so that a lease without any time left causes no busy
/// loop.
const MIN_PAUSE: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Uptime {
        Uptime::from(Duration::from_secs(seconds))
    }

    #[test]
    fn a_lease_that_is_not_renewed_leads_to_sigterm_and_then_to_sigkill() {
        let mut expiry = Expiry::default();
        expiry.extend(at(100), at(124));

        assert_eq!(expiry.phase(at(115)), Phase::Safe);
        assert_eq!(expiry.next_phase_at(Phase::Safe), at(116));
        assert_eq!(expiry.phase(at(116)), Phase::Terminate);
        assert_eq!(expiry.next_phase_at(Phase::Terminate), at(121));
        assert_eq!(expiry.phase(at(121)), Phase::Kill);

        expiry.extend(at(110), at(134));
        assert_eq!(expiry.phase(at(121)), Phase::Safe);
    }

    #[test]
    fn a_report_that_is_read_late_neither_starts_a_job_nor_delays_its_end() {
        let mut expiry = Expiry::default();
        assert_eq!(expiry.phase(at(0)), Phase::Kill);

        expiry.extend(at(200), at(124));
        assert_eq!(expiry.phase(at(200)), Phase::Kill);

        expiry.extend(at(200), at(224));
        assert_eq!(expiry.phase(at(200)), Phase::Safe);
        assert_eq!(expiry.phase(at(221)), Phase::Kill);
    }

    #[test]
    fn the_node_is_asked_again_well_before_sigterm() {
        let mut expiry = Expiry::default();
        expiry.extend(at(100), at(124));

        assert_eq!(expiry.next_question_at(at(100)), at(108));
        assert_eq!(expiry.next_question_at(at(114)), at(115));
        assert!(expiry.next_question_at(at(120)) > at(120));
    }
}
