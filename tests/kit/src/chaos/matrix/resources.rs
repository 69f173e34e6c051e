//! Processes that lack file descriptors, threads, memory or CPU time.

use std::time::{Duration, Instant};

use crate::chaos::{
    Outcome,
    checks::{HEAL, called_dead, few_died, nobody_died, serves},
    cluster::{Cluster, PROGRAM_HOST, Plan},
    limits::{Cgroup, DescriptorLimit, Quota},
    time::{let_pass, span},
    trial::{Row, Trial},
};

pub(super) const DESCRIPTORS: Row = Row {
    name: "descriptors",
    fault: "a process can open nothing more",
    required: "its old peers are served, nobody calls it dead; whole within 10 s of the end",
    plan: Plan::of(5),
    act: descriptors,
};

fn descriptors(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let victim = cluster.last_host();

    let began = Instant::now();
    let limit = DescriptorLimit::impose(cluster.pid(victim))?;
    trial.injected = "no new descriptor".to_owned();
    serves_only_old_peers(cluster, victim, began, limit)
}

pub(super) const THREADS: Row = Row {
    name: "threads",
    fault: "a process can start no more threads",
    required: "its old peers are served, nobody calls it dead; whole within 10 s of the end",
    plan: Plan::of(5),
    act: threads,
};

fn threads(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let victim = cluster.last_host();

    // The victim has one thread for each connection. When another host restarts, the victim's
    // thread for the old connection ends. The victim then needs a new thread for the new
    // connection. The limit prevents this, because it is one less than the current number of
    // threads.
    let began = Instant::now();
    let count = cluster.usage(victim).threads - 1;
    let limit = Cgroup::limit(cluster.pid(victim), Quota::Threads(count))?;
    trial.injected = format!("no thread beyond {count}");
    serves_only_old_peers(cluster, victim, began, limit)
}

/// Restarts another host while `limit` keeps the victim from connecting to it. The victim's other
/// connections must still work. Then drops the limit, and the cluster must converge.
fn serves_only_old_peers<Limit>(
    cluster: &mut Cluster,
    victim: usize,
    began: Instant,
    limit: Limit,
) -> Outcome {
    let restarted = 2;
    cluster.kill_and_spawn(restarted)?;
    let since = Instant::now();
    let_pass(Duration::from_secs(5))?;

    serves(cluster, victim, &[PROGRAM_HOST, 1, 3], since)?;
    if cluster.have_talked(victim, restarted, since) {
        return Err("it did not lack anything".to_owned());
    }
    let deaths = cluster.deaths(began);
    if deaths.iter().any(|death| death.is_of(victim)) {
        return Err(called_dead(&deaths));
    }

    drop(limit);
    let healed = cluster.converge(HEAL)?;
    Ok(format!(
        "old peers served, whole {} after the end of it",
        span(healed)
    ))
}

pub(super) const MEMORY: Row = Row {
    name: "memory",
    fault: "every process may have 128 MiB",
    required: "nobody ends or is called dead",
    plan: Plan::of(5),
    act: memory,
};

fn memory(trial: &mut Trial) -> Outcome {
    let length = trial.length_or(Duration::from_secs(15));
    let cluster = &mut trial.cluster;

    let since = Instant::now();
    let _limits = limit_all(cluster, Quota::MemoryBytes(128 << 20))?;
    trial.injected = "128 MiB for each process".to_owned();
    let_pass(length)?;

    cluster.converge(HEAL)?;
    nobody_died(cluster, since)?;
    let most_bytes = (0..cluster.size())
        .map(|host| cluster.usage(host).resident_bytes)
        .max()
        .unwrap_or_default();
    Ok(format!("all live, with {} MiB at most", most_bytes >> 20))
}

pub(super) const PROCESSOR: Row = Row {
    name: "processor",
    fault: "a process gets 3 % of a processor",
    required: "at most one false death in 10 min",
    plan: Plan::of(5),
    act: processor,
};

fn processor(trial: &mut Trial) -> Outcome {
    let length = trial.length_or(Duration::from_secs(30));
    let cluster = &mut trial.cluster;

    let since = Instant::now();
    let limit = Cgroup::limit(cluster.pid(cluster.last_host()), Quota::CpuPercent(3))?;
    trial.injected = format!("3 % of a processor for {}", span(length));
    let_pass(length)?;
    let deaths = cluster.deaths(since);
    drop(limit);

    cluster.converge(HEAL)?;
    few_died(&deaths, 1 + length.as_secs() as usize / 600)
}

pub(super) const PROCESSORS: Row = Row {
    name: "processors",
    fault: "every process gets 2 % of a processor",
    required: "whole within 30 s of the end",
    plan: Plan::of(5),
    act: processors,
};

fn processors(trial: &mut Trial) -> Outcome {
    let length = trial.length_or(Duration::from_secs(60));
    let cluster = &mut trial.cluster;

    let since = Instant::now();
    let limits = limit_all(cluster, Quota::CpuPercent(2))?;
    trial.injected = format!("2 % of a processor for each of them for {}", span(length));
    let_pass(length)?;
    drop(limits);

    let back = cluster.converge(3 * HEAL)?;
    let deaths = cluster.deaths(since).len();
    Ok(format!(
        "whole {} after it, {deaths} false deaths",
        span(back)
    ))
}

/// Gives each process this quota for itself.
fn limit_all(cluster: &Cluster, quota: Quota) -> Outcome<Vec<Cgroup>> {
    (0..cluster.size())
        .map(|host| Cgroup::limit(cluster.pid(host), quota))
        .collect()
}
