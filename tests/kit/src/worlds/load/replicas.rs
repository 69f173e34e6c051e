//! Callers that send each request to the first of three replicas in the real order, without failing over.

use std::{ops::Range, time::Duration};

use nodosum::{
    NodeId,
    schedule::{CallEnd, Health, Replicas},
    unversioned::Rng,
};

use crate::{
    nodes::id,
    sim::{Clock, Outcome},
    worlds::random::Draw as _,
};

const THREADS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(1);
const SICK: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(25);
const HEALED: Range<Duration> = Duration::from_secs(45)..Duration::from_secs(50);

#[derive(Debug, Clone, Copy)]
enum Sickness {
    Hangs,
    Refuses,
    ReturnsErrors,
}

struct Replica {
    node: NodeId,
    work: Duration,
    /// What is wrong during [`SICK`].
    sickness: Option<Sickness>,
    free_at: [Duration; THREADS],
}

struct Call {
    caller: usize,
    replica: NodeId,
    at: Duration,
    end: CallEnd,
}

/// At 70 % of the joint capacity, 99 % succeed although one replica is five times slower.
pub(super) fn slow_replica(rng: &mut Rng, outcome: &mut Outcome) {
    let mut replicas = replicas(rng);
    replicas[0].work *= 5;

    let calls = play(rng, &mut replicas, 0.7);
    require_success(&calls, 99, outcome);
}

/// A replica that fails gets few requests, however quickly it fails. It gets its part again after it has healed.
pub(super) fn sick_replica(rng: &mut Rng, outcome: &mut Outcome) {
    let mut replicas = replicas(rng);
    let sickness = rng.pick(&[Sickness::Hangs, Sickness::Refuses, Sickness::ReturnsErrors]);
    replicas[0].sickness = Some(sickness);

    let mut calls = play(rng, &mut replicas, 0.5);
    require_success(&calls, 98, outcome);

    calls.retain(|call| HEALED.contains(&call.at));
    let own = calls
        .iter()
        .filter(|call| call.replica == replicas[0].node)
        .count();
    if own < calls.len() / 5 {
        outcome.violate(format!(
            "after {sickness:?}, it gets {own} of {} requests",
            calls.len()
        ));
    }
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

fn replicas(rng: &mut Rng) -> [Replica; 3] {
    let work = rng.millis(20..60);
    ["n1", "n2", "n3"].map(|name| Replica {
        node: id(name),
        work,
        sickness: None,
        free_at: Default::default(),
    })
}

fn play(rng: &mut Rng, replicas: &mut [Replica], load: f64) -> Vec<Call> {
    let capacity: f64 = replicas
        .iter()
        .map(|it| THREADS as f64 / it.work.as_secs_f64())
        .sum();
    let interval = Duration::from_secs_f64(1.0 / (capacity * load));
    let mut callers: Vec<Replicas> = (0..rng.within(1..3))
        .map(|_| Replicas::new(rng.u64()))
        .collect();

    let mut clock: Clock<Call> = Clock::new();
    let mut calls = Vec::new();
    while clock.now() < HEALED.end {
        let at = clock.now() + rng.exponential(interval);
        while let Some(call) = clock.next_until(at) {
            let started_at = clock.instant_at(call.at);
            callers[call.caller].end(clock.instant(), &call.replica, started_at, call.end);
            calls.push(call);
        }

        let caller = rng.index(callers.len());
        let candidates = replicas
            .iter()
            .map(|it| (it.node.clone(), Health::Good))
            .collect();
        let replica = callers[caller].order(clock.instant(), candidates).remove(0);
        callers[caller].begin(clock.instant(), &replica);

        let (took, end) = replicas
            .iter_mut()
            .find(|it| it.node == replica)
            .unwrap()
            .ask(at);
        clock.schedule_after(
            took,
            Call {
                caller,
                replica,
                at,
                end,
            },
        );
    }
    calls
}

impl Replica {
    /// Returns how long the caller waits, and what it gets.
    fn ask(&mut self, now: Duration) -> (Duration, CallEnd) {
        if let Some(sickness) = self.sickness
            && SICK.contains(&now)
        {
            return match sickness {
                Sickness::Hangs => (TIMEOUT, CallEnd::Failure),
                Sickness::Refuses => (Duration::ZERO, CallEnd::Failure),
                Sickness::ReturnsErrors => (Duration::ZERO, CallEnd::HandlerError),
            };
        }

        let thread = self.free_at.iter_mut().min().unwrap();
        *thread = now.max(*thread) + self.work;
        if *thread > now + TIMEOUT {
            return (TIMEOUT, CallEnd::Failure);
        }
        (*thread - now, CallEnd::Reply)
    }
}
