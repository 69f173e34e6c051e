//! Members change their tags one after the other. How soon do the others know?

use std::time::Duration;

use super::{
    Context, Experiment, Findings, WARM_UP,
    findings::series,
    statistics::{completed_after, cumulative, max, median, seconds_or_infinity},
};
use crate::{
    report::plot::{Plot, Scale},
    worlds::arena::{Arena, ChangeKind, Setup},
};

pub(super) const E7: Experiment = Experiment {
    name: "E7",
    title: "how fast one piece of news spreads",
    run,
};

const STEP: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(15);
/// After each change, so that the gossip about it ends.
const PAUSE: Duration = Duration::from_secs(2);

/// Spreads the changing members over the cluster.
const ORIGIN_STRIDE: usize = 31;

struct Run {
    nodes: usize,
    changes: usize,
    loss_percent: u64,
}

impl Run {
    fn with_and_without_loss(nodes: usize, changes: usize) -> [Self; 2] {
        [0, 50].map(|loss_percent| Self {
            nodes,
            changes,
            loss_percent,
        })
    }

    /// Returns the seconds that Serf's formula for convergence predicts.
    fn serf_formula(&self) -> Option<f64> {
        match (self.nodes, self.loss_percent) {
            (30, 0) => Some(1.8),
            (30, 50) => Some(3.4),
            (1_000, 0) => Some(2.2),
            (1_000, 50) => Some(4.4),
            _ => None,
        }
    }
}

#[derive(Default)]
struct Outcome {
    /// For each change, the seconds until all members had it.
    known_everywhere: Vec<f64>,
    /// For each change and member, the time until the member had it.
    arrivals: Vec<Duration>,
}

fn run(context: &Context) -> Findings {
    let mut runs = Vec::new();
    if context.quick {
        runs.extend(Run::with_and_without_loss(20, 2));
    } else {
        runs.extend(Run::with_and_without_loss(30, 20));
        runs.extend(Run::with_and_without_loss(
            context.nodes.unwrap_or(1_000),
            5,
        ));
    }
    let outcomes = context.play_all(E7.name, &runs, play);

    let mut findings = Findings::default();
    for (run, outcome) in runs.iter().zip(&outcomes) {
        let times = &outcome.known_everywhere;
        for (statistic, value) in [("p50", median(times)), ("max", max(times))] {
            let metric = format!("known_everywhere_loss_{}_{statistic}", run.loss_percent);
            let row = findings.add(metric, run.nodes, value, "s");
            if let Some(predicted) = run.serf_formula() {
                row.compare_with("serf_formula", predicted);
            }
        }
    }

    findings.plots.push(plot(&runs, &outcomes));
    findings
}

fn play(run: &Run) -> Outcome {
    let mut arena = Arena::formed(Setup {
        loss_percent: run.loss_percent,
        ..Setup::full_mesh(run.nodes, 1)
    });
    arena.run_for(WARM_UP);

    let others = run.nodes - 1;
    let mut outcome = Outcome::default();
    for change in 0..run.changes {
        let origin = change * ORIGIN_STRIDE % run.nodes;
        arena.start_log();
        arena.set_tag(origin, change.to_string());
        arena.wait_for(STEP, TIMEOUT, |arena| {
            arena.log.times(ChangeKind::Updated, &[origin]).len() >= others
        });

        let arrivals = arena.log.times(ChangeKind::Updated, &[origin]);
        let last = completed_after(&arrivals, others);
        outcome.known_everywhere.push(seconds_or_infinity(last));
        outcome.arrivals.extend(arrivals);
        arena.run_for(PAUSE);
    }
    outcome
}

/// Shows the runs that have the size of the last one.
fn plot(runs: &[Run], outcomes: &[Outcome]) -> Plot {
    let nodes = runs.last().map_or(0, |run| run.nodes);
    let mut curves = Vec::new();
    for (run, outcome) in runs.iter().zip(outcomes).rev() {
        if run.nodes == nodes {
            let points = cumulative(&outcome.arrivals, run.changes * (nodes - 1));
            curves.push(series(format!("{} % lost", run.loss_percent), points));
        }
    }

    Plot {
        file: "E7",
        title: format!("E7: how one change spreads among {nodes} members"),
        x: ("seconds", Scale::Linear),
        y: ("members that know of it, %", Scale::Linear),
        series: curves,
    }
}
