//! Calculates how long a suspicion lasts. The method is LHA-Suspicion from the Lifeguard paper.
//!
//! A suspicion begins when a member says that another member does not answer. This *accusation* can
//! be wrong, because the accuser itself can have network problems. So a suspicion starts with a
//! long duration. Each further accuser *confirms* the suspicion and makes it shorter. The first
//! confirmations shorten the suspicion most:
//!
//! `timeout(c) = max − (max − min) · ln(c + 1) / ln(k + 1)`, but never less than `min`.
//!
//! Here, `c` is the number of confirmations. With `k` confirmations, the suspicion has its minimum
//! duration. The first accuser does not count, and each other accuser counts only one time.
//!
//! Four rules are not in the Lifeguard paper:
//!
//! - Accusations by other members are not enough to declare a member dead. This node's own latest
//!   probe must also have failed.
//! - If another member declares the suspect dead, this node's suspicion lasts only for the time
//!   `min`. That other member has already waited for its own suspicion time.
//! - A closed port (ICMP "port unreachable") cuts a suspicion to the time `floor`, which is even
//!   shorter than `min`. This rule needs one failed probe by this node and `k` confirmations. If
//!   this node expects no confirmations, as in a very small cluster, the rule needs two failed
//!   probes.
//! - In a large cluster, this node expects no confirmations, because few members are connected to
//!   the suspect. A suspicion there lasts at most `min`. If another member has declared the suspect
//!   dead and a probe by this node has failed, it lasts only `floor`, even without a closed port.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use crate::names::NodeId;

/// How many probes must fail before a closed port cuts a suspicion to `Waits::floor`. Applies only
/// if this node expects no confirmations from other members.
const PROBES_ALONE: u32 = 2;

/// The possible durations of a suspicion.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waits {
    /// The duration if enough members have confirmed the suspicion.
    pub(super) min: Duration,
    /// The duration if no member has confirmed the suspicion.
    pub(super) max: Duration,
    /// The shortest duration, below even `min`. It applies only with strong evidence of a crash,
    /// such as a closed port. [`Suspicion::is_fast`] has the exact conditions.
    pub(super) floor: Duration,
    /// The number of confirmations that shorten the suspicion to `min`. It is 0 if this node cannot
    /// expect any: a very small cluster has too few members, and in a large cluster few members
    /// hear of the suspicion. The suspicion then never lasts longer than `min`.
    pub(super) wanted: usize,
    /// True in a large cluster, where this node is connected to few members. There, a suspicion is
    /// cut to `floor` if this node's probe has failed and another member has declared the suspect
    /// dead.
    pub(super) is_large: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Suspicion {
    /// The member that began the suspicion.
    pub(super) accuser: NodeId,
    /// True if the accusation came in a sync, where the accuser may only be repeating old news. If
    /// the suspect proves to be alive, this node then does not blame the accuser for a false alarm.
    pub(super) is_hearsay: bool,
    start: Instant,
    pub(super) waits: Waits,
    /// The members that have confirmed the suspicion, at most `waits.wanted`.
    confirmers: BTreeSet<NodeId>,
    /// True if another member has declared the suspect dead.
    pub(super) is_condemned: bool,
    /// True if the accused member's host has reported a closed port, and the member has not
    /// answered after that.
    pub(super) is_refused: bool,
    /// How many of this node's probes have failed since the accused member last answered.
    failed_probes: u32,
}

impl Suspicion {
    pub(super) fn new(accuser: NodeId, start: Instant, waits: Waits) -> Self {
        Self {
            accuser,
            is_hearsay: false,
            start,
            waits,
            confirmers: BTreeSet::new(),
            is_condemned: false,
            is_refused: false,
            failed_probes: 0,
        }
    }

    /// Returns the time when the suspicion is over. After that time, this node can declare the
    /// accused member dead.
    pub(super) fn deadline(&self) -> Instant {
        let timeout = if self.is_fast() {
            self.waits.floor
        } else if self.is_condemned {
            self.waits.min
        } else {
            timeout(self.confirmers.len(), self.waits)
        };
        self.start + timeout
    }

    /// Returns true if a crash is so likely that the suspicion lasts only for `waits.floor`, the
    /// shortest duration.
    pub(super) fn is_fast(&self) -> bool {
        let is_agreed = self.waits.is_large && self.is_condemned && self.failed_probes > 0;
        let wanted = self.waits.wanted;
        let probes = if wanted == 0 { PROBES_ALONE } else { 1 };
        let is_confirmed = self.failed_probes >= probes && self.confirmers.len() >= wanted;
        is_agreed || (self.is_refused && is_confirmed)
    }

