//! Checks that a healthy cluster fails no call.
//!
//! No node and no link has a fault here. What gets in the way of a call is the cluster's own work:
//! dials that cross, connections that replace each other, and evictions. So a seed draws a
//! [`cluster`] that is mostly larger than `max_connections`, and a script is a series of
//! *meetings*. In each, two nodes begin to make [`calls`] at about the same time, mostly to each
//! other. In some runs, one node also [keeps a lease](kept_lease) during all meetings.

mod calls;
mod cluster;
mod kept_lease;

use std::{thread, time::Duration};

use nodosum::unversioned::Rng;

use self::{calls::Call, cluster::Cluster, kept_lease::KeptLease};
use super::process;
use crate::{
    sim::{Coverage, Group, Outcome, Seeded, World},
    worlds::random::Draw as _,
};

const MEETINGS: usize = 10;

/// The threads that call on each of the two nodes, and the calls that each makes in a row.
const MAX_THREADS: usize = 3;
const MAX_CALLS: usize = 5;

/// These span two handshakes.
const STEADY_CALLS: usize = 15;

const POLLS: usize = 3;

pub struct HealthyWorld {
    arguments: Vec<String>,
}

impl HealthyWorld {
    /// See [`TransportWorld::new`](super::TransportWorld::new).
    pub fn new(arguments: &[&str]) -> Self {
        process::serve_if_child(play);
        Self {
            arguments: arguments.iter().map(ToString::to_string).collect(),
        }
    }
}

impl World for HealthyWorld {
    type Script = Seeded;

    const NAME: &'static str = "healthy";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 40,
        required: &[
            (Group::Transitions, &["duplicate", "evicted"]),
            (
                Group::Counts,
                &["full mesh", "one limit", "mixed limits", "kept leases"],
            ),
        ],
    };

    fn generate(&self, seed: u64) -> Seeded {
        Seeded::new(seed, MEETINGS)
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        process::play_in_child(&self.arguments, script, verbose)
    }
}

fn play(script: &Seeded) {
    let mut rng = Rng::new(script.seed);
    let cluster = &Cluster::start(&mut rng);

    // Some runs have one meeting at a time, and others are so busy that few connections are idle.
    let span = cluster.round_trip * MEETINGS as u32 * rng.pick(&[2, 6, 15]);

    // Renewals use the connections to the voters, so only runs without them let all of those idle.
    let mut kept_lease = None;
    if rng.one_in(2) {
        kept_lease = Some(KeptLease::take(cluster, rng.index(cluster.members.len())));
    }

    thread::scope(|scope| {
        let mut meetings = Vec::new();
        for number in 0..MEETINGS {
            if let Some(mut rng) = script.fault_rng(number) {
                meetings.push(scope.spawn(move || {
                    thread::sleep(rng.up_to(span));
                    meet(cluster, &mut rng);
                }));
            }
        }
        cluster.watch_until(|| meetings.iter().all(|it| it.is_finished()));
    });
    cluster.check_aftermath();
    if let Some(lease) = kept_lease {
        lease.check_and_release(cluster);
    }
}

fn meet(cluster: &Cluster, rng: &mut Rng) {
    let one = rng.index(cluster.members.len());
    let other = cluster.draw_unconnected(one, rng);

    thread::scope(|scope| {
        for (from, partner) in [(one, other), (other, one)] {
            let mut rng = Rng::new(rng.u64());
            let delay = rng.up_to(2 * cluster.round_trip);
            scope.spawn(move || {
                thread::sleep(delay);
                match rng.index(5) {
                    0 | 1 => call_steadily(cluster, from, partner, Call::draw_light(&mut rng)),
                    2 => poll_a_lease(cluster, from, &mut rng),
                    _ => call_in_threads(cluster, from, partner, &mut rng),
                }
            });
        }
    });

    // One of the two turns to others, which evicts their connection. Then its partner calls again.
    for _ in 0..2 {
        Call::PING.check(cluster, one, cluster.draw_unconnected(one, rng));
    }
    thread::sleep(2 * cluster.round_trip);
    Call::PING.check(cluster, other, one);
}

fn call_in_threads(cluster: &Cluster, from: usize, partner: usize, rng: &mut Rng) {
    thread::scope(|scope| {
        for _ in 0..=rng.index(MAX_THREADS) {
            let mut rng = Rng::new(rng.u64());
            scope.spawn(move || call_in_a_row(cluster, from, partner, &mut rng));
        }
    });
}

fn call_in_a_row(cluster: &Cluster, from: usize, partner: usize, rng: &mut Rng) {
    for _ in 0..=rng.index(MAX_CALLS) {
        // A handshake takes two round trips, and an eviction one.
        let pause = rng.pick(&[Duration::ZERO, cluster.round_trip, 3 * cluster.round_trip]);
        thread::sleep(rng.up_to(pause));

        let to = if rng.one_in(4) {
            cluster.draw_unconnected(from, rng)
        } else {
            partner
        };
        Call::draw(rng).check(cluster, from, to);
    }
}

/// Begins calls without waiting for the earlier ones, so that one meets each step of a replacement.
fn call_steadily(cluster: &Cluster, from: usize, to: usize, call: Call) {
    thread::scope(|scope| {
        for _ in 0..STEADY_CALLS {
            scope.spawn(|| call.check(cluster, from, to));
            thread::sleep(cluster.round_trip / 3);
        }
    });
}

/// The pings evict the connections to the voters while their last answers are still fresh.
fn poll_a_lease(cluster: &Cluster, from: usize, rng: &mut Rng) {
    for _ in 0..POLLS {
        Call::LEASE_STATE.check(cluster, from, from);
        Call::PING.check(cluster, from, cluster.draw_unconnected(from, rng));
        thread::sleep(2 * cluster.round_trip);
    }
}
