//! Orders the replicas of a service by how soon they will probably answer, from what one caller has seen.
//!
//! The cost of a replica is its latency, times one more than the requests that it has in flight. The latency jumps to
//! each peak and falls slowly (peak EWMA). It also fades while the replica is not asked, so that each gets another try.
//!
//! A quick failure must not attract requests. So a replica that refuses or times out comes after the others during an
//! exponential backoff, and then gets one request at a time until it has answered.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::{names::NodeId, pure::Rng};

/// At this many replicas, those without a request in flight are forgotten.
const MAX_REPLICAS: usize = 4_096;

/// Differences below this latency are noise. The requests in flight decide then.
const MIN_LATENCY: Duration = Duration::from_millis(1);

/// Errors of a handler raise the latency at most to this, so that it fades within seconds after a repair.
const MAX_PENALTY: Duration = Duration::from_secs(10);

/// The latency of a replica that is not asked halves in this time.
const HALF_LIFE: Duration = Duration::from_secs(1);

/// The first backoff is short, because one refusal says little. The longest delays the return of a repaired replica.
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

/// What one application has seen of the nodes that it asks.
#[derive(Debug)]
pub struct Replicas {
    replicas: BTreeMap<NodeId, Replica>,
    rng: Rng,
}

#[derive(Debug)]
struct Replica {
    in_flight: u32,
    latency: Duration,
    /// True if the replica had not been asked for a while. The next reply then replaces its latency.
    is_stale: bool,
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
            rng: Rng::new(seed),
        }
    }

    /// Returns the candidates, the best first. Each comes with what the node knows about it otherwise.
    pub fn order(&mut self, now: Instant, mut candidates: Vec<(NodeId, Health)>) -> Vec<NodeId> {
        self.rng.shuffle(&mut candidates);
        candidates.sort_by_cached_key(|(node, health)| match self.replicas.get(node) {
            Some(replica) => (replica.health(now).max(*health), replica.cost(now)),
            None => (*health, MIN_LATENCY),
        });
        candidates.into_iter().map(|(node, _)| node).collect()
    }

    /// Returns when the last request to a replica has ended, if it got no answer from a handler.
    pub fn unanswered_at(&self, node: &NodeId) -> Option<Instant> {
        self.replicas.get(node)?.unanswered_at
    }

    /// Notes that a request begins.
    pub fn begin(&mut self, now: Instant, node: &NodeId) {
        if self.replicas.len() >= MAX_REPLICAS && !self.replicas.contains_key(node) {
            self.replicas.retain(|_, replica| replica.in_flight > 0);
        }

        let replica = self.replicas.entry(node.clone()).or_insert(Replica {
            in_flight: 0,
            latency: MIN_LATENCY,
            is_stale: false,
            changed_at: now,
            backoff: None,
            unanswered_at: None,
        });
        if replica.in_flight == 0 {
            replica.is_stale = now >= replica.changed_at + HALF_LIFE;
            replica.changed_at = now;
        }
        replica.in_flight += 1;
    }

    /// Notes the end of a request that [began](Self::begin) at `started_at`.
    pub fn end(&mut self, now: Instant, node: &NodeId, started_at: Instant, end: CallEnd) {
        let replica = self.replicas.get_mut(node).expect("a request has begun");
        replica.in_flight -= 1;
        replica.changed_at = now;

        let took = now.saturating_duration_since(started_at);
        let is_stale = std::mem::take(&mut replica.is_stale);
        replica.latency = took.max(match end {
            CallEnd::Reply if is_stale => took,
            CallEnd::Reply => (replica.latency + took) / 2,
            CallEnd::HandlerError => (replica.latency * 2).clamp(MIN_LATENCY, MAX_PENALTY),
            CallEnd::Failure | CallEnd::Abandoned => replica.latency,
        });

        match end {
            CallEnd::Reply | CallEnd::HandlerError => {
                replica.backoff = None;
                replica.unanswered_at = None;
            }
            CallEnd::Failure => {
                replica.back_off(now, started_at);
                replica.unanswered_at = Some(now);
            }
            CallEnd::Abandoned => replica.unanswered_at = Some(now),
        }
    }
}

impl Replica {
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

    fn cost(&self, now: Instant) -> Duration {
        let unchanged = now.saturating_duration_since(self.changed_at);
        let latency = if self.in_flight > 0 {
            // A replica that has frozen becomes expensive long before its first request times out.
            self.latency.max(unchanged)
        } else {
            let halvings = unchanged.div_duration_f64(HALF_LIFE);
            self.latency.mul_f64((-halvings).exp2())
        };
        latency.max(MIN_LATENCY).saturating_mul(self.in_flight + 1)
    }
}
