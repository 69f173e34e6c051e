//! Callers that send each request to the first of three replicas in the real order, without failing
//! over.

use std::{ops::Range, time::Duration};

use nodosum::{
    NodeId,
    unversioned::{
        Rng,
        schedule::{CallEnd, Candidate, Health, Replicas},
    },
};

use crate::{
    nodes::id,
    sim::{Clock, Outcome},
    worlds::random::Draw as _,
};

const SECOND: Duration = Duration::from_secs(1);
const THREADS: usize = 4;
const SICK: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(25);
const HEALED: Range<Duration> = Duration::from_secs(45)..Duration::from_secs(50);

/// The share of a replica that has healed may differ by this much from the one that it has if it
/// was never sick.
const SHARE_TOLERANCE: f64 = 0.1;

#[derive(Debug, Clone, Copy)]
enum Sickness {
    Hangs,
    Refuses,
    ReturnsErrors,
    IsSlow,
}

#[derive(Clone)]
struct Replica {
    node: NodeId,
    work: Duration,
    /// `None` if it has no connection. It then takes no time to reach, which makes it tempting.
    round_trip: Option<Duration>,
    joins_at: Duration,
    /// What is wrong during [`SICK`].
    sickness: Option<Sickness>,
    /// When each thread is free.
    free_at: Vec<Duration>,
}

/// What the callers ask, and whom.
#[derive(Clone)]
struct Plan {
    replicas: [Replica; 3],
    /// When the requests are made.
    times: Vec<Duration>,
    callers: usize,
    timeout: Duration,
    /// So many of a hundred requests get an error from any replica.
    invalid_percent: u64,
    seed: u64,
}

struct Call {
    caller: usize,
    replica: NodeId,
    at: Duration,
    end: CallEnd,
}

/// At 70 % of the joint capacity, 99 % succeed although one replica is five times slower.
pub(super) fn slow_replica(rng: &mut Rng, outcome: &mut Outcome) {
    let mut plan = Plan::new(rng);
    plan.replicas[0].work *= 5;
    plan.offer_load(rng, 0.7);

    require_success(&plan.play(), 99, outcome);
}

/// A replica that fails gets few requests, however quickly it fails. Twenty seconds after it has
/// healed, it gets the same share as in a run in which it was never sick.
pub(super) fn sick_replica(rng: &mut Rng, outcome: &mut Outcome) {
    let mut plan = Plan::new(rng);
    plan.offer_load(rng, 0.5);
    let usual = share_of_first(&plan.clone().play(), &HEALED);

    let sickness = rng.pick(&[
        Sickness::Hangs,
        Sickness::Refuses,
        Sickness::ReturnsErrors,
        Sickness::IsSlow,
    ]);
    plan.replicas[0].sickness = Some(sickness);
    let calls = plan.play();
    require_success(&calls, 98, outcome);

    let share = share_of_first(&calls, &HEALED);
    if (share - usual).abs() > SHARE_TOLERANCE {
        outcome.violate(format!(
            "it gets {share:.2} of the requests after {sickness:?}, and {usual:.2} without that"
        ));
    }
}

/// A replica that returns errors at once gets few requests, also if the others are slow and have
/// many in flight.
pub(super) fn quick_errors(rng: &mut Rng, outcome: &mut Outcome) {
    let mut plan = Plan::new(rng);
    let work = rng.millis(500..3_000);
    for replica in &mut plan.replicas {
        replica.work = work;
        replica.free_at = vec![Duration::ZERO; 100];
    }
    plan.replicas[0].sickness = Some(Sickness::ReturnsErrors);
    plan.timeout = 10 * SECOND;
    plan.offer(rng, SECOND / 40, SICK.end);

    // Until then, replies to earlier requests speak for it.
    let last_reply_at = SICK.start + work;
    let share = share_of_first(&plan.play(), &(last_reply_at..SICK.end));
    if share > 0.1 {
        outcome.violate(format!(
            "it gets {share:.2} of the requests, which take {work:?} elsewhere"
        ));
    }
}

/// Errors that are the fault of their requests do not drive the others to a slow replica.
pub(super) fn invalid_requests(rng: &mut Rng, outcome: &mut Outcome) {
    let mut plan = Plan::new(rng);
    plan.replicas[0].work *= 5;
    plan.invalid_percent = rng.pick(&[5, 30]);
    plan.offer_load(rng, 0.5);

    let mut calls = plan.play();
    calls.retain(|call| call.end != CallEnd::HandlerError);
    require_success(&calls, 99, outcome);
}

/// A replica that joins gets its share at once, and not more: of a batch, and of the requests of a
/// quiet caller.
pub(super) fn new_replica(rng: &mut Rng, outcome: &mut Outcome) {
    let mut plan = Plan::new(rng);
    let work = plan.replicas[0].work;
    plan.timeout = 10 * SECOND;
    plan.offer(rng, 4 * work, 5 * SECOND);

    let joins_at = 5 * SECOND + rng.up_to(10 * SECOND);
    plan.replicas[0].joins_at = joins_at;
    let interval = rng.pick(&[Duration::ZERO, 2 * work]);
    plan.times.extend((0..300).map(|i| joins_at + interval * i));

    let share = share_of_first(&plan.play(), &(joins_at..Duration::MAX));
    if !(0.15..0.5).contains(&share) {
        outcome.violate(format!(
            "it gets {share:.2} of the requests, which come every {interval:?}"
        ));
    }
}

