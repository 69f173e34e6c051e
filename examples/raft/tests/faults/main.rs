//! Three replicas run as real processes on loopback. They crash and pause while clients write.

#![cfg(unix)]

mod cluster;
mod writers;

use std::{
    thread,
    time::{Duration, Instant},
};

use cluster::{Cluster, ENTRIES_PER_SNAPSHOT, IDS};
use writers::Writers;

#[test]
fn no_acknowledged_write_is_lost_when_replicas_crash_and_pause() {
    let mut cluster = Cluster::start();
    let writers = Writers::start(&cluster);
    writers.await_more(100);

    println!("a follower crashes, and misses entries that the others discard");
    let follower = cluster.follower();
    cluster.kill(follower);
    writers.await_more(3 * ENTRIES_PER_SNAPSHOT);
    cluster.restart(follower);
    cluster.await_snapshot(follower);
    cluster.make_leader(follower);
    writers.check(&cluster);

    println!("the leader crashes");
    let leader = cluster.leader();
    cluster.kill(leader);
    writers.await_more(100);
    cluster.restart(leader);
    cluster.await_caught_up();

    println!("a follower pauses");
    let follower = cluster.follower();
    cluster.signal(follower, "STOP");
    writers.await_more(3 * ENTRIES_PER_SNAPSHOT);
    cluster.signal(follower, "CONT");
    cluster.await_caught_up();

    println!("the leader pauses");
    let leader = cluster.leader();
    cluster.signal(leader, "STOP");
    writers.await_more(100);
    cluster.signal(leader, "CONT");
    cluster.await_caught_up();

    println!("all replicas crash");
    for id in IDS {
        cluster.kill(id);
    }
    for id in IDS {
        cluster.restart(id);
    }
    writers.await_more(100);

    // Only the leader answers reads, so each replica gets a turn.
    writers.stop();
    for id in IDS {
        println!("replica {id} has every write");
        cluster.make_leader(id);
        writers.check(&cluster);
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until `look` returns a value.
fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = look() {
            return value;
        }
        assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {what}");
        thread::sleep(POLL_INTERVAL);
    }
}
