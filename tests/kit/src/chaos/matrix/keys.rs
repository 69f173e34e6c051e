//! A gossip key that changes.

use std::time::{Duration, Instant};

use crate::chaos::{
    Outcome,
    checks::{HEAL, nobody_died},
    cluster::Plan,
    time::let_pass,
    trial::{Row, Trial},
};

pub(super) const KEYS: Row = Row {
    name: "keys",
    fault: "the gossip key is changed under load",
    required: "nobody called dead",
    plan: Plan::of(5),
    act: keys,
};

fn keys(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let since = Instant::now();
    for round in 1..=5 {
        cluster.client(&["keys", "rotate"])?;
        trial.injected = format!("{round} new gossip keys");
        let_pass(Duration::from_secs(1))?;
    }

    cluster.converge(HEAL)?;
    nobody_died(cluster, since)?;
    Ok("nobody called dead".to_owned())
}
