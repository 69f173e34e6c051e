//! The edges that the simulation in `tests/kit/src/worlds/load` does not reach.

#![expect(clippy::disallowed_methods, reason = "only differences matter")]

use std::time::{Duration, Instant};

use super::*;
use crate::names::NodeId;

const MS: Duration = Duration::from_millis(1);

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// Returns the timing of a request that has waited this many milliseconds of a second.
fn waited(now: Instant, millis: u32) -> Timing {
    Timing {
        deadline: now + (1_000 - millis) * MS,
        timeout: 1_000 * MS,
        round_trip: Duration::ZERO,
    }
}

fn run(queue: &mut Queue<()>, now: &mut Instant, waited_ms: u32, work: Duration) {
    queue.push(*now, id("n1"), waited(*now, waited_ms), 0, ());
    let ((), ticket) = queue.start(*now, &mut Vec::new()).unwrap();
    *now += work;
    queue.finish(*now, ticket);
}

/// Returns a queue whose last replies were all late, although no request has expired.
fn overloaded(now: &mut Instant, work: Duration) -> Queue<()> {
    let mut queue = Queue::default();
    for _ in 0..8 {
        run(&mut queue, now, 990, work);
    }
    queue
}

fn refuses(queue: &mut Queue<()>, now: Instant, waited_ms: u32) -> bool {
    queue
        .judge_arrival(now, &id("n1"), &waited(now, waited_ms))
        .is_some()
}

#[test]
fn an_overload_ends_with_its_backlog() {
    let mut now = Instant::now();
    let mut queue = overloaded(&mut now, 50 * MS);
    assert!(refuses(&mut queue, now, 900));

    now += 1_000 * MS;
    run(&mut queue, &mut now, 0, 50 * MS);
    assert!(!refuses(&mut queue, now, 900));
}

#[test]
fn an_estimate_that_refuses_every_request_expires() {
    let mut now = Instant::now();
    let mut queue = overloaded(&mut now, 50 * MS);

    assert!(refuses(&mut queue, now + 1_999 * MS, 900));
    assert!(!refuses(&mut queue, now + 2_001 * MS, 900));
}

#[test]
fn a_handler_that_needs_most_of_the_timeout_keeps_a_short_queue() {
    let mut now = Instant::now();
    let mut queue = overloaded(&mut now, 600 * MS);

    assert!(!refuses(&mut queue, now, 150));
    assert!(refuses(&mut queue, now, 400));
}

#[test]
fn handlers_that_are_slower_than_the_timeout_prove_no_overload() {
    let mut now = Instant::now();
    let mut queue = overloaded(&mut now, 2_000 * MS);

    assert!(!refuses(&mut queue, now, 900));
}

#[test]
fn a_request_is_refused_at_the_limit_of_its_time_in_the_queue_and_not_before() {
    let now = Instant::now();
    let mut queue = Queue::default();
    queue.limits.max_queue_time = Some(20 * MS);
    queue.push(now, id("n1"), waited(now, 500), 0, "first");
    queue.push(now + MS, id("n2"), waited(now, 0), 0, "second");

    let mut refused = Vec::new();
    queue.enforce_queue_time(now + 20 * MS, &mut refused);

    assert_eq!(refused, [("first", Rejection::Overloaded)]);
    assert_eq!(queue.oldest_arrival(), Some(now + MS));
}

#[test]
fn many_callers_with_large_requests_meet_the_hard_limit() {
    let now = Instant::now();
    let mut queue = Queue::default();
    let callers = (0..100).map(|i| id(&format!("n{i}")));
    for caller in callers {
        if queue.has_room_for(&caller) {
            queue.push(now, caller, waited(now, 0), 16 << 20, ());
        }
        queue.start(now, &mut Vec::new());
    }

    assert_eq!(queue.running().requests, 4);
    assert_eq!(queue.waiting().requests, 4);
}

#[test]
fn a_busy_replica_comes_before_a_failing_one_and_that_before_a_suspect() {
    let now = Instant::now();
    let mut replicas = Replicas::new(1);
    replicas.begin(now, &id("busy"));
    replicas.begin(now, &id("failing"));
    replicas.end(now, &id("failing"), now, CallEnd::Failure);

    let candidates = vec![
        (id("dead"), Health::Gone),
        (id("suspect"), Health::Suspect),
        (id("failing"), Health::Good),
        (id("busy"), Health::Good),
        (id("idle"), Health::Good),
    ];

    let expected = ["idle", "busy", "failing", "suspect", "dead"].map(id);
    assert_eq!(replicas.order(now, candidates), expected);
}

#[test]
fn a_request_with_less_time_than_its_lane_needs_is_refused_at_once_but_only_under_overload() {
    let mut now = Instant::now();
    let queues = [
        (overloaded(&mut now, 50 * MS), true),
        (Queue::default(), false),
    ];
    for (mut queue, is_overloaded) in queues {
        queue.push(now, id("n1"), waited(now, 0), 0, ());
        let now = now + 500 * MS;
        let hurried = Timing {
            timeout: 200 * MS,
            ..waited(now, 800)
        };

        assert_eq!(
            queue.judge_arrival(now, &id("n1"), &hurried).is_some(),
            is_overloaded
        );
        assert_eq!(queue.judge_arrival(now, &id("n2"), &hurried), None);
        assert!(!refuses(&mut queue, now, 0));
    }
}

#[test]
fn a_congested_send_queue_drops_only_old_requests_with_a_similar_timeout() {
    let now = Instant::now();
    let mut congestion = Congestion::new(now, &waited(now, 1_000));
    let patient = Timing {
        timeout: 60_000 * MS,
        ..waited(now, 0)
    };
    assert!(!congestion.drops(now, &patient));
    assert!(!congestion.drops(now, &waited(now, 200)));

    assert!(congestion.drops(now + 500 * MS, &waited(now, 0)));
    assert!(!congestion.is_over(now + 1_499 * MS));
    assert!(congestion.is_over(now + 1_500 * MS));
}
