//! Orders the replicas of a service by how soon they will probably answer, from what one caller has
//! seen.
//!
//! The cost of a replica is its latency, times one more than the requests that it has in flight.
//! The latency jumps to each peak and falls slowly (peak EWMA). A new replica is taken to need what
//! the others need, plus its round trip. The latency of one that is not asked fades to the same
//! value, so that each gets another try.
//!
//! One quick reply, such as a cache hit, must not attract a whole batch. So a busy replica counts
//! as quicker than the median replica only as far as the mean of several replies shows.
//!
//! A quick failure must not attract requests. So a replica that refuses or times out comes after
//! the others during an exponential backoff, and then gets one request at a time until it has
//! answered. An error of a handler may be the fault of the request, so it only doubles the cost.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::{names::NodeId, rng::Rng};

/// At this many replicas, the half that was not asked for the longest time is forgotten.
const MAX_REPLICAS: usize = 4_096;

/// A replica that was not asked for this long is forgotten. All that was known about it has faded
/// by then.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// Differences below this latency are noise. The requests in flight decide then.
const MIN_LATENCY: Duration = Duration::from_millis(1);

/// No handler is taken to be quicker. This is far below [`MIN_LATENCY`], so that a round trip on a
/// LAN stays noise too.
const MIN_WORK: Duration = Duration::from_micros(10);

/// Chance raises each cost by up to this part. So replicas that are about equal share the requests
/// of a quiet caller, and callers do not all choose the same one.
const JITTER: f64 = 0.125;

/// Errors double the cost at most this often. That outweighs any number of requests in flight at
/// the other replicas, and fades within as many half-lives after a repair.
const MAX_DOUBLINGS: f64 = 16.0;

/// What is known about a replica that is not asked loses half its weight in this time.
const HALF_LIFE: Duration = Duration::from_secs(1);

/// The mean latency covers about this many replies. One cache hit among them raises a replica's
/// share of a batch by a seventh.
const MEAN_OF: u32 = 8;

/// A replica is busy with this many requests in flight. Fewer are a cheap way to find out whether
/// it has become quicker.
const BUSY: u32 = 2;

/// A replica without a connection counts as if it had this many more requests in flight. So it is
/// dialled only when the connected ones are busy or slow.
const DIAL_COST: u32 = 2;

/// The first backoff is short, because one refusal says little. The longest delays the return of a
/// repaired replica.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// How a request to a replica has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallEnd {
    /// The handler has returned a reply.
    Reply,
    /// The handler has returned an error. That may be the fault of the request.
    HandlerError,
    /// The replica has refused the request, could not be reached, or did not answer in time.
    Failure,
    /// The caller has stopped waiting early.
    Abandoned,
}

/// What a replica is good for. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Nothing speaks against it.
    Good,
    /// It lives, but a request to it has just failed.
    Failing,
    /// It may be gone.
    Suspect,
    /// It cannot answer.
    Gone,
}

/// A replica, and what the node knows about it without any request.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    /// Its name.
    pub node: &'a NodeId,
    /// What the membership and the connection say about it.
    pub health: Health,
    /// `None` if it has no connection.
    pub round_trip: Option<Duration>,
}

/// What one application has seen of the nodes that it asks.
#[derive(Debug)]
pub struct Replicas {
    replicas: BTreeMap<NodeId, Replica>,
    /// What the candidates of the last order need for a request, without the round trip.
    typical: Duration,
    forget_at: Option<Instant>,
    rng: Rng,
}

#[derive(Debug, Clone, Copy)]
struct Replica {
    in_flight: u32,
    latency: Duration,
    /// How far `latency` can be believed, from 0 to 1.
    weight: f64,
    /// The moving mean of the latency, and the number of replies in it, up to [`MEAN_OF`].
    mean: Duration,
    replies: u32,
    /// How often errors have doubled the cost.
    doublings: f64,
    /// When a request last ended, or when the replica became busy.
    changed_at: Instant,
    backoff: Option<Backoff>,
    /// When the last request has ended, if it got no answer from a handler.
    unanswered_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Backoff {
    since: Instant,
    length: Duration,
}

impl Replicas {
    /// The seed breaks ties, so that callers do not all begin with the same replica.
    pub fn new(seed: u64) -> Self {
        Self {
            replicas: BTreeMap::new(),
            typical: MIN_LATENCY,
            forget_at: None,
            rng: Rng::new(seed),
        }
    }

