//! Runs the code that the manual and the doc comments show for a job under a lease, and for a
//! leader.

use std::{
    error::Error,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use nodosum::{Lease, LeaseError, Node, crossbeam_channel::bounded, testing::Cluster};

use crate::manual::assert_shown;
use kit::wait::{TIMEOUT, for_a_while};

/// It is long enough for a busy host.
const LEASE_TIME: Duration = Duration::from_secs(4);

/// Calls its function for each item.
struct Store<F>(F);

impl<F: Fn(u32) -> Result<(), LeaseError>> Store<F> {
    fn write(&self, item: u32, _fencing_token: u64) -> Result<(), LeaseError> {
        (self.0)(item)
    }
}

fn report(
    node: &Node,
    work: Vec<u32>,
    store: &Store<impl Fn(u32) -> Result<(), LeaseError>>,
) -> Result<(), Box<dyn Error>> {
    let lease = node.lease("nightly-report", Duration::from_secs(30))?;
    for item in work {
        if !lease.is_held() {
            return Err("the lease is lost, and work is left".into());
        }
        store.write(item, lease.fencing_token())?;
    }
    drop(lease);
    Ok(())
}

fn lead(node: &Node, stop: &AtomicBool, work_a_little: impl Fn(&Lease)) -> Result<(), LeaseError> {
    let campaign = node.campaign("leader")?;
    while !stop.load(Relaxed) {
        let lease = match campaign.wait(Duration::from_millis(200)) {
            Ok(lease) => lease,
            Err(LeaseError::Taken(_) | LeaseError::NoMajority(_)) => continue,
            Err(error) => return Err(error),
        };
        while lease.is_held() && !stop.load(Relaxed) {
            work_a_little(&lease);
        }
    }
    Ok(())
}

fn three_voters() -> Cluster {
    Cluster::start_with(3, |_, builder| {
        builder.voters(["n1", "n2", "n3"]).lease_time(LEASE_TIME)
    })
}

#[test]
fn the_manual_shows_the_uses_of_leases_that_are_tested() {
    let test = include_str!("lease_recipes.rs");
    let comments = include_str!("../../src/node/leases.rs");
    assert_shown(
        include_str!("../../docs/LEASES.md"),
        "let lease = node.lease(",
        test,
    );
    assert_shown(comments, "let lease = node.lease(", test);
    assert_shown(comments, "fn lead(", test);
}

#[test]
fn a_job_fails_if_it_loses_its_lease_while_work_is_left() {
    let cluster = three_voters();
    let node = cluster.node("n1");
    report(node, vec![1, 2], &Store(|_| Ok(()))).unwrap();

    let store = Store(|item| {
        assert_eq!(item, 1, "the job goes on without its lease");
        cluster.partition(&["n1"]);
        cluster
            .node("n2")
            .lease("nightly-report", TIMEOUT)
            .map(drop)
    });
    let error = report(node, vec![1, 2], &store).unwrap_err();
    assert!(error.to_string().contains("work is left"), "{error}");
}

#[test]
fn a_leader_that_stops_leaves_no_lease_to_expire() {
    let cluster = three_voters();
    let stop = AtomicBool::new(false);
    let (sender, steps) = bounded(1);
    thread::scope(|scope| {
        let leader = scope.spawn(|| {
            lead(cluster.node("n1"), &stop, |_| {
                let _ = sender.try_send(());
                for_a_while(Duration::from_millis(500));
            })
        });
        let step = steps.recv_timeout(TIMEOUT);
        stop.store(true, Relaxed);
        step.unwrap();
        leader.join().unwrap().unwrap();
    });
    cluster.node("n1").shutdown(TIMEOUT);

    let state = cluster.node("n2").lease_state("leader", TIMEOUT).unwrap();
    assert!(state.holder().is_none(), "{state:?}");
}
