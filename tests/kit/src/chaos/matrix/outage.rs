//! The course that all rows with a fault of the network take.

use std::time::{Duration, Instant};

use crate::chaos::{
    Outcome,
    checks::heal_limit,
    cluster::Cluster,
    switch::Switch,
    time::{let_pass, span},
    trial::Trial,
};

/// Calls `disturb`, and lets the fault last. Then calls `check` with the time at which the fault
/// began, while the network is still disturbed. At last, repairs the network and waits until the
/// cluster has converged.
pub(super) fn outage(
    trial: &mut Trial,
    default_length: Duration,
    disturb: impl FnOnce(&Switch),
    check: impl FnOnce(&mut Cluster, Instant) -> Outcome,
) -> Outcome {
    let length = trial.length_or(default_length);
    let cluster = &mut trial.cluster;
    let before = cluster.switch().tally();

    let since = Instant::now();
    disturb(cluster.switch());
    let_pass(length)?;
    let checked = check(cluster, since);

    let tally = cluster.switch().tally().since(&before);
    trial.injected = format!("{}: {tally}", span(length));
    let seen = checked?;
    if tally.is_clean() {
        return Err("the fault has touched nothing".to_owned());
    }

    cluster.switch().heal();
    let healed = cluster.converge(heal_limit(length))?;
    Ok(format!("{seen}; whole {} after the heal", span(healed)))
}
