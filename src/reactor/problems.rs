//! Looks at the node's problems from time to time, and logs what [`Episodes`] decides.
//!
//! A look goes through all members, so it is rare. It comes sooner if contact or gossip changes,
//! while a problem has yet to prove that it lasts, and when the certificate expires.

use std::time::{Duration, Instant, SystemTime};

use crate::{
    observe::{
        episodes::{Episodes, Findings, Line, is_cut_off},
        problem::{Problem, ProblemKind as Kind},
        words::duration,
    },
    reactor::Reactor,
};

/// The time between two looks. It grows by this much for each [`MEMBERS_PER_INTERVAL`], up to
/// [`MAX_INTERVAL`].
const INTERVAL: Duration = Duration::from_secs(10);
const MEMBERS_PER_INTERVAL: usize = 100;
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// The node looks this many times as often at a problem that may yet pass.
const UNDECIDED_LOOKS: u32 = 10;

/// The time from a change to the look. Contact can change in every cycle of a mass start.
const CHANGE_DELAY: Duration = Duration::from_millis(50);

pub(super) struct ProblemLog {
    episodes: Episodes,
    signs: Signs,
    pub(super) due_at: Instant,
}

/// What is cheap enough to compare in each cycle.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Signs {
    is_cut_off: bool,
    is_gossip_blocked: bool,
    has_refused_a_guest: bool,
}

impl ProblemLog {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            episodes: Episodes::default(),
            signs: Signs::default(),
            due_at: now,
        }
    }

    pub(super) fn note_change(&mut self, now: Instant) {
        self.due_at = self.due_at.min(now + CHANGE_DELAY);
    }
}

impl Reactor {
    pub(super) fn log_problems(&mut self, now: Instant) {
        let signs = Signs {
            is_cut_off: is_cut_off(self.shared.snapshot.standing().contact),
            is_gossip_blocked: self.cluster.swim.is_gossip_blocked(),
            has_refused_a_guest: self.cluster.mesh.guest_refused_at().is_some(),
        };
        if signs != self.problem_log.signs {
            self.problem_log.signs = signs;
            self.problem_log.note_change(now);
        }
        if now < self.problem_log.due_at {
            return;
        }

        self.check_address();

        // A node that leaves no longer lists its problems, although they have not ended.
        let findings = self.shared.findings();
        if findings.status.leaving {
            self.problem_log.due_at = now + MAX_INTERVAL;
            return;
        }

        for line in self.problem_log.episodes.review(now, &findings) {
            match line {
                Line::Warning { problem, count } => self.log_warning(problem, count, &findings),
                Line::End { kind, lasted } => self.log_end(kind, lasted),
            }
        }
        self.problem_log.due_at = now + self.time_until_next_look(&findings);
    }

    fn time_until_next_look(&self, findings: &Findings) -> Duration {
        let intervals = 1 + self.cluster.swim.members().count() / MEMBERS_PER_INTERVAL;
        let interval = (INTERVAL * intervals as u32).min(MAX_INTERVAL);
        if self.problem_log.episodes.is_any_undecided() {
            return interval / UNDECIDED_LOOKS;
        }

        match remaining_validity(findings) {
            Some(remaining) => interval.min(remaining + CHANGE_DELAY),
            None => interval,
        }
    }

    /// Some kinds have words of their own, for which operators' filters search.
    fn log_warning(&self, found: &Problem, count: usize, findings: &Findings) {
        let problem = found.kind.as_str();
        let mend = found.remedy.as_str();
        match found.kind {
            Kind::NoContact | Kind::Displaced => {
                log::warn!(target: "nodosum::node", reason:% = found, problem; "out of contact with the cluster");
            }
            Kind::GossipBlocked => {
                let gossip_addr = self.cluster.swim.me().record.gossip_addr;
                log::warn!(target: "nodosum::swim", gossip_addr:%, problem;
                    "members answer over their connections, but no gossip gets through: open the UDP port of \
                     gossip between all nodes, in both directions");
            }
            Kind::CertificateExpiring => {
                let remaining = duration(remaining_validity(findings).unwrap_or_default());
                log::warn!(target: "nodosum::node", remaining:%, problem; "the certificate expires soon");
            }
            Kind::CertificateExpired => {
                log::error!(target: "nodosum::node", node:% = self.shared.node, problem;
                    "the certificate has expired: no new connection is possible until it is renewed");
            }
            Kind::CaExpiring => {
                let on = ca_expiry_date(findings);
                log::warn!(target: "nodosum::node", mend, problem; "a CA above the certificate expires on {on}");
            }
            Kind::CaExpired => {
                let on = ca_expiry_date(findings);
                log::warn!(target: "nodosum::node", mend, problem; "a CA above the certificate expired on {on}");
            }
            _ => {
                // The message can quote a peer, which must not add lines to the log.
                let message = found.message.replace(char::is_control, " ");
                log::warn!(target: "nodosum::node", problem, count, mend; "{message}");
            }
        }
    }

    fn log_end(&self, kind: Kind, lasted: Duration) {
        let problem = kind.as_str();
        let after_seconds = lasted.as_secs();
        match kind {
            Kind::NoContact => {
                log::info!(target: "nodosum::node", after_seconds, problem; "in contact with the cluster again");
            }
            Kind::GossipBlocked => {
                let gossip_addr = self.cluster.swim.me().record.gossip_addr;
                log::info!(target: "nodosum::swim", gossip_addr:%, problem; "gossip gets through again");
            }
            _ => log::info!(target: "nodosum::node", problem, after_seconds; "a problem has ended"),
        }
    }
}

fn remaining_validity(findings: &Findings) -> Option<Duration> {
    let expires_at = findings.status.certificate_expires();
    expires_at.duration_since(findings.wall).ok()
}

fn ca_expiry_date(findings: &Findings) -> String {
    let expiry = findings.status.certificate.ca_expiry;
    date(expiry.expect("the problem follows from it").expires_at)
}

#[cfg(feature = "http")]
fn date(time: SystemTime) -> String {
    jiff::Timestamp::try_from(time)
        .unwrap_or(jiff::Timestamp::MAX)
        .to_string()
}

/// One line of the log is not worth a dependency on a calendar.
#[cfg(not(feature = "http"))]
fn date(time: SystemTime) -> String {
    let since_epoch = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    format!("Unix time {}", since_epoch.as_secs())
}