    /// Returns whether one more failed probe by this node would cut the suspicion to its shortest
    /// possible duration, `waits.floor`.
    pub(super) fn wants_second_probe(&self) -> bool {
        self.is_refused && self.waits.wanted == 0 && self.failed_probes == 1
    }

    /// Returns whether this node's latest probe of the accused member failed.
    pub(super) fn own_probe_failed(&self) -> bool {
        self.failed_probes > 0
    }

    pub(super) fn note_failed_probe(&mut self) {
        self.failed_probes = self.failed_probes.saturating_add(1);
    }

    pub(super) fn note_answer(&mut self) {
        self.failed_probes = 0;
        self.is_refused = false;
    }

    /// After a failed probe, returns when this node probes the suspect again.
    ///
    /// The time between probes is `waits.min`, or the shorter `waits.floor` if the suspect's port
    /// is closed. The first such interval starts when the suspicion begins, and later ones at
    /// `now`.
    pub(super) fn next_check(&self, now: Instant) -> Instant {
        let Waits { min, floor, .. } = self.waits;
        let shortest = if self.is_refused { floor } else { min };
        let first = self.start + shortest;
        if now < first { first } else { now + shortest }
    }

    /// Counts an accusation by `by` as a confirmation. Returns false if `by` has already accused
    /// the member, or if enough members have already confirmed.
    pub(super) fn confirm(&mut self, by: &NodeId) -> bool {
        if *by == self.accuser || self.confirmers.len() >= self.waits.wanted {
            return false;
        }
        self.confirmers.insert(by.clone())
    }

    /// Stores that another member has declared the accused member dead. Returns true only for the
    /// first such declaration.
    pub(super) fn condemn(&mut self) -> bool {
        !std::mem::replace(&mut self.is_condemned, true)
    }

    /// Extends the suspicion by `late`, the time for which this process was paused. If the pause
    /// began before the suspicion, only the part during the suspicion counts.
    pub(super) fn give_back(&mut self, now: Instant, late: Duration) {
        self.start += late.min(now.saturating_duration_since(self.start));
    }
}

