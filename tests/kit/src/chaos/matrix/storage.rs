//! A state directory that is full or damaged. A node saves its list of members there, the *roster*.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use nodosum::unversioned::roster::Image;

use crate::chaos::{
    Outcome,
    checks::{HEAL, nobody_died},
    cluster::{Cluster, Plan},
    limits::SmallDisk,
    time::{retry, span},
    trial::{Row, Trial},
};

const STATE_DIR: &str = "state";

/// Restarts a host with a state directory, and waits until it has saved its roster. Returns the
/// path of the roster.
fn restart_with_state(cluster: &mut Cluster, host: usize) -> Outcome<PathBuf> {
    let dir = cluster.path(STATE_DIR);
    cluster.hosts[host]
        .flags
        .extend(["--state-dir".to_owned(), dir.display().to_string()]);
    cluster.kill_and_spawn(host)?;
    cluster.converge(HEAL)?;

    let roster = dir.join("roster");
    retry(HEAL, || {
        if !roster.exists() {
            return Err("no roster was written".to_owned());
        }
        Ok(())
    })?;
    Ok(roster)
}

pub(super) const DISK: Row = Row {
    name: "disk",
    fault: "the disk of the state directory is full",
    required: "a warning, the old roster stays whole, membership does not notice",
    plan: Plan::of(5),
    act: disk,
};

fn disk(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let victim = cluster.last_host();
    let disk = SmallDisk::mount(cluster.path(STATE_DIR))?;
    let roster = restart_with_state(cluster, victim)?;

    let since = Instant::now();
    disk.fill()?;
    trial.injected = "a disk without room".to_owned();

    // Host 1 leaves and returns, so the victim must save its roster again.
    cluster.leave(1)?;
    cluster.spawn(1)?;
    cluster.converge(HEAL)?;
    let warnings = retry(2 * HEAL, || match cluster.alarms_of(victim).len() {
        0 => Err("nobody was told that the roster is not saved".to_owned()),
        count => Ok(count),
    })?;

    let image = fs::read(&roster).map_err(|error| error.to_string())?;
    Image::decode(&image).map_err(|error| format!("the old roster is broken: {error}"))?;
    nobody_died(cluster, since)?;

    cluster.kill_and_spawn(victim)?;
    let back = cluster.converge(HEAL)?;
    disk.clear();
    Ok(format!(
        "{warnings} warning, the old roster is whole, back from it after {}",
        span(back)
    ))
}

pub(super) const BROKEN_STATE: Row = Row {
    name: "broken-state",
    fault: "the roster on the disk is damaged",
    required: "one warning each, back within 10 s",
    plan: Plan::of(5),
    act: broken_state,
};

#[derive(Clone, Copy)]
enum Damage {
    FlippedBit,
    Truncation,
}

fn broken_state(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let victim = cluster.last_host();
    let roster = restart_with_state(cluster, victim)?;

    let mut longest = Duration::ZERO;
    for damage in [Damage::FlippedBit, Damage::Truncation] {
        cluster.kill(victim);
        let mut image = fs::read(&roster).map_err(|error| error.to_string())?;
        let middle = image.len() / 2;
        match damage {
            Damage::FlippedBit => image[middle] ^= 1,
            Damage::Truncation => image.truncate(middle),
        }
        fs::write(&roster, &image).map_err(|error| error.to_string())?;

        cluster.spawn(victim)?;
        longest = longest.max(cluster.converge(HEAL)?);
    }
    trial.injected = "a roster with a wrong bit, and half a roster".to_owned();

    let warnings = cluster.alarms();
    let seen = format!(
        "back after {} at most, {} warnings",
        span(longest),
        warnings.len()
    );
    if warnings.len() != 2 {
        return Err(format!("{seen}: {warnings:?}"));
    }
    Ok(seen)
}
