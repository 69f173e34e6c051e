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

/// Returns a queue that is never idle, because one request runs throughout.
fn busy(now: Instant) -> Queue<u32> {
    let mut queue = Queue::default();
    queue.push(now, id("other"), waited(now, 0), 0, 0);
    queue.start(now, &mut Vec::new()).unwrap();
    queue
}

fn run(queue: &mut Queue<u32>, now: &mut Instant, waited_ms: u32, work: Duration, end: RunEnd) {
    queue.push(*now, id("n1"), waited(*now, waited_ms), 0, waited_ms);
    let (_, ticket) = queue.start(*now, &mut Vec::new()).unwrap();
    *now += work;
    queue.finish(*now, ticket, end);
}

/// Makes eight replies late, although no request expires.
fn overload(queue: &mut Queue<u32>, now: &mut Instant, work: Duration) {
    for _ in 0..8 {
        run(queue, now, 990, work, RunEnd::Reply);
    }
}

fn overloaded(now: &mut Instant, work: Duration) -> Queue<u32> {
    let mut queue = busy(*now);
    overload(&mut queue, now, work);
    queue
}

fn refuses(queue: &Queue<u32>, now: Instant, waited_ms: u32) -> bool {
    queue
        .judge_arrival(now, &id("n1"), &waited(now, waited_ms))
        .is_some()
}

fn connected(node: &NodeId, health: Health) -> Candidate<'_> {
    Candidate {
        node,
        health,
        round_trip: Some(Duration::ZERO),
    }
}

#[test]
fn an_overload_ends_when_the_service_is_idle() {
    let mut now = Instant::now();
    let mut queue = Queue::default();
    overload(&mut queue, &mut now, 50 * MS);
    assert!(refuses(&queue, now, 900));

    // This one comes out of a backlog at its caller.
    run(&mut queue, &mut now, 500, 50 * MS, RunEnd::Reply);
    assert!(refuses(&queue, now, 900));

    run(&mut queue, &mut now, 0, 50 * MS, RunEnd::Reply);
    assert!(!refuses(&queue, now, 900));
}

#[test]
fn refusals_do_not_prolong_an_overload() {
    let mut now = Instant::now();
    let mut queue = overloaded(&mut now, 50 * MS);

    let mut refusals = Vec::new();
    for _ in 0..8 {
        let mut refused = Vec::new();
        queue.push(now, id("n1"), waited(now, 900), 0, 900);
        queue.push(now, id("n1"), waited(now, 0), 0, 0);
        while let Some((_, ticket)) = queue.start(now, &mut refused) {
            queue.finish(now, ticket, RunEnd::Reply);
        }
        refusals.push(refused.len());
        now += 500 * MS;
    }

    assert_eq!(refusals, [1, 1, 1, 1, 1, 1, 1, 0]);
}

#[test]
fn an_old_request_runs_unless_a_newer_one_waits() {
    let mut now = Instant::now();
    let mut queue = overloaded(&mut now, 50 * MS);
    now += 500 * MS;
    let mut refused = Vec::new();
    queue.push(now, id("n1"), waited(now, 901), 0, 901);
    queue.push(now, id("n1"), waited(now, 900), 0, 900);
    assert_eq!(queue.start(now, &mut refused).unwrap().0, 901);

    queue.push(now, id("n1"), waited(now, 0), 0, 0);
    assert_eq!(queue.start(now, &mut refused).unwrap().0, 0);
    assert_eq!(refused, [(900, Rejection::Overloaded)]);
}

#[test]
fn eight_late_errors_or_withdrawals_in_a_row_are_evidence_and_seven_are_not() {
    for end in [RunEnd::Error, RunEnd::Withdrawn] {
        let mut now = Instant::now();
        let mut queue = busy(now);
        for _ in 0..2 {
            run(&mut queue, &mut now, 600, MS, RunEnd::Reply);
            for _ in 0..7 {
                run(&mut queue, &mut now, 600, MS, end);
            }
        }
        assert!(!refuses(&queue, now, 900));

        // A success after a short wait says nothing about a long one.
        run(&mut queue, &mut now, 100, MS, RunEnd::Reply);
        run(&mut queue, &mut now, 600, MS, end);
        assert!(refuses(&queue, now, 500));
        assert!(!refuses(&queue, now, 400));
    }
}

#[test]
fn early_errors_and_withdrawals_without_a_wait_are_no_evidence() {
    let mut now = Instant::now();
    let mut queue = busy(now);
    for _ in 0..20 {
        run(&mut queue, &mut now, 300, MS, RunEnd::Error);
    }
    for _ in 0..20 {
        run(&mut queue, &mut now, 0, 700 * MS, RunEnd::Withdrawn);
    }

    assert!(!refuses(&queue, now, 900));
}

