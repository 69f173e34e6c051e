//! Processes that exit and come back.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use crate::chaos::{
    Outcome,
    checks::{HEAL, called_dead, nobody_died},
    cluster::{Cluster, PROGRAM_HOST, Plan},
    network::address,
    time::{retry, span},
    trial::{Row, Trial},
};

const LEAVE_LIMIT: Duration = Duration::from_secs(2);

/// Fifty processes that start at the same time must converge within this time. It is long enough
/// for a machine with two CPUs.
const CROWD_LIMIT: Duration = Duration::from_secs(60);

/// Returns the maximum time until all other members know that one member is dead.
/// `src/membership/verdict.rs` explains the formula. The members detect the death earlier if the
/// dead member's host reports a closed port.
fn detection_limit(members: usize) -> Duration {
    Duration::from_millis(2 * (members as u64 - 1) * 1_000 + 500 + 3_000)
}

pub(super) const CRASH: Row = Row {
    name: "crash",
    fault: "a node is killed",
    required: "dead for all within (2n − 2)·P + 3.5 s, nobody else is; back within 10 s",
    plan: Plan::of(5),
    act: crash,
};

fn crash(trial: &mut Trial) -> Outcome {
    trial.injected = "1 kill -9".to_owned();
    kill_last_host(&mut trial.cluster)
}

pub(super) const VANISH: Row = Row {
    name: "vanish",
    fault: "a host is gone, and nothing answers for it",
    required: "dead for all within 11.5 s, nobody else is",
    plan: Plan::of(5),
    act: vanish,
};

/// A host that is gone does not report a closed port. Neither does a host behind a firewall.
fn vanish(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    trial.injected = "1 host cut off and kill -9".to_owned();
    cluster.switch().isolate(cluster.last_host());
    kill_last_host(cluster)
}

/// Kills the process of the last host, waits until all know it, and starts it again on a network
/// without faults.
fn kill_last_host(cluster: &mut Cluster) -> Outcome {
    let victim = cluster.last_host();
    let others = cluster.running_except(victim);
    let since = Instant::now();
    cluster.kill(victim);

    let limit = detection_limit(cluster.size());
    let dead = cluster.await_reports(&others, "member_dead", victim, since, limit)?;
    let deaths = cluster.deaths(since);
    if deaths.len() != others.len() {
        return Err(called_dead(&deaths));
    }

    cluster.switch().heal();
    cluster.spawn(victim)?;
    let back = cluster.converge(HEAL)?;
    Ok(format!(
        "dead for all after {}, back after {}",
        span(dead),
        span(back)
    ))
}

pub(super) const LEAVE: Row = Row {
    name: "leave",
    fault: "a node is asked to end",
    required: "left for all and ended within 2 s, never called dead",
    plan: Plan::of(5),
    act: leave,
};

fn leave(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let mut exited = Duration::ZERO;
    let mut known = Duration::ZERO;

    for victim in [PROGRAM_HOST, cluster.last_host()] {
        let others = cluster.running_except(victim);
        let since = Instant::now();
        exited = exited.max(cluster.leave(victim)?);
        known =
            known.max(cluster.await_reports(&others, "member_left", victim, since, LEAVE_LIMIT)?);
        nobody_died(cluster, since)?;

        cluster.spawn(victim)?;
        cluster.converge(HEAL)?;
    }
    trial.injected = "2 TERM".to_owned();

    let seen = format!(
        "left for all after {}, ended after {}",
        span(known),
        span(exited)
    );
    if exited > LEAVE_LIMIT {
        return Err(seen);
    }
    Ok(seen)
}

pub(super) const REJOIN: Row = Row {
    name: "rejoin",
    fault: "a node is killed and started at once",
    required: "whole within 10 s",
    plan: Plan::of(5),
    act: rejoin,
};

fn rejoin(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let mut longest = Duration::ZERO;
    for round in 1..=5 {
        cluster.kill_and_spawn(round % cluster.size())?;
        longest = longest.max(cluster.converge(HEAL)?);
        trial.injected = format!("{round} kill -9, started at once");
    }
    Ok(format!("whole after {} at most", span(longest)))
}

