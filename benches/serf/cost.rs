//! Measures what a cluster costs: for its start, and at rest.

use std::{
    thread,
    time::{Duration, Instant},
};

use nodosum::unversioned::cpu_time;

use crate::traffic::Traffic;

/// The pause after a cluster has formed.
const SETTLE: Duration = Duration::from_secs(10);
/// For how long the cost at rest is counted.
const REST: Duration = Duration::from_secs(20);

pub(crate) struct Cost {
    /// From the start of all nodes but the seed, until each has logged that all others are up.
    pub(crate) convergence: Duration,
    /// For each node, until the cluster has settled.
    pub(crate) start: Option<Traffic>,
    /// For each node and second.
    pub(crate) rest: Option<Traffic>,
    /// For each node and second.
    pub(crate) cpu_at_rest: Option<Duration>,
}

impl Cost {
    /// Measures a cluster that has just formed. `pids` are the processes of its nodes.
    pub(crate) fn of(pids: &[u32], convergence: Duration, before_start: Option<Traffic>) -> Self {
        let nodes = pids.len() as f64;
        thread::sleep(SETTLE);
        let start = Traffic::since(before_start, nodes);

        let began = Instant::now();
        let before_rest = Traffic::so_far();
        let cpu_before = total_cpu_time(pids);
        thread::sleep(REST);
        let shares = nodes * began.elapsed().as_secs_f64();

        Self {
            convergence,
            start,
            rest: Traffic::since(before_rest, shares),
            cpu_at_rest: cpu_before
                .zip(total_cpu_time(pids))
                .map(|(before, after)| (after - before).div_f64(shares)),
        }
    }
}

fn total_cpu_time(pids: &[u32]) -> Option<Duration> {
    pids.iter().map(|pid| cpu_time(&pid.to_string())).sum()
}
