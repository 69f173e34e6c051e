//! Hosts that cannot reach each other, or can on one port only.

use std::time::Duration;

use super::outage::outage;
use crate::chaos::{
    Outcome,
    checks::{called_dead, nobody_died, nobody_flapped},
    cluster::{GOSSIP_PORT, PROGRAM_HOST, Plan, QUIC_PORT},
    network::name_of_host,
    trial::{Row, Trial},
};

const LENGTH: Duration = Duration::from_secs(30);

/// If a member does not answer a probe, other members also ping it. The profile `lan` asks up to
/// three of them, and `local` only one. With three, it is likely that one of them reaches both the
/// prober and the probed member.
const THREE_INDIRECT_PROBES: Plan = Plan {
    profile: "lan",
    ..Plan::of(5)
};

/// The host that reaches both halves in the row `bridge`.
const BRIDGE_HOST: usize = 0;

pub(super) const HALVES: Row = Row {
    name: "halves",
    fault: "the network falls into two halves",
    required: "one verdict a pair; whole within 10 s of the heal (52 s after 15 s or more)",
    plan: Plan::of(5),
    act: halves,
};

fn halves(trial: &mut Trial) -> Outcome {
    outage(
        trial,
        Duration::from_secs(12),
        |switch| switch.cut(|from, to| (from < 2) != (to < 2)),
        |cluster, since| {
            let deaths = cluster.deaths(since).len();
            if deaths == 0 {
                return Err("nobody noticed".to_owned());
            }
            Ok(format!(
                "{deaths} verdicts, {}",
                nobody_flapped(cluster, since)?
            ))
        },
    )
}

pub(super) const ONE_WAY: Row = Row {
    name: "one-way",
    fault: "one host reaches two others no more, and hears them",
    required: "at most one change a minute and pair, `--explain` names the connection; whole again",
    plan: Plan::of(5),
    act: one_way,
};

fn one_way(trial: &mut Trial) -> Outcome {
    let victim = trial.cluster.last_host();
    outage(
        trial,
        LENGTH,
        |switch| switch.cut(|from, to| from == victim && to < 2),
        |cluster, since| {
            let explained = cluster.client(&["members", &name_of_host(victim), "--explain"])?;
            if !explained.contains("last error") {
                return Err(format!("not explained: {explained}"));
            }
            nobody_flapped(cluster, since)
        },
    )
}

pub(super) const DEAF: Row = Row {
    name: "deaf",
    fault: "one host hears nobody, and all hear it",
    required: "at most one change a minute and pair; whole again",
    plan: Plan::of(5),
    act: deaf,
};

fn deaf(trial: &mut Trial) -> Outcome {
    let victim = trial.cluster.last_host();
    outage(
        trial,
        LENGTH,
        |switch| switch.cut(|_, to| to == victim),
        |cluster, since| nobody_flapped(cluster, since),
    )
}

pub(super) const BRIDGE: Row = Row {
    name: "bridge",
    fault: "two halves that only one host reaches both",
    required: "the bridge and all others stay alive for each other; at most one change a minute and pair",
    plan: THREE_INDIRECT_PROBES,
    act: bridge,
};

fn bridge(trial: &mut Trial) -> Outcome {
    outage(
        trial,
        LENGTH,
        |switch| {
            switch.cut(|from, to| from != BRIDGE_HOST && to != BRIDGE_HOST && from % 2 != to % 2)
        },
        |cluster, since| {
            // The halves may declare each other dead.
            let deaths = cluster.deaths(since);
            if deaths
                .iter()
                .any(|death| death.is_of(BRIDGE_HOST) || death.reporter == BRIDGE_HOST)
            {
                return Err(called_dead(&deaths));
            }
            nobody_flapped(cluster, since)
        },
    )
}

pub(super) const RING: Row = Row {
    name: "ring",
    fault: "everybody reaches two neighbours only",
    required: "at most one change a minute and pair; whole again",
    plan: THREE_INDIRECT_PROBES,
    act: ring,
};

fn ring(trial: &mut Trial) -> Outcome {
    let size = trial.cluster.size();
    outage(
        trial,
        LENGTH,
        |switch| switch.cut(|from, to| (from + 1) % size != to && (to + 1) % size != from),
        |cluster, since| nobody_flapped(cluster, since),
    )
}

pub(super) const QUIC_BLOCKED: Row = Row {
    name: "quic-blocked",
    fault: "a host's QUIC port is blocked, gossip passes",
    required: "alive and not connected for all; at most one change a minute and pair",
    plan: Plan::of(5),
    act: quic_blocked,
};

fn quic_blocked(trial: &mut Trial) -> Outcome {
    let victim = trial.cluster.last_host();
    outage(
        trial,
        LENGTH,
        |switch| switch.block_port(victim, QUIC_PORT),
        |cluster, since| {
            nobody_died(cluster, since)?;
            let seen = nobody_flapped(cluster, since)?;

            match cluster.view(PROGRAM_HOST)?.member(victim) {
                Some(member) if member["status"] == "alive" && member["connected"] == false => {
                    Ok(format!("alive and not connected, {seen}"))
                }
                member => Err(format!("seen as {member:?}")),
            }
        },
    )
}

pub(super) const GOSSIP_BLOCKED: Row = Row {
    name: "gossip-blocked",
    fault: "a host's gossip port is blocked, QUIC passes",
    required: "nobody called dead; at most one change a minute and pair",
    plan: Plan::of(5),
    act: gossip_blocked,
};

fn gossip_blocked(trial: &mut Trial) -> Outcome {
    let victim = trial.cluster.last_host();
    outage(
        trial,
        LENGTH,
        |switch| switch.block_port(victim, GOSSIP_PORT),
        |cluster, since| {
            nobody_died(cluster, since)?;
            nobody_flapped(cluster, since)
        },
    )
}
