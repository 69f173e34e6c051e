//! Keeps the history of each suspicion, called a *case*. A case explains to operators why a member
//! is or was suspect or dead. No decision of this node depends on a case.
//!
//! A case contains:
//!
//! - The accusations against the suspect, and which of them shortened the suspicion.
//! - This node's own probes of the suspect.
//! - The number of death reports that this node ignored, because the suspect had just answered
//!   over its connection.
//! - Once the suspicion has ended: the outcome, this node's health score, and the signs of life or
//!   death that the connection showed.
//!
//! For each member, this node keeps the latest case and the last earlier one that ended in death.
//!
//! The number of cases and the size of each case are limited. If there are too many cases, this
//! node removes the oldest.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::{
    names::NodeId,
    observe::rows::{FailureSign, MemberStatus},
};

/// The maximum number of accusations that a [`Suspicion`] stores. `more_accusations` counts the
/// others.
///
/// Sixteen are plenty. After the first accuser, only a few others can shorten the suspicion: four
/// with the profile `wan`, and fewer with the profiles `lan` and `local`.
pub const MAX_CASE_ACCUSATIONS: usize = 16;

/// The maximum number of this node's own probes that a [`Suspicion`] stores: the first probe and
/// the latest ones. `more_probes` counts the others.
///
/// Eight are usually enough, because this node probes a suspect about six times during the longest
/// suspicion.
pub const MAX_CASE_PROBES: usize = 8;

/// The maximum number of members for which this node stores a [`Suspicion`]. The data of one member
/// needs up to about three kilobytes of memory.
const MAX_CASES: usize = 128;

/// This node's belief about a member, and the reasons for this belief.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// The member.
    pub node: NodeId,
    /// The member's status in this node's table.
    pub status: MemberStatus,
    /// The time when `status` last changed.
    pub since: Instant,
    /// The incarnation, which is the version number of the member's record.
    pub incarnation: u64,
    /// What this node's connections to the member show: the member's last answer, and the last
    /// signs that it may be dead.
    pub evidence: Evidence,
    /// The current health score of this node, not of the member. 0 is healthy; higher is worse.
    pub health_score: u32,
    /// The time when this node will declare the suspect dead if the suspect stays silent.
    /// Accusations by other members make this time earlier.
    ///
    /// `Some` only if the member is a suspect and this node's own latest probe of it has failed.
    /// Failed probes by other members are not enough.
    pub dead_at: Option<Instant>,
    /// The details of the current suspicion, or of the last one if the member is not suspect now.
    pub case: Option<Suspicion>,
    /// The latest suspicion before `case` that ended in the member's death.
    pub last_death: Option<Suspicion>,
}

/// What this node's connections to a member show: the member's last answer, and the last signs that
/// it may be dead ([`FailureSign`]).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Evidence {
    /// The latest time at which the member's reactor thread was certainly running. This node learns
    /// the time from the member's answers to the regular pings on the connection.
    pub last_answer: Option<Instant>,
    /// The time of the last doubt of each kind. A doubt is a sign that the member may be dead.
    /// Kinds that have not occurred have no entry.
    pub doubts: Vec<(FailureSign, Instant)>,
}

/// One suspicion, from the first accusation to the outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suspicion {
    /// The incarnation (version number) of the suspect's record when the suspicion began.
    pub incarnation: u64,
    /// The time when the suspicion began.
    pub began: Instant,
    /// The number of alive and suspect members when the suspicion began, including this node.
    pub members: usize,
    /// The duration of the suspicion if enough other members also accuse the suspect.
    pub shortest: Duration,
    /// The duration of the suspicion if no other member accuses the suspect.
    pub longest: Duration,
    /// How many more members must accuse the suspect to shorten the suspicion to `shortest`.
    ///
    /// With 0, the suspicion is that short from the start. A very small cluster uses 0 because it
    /// has too few members. A large cluster uses 0 because few members are connected to the
    /// suspect.
    pub wanted: usize,
    /// The first accusations, at most 16. The accusation at index 0 began the suspicion.
    pub accusations: Vec<Accusation>,
    /// The number of accusations that were left out of `accusations`, because the list was full.
    pub more_accusations: u64,
    /// This node's own probes of the suspect that ended during the suspicion. If there were more
    /// than 8 probes, this list contains only the first probe and the latest ones.
    pub probes: Vec<ProbeReport>,
    /// The number of probes that were left out of `probes`, because the list was full.
    pub more_probes: u64,
    /// The number of ignored reports that the suspect is dead. This node ignores a report if the
    /// suspect has just answered over its connection.
    pub vetoes: u64,
    /// The outcome of the suspicion. `None` until the suspicion ends.
    pub verdict: Option<Outcome>,
}

