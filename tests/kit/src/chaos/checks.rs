//! The time limits and requirements that several rows share.

use std::time::{Duration, Instant};

use super::{
    Outcome,
    cluster::{Cluster, Death, Usage},
    network::name_of_host,
    time::retry,
};

pub(super) const MIB: f64 = 1_048_576.0;

/// The time limit for a cluster to converge after a node starts or the network works again. After a
/// long fault, the limit is longer by [`DEAD_RETRY`].
pub(super) const HEAL: Duration = Duration::from_secs(10);

/// The maximum time until nodes dial a dead member again after the network is repaired. A dial that
/// is already in progress can take 5 s to fail. The pause before the next dial is at most 37.5 s.
pub(super) const DEAD_RETRY: Duration = Duration::from_millis(37_500 + 5_000);

/// How long members still send gossip to a member that they consider dead. If that member is alive,
/// the gossip tells it about the mistake. The member can then immediately refute its death.
const GOSSIP_TO_DEAD: Duration = Duration::from_secs(15);

const MAX_GROWTH_MIB: f64 = 5.0;

/// Returns the time limit for a cluster to converge after a fault of this length.
pub(super) fn heal_limit(length: Duration) -> Duration {
    if length < GOSSIP_TO_DEAD {
        HEAL
    } else {
        DEAD_RETRY + HEAL
    }
}

/// Returns the error for deaths that should not have been declared.
pub(super) fn called_dead(deaths: &[Death]) -> String {
    let deaths: Vec<String> = deaths.iter().map(Death::to_string).collect();
    format!("called dead: {}", deaths.join(", "))
}

pub(super) fn nobody_died(cluster: &Cluster, since: Instant) -> Outcome<()> {
    few_died(&cluster.deaths(since), 0)?;
    Ok(())
}

pub(super) fn few_died(deaths: &[Death], allowed: usize) -> Outcome {
    if deaths.len() > allowed {
        return Err(called_dead(deaths));
    }
    Ok(format!("{} false deaths", deaths.len()))
}

/// Fails if a host has reported the same change of a member more than once per minute.
pub(super) fn nobody_flapped(cluster: &Cluster, since: Instant) -> Outcome {
    let changes = ["member_up", "member_dead", "connected", "disconnected"];
    let most = cluster.most_repeats(&changes, since);
    let allowed = 1 + since.elapsed().as_secs() as usize / 60;

    let seen = format!("at most {most} changes of each kind a pair");
    if most > allowed {
        return Err(format!("{seen}, {allowed} allowed"));
    }
    Ok(seen)
}

/// Waits until `host` has exchanged replies with each of `peers` after `since`.
pub(super) fn serves(
    cluster: &Cluster,
    host: usize,
    peers: &[usize],
    since: Instant,
) -> Outcome<()> {
    retry(HEAL, || {
        for &peer in peers {
            if !cluster.have_talked(host, peer, since) {
                return Err(format!("no replies between it and {}", name_of_host(peer)));
            }
        }
        Ok(())
    })
}

/// Waits until a process has no more threads or file descriptors than before. Returns what it then
/// uses.
pub(super) fn releases_resources(cluster: &Cluster, host: usize, before: Usage) -> Outcome<Usage> {
    retry(2 * HEAL, || {
        let now = cluster.usage(host);
        if now.threads > before.threads || now.descriptors > before.descriptors {
            return Err(format!(
                "{} had {before:?}, has {now:?}",
                name_of_host(host)
            ));
        }
        Ok(now)
    })
}

/// Like [`releases_resources`] for several hosts, whose memory may not have grown much either.
/// Returns the largest growth.
pub(super) fn nothing_leaked(cluster: &Cluster, hosts: &[usize], before: &[Usage]) -> Outcome {
    let mut most = f64::MIN;
    for (&host, &before) in hosts.iter().zip(before) {
        let now = releases_resources(cluster, host, before)?;
        let growth = now.resident_bytes as f64 - before.resident_bytes as f64;
        most = most.max(growth / MIB);
    }

    if most >= MAX_GROWTH_MIB {
        return Err(format!("{most:+.1} MiB of memory"));
    }
    Ok(format!("{most:+.1} MiB"))
}