pub(super) const ROLLING: Row = Row {
    name: "rolling",
    fault: "all are restarted, one after the other",
    required: "whole within 10 s each time, nobody called dead",
    plan: Plan::of(7),
    act: rolling,
};

fn rolling(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let since = Instant::now();
    let mut longest = Duration::ZERO;
    for host in 0..cluster.size() {
        cluster.leave(host)?;
        cluster.spawn(host)?;
        longest = longest.max(cluster.converge(HEAL)?);
        trial.injected = format!("{} restarts, one after the other", host + 1);
    }

    nobody_died(cluster, since)?;
    Ok(format!(
        "whole after {} at most, nobody called dead",
        span(longest)
    ))
}

pub(super) const MASS: Row = Row {
    name: "mass",
    fault: "all are killed and started at once",
    required: "whole within 30 s each time",
    plan: Plan::of(5),
    act: mass,
};

fn mass(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let mut longest = Duration::ZERO;
    for round in 1..=10 {
        cluster.kill_all();
        cluster.spawn_all()?;
        longest = longest.max(cluster.converge(3 * HEAL)?);
        trial.injected = format!("{round} times kill -9 of all, started at once");
    }
    Ok(format!("whole after {} at most", span(longest)))
}

pub(super) const CROWD: Row = Row {
    name: "crowd",
    fault: "50 nodes start at once, then ten times all are killed and started at once",
    required: "every two connected and the cluster whole within 60 s each time",
    plan: Plan {
        profile: "lan",
        pause: Duration::from_secs(1),
        starts_empty: true,
        ..Plan::of(50)
    },
    act: crowd,
};

fn crowd(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let mut spread = Duration::ZERO;
    let mut connected = Duration::ZERO;
    let mut converged = Duration::ZERO;
    let mut deaths = 0;

    for restarts in 0..=10 {
        cluster.kill_all();
        let start = cluster.spawn_all()?;
        spread = spread.max(start.spread);
        trial.injected = format!(
            "{} nodes started within {}, {restarts} times after kill -9 of all",
            cluster.size(),
            span(spread)
        );

        // Asking fifty nodes for their views would slow them down while they connect. So their
        // events come first.
        await_all_connected(cluster, start.began)?;
        connected = connected.max(start.began.elapsed());

        cluster.converge(CROWD_LIMIT.saturating_sub(start.began.elapsed()))?;
        converged = converged.max(start.began.elapsed());
        deaths += cluster.deaths(start.began).len();
    }

    Ok(format!(
        "all connected after {}, whole after {} at most, {deaths} false deaths",
        span(connected),
        span(converged)
    ))
}

/// Waits until each host has reported a connection to every other host after `since`.
fn await_all_connected(cluster: &Cluster, since: Instant) -> Outcome<()> {
    let expected = cluster.size() * (cluster.size() - 1);
    retry(CROWD_LIMIT.saturating_sub(since.elapsed()), || {
        match expected - cluster.reported_connections(since) {
            0 => Ok(()),
            missing => Err(format!("{missing} of {expected} have not met")),
        }
    })
}

pub(super) const NEW_ADDRESS: Row = Row {
    name: "new-address",
    fault: "a node is killed and comes back at another address",
    required: "whole within 10 s",
    plan: Plan::of(5),
    act: new_address,
};

fn new_address(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let victim = cluster.last_host();
    cluster.kill(victim);

    // Removes the old address first. Otherwise, the new address would be a secondary address. When
    // Linux removes a primary address, it also removes the secondary addresses.
    let new = Ipv4Addr::new(10, 77, 1, 1);
    cluster.network.remove_address(victim, address(victim));
    cluster.network.add_address(victim, new);
    cluster.hosts[victim].ip = new;

    cluster.spawn(victim)?;
    trial.injected = "1 kill -9, started at once at another address".to_owned();
    let back = cluster.converge(HEAL)?;
    Ok(format!("whole after {}", span(back)))
}