/// One accusation against the suspect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accusation {
    /// The member that made the accusation. It can be this node itself.
    pub by: NodeId,
    /// The time when this node received the accusation.
    pub at: Instant,
    /// True if this node received the accusation directly from the accuser, and not through another
    /// member.
    pub first_hand: bool,
    /// True if the accuser declared the suspect dead. False if the accuser only reported that the
    /// suspect did not answer.
    pub dead: bool,
    /// True if the accusation counted as a confirmation, which shortens the suspicion.
    pub counted: bool,
}

/// One of this node's own probes of the suspect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeReport {
    /// The time when the probe began.
    pub started: Instant,
    /// The time when this node received an answer to the probe, or when the probe failed.
    pub ended: Instant,
    /// The number of members that this node asked to ping the suspect. These members are called
    /// helpers.
    pub helpers: usize,
    /// The number of helpers that sent a negative answer (a *nack*). A nack means that the suspect
    /// did not answer the helper in time, or that the helper could not ping the suspect.
    pub nacks: usize,
    /// True if the probe lasted long enough to request a ping over the connection to the suspect.
    /// It is true even if there was no such connection, so that no ping was sent.
    pub over_connection: bool,
    /// True if the suspect answered the probe: by datagram, through another member or over the
    /// connection.
    pub answered: bool,
}

/// The outcome of a suspicion, and what this node knew when the suspicion ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The time when the suspicion ended.
    pub at: Instant,
    /// The outcome.
    pub ending: OutcomeKind,
    /// This node's own health score when the suspicion ended. 0 is healthy, and a higher score is
    /// worse.
    pub health_score: u32,
    /// The suspect's last answer over a connection, and the last signs that it may be dead, as
    /// known when the suspicion ended.
    pub evidence: Evidence,
}

/// The way in which a suspicion ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutcomeKind {
    /// The suspect refuted the suspicion.
    Refuted,
    /// The suspect left the cluster.
    Left,
    /// The suspicion time was over, so this node declared the suspect dead.
    Dead {
        /// True if the suspicion was shorter than the minimum time, because the suspect's host
        /// reported a closed port.
        fast: bool,
    },
    /// Never occurs: this node believes no report of a death without its own probe.
    TakenOver {
        /// The member that reported the death.
        from: NodeId,
    },
}

impl Suspicion {
    pub(super) fn accuse(&mut self, accused: Accusation) {
        if self.accusations.len() < MAX_CASE_ACCUSATIONS {
            self.accusations.push(accused);
        } else {
            self.more_accusations += 1;
        }
    }

    pub(super) fn probe(&mut self, report: ProbeReport) {
        if self.probes.len() == MAX_CASE_PROBES {
            self.probes.remove(1);
            self.more_probes += 1;
        }
        self.probes.push(report);
    }
}

/// The cases that this node keeps for one member.
#[derive(Debug)]
pub(super) struct History {
    pub(super) latest: Suspicion,
    /// The most recent earlier case that ended in death.
    pub(super) last_death: Option<Suspicion>,
}

impl History {
    fn into_last_death(self) -> Option<Suspicion> {
        match &self.latest.verdict {
            Some(Outcome {
                ending: OutcomeKind::Dead { .. },
                ..
            }) => Some(self.latest),
            Some(_) | None => self.last_death,
        }
    }
}

