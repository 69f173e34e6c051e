//! Processes that stand still.

use std::time::{Duration, Instant};

use crate::chaos::{
    Outcome,
    checks::{HEAL, heal_limit, nobody_died},
    cluster::Plan,
    time::{let_pass, span},
    trial::{Row, Trial},
};

pub(super) const PAUSE_SHORT: Row = Row {
    name: "pause-short",
    fault: "a process stands still for 2 s",
    required: "nobody called dead",
    plan: Plan::of(5),
    act: pause_short,
};

fn pause_short(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let since = Instant::now();
    for host in 1..=3 {
        cluster.pause(host);
        let_pass(Duration::from_secs(2))?;
        cluster.resume(host);
        trial.injected = format!("{host} times SIGSTOP for 2 s");
    }

    cluster.converge(HEAL)?;
    nobody_died(cluster, since)?;
    Ok("nobody called dead".to_owned())
}

pub(super) const PAUSE_LONG: Row = Row {
    name: "pause-long",
    fault: "a process stands still for long",
    required: "dead for all; back once it wakes, and it accuses nobody",
    plan: Plan::of(5),
    act: pause_long,
};

fn pause_long(trial: &mut Trial) -> Outcome {
    let length = trial.length_or(Duration::from_secs(30));
    let cluster = &mut trial.cluster;
    let victim = cluster.last_host();
    let others = cluster.running_except(victim);

    let since = Instant::now();
    cluster.pause(victim);
    trial.injected = format!("SIGSTOP for {}", span(length));
    let dead = cluster.await_reports(&others, "member_dead", victim, since, length)?;
    let_pass(length.saturating_sub(since.elapsed()))?;

    cluster.resume(victim);
    let woken = Instant::now();
    let back = cluster.converge(heal_limit(length))?;
    // A process that wakes up has heard nothing for a long time. It must not declare the others
    // dead because of this.
    nobody_died(cluster, woken)?;

    Ok(format!(
        "dead for all after {}, back {} after it woke, accused nobody",
        span(dead),
        span(back)
    ))
}
