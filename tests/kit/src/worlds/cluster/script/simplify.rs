//! Offers the shrinker scripts with fewer nodes, shorter acts and more usual settings.

use std::time::Duration;

use super::{AFTER_LAST_ACT, Act, Kind, Script, last_change, without};
use crate::{
    sim::{self, network::Hosts},
    worlds::cluster::ClusterWorld,
};

type Shrinker<'a> = sim::shrink::Shrinker<'a, ClusterWorld>;

/// Times are rounded to multiples of this.
const ROUND_MS: u64 = 500;

pub(crate) fn simplify(shrinker: &mut Shrinker<'_>) {
    remove_nodes(shrinker);
    shorten_acts(shrinker);
    close_gaps(shrinker);
    use_plain_settings(shrinker);
}

/// Offers the best script with one change, unless that leaves an act without a length.
fn offer(shrinker: &mut Shrinker<'_>, change: impl FnOnce(&mut Script)) {
    let mut candidate = shrinker.best().clone();
    change(&mut candidate);
    if candidate.acts.iter().all(Act::is_playable) {
        shrinker.offer(candidate);
    }
}

/// Keeps the first node, through which the others join.
fn remove_nodes(shrinker: &mut Shrinker<'_>) {
    for node in (1..shrinker.best().nodes).rev() {
        offer(shrinker, |script| remove_node(script, node));
    }
}

/// Removes the acts about a node. The last node also disappears from the cluster; the others keep
/// their numbers.
fn remove_node(script: &mut Script, node: usize) {
    script.acts.retain(|act| !act.kind.concerns(node));
    if node + 1 != script.nodes {
        return;
    }

    script.nodes -= 1;
    script.skewed = without(&script.skewed, node);
    script.guests = without(&script.guests, node);
    for act in &mut script.acts {
        match &mut act.kind {
            Kind::Link { from, to, .. } => {
                *from = without(from, node);
                *to = without(to, node);
            }
            Kind::Start { via, .. } | Kind::Join { via, .. } => *via = without(via, node),
            _ => {}
        }
    }
    script.acts.retain(|act| !act.kind.is_empty());
}

#[derive(Clone, Copy)]
enum Cut {
    SecondHalf,
    FirstHalf,
    LastEighth,
}

fn shorten_acts(shrinker: &mut Shrinker<'_>) {
    for index in 0..shrinker.best().acts.len() {
        for cut in [Cut::SecondHalf, Cut::FirstHalf, Cut::LastEighth] {
            offer(shrinker, |script| shorten(&mut script.acts[index], cut));
        }
    }
}

fn shorten(act: &mut Act, cut: Cut) {
    let Some(until) = act.until else {
        return;
    };

    let length = until.saturating_sub(act.at);
    match cut {
        Cut::SecondHalf => act.until = Some(act.at + round_down(length / 2, 1)),
        Cut::FirstHalf => act.at += round_down(length / 2, 1),
        Cut::LastEighth => act.until = Some(until - round_down(length / 8, 1)),
    }
}

/// Finds the last act that takes no time, such as a start, and moves all later acts closer to it.
fn close_gaps(shrinker: &mut Shrinker<'_>) {
    let anchor = shrinker
        .best()
        .acts
        .iter()
        .filter(|act| !act.kind.lasts())
        .map(|act| act.at)
        .max()
        .unwrap_or_default();

    // Without a shift, only the end of the faults moves.
    for shift in [10_000, 2_000, 500, 0].map(Duration::from_millis) {
        offer(shrinker, |script| {
            for act in &mut script.acts {
                if act.at >= anchor + shift {
                    act.at -= shift;
                    act.until = act.until.map(|until| until - shift);
                }
            }
            script.faults_end = last_change(&script.acts) + AFTER_LAST_ACT;
        });
    }
}

fn use_plain_settings(shrinker: &mut Shrinker<'_>) {
    offer(shrinker, |script| script.clocks_ppm = 0);
    offer(shrinker, |script| script.skewed = Hosts::default());
    offer(shrinker, |script| {
        script.tombstone = Duration::from_secs(86_400)
    });
    offer(shrinker, |script| script.icmp = true);
    offer(shrinker, |script| {
        script.latency = Duration::from_micros(300);
        script.jitter = Duration::from_micros(20);
    });
    offer(shrinker, start_all_at_once);
    offer(shrinker, round_times);
}

fn start_all_at_once(script: &mut Script) {
    for act in &mut script.acts {
        if matches!(act.kind, Kind::Start { .. }) {
            act.at = Duration::ZERO;
        }
    }
}

fn round_times(script: &mut Script) {
    for act in &mut script.acts {
        act.at = round_down(act.at, ROUND_MS);
        act.until = act.until.map(|until| round_up(until, ROUND_MS));
    }
}

fn round_down(time: Duration, step_ms: u64) -> Duration {
    Duration::from_millis(time.as_millis() as u64 / step_ms * step_ms)
}

fn round_up(time: Duration, step_ms: u64) -> Duration {
    Duration::from_millis((time.as_millis() as u64).next_multiple_of(step_ms))
}
