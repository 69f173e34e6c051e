//! Learns from the node how long the lease is still valid.
//!
//! The guard asks, and the node answers with the remaining time. The guard counts that time from
//! the moment before it asked. So a delay can only make the lease seem shorter, and the two
//! processes need no common clock. They have none if they run in different time namespaces.

use std::{
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    time::Duration,
};

use super::expiry::{Expiry, Phase};
use crate::{
    admin::{
        lines::Lines,
        protocol::{LockReply, LockRequest, RELEASE_TIMEOUT},
    },
    print::{
        Deadline, Exit, Failure, clean,
        clock::{Uptime, uptime},
    },
};

/// How long the node may take for its first report, before the command starts. It only has to be
/// scheduled.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait for an answer before the guard acts on what it knew before.
const MAX_ANSWER_WAIT: Duration = Duration::from_millis(100);

/// No lease lasts longer than this; see `Builder::lease_time`.
const MAX_LEASE_TIME: Duration = Duration::from_secs(600);

/// The guard's end of the connection to the node.
pub(super) struct Renewals {
    lines: Lines,
    expiry: Expiry,
    next_question_at: Uptime,
    /// False if the node has not answered the last question in time.
    is_responsive: bool,
    /// The node's own words, if it has lost the lease.
    loss: Option<String>,
    is_node_stopping: bool,
}

impl Renewals {
    /// Waits for a fresh report that the lease is valid. The grant itself can be old, because
    /// somebody may have suspended `nodosum lock` since.
    pub(super) fn start(connection: UnixStream) -> Result<Self, Failure> {
        let mut renewals = Self {
            lines: Lines::new(connection),
            expiry: Expiry::default(),
            next_question_at: Uptime::default(),
            is_responsive: false,
            loss: None,
            is_node_stopping: false,
        };

        let deadline = Deadline::after(FIRST_REPORT_TIMEOUT);
        while renewals.phase() != Phase::Safe {
            if renewals.lines.is_closed() || deadline.is_over() {
                return Err(renewals.not_started());
            }
            renewals.lines.wait(MAX_ANSWER_WAIT);
        }

        if renewals.is_node_stopping || renewals.expiry.term() > MAX_LEASE_TIME {
            return Err(renewals.not_started());
        }
        Ok(renewals)
    }

    /// Brings the expiry up to date, and returns what it means for the job.
    pub(super) fn phase(&mut self) -> Phase {
        self.read_reports();
        if self.can_ask() && uptime() >= self.next_question_at {
            self.ask();
        }
        self.expiry.phase(uptime())
    }

    /// Returns true once the node has asked for the job to exit. The lease is still valid then.
    pub(super) fn is_node_stopping(&self) -> bool {
        self.is_node_stopping
    }

    /// Returns when to call [`phase`](Self::phase) again, at the latest.
    pub(super) fn next_check_at(&self, phase: Phase) -> Uptime {
        let next_phase_at = self.expiry.next_phase_at(phase);
        if self.can_ask() {
            return next_phase_at.min(self.next_question_at);
        }
        next_phase_at
    }

    /// Returns the connection, as long as reports can arrive on it.
    pub(super) fn connection(&self) -> Option<BorrowedFd<'_>> {
        if self.lines.is_closed() {
            return None;
        }
        Some(self.lines.as_fd())
    }

    /// Makes the node release the lease, and waits until it has. So the next command of a script
    /// finds the lease free, also on another host. The job must have exited.
    pub(super) fn release(&mut self) {
        self.lines.finish();

        // The node gives up first, unless it hangs.
        let deadline = Deadline::after(2 * RELEASE_TIMEOUT);
        while !self.lines.is_closed() && !deadline.is_over() {
            self.lines.wait(deadline.remaining());
            self.lines.discard();
        }
    }

    /// Returns the failure of a job that had to end because the lease was not renewed.
    pub(super) fn failure(&self) -> Failure {
        let reason = match &self.loss {
            Some(loss) => loss,
            None if self.lines.is_closed() => "it has stopped",
            None if self.is_node_stopping => "it is stopping",
            None if self.can_ask() && !self.is_responsive => "it does not answer",
            None => "it was not renewed in time",
        };
        let message = format!("the node could not keep the lease: {reason}");
        Failure::new(Exit::LEASE_UNAVAILABLE, message)
    }

    fn not_started(&self) -> Failure {
        self.failure().hint("the command was not started")
    }

    fn can_ask(&self) -> bool {
        !self.lines.is_closed()
    }

    fn ask(&mut self) {
        let asked_at = uptime();
        self.lines.send(&LockRequest::Remaining { asked_at });

        // If this process was frozen, its expiry is out of date although the lease may be fine. So
        // the answer gets a moment, unless the node has already missed one.
        if self.is_responsive {
            self.is_responsive = false;
            self.lines
                .wait(MAX_ANSWER_WAIT.min(self.expiry.term() / 20));
        }
        self.next_question_at = self.expiry.next_question_at(asked_at);
        self.read_reports();
    }

    fn read_reports(&mut self) {
        for report in self.lines.receive() {
            let now = uptime();
            match report {
                LockReply::Remaining {
                    asked_at,
                    remaining,
                } => {
                    self.expiry.extend(now, asked_at + remaining);
                    self.next_question_at = self.expiry.next_question_at(now);
                    self.is_responsive = true;
                }
                LockReply::Stopping => self.is_node_stopping = true,
                LockReply::Lost { reason } => self.loss = Some(clean(&reason)),
                LockReply::Waiting { .. } | LockReply::Offer | LockReply::Granted { .. } => {}
            }
        }
    }
}
