//! All members join through one seed at the same moment. When do their views converge?

use std::{collections::BTreeSet, time::Duration};

use super::{
    Context, Experiment, Findings, SECOND,
    findings::series,
    statistics::{mean, percentile, seconds, seconds_or_infinity},
};
use crate::{
    report::plot::{Plot, Scale},
    worlds::arena::{Arena, Setup},
};

pub(super) const E3: Experiment = Experiment {
    name: "E3",
    title: "bootstrap: everybody joins one seed",
    run,
};

/// How long the seed runs alone.
const HEAD_START: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Default)]
struct Outcome {
    nodes: usize,
    converged_after: Option<Duration>,
    /// All sizes of the cluster that any node has reported.
    sizes_seen: BTreeSet<usize>,
    /// Curves over seconds of the sizes that the nodes report.
    mean_size: Vec<(f64, f64)>,
    first_percentile_size: Vec<(f64, f64)>,
}

fn run(context: &Context) -> Findings {
    let sizes = match context.nodes {
        Some(nodes) => vec![nodes],
        None => context.choose(vec![500, 2_000], vec![20]),
    };
    let mut outcomes = context.play_all(E3.name, &sizes, |nodes| play(*nodes));

    let mut findings = Findings::default();
    for outcome in &outcomes {
        let converged = seconds_or_infinity(outcome.converged_after);
        let sizes_seen = outcome.sizes_seen.len() as f64;
        findings.add("equal_views_after", outcome.nodes, converged, "s");
        findings.add("different_sizes_seen", outcome.nodes, sizes_seen, "sizes");
    }

    findings.plots.extend(outcomes.pop().map(plot));
    findings
}

fn play(nodes: usize) -> Outcome {
    let mut arena = Arena::new(Setup::with_defaults(nodes, 1));
    arena.start(0, None);
    arena.run_for(HEAD_START);
    for node in 1..nodes {
        arena.start(node, Some(0));
    }

    let mut outcome = Outcome {
        nodes,
        ..Outcome::default()
    };
    while arena.now() < HEAD_START + TIMEOUT {
        arena.run_for(SECOND);
        let elapsed = arena.now() - HEAD_START;
        outcome.observe(&arena, elapsed);
        if arena.has_converged() {
            outcome.converged_after = Some(elapsed);
            break;
        }
    }
    outcome
}

impl Outcome {
    fn observe(&mut self, arena: &Arena, elapsed: Duration) {
        let mut sizes = Vec::new();
        for swim in arena.swims() {
            self.sizes_seen.insert(swim.alive_count());
            sizes.push(swim.alive_count() as f64);
        }

        let time = seconds(elapsed);
        self.mean_size.push((time, mean(&sizes)));
        self.first_percentile_size
            .push((time, percentile(&sizes, 1.0)));
    }
}

fn plot(outcome: Outcome) -> Plot {
    let nodes = outcome.nodes;
    Plot {
        file: "E3",
        title: format!("E3: members known to a node while {nodes} join one seed"),
        x: ("seconds since the joiners started", Scale::Linear),
        y: ("members known", Scale::Linear),
        series: vec![
            series("nodosum, mean", outcome.mean_size),
            series("nodosum, worst 1 %", outcome.first_percentile_size),
        ],
    }
}