/// Stores up to two *cases* for each member. A case is the history of one suspicion.
#[derive(Debug, Default)]
pub(super) struct Cases(BTreeMap<NodeId, History>);

impl Cases {
    /// Stores the case of a new suspicion. Of the member's earlier cases, keeps only the latest one
    /// that ended in death.
    pub(super) fn open(&mut self, node: NodeId, case: Suspicion) {
        let last_death = self.0.remove(&node).and_then(History::into_last_death);
        if self.0.len() >= MAX_CASES
            && let Some((oldest, _)) = self
                .0
                .iter()
                .min_by_key(|(_, history)| history.latest.began)
        {
            let oldest = oldest.clone();
            self.0.remove(&oldest);
        }

        self.0.insert(
            node,
            History {
                latest: case,
                last_death,
            },
        );
    }

    /// Returns the case of the member's current suspicion. Returns `None` if there is no such case.
    pub(super) fn running(&mut self, node: &NodeId) -> Option<&mut Suspicion> {
        let case = &mut self.0.get_mut(node)?.latest;
        case.verdict.is_none().then_some(case)
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        self.0.remove(node);
    }

    pub(super) fn of(&self, node: &NodeId) -> Option<&History> {
        self.0.get(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn case(now: Instant) -> Suspicion {
        Suspicion {
            incarnation: 1,
            began: now,
            members: 5,
            shortest: Duration::from_secs(4),
            longest: Duration::from_secs(24),
            wanted: 2,
            accusations: Vec::new(),
            more_accusations: 0,
            probes: Vec::new(),
            more_probes: 0,
            vetoes: 0,
            verdict: None,
        }
    }

    fn verdict(at: Instant, ending: OutcomeKind) -> Outcome {
        Outcome {
            at,
            ending,
            health_score: 0,
            evidence: Evidence::default(),
        }
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn the_last_death_stays_beside_the_cases_after_it() {
        let now = Instant::now();
        let mut cases = Cases::default();
        cases.open(id("a"), case(now));
        let dead = verdict(now, OutcomeKind::Dead { fast: false });
        cases.running(&id("a")).unwrap().verdict = Some(dead.clone());
        assert!(cases.running(&id("a")).is_none());
        for _ in 0..2 {
            cases.open(id("a"), case(now));
            let history = cases.of(&id("a")).unwrap();
            assert_eq!(history.latest.verdict, None);
            assert_eq!(
                history.last_death.clone().unwrap().verdict,
                Some(dead.clone())
            );
            cases.running(&id("a")).unwrap().verdict = Some(verdict(now, OutcomeKind::Refuted));
        }
        cases.forget(&id("a"));
        assert!(cases.of(&id("a")).is_none());
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn cases_and_what_stands_in_them_are_bounded() {
        let now = Instant::now();
        let mut cases = Cases::default();
        let mut began = now;
        for i in 0..MAX_CASES + 10 {
            cases.open(id(&format!("n{i}")), case(began));
            began += Duration::from_millis(1);
        }
        assert_eq!(cases.0.len(), MAX_CASES);
        assert!(cases.of(&id("n9")).is_none(), "the oldest went");
        let case = cases.running(&id("n10")).unwrap();
        for i in 0..100 {
            case.accuse(Accusation {
                by: id("x"),
                at: now,
                first_hand: true,
                dead: false,
                counted: false,
            });
            case.probe(ProbeReport {
                started: now,
                ended: now,
                helpers: i,
                nacks: 0,
                over_connection: true,
                answered: false,
            });
        }
        assert_eq!(case.accusations.len(), MAX_CASE_ACCUSATIONS);
        assert_eq!(case.more_accusations, 84);
        assert_eq!(case.more_probes, 92);
        let helpers: Vec<usize> = case.probes.iter().map(|probe| probe.helpers).collect();
        assert_eq!(helpers, [0, 93, 94, 95, 96, 97, 98, 99]);
    }
}