#[test]
fn a_handler_that_needs_most_of_the_timeout_keeps_a_short_queue() {
    let mut now = Instant::now();
    let queue = overloaded(&mut now, 600 * MS);

    assert!(!refuses(&queue, now, 150));
    assert!(refuses(&queue, now, 400));
}

#[test]
fn handlers_that_are_slower_than_the_timeout_prove_no_overload() {
    let mut now = Instant::now();
    let queue = overloaded(&mut now, 2_000 * MS);

    assert!(!refuses(&queue, now, 900));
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

/// Offers a request of the largest size for each of a hundred callers, and returns how many were
/// refused.
fn offer_largest(queue: &mut Queue<()>, has_free_thread: bool) -> usize {
    let now = Instant::now();
    let mut refused = Vec::new();
    for caller in (0..100).map(|i| id(&format!("n{i}"))) {
        if queue.has_room_for(&caller) {
            queue.push(now, caller, waited(now, 0), 16 << 20, ());
        }
        if has_free_thread {
            queue.start(now, &mut refused);
        }
    }
    refused.len()
}

#[test]
fn large_requests_of_many_callers_run_up_to_the_limit_and_are_then_refused() {
    for (max_running_bytes, running) in [(0, 4), (256 << 20, 16)] {
        let mut queue = Queue::default();
        queue.limits.max_running_bytes = max_running_bytes;

        assert_eq!(offer_largest(&mut queue, true), 100 - running);
        assert_eq!(queue.running().requests, running);
        assert_eq!(queue.waiting().requests, 0);
    }
}

#[test]
fn a_batch_that_takes_all_threads_gets_no_other_caller_refused() {
    let now = Instant::now();
    let mut queue = Queue::default();
    queue.limits.threads = 8;
    let mut refused = Vec::new();
    for caller in [&["batch"; 8][..], &["quiet"]].concat() {
        queue.push(now, id(caller), waited(now, 0), 16 << 20, ());
        assert!(queue.start(now, &mut refused).is_some());
    }
}

#[test]
fn a_request_that_could_start_gets_in_although_those_that_cannot_fill_the_queue() {
    let now = Instant::now();
    let mut queue = Queue::default();
    queue.limits.max_running_bytes = 256 << 20;
    for caller in ["n1", "n2", "n3", "n4"].repeat(2) {
        queue.push(now, id(caller), waited(now, 0), 16 << 20, ());
        queue.start(now, &mut Vec::new());
    }
    assert_eq!(queue.waiting().requests, 4);

    assert!(queue.has_room_for(&id("replica")));
    queue.push(now, id("replica"), waited(now, 0), 16 << 20, ());
    assert!(!queue.has_room_for(&id("another")));
}

#[test]
fn large_requests_wait_for_a_thread_or_a_place_and_meet_the_hard_limit() {
    let mut queue = Queue::default();
    assert_eq!(offer_largest(&mut queue, false), 0);
    assert_eq!(queue.waiting().requests, 4);

    let mut queue = Queue::default();
    queue.limits.max_running = Some(4);
    assert_eq!(offer_largest(&mut queue, true), 0);
    assert_eq!(queue.waiting().requests, 4);
}

#[test]
fn a_busy_replica_comes_before_a_failing_one_and_that_before_a_suspect() {
    let now = Instant::now();
    let mut replicas = Replicas::new(1);
    replicas.begin(now, &id("busy"));
    replicas.begin(now, &id("failing"));
    replicas.end(now, &id("failing"), now, CallEnd::Failure);

    let nodes = ["idle", "busy", "failing", "suspect", "dead"].map(id);
    let candidates = [
        connected(&nodes[4], Health::Gone),
        connected(&nodes[3], Health::Suspect),
        connected(&nodes[2], Health::Good),
        connected(&nodes[1], Health::Good),
        connected(&nodes[0], Health::Good),
    ];

    assert_eq!(replicas.order(now, &candidates), nodes);
}

#[test]
fn a_new_replica_of_a_very_quick_service_is_tried_although_it_has_a_round_trip() {
    let now = Instant::now();
    let mut replicas = Replicas::new(1);
    let nodes = [id("used"), id("new")];
    replicas.begin(now, &nodes[0]);
    replicas.end(now + MS / 2, &nodes[0], now, CallEnd::Reply);

    let candidates = nodes.each_ref().map(|node| Candidate {
        round_trip: Some(MS / 3),
        ..connected(node, Health::Good)
    });
    assert!((0..20).any(|_| replicas.order(now + MS, &candidates)[0] == nodes[1]));
}

/// Returns how many of 72 requests at once go to the first of `count` replicas. Each has taken
/// 500 ms for `slow` requests, the others at least once. After `pause`, the first has taken 1 ms
/// for `quick` requests.
fn share_of_batch(count: usize, slow: usize, pause: Duration, quick: usize) -> usize {
    let mut now = Instant::now();
    let mut replicas = Replicas::new(1);
    let nodes: Vec<NodeId> = (0..count).map(|i| id(&format!("n{i}"))).collect();
    for node in nodes[1..]
        .iter()
        .chain(nodes.iter().cycle().take(count * slow))
    {
        now = reply(&mut replicas, now, node, 500 * MS);
    }
    now += pause;
    for _ in 0..quick {
        now = reply(&mut replicas, now, &nodes[0], MS);
    }

    let candidates: Vec<_> = nodes.iter().map(|it| connected(it, Health::Good)).collect();
    let mut share = 0;
    for _ in 0..72 {
        let best = replicas.order(now, &candidates).remove(0);
        replicas.begin(now, &best);
        if best == nodes[0] {
            share += 1;
        }
    }
    share
}

/// Returns the time of the reply.
fn reply(replicas: &mut Replicas, now: Instant, node: &NodeId, took: Duration) -> Instant {
    replicas.begin(now, node);
    replicas.end(now + took, node, now, CallEnd::Reply);
    now + took
}

#[test]
fn one_quick_reply_attracts_no_batch() {
    for count in [2, 3, 6] {
        for slow in [0, 1, 20] {
            for pause in [Duration::ZERO, 2_000 * MS] {
                let share = share_of_batch(count, slow, pause, 1);
                assert!(
                    share.abs_diff(72 / count) <= 5,
                    "{share} to one of {count}, after {slow} slow replies and {pause:?}"
                );
            }
        }
    }
}

#[test]
fn a_replica_that_is_quick_again_and_again_gets_most_of_a_batch() {
    assert!(share_of_batch(3, 0, Duration::ZERO, 8) > 60);
    assert!(share_of_batch(3, 20, Duration::ZERO, 30) > 60);
}

fn fail(replicas: &mut Replicas, now: Instant, node: &NodeId) {
    replicas.begin(now, node);
    replicas.end(now, node, now, CallEnd::Failure);
}

#[test]
fn a_replica_that_nobody_asks_is_forgotten_but_none_with_a_request_in_flight() {
    let start = Instant::now();
    let mut replicas = Replicas::new(1);
    fail(&mut replicas, start, &id("gone"));
    replicas.begin(start, &id("slow"));

    let now = start + 60_000 * MS;
    replicas.begin(now, &id("new"));

    assert_eq!(replicas.unanswered_at(&id("gone")), None);
    replicas.end(now, &id("slow"), start, CallEnd::Reply);
}

#[test]
fn a_flood_of_names_displaces_no_replica_that_is_in_use() {
    let mut now = Instant::now();
    let mut replicas = Replicas::new(1);
    let names: Vec<NodeId> = (0..20_000).map(|i| id(&format!("job-{i}"))).collect();
    for chunk in names.chunks(1_000) {
        fail(&mut replicas, now, &id("used"));
        for name in chunk {
            now += MS;
            fail(&mut replicas, now, name);
        }
        assert!(replicas.unanswered_at(&id("used")).is_some());
    }

    let known = names.iter().filter_map(|it| replicas.unanswered_at(it));
    assert!(known.count() <= 4_096);
}

#[test]
fn a_request_with_less_time_than_its_lane_needs_is_refused_at_once_but_only_under_overload() {
    let mut now = Instant::now();
    let queues = [(overloaded(&mut now, 50 * MS), true), (busy(now), false)];
    for (mut queue, is_overloaded) in queues {
        queue.push(now, id("n1"), waited(now, 0), 0, 0);
        queue.push(now, id("n1"), waited(now, 0), 0, 0);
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
        assert!(!refuses(&queue, now, 0));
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

    assert!(congestion.drops(now + 200 * MS, &waited(now, 200)));
    assert!(!congestion.is_over(now + 449 * MS));
    assert!(congestion.is_over(now + 450 * MS));
}

#[test]
fn drops_do_not_keep_a_send_queue_congested_for_ever() {
    let start = Instant::now();
    let mut congestion = Congestion::new(start, &waited(start, 1_000));
    for step in 1..160 {
        let now = start + 100 * MS * step;
        assert!(!congestion.is_over(now));
        assert!(congestion.drops(now, &waited(now, 300)));
    }

    assert!(congestion.is_over(start + 16_000 * MS));
}