    /// Returns the candidates, the best first.
    pub fn order(&mut self, now: Instant, candidates: &[Candidate<'_>]) -> Vec<NodeId> {
        let mut replicas = Vec::with_capacity(candidates.len());
        for candidate in candidates {
            replicas.push(match self.replicas.get(candidate.node) {
                Some(replica) => replica.faded(now),
                None => Replica::new(now),
            });
        }
        if let Some(typical) = typical_latency(candidates, &replicas) {
            self.typical = typical;
        }

        let median = median_latency(&replicas);
        let mut ranked = Vec::with_capacity(candidates.len());
        for (candidate, replica) in candidates.iter().zip(&replicas) {
            let chance = self.rng.u64() as f64 / u64::MAX as f64;
            let cost = replica.cost(now, self.typical, median, candidate.round_trip);
            ranked.push(Ranked {
                health: replica.health(now).max(candidate.health),
                cost: cost * (1.0 + JITTER * chance),
                node: candidate.node,
            });
        }
        ranked.sort_unstable_by(|a, b| a.health.cmp(&b.health).then(a.cost.total_cmp(&b.cost)));
        ranked.iter().map(|it| it.node.clone()).collect()
    }

    /// Returns when the last request to a replica has ended, if it got no answer from a handler.
    pub fn unanswered_at(&self, node: &NodeId) -> Option<Instant> {
        self.replicas.get(node)?.unanswered_at
    }

    /// Notes that a request begins.
    pub fn begin(&mut self, now: Instant, node: &NodeId) {
        if self.forget_at.is_none_or(|at| now >= at) {
            self.forget_at = Some(now + FORGET_AFTER);
            self.forget(now, FORGET_AFTER);
        }
        if self.replicas.len() >= MAX_REPLICAS && !self.replicas.contains_key(node) {
            let mut ages: Vec<Duration> = self.replicas.values().map(|it| it.age(now)).collect();
            let (_, median, _) = ages.select_nth_unstable(MAX_REPLICAS / 2);
            self.forget(now, *median);
        }

        let replica = self
            .replicas
            .entry(node.clone())
            .or_insert_with(|| Replica::new(now));
        *replica = replica.faded(now);
        replica.in_flight += 1;
    }

    /// Notes the end of a request that [began](Self::begin) at `started_at`.
    pub fn end(&mut self, now: Instant, node: &NodeId, started_at: Instant, end: CallEnd) {
        let replica = self.replicas.get_mut(node).expect("a request has begun");
        replica.in_flight -= 1;
        replica.changed_at = now;

        let took = now.saturating_duration_since(started_at);
        if end == CallEnd::Reply {
            replica.measure(took);
        } else if took.as_secs_f64() > replica.expected_latency(self.typical) {
            // A reply would have taken at least as long. A quick failure says nothing about that.
            replica.latency = took;
            replica.weight = 1.0;
        }

        match end {
            CallEnd::Reply => {
                replica.doublings /= 2.0;
                replica.note_answered();
            }
            CallEnd::HandlerError => {
                replica.doublings = MAX_DOUBLINGS.min(replica.doublings + 1.0);
                replica.note_answered();
            }
            CallEnd::Failure => {
                replica.back_off(now, started_at);
                replica.unanswered_at = Some(now);
            }
            CallEnd::Abandoned => replica.unanswered_at = Some(now),
        }
    }

    /// Forgets the replicas that have been idle for `age`.
    fn forget(&mut self, now: Instant, age: Duration) {
        self.replicas
            .retain(|_, replica| replica.in_flight > 0 || replica.age(now) < age);
    }
}

struct Ranked<'a> {
    health: Health,
    cost: f64,
    node: &'a NodeId,
}

/// Returns what the measured replicas need without their round trips. The mean is harmonic, so that
/// one that hangs hardly counts.
fn typical_latency(candidates: &[Candidate<'_>], replicas: &[Replica]) -> Option<Duration> {
    let mut weights = 0.0;
    let mut speeds = 0.0;
    for (candidate, replica) in candidates.iter().zip(replicas) {
        let round_trip = candidate.round_trip.unwrap_or_default();
        let latency = replica.latency.saturating_sub(round_trip).max(MIN_WORK);
        weights += replica.weight;
        speeds += replica.weight / latency.as_secs_f64();
    }
    // Without any weight, the quotient is not a number.
    Duration::try_from_secs_f64(weights / speeds).ok()
}

/// Returns the median of the mean latencies, the higher one of two, or zero if no replica has
/// replied.
fn median_latency(replicas: &[Replica]) -> Duration {
    let mut means: Vec<Duration> = replicas
        .iter()
        .filter(|replica| replica.replies > 0)
        .map(|replica| replica.mean)
        .collect();
    means.sort_unstable();
    means.get(means.len() / 2).copied().unwrap_or_default()
}

impl Replica {
    fn new(now: Instant) -> Self {
        Self {
            in_flight: 0,
            latency: Duration::ZERO,
            weight: 0.0,
            mean: Duration::ZERO,
            replies: 0,
            doublings: 0.0,
            changed_at: now,
            backoff: None,
            unanswered_at: None,
        }
    }

    fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.changed_at)
    }