/// Returns the duration of a suspicion with this number of confirmations.
fn timeout(confirmations: usize, waits: Waits) -> Duration {
    if waits.wanted == 0 {
        return waits.min;
    }
    let fraction = (confirmations as f64 + 1.0).ln() / (waits.wanted as f64 + 1.0).ln();
    let min = waits.min.as_secs_f64();
    let max = waits.max.as_secs_f64();
    let seconds = max - fraction * (max - min);
    // Rounds down to whole milliseconds, like HashiCorp's memberlist. If `seconds` is negative, the
    // conversion returns 0, and the result is `min`.
    Duration::from_millis((seconds * 1_000.0) as u64).max(waits.min)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Config;

    const MIN: Duration = Duration::from_secs(4);

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn waits(wanted: usize) -> Waits {
        Waits {
            min: MIN,
            max: Duration::from_secs(24),
            floor: Duration::from_secs(1),
            wanted,
            is_large: false,
        }
    }

    #[test]
    fn confirmations_shorten_the_wait_as_in_memberlist() {
        let (min, max) = (Duration::from_secs(2), Duration::from_secs(30));
        // Each row contains the number of confirmations, the elapsed seconds and the remaining
        // milliseconds.
        let table = [
            (0, 0, 30_000),
            (1, 2, 14_000),
            (2, 3, 4_810),
            (3, 4, -2_000),
            (4, 5, -3_000),
            (5, 10, -8_000),
        ];
        for (confirmations, elapsed, remaining) in table {
            let waits = Waits {
                min,
                max,
                ..waits(3)
            };
            let whole = i64::try_from(timeout(confirmations, waits).as_millis()).unwrap();
            assert_eq!(
                whole - elapsed * 1_000,
                remaining,
                "{confirmations} confirmations"
            );
        }
    }

    #[test]
    fn the_profiles_wait_as_long_as_memberlist_with_each_confirmation() {
        // Each row contains the number of members, and the durations in seconds with 0, 1 and 2
        // confirmations.
        let table = [
            (10, [24.0, 11.4, 4.0]),
            (50, [40.8, 19.3, 6.8]),
            (100, [48.0, 22.8, 8.0]),
            (1_000, [72.0, 34.1, 12.0]),
            (10_000, [96.0, 45.5, 16.0]),
        ];
        let wait = |config: &Config, n, confirmations| {
            let waits = Waits {
                min: config.suspicion_min(n),
                max: config.suspicion_max(n),
                ..waits(config.confirmations(n))
            };
            timeout(confirmations, waits).as_secs_f64()
        };
        let lan = Config::lan();
        for (n, waits) in table {
            for (confirmations, seconds) in waits.into_iter().enumerate() {
                let found = wait(&lan, n, confirmations);
                assert!((found - seconds).abs() < 0.06, "{n}: {found}");
            }
        }
        let wan = Config::wan();
        assert_eq!((wait(&wan, 100, 0), wait(&wan, 100, 4)), (360.0, 60.0));
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn the_first_accuser_never_counts_and_everyone_else_once() {
        let now = Instant::now();
        let min = MIN;
        let mut suspicion = Suspicion::new(id("a"), now, waits(2));
        assert!(!suspicion.confirm(&id("a")));
        assert!(suspicion.confirm(&id("b")));
        assert!(!suspicion.confirm(&id("b")));
        assert!(suspicion.deadline() > now + min);
        assert!(suspicion.confirm(&id("c")));
        assert_eq!(suspicion.deadline(), now + min);
        assert!(!suspicion.confirm(&id("d")), "two are enough");
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn without_possible_confirmers_the_wait_is_the_shortest() {
        let now = Instant::now();
        let min = MIN;
        let suspicion = Suspicion::new(id("a"), now, waits(0));
        assert_eq!(suspicion.deadline(), now + min);
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn a_declared_death_leaves_the_shortest_wait() {
        let now = Instant::now();
        let min = MIN;
        let mut suspicion = Suspicion::new(id("a"), now, waits(2));
        assert!(suspicion.condemn());
        assert!(!suspicion.condemn());
        assert_eq!(suspicion.deadline(), now + min);
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn the_floor_takes_a_refusal_and_an_own_probe_and_everybodys_confirmation() {
        let now = Instant::now();
        let floor = now + Duration::from_secs(1);
        let mut suspicion = Suspicion::new(id("a"), now, waits(2));
        suspicion.confirm(&id("b"));
        suspicion.confirm(&id("c"));
        suspicion.note_failed_probe();
        assert_eq!(suspicion.deadline(), now + MIN, "nobody was refused");
        suspicion.is_refused = true;
        assert_eq!(suspicion.deadline(), floor);
        suspicion.note_answer();
        assert_eq!(suspicion.deadline(), now + MIN);
        suspicion.is_refused = true;
        assert_eq!(suspicion.deadline(), now + MIN, "no probe failed since");

        let mut suspicion = Suspicion::new(id("a"), now, waits(2));
        suspicion.is_refused = true;
        suspicion.note_failed_probe();
        suspicion.note_failed_probe();
        suspicion.condemn();
        suspicion.confirm(&id("b"));
        assert_eq!(
            suspicion.deadline(),
            now + MIN,
            "one confirmation is missing"
        );
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn where_nobody_can_confirm_the_floor_takes_two_probes() {
        let now = Instant::now();
        let mut suspicion = Suspicion::new(id("a"), now, waits(0));
        suspicion.is_refused = true;
        suspicion.note_failed_probe();
        assert_eq!(suspicion.deadline(), now + MIN);
        assert!(suspicion.wants_second_probe());
        suspicion.note_failed_probe();
        assert_eq!(suspicion.deadline(), now + Duration::from_secs(1));
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "a starting point in time; nothing is measured"
    )]
    fn time_lost_before_a_suspicion_began_does_not_lengthen_it() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let waits = Waits {
            min: 4 * second,
            max: 24 * second,
            floor: second,
            wanted: 2,
            is_large: false,
        };
        let mut suspicion = Suspicion::new(id("a"), start, waits);
        let deadline = suspicion.deadline();
        suspicion.give_back(start, 3_600 * second);
        assert_eq!(suspicion.deadline(), deadline);
        suspicion.give_back(start + 5 * second, 3_600 * second);
        assert_eq!(suspicion.deadline(), deadline + 5 * second);
        suspicion.give_back(start + 9 * second, second);
        assert_eq!(suspicion.deadline(), deadline + 6 * second);
    }
}