/// A quiet caller leaves alone a replica that is far away or has no connection. A busy one uses it.
pub(super) fn distant_replicas(rng: &mut Rng, outcome: &mut Outcome) {
    let mut plan = Plan::new(rng);
    let round_trip = rng.pick(&[None, Some(SECOND / 10)]);
    plan.replicas[0].round_trip = round_trip;

    let mut quiet = plan.clone();
    let interval = rng.millis(300..5_000);
    quiet.times = (0..100).map(|i| interval * i).collect();
    let share = share_of_first(&quiet.play(), &(Duration::ZERO..Duration::MAX));
    if share > 0.0 {
        outcome.violate(format!(
            "with a round trip of {round_trip:?}, it gets {share:.2} of the requests"
        ));
    }

    plan.offer_load(rng, 0.8);
    require_success(&plan.play(), 99, outcome);
}

/// Returns the share of the first replica among the requests that were made in this time.
fn share_of_first(calls: &[Call], time: &Range<Duration>) -> f64 {
    let mut all = 0;
    let mut own = 0;
    for call in calls.iter().filter(|call| time.contains(&call.at)) {
        all += 1;
        if call.replica.as_str() == "n1" {
            own += 1;
        }
    }
    f64::from(own) / f64::from(all)
}

fn require_success(calls: &[Call], percent: usize, outcome: &mut Outcome) {
    let replies = calls
        .iter()
        .filter(|call| call.end == CallEnd::Reply)
        .count();
    if replies * 100 < calls.len() * percent {
        outcome.violate(format!(
            "{replies} of {} requests have succeeded",
            calls.len()
        ));
    }
}

impl Plan {
    /// Returns three equal replicas, and no requests.
    fn new(rng: &mut Rng) -> Self {
        let work = rng.millis(20..60);
        let replicas = ["n1", "n2", "n3"].map(|name| Replica {
            node: id(name),
            work,
            round_trip: Some(Duration::ZERO),
            joins_at: Duration::ZERO,
            sickness: None,
            free_at: vec![Duration::ZERO; THREADS],
        });

        Self {
            replicas,
            times: Vec::new(),
            callers: rng.pick(&[1, 2]),
            timeout: SECOND,
            invalid_percent: 0,
            seed: rng.u64(),
        }
    }

    /// Offers this share of the joint capacity.
    fn offer_load(&mut self, rng: &mut Rng, load: f64) {
        let capacity: f64 = self
            .replicas
            .iter()
            .map(|it| it.free_at.len() as f64 / it.work.as_secs_f64())
            .sum();
        self.offer(rng, SECOND.div_f64(capacity * load), HEALED.end);
    }

    fn offer(&mut self, rng: &mut Rng, interval: Duration, end: Duration) {
        let mut at = Duration::ZERO;
        while at < end {
            self.times.push(at);
            at += rng.exponential(interval);
        }
    }

    fn play(mut self) -> Vec<Call> {
        let mut rng = Rng::new(self.seed);
        let mut callers: Vec<Replicas> = (0..self.callers)
            .map(|_| Replicas::new(rng.u64()))
            .collect();

        let mut clock: Clock<Call> = Clock::new();
        let mut calls = Vec::new();
        for at in std::mem::take(&mut self.times) {
            while let Some(call) = clock.next_until(at) {
                let started_at = clock.instant_at(call.at);
                callers[call.caller].end(clock.instant(), &call.replica, started_at, call.end);
                calls.push(call);
            }

            let caller = rng.index(callers.len());
            let order = callers[caller].order(clock.instant(), &self.candidates(at));
            callers[caller].begin(clock.instant(), &order[0]);

            let replica = self.replicas.iter_mut().find(|it| it.node == order[0]);
            let (took, end) = if rng.below(100) < self.invalid_percent {
                (Duration::ZERO, CallEnd::HandlerError)
            } else {
                replica.unwrap().ask(at, self.timeout)
            };
            let call = Call {
                caller,
                replica: order[0].clone(),
                at,
                end,
            };
            clock.schedule_after(took, call);
        }

        while let Some(at) = clock.next_at() {
            calls.extend(clock.next_until(at));
        }
        calls
    }

    fn candidates(&self, now: Duration) -> Vec<Candidate<'_>> {
        self.replicas
            .iter()
            .filter(|it| now >= it.joins_at)
            .map(|it| Candidate {
                node: &it.node,
                health: Health::Good,
                round_trip: it.round_trip,
            })
            .collect()
    }
}

impl Replica {
    /// Returns how long the caller waits, and what it gets.
    fn ask(&mut self, now: Duration, timeout: Duration) -> (Duration, CallEnd) {
        let mut work = self.work;
        if SICK.contains(&now) {
            match self.sickness {
                Some(Sickness::Hangs) => return (timeout, CallEnd::Failure),
                Some(Sickness::Refuses) => return (Duration::ZERO, CallEnd::Failure),
                Some(Sickness::ReturnsErrors) => return (Duration::ZERO, CallEnd::HandlerError),
                Some(Sickness::IsSlow) => work *= 10,
                None => {}
            }
        }

        let thread = self.free_at.iter_mut().min().unwrap();
        *thread = now.max(*thread) + work;
        let took = *thread - now + self.round_trip.unwrap_or_default();
        if took > timeout {
            return (timeout, CallEnd::Failure);
        }
        (took, CallEnd::Reply)
    }
}
