//! Datagrams that are lost, late, duplicated or damaged, in the same way between all hosts.

use std::time::{Duration, Instant};

use super::outage::outage;
use crate::chaos::{
    Outcome,
    checks::{HEAL, few_died, nobody_died},
    cluster::{Cluster, Plan},
    switch::Condition,
    time::span,
    trial::{Row, Trial},
};

const LOSS_LENGTH: Duration = Duration::from_secs(30);
const LENGTH: Duration = Duration::from_secs(15);

/// Changes all links. The cluster must still work meanwhile, and nobody may be declared dead.
fn tolerates(trial: &mut Trial, default_length: Duration, change: fn(&mut Condition)) -> Outcome {
    outage(
        trial,
        default_length,
        |switch| switch.change_all(change),
        still_works,
    )
}

fn still_works(cluster: &mut Cluster, since: Instant) -> Outcome {
    nobody_died(cluster, since)?;
    let took = cluster.converge(HEAL)?;
    Ok(format!(
        "nobody called dead, all answered within {} meanwhile",
        span(took)
    ))
}

pub(super) const LOSS_5: Row = Row {
    name: "loss-5",
    fault: "5 % of all datagrams are lost",
    required: "nobody called dead, everybody answers",
    plan: Plan::of(5),
    act: |trial| tolerates(trial, LOSS_LENGTH, |link| link.loss_percent = 5),
};

pub(super) const LOSS_20: Row = Row {
    name: "loss-20",
    fault: "20 % of all datagrams are lost",
    required: "at most one false death a node and hour",
    plan: Plan::of(5),
    act: loss_20,
};

fn loss_20(trial: &mut Trial) -> Outcome {
    outage(
        trial,
        LOSS_LENGTH,
        |switch| switch.change_all(|link| link.loss_percent = 20),
        |cluster, since| {
            // The limit is rounded up, so even a short run may have one false death.
            let hours = since.elapsed().as_secs_f64() / 3_600.0;
            let allowed = (hours * cluster.size() as f64).ceil() as usize;
            few_died(&cluster.deaths(since), allowed)
        },
    )
}

pub(super) const LOSS_40: Row = Row {
    name: "loss-40",
    fault: "40 % of all datagrams are lost",
    required: "whole again by itself",
    plan: Plan::of(5),
    act: loss_40,
};

fn loss_40(trial: &mut Trial) -> Outcome {
    outage(
        trial,
        LOSS_LENGTH,
        |switch| switch.change_all(|link| link.loss_percent = 40),
        |cluster, since| Ok(format!("{} deaths", cluster.deaths(since).len())),
    )
}

pub(super) const DELAY: Row = Row {
    name: "delay",
    fault: "every datagram takes 50 to 70 ms",
    required: "nobody called dead, everybody answers",
    plan: Plan::of(5),
    act: delay,
};

fn delay(trial: &mut Trial) -> Outcome {
    tolerates(trial, LENGTH, |link| {
        link.delay = Duration::from_millis(50);
        link.jitter = Duration::from_millis(20);
    })
}

pub(super) const REORDER: Row = Row {
    name: "reorder",
    fault: "a quarter of all datagrams is overtaken",
    required: "nobody called dead, everybody answers",
    plan: Plan::of(5),
    act: |trial| tolerates(trial, LENGTH, |link| link.reorder_percent = 25),
};

pub(super) const DUPLICATE: Row = Row {
    name: "duplicate",
    fault: "a quarter of all datagrams comes twice",
    required: "nobody called dead, everybody answers",
    plan: Plan::of(5),
    act: |trial| tolerates(trial, LENGTH, |link| link.duplicate_percent = 25),
};

pub(super) const CORRUPT: Row = Row {
    name: "corrupt",
    fault: "5 % of all datagrams have a wrong byte",
    required: "nobody called dead, everybody answers",
    plan: Plan::of(5),
    act: |trial| tolerates(trial, LENGTH, |link| link.corrupt_percent = 5),
};

pub(super) const BLACK_HOLE: Row = Row {
    name: "black-hole",
    fault: "packets of more than 1,300 bytes vanish, and members send larger ones",
    required: "nobody called dead, everybody answers",
    plan: Plan {
        max_datagram_bytes: Some(1_452),
        ..Plan::of(5)
    },
    act: |trial| tolerates(trial, LENGTH, |link| link.max_bytes = Some(1_300)),
};

pub(super) const NARROW: Row = Row {
    name: "narrow",
    fault: "every way carries 50 kB a second, and more is sent",
    required: "nobody called dead, everybody answers",
    plan: Plan::of(5),
    act: narrow,
};

fn narrow(trial: &mut Trial) -> Outcome {
    tolerates(trial, Duration::from_secs(20), |link| {
        link.bytes_per_second = Some(50_000)
    })
}
