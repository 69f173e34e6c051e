//! Causes random faults, one after the other, in a cluster under constant load. After the last
//! fault, the cluster must recover completely. No process may then have more threads or open files
//! than before the first fault.

mod faults;
mod memory;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;

use self::{faults::Fault, memory::MemoryTrend};
use super::{
    Outcome,
    checks::{DEAD_RETRY, HEAL, releases_resources},
    cluster::{Plan, Usage},
    time::{let_pass, span},
    trial::{Row, Trial},
};

/// The first hosts are never killed. So the test can measure whether their memory grows.
const LASTING_HOSTS: usize = 3;

/// The number of times that leases must change their holder in [`LEASES`].
const HANDOVERS: usize = 10_000;

pub const PLAN: Plan = Plan {
    // With this pause, seven hosts send about 500 requests per second. The first host sends none.
    // Each of the other six sends to all hosts except itself.
    pause: Duration::from_millis(70),
    // The test sometimes kills the last two of them.
    voters: Some("n3,n4,n5"),
    ..Plan::of(7)
};

pub(super) const LEASES: Row = Row {
    name: "leases",
    fault: "one fault after the other, until leases have changed their holder 10,000 times",
    required: "never two holders of a lease, and higher fences for later ones",
    plan: PLAN,
    act: |trial| act(trial, HANDOVERS, |_| {}),
};

/// Causes random faults for a minute or as long as the user wants, and until leases have changed
/// their holder `handovers` times. Calls `progress` with a description of each fault.
pub fn act(trial: &mut Trial, handovers: usize, progress: fn(&str)) -> Outcome {
    let length = trial.length_or(Duration::from_secs(60));
    let cluster = &mut trial.cluster;
    let mut rng = Rng::new(trial.settings.seed);
    let mut counts = BTreeMap::new();
    let began = Instant::now();
    let mut memory = MemoryTrend::new(began);

    // After this pause, every connection has been used in both directions.
    let_pass(Duration::from_secs(2))?;
    let before: Vec<Usage> = (0..cluster.size())
        .map(|host| cluster.usage(host))
        .collect();

    while began.elapsed() < length || cluster.books().tenures.handovers() < handovers {
        let at = span(began.elapsed());
        let fault = Fault::draw(&mut rng);
        let what = fault.inject(cluster, &mut rng)?;
        *counts.entry(fault).or_default() += 1;
        trial.injected = describe(&counts);

        // In one of three cases, the next fault comes before the cluster has recovered.
        let recovery = if rng.below(3) == 0 {
            "not waited for".to_owned()
        } else {
            format!("whole after {}", span(cluster.converge(DEAD_RETRY + HEAL)?))
        };
        let resident_bytes = memory.sample(cluster);
        progress(&format!(
            "{at}: {what}; {recovery}, {} MiB",
            resident_bytes >> 20
        ));
    }

    cluster.switch().heal();
    let healed = span(cluster.converge(DEAD_RETRY + HEAL)?);
    for (host, before) in before.into_iter().enumerate() {
        releases_resources(cluster, host, before)?;
    }
    let growth = memory.judge()?;

    let handovers = cluster.books().tenures.handovers();
    Ok(format!(
        "whole {healed} after the last, threads and descriptors as before, {growth}, {handovers} times another \
         holder of a lease"
    ))
}

fn describe(counts: &BTreeMap<Fault, u64>) -> String {
    let parts: Vec<String> = counts
        .iter()
        .map(|(fault, count)| format!("{count} {fault:?}"))
        .collect();
    parts.join(", ")
}
