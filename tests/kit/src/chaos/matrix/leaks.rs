//! Many connections that come to nothing. They must leave no threads, file descriptors or memory
//! behind.

use std::time::Duration;

use crate::chaos::{
    Outcome,
    checks::{HEAL, nothing_leaked},
    cluster::{Cluster, PROGRAM_HOST, Plan, Usage},
    network::address,
    time::let_pass,
    trial::{Row, Trial},
};

const MIN_VISITS: usize = 10;

pub(super) const VISITS: Row = Row {
    name: "visits",
    fault: "a node comes and is gone without a word, again and again",
    required: "threads and descriptors as before, less than 5 MiB more memory",
    plan: Plan::of(3),
    act: visits,
};

fn visits(trial: &mut Trial) -> Outcome {
    let length = trial.length_or(Duration::from_secs(20));
    let cluster = &mut trial.cluster;
    let visitor = cluster.last_host();
    let others = cluster.running_except(visitor);

    // This first, shorter round fills caches and lists up to their limits. They do not grow in the
    // next round.
    let_visit(cluster, visitor, length / 4)?;
    let before: Vec<Usage> = others.iter().map(|host| cluster.usage(*host)).collect();

    let count = let_visit(cluster, visitor, length)?;
    trial.injected = format!("{count} connections that came and went");
    if count < MIN_VISITS {
        return Err("hardly anybody came".to_owned());
    }

    let growth = nothing_leaked(cluster, &others, &before)?;
    Ok(format!(
        "threads and descriptors as before, memory {growth}"
    ))
}

/// Lets a host come and go for this time, and then makes it a member again. Returns how many
/// connections it made.
fn let_visit(cluster: &mut Cluster, visitor: usize, length: Duration) -> Outcome<usize> {
    cluster.kill(visitor);
    let before = logged_connections(cluster, visitor);

    cluster.spawn_visitor(visitor)?;
    let_pass(length)?;
    cluster.kill(visitor);
    let count = logged_connections(cluster, visitor) - before;

    cluster.spawn(visitor)?;
    cluster.converge(HEAL)?;
    Ok(count)
}

fn logged_connections(cluster: &Cluster, host: usize) -> usize {
    cluster.log(host).matches("] connected ").count()
}

pub(super) const DIALS: Row = Row {
    name: "dials",
    fault: "30 seeds refuse every dial",
    required: "threads and descriptors as before, less than 5 MiB more memory",
    plan: Plan::of(3),
    act: dials,
};

fn dials(trial: &mut Trial) -> Outcome {
    let length = trial.length_or(Duration::from_secs(40));
    let cluster = &mut trial.cluster;
    let victim = cluster.last_host();

    // A dial that is not refused keeps its socket until it times out, which would look like a leak.
    cluster.network.disable_icmp_rate_limit(PROGRAM_HOST);
    for closed_port in 20_000..20_030 {
        let seed = format!("{}:{closed_port}", address(PROGRAM_HOST));
        cluster.hosts[victim]
            .flags
            .extend(["--seed".to_owned(), seed]);
    }
    cluster.kill_and_spawn(victim)?;
    cluster.converge(HEAL)?;
    let_pass(length / 4)?;

    let usage = cluster.usage(victim);
    let tally = cluster.switch().tally();
    let_pass(length)?;
    let refused = cluster.switch().tally().since(&tally).refused;
    trial.injected = format!("{refused} dials refused");
    if refused == 0 {
        return Err("nobody dialled".to_owned());
    }

    let growth = nothing_leaked(cluster, &[victim], &[usage])?;
    Ok(format!(
        "threads and descriptors as before, memory {growth}"
    ))
}