    /// Returns what is left of the knowledge about this replica. Only that about an idle one fades.
    fn faded(&self, now: Instant) -> Self {
        if self.in_flight > 0 {
            return *self;
        }

        let halvings = self.age(now).div_duration_f64(HALF_LIFE);
        Self {
            weight: self.weight * (-halvings).exp2(),
            doublings: (self.doublings - halvings).max(0.0),
            changed_at: now,
            ..*self
        }
    }

    fn measure(&mut self, took: Duration) {
        let is_stale = self.weight < 0.5;
        self.latency = if is_stale {
            took
        } else {
            took.max((self.latency + took) / 2)
        };
        self.weight = 1.0;

        self.replies = MEAN_OF.min(self.replies + 1);
        self.mean = (self.mean * (self.replies - 1) + took) / self.replies;
    }

    fn note_answered(&mut self) {
        self.backoff = None;
        self.unanswered_at = None;
    }

    fn back_off(&mut self, now: Instant, started_at: Instant) {
        let length = match self.backoff {
            None => MIN_BACKOFF,
            // Requests that fail together count once.
            Some(backoff) if started_at < backoff.since + backoff.length => backoff.length,
            Some(backoff) => MAX_BACKOFF.min(backoff.length * 2),
        };
        self.backoff = Some(Backoff { since: now, length });
    }

    fn health(&self, now: Instant) -> Health {
        match self.backoff {
            Some(it) if now < it.since + it.length || self.in_flight > 0 => Health::Failing,
            Some(_) | None => Health::Good,
        }
    }

    /// Returns the latency in seconds. `assumed` stands in as far as the measurement has no weight.
    fn expected_latency(&self, assumed: Duration) -> f64 {
        self.weight * self.latency.as_secs_f64() + (1.0 - self.weight) * assumed.as_secs_f64()
    }

    /// Returns the lowest latency for which there is enough evidence. `median` stands in for the
    /// replies that are lacking.
    fn proven_latency(&self, median: Duration) -> Duration {
        let sum = self.mean * self.replies + median * (MEAN_OF - self.replies);
        median.min(sum / MEAN_OF)
    }

    fn cost(
        &self,
        now: Instant,
        typical: Duration,
        median: Duration,
        round_trip: Option<Duration>,
    ) -> f64 {
        let mut expected = self.expected_latency(typical + round_trip.unwrap_or_default());
        if self.in_flight >= BUSY {
            expected = expected.max(self.proven_latency(median).as_secs_f64());
        }
        // A replica that has frozen becomes expensive long before its first request times out.
        let latency = expected.max(self.age(now).max(MIN_LATENCY).as_secs_f64());

        let mut requests = self.in_flight + 1;
        if round_trip.is_none() {
            requests += DIAL_COST;
        }
        latency * f64::from(requests) * self.doublings.exp2()
    }
}
