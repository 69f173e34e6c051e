//! Short-lived nodes with new names join three nodes that stay, and go again. Does the cluster pay
//! for those that are long gone?

use std::{ops::Range, time::Duration};

use super::{Context, Experiment, Findings, SECOND, WARM_UP, statistics::median};
use crate::worlds::arena::{Arena, Setup};

pub(super) const E18: Experiment = Experiment {
    name: "E18",
    title: "short-lived nodes",
    run,
};

const LASTING: usize = 3;
const REMEMBER_FOR: Duration = Duration::from_secs(30);

/// The figures after so many short-lived nodes are the baseline.
const FIRST: usize = 100;

/// One node in so many is killed. The others leave.
const KILLED_ONE_IN: usize = 10;

/// How far a figure may be above its baseline. The moments at which members expire vary.
const TOLERANCE: f64 = 1.25;

const JOIN_POLL: Duration = Duration::from_micros(200);
const TIMEOUT: Duration = Duration::from_secs(60);

struct Figure {
    metric: &'static str,
    value: f64,
    unit: &'static str,
}

fn run(context: &Context) -> Findings {
    let total = context.size(20_000, 300).max(2 * FIRST);
    let mut setup = Setup::with_defaults(LASTING + total, 1);
    setup.mesh.remember_for = REMEMBER_FOR;

    let mut arena = Arena::new(setup);
    arena.start(0, None);
    for node in 1..LASTING {
        arena.start(node, Some(0));
    }
    arena.run_for(WARM_UP);

    let early = come_and_go(&mut arena, LASTING..LASTING + FIRST);
    let late = come_and_go(&mut arena, LASTING + FIRST..LASTING + total);

    let mut findings = Findings::default();
    for (early, late) in early.iter().zip(&late) {
        findings.add(early.metric, FIRST, early.value, early.unit);
        findings.add(late.metric, total, late.value, late.unit);
        if late.value > early.value * TOLERANCE {
            findings.missed.push(format!(
                "{} grows from {:.1} to {:.1} {}",
                late.metric, early.value, late.value, late.unit
            ));
        }
    }
    findings
}

/// Lets one node a second come and go. Returns what the first node holds then, and how long the
/// last joins have taken.
fn come_and_go(arena: &mut Arena, nodes: Range<usize>) -> Vec<Figure> {
    let mut joins = Vec::new();
    for node in nodes {
        arena.start(node, Some(0));
        let took = arena.wait_for(JOIN_POLL, TIMEOUT, |arena| has_joined(arena, node));
        joins.push(took.map_or(f64::INFINITY, |took| took.as_secs_f64() * 1_000.0));

        arena.run_for(SECOND / 2);
        if !node.is_multiple_of(KILLED_ONE_IN) {
            arena.leave(node);
        }
        arena.run_for(SECOND / 2);
        arena.crash(node);
    }

    let roster = arena.roster_entries(0);
    let cluster = arena.cluster(0);
    let count = |metric, value: usize| Figure {
        metric,
        value: value as f64,
        unit: "entries",
    };
    vec![
        count("members", cluster.swim.members().count()),
        count("marks_in_a_sync", cluster.swim.marks().len()),
        count("peers", cluster.mesh.known()),
        count("roster", roster),
        Figure {
            metric: "join_p50",
            value: median(&joins[joins.len() - FIRST / 2..]),
            unit: "ms",
        },
    ]
}

/// Returns true if the node knows all that stay.
fn has_joined(arena: &Arena, node: usize) -> bool {
    (0..LASTING).all(|lasting| arena.status(node, lasting).is_some())
}
