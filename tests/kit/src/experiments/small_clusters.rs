//! Repeats the performance tests of chitchat, another membership library, and compares with their
//! limits.

use std::time::Duration;

use super::{
    Context, Experiment, Findings, WARM_UP,
    findings::series,
    statistics::{completed_after, max, mean, seconds, seconds_or_infinity},
};
use crate::{
    report::plot::{Plot, Scale},
    worlds::arena::{Arena, ChangeKind, Setup},
};

pub(super) const E8: Experiment = Experiment {
    name: "E8",
    title: "small clusters: detection, bytes, half of the datagrams lost",
    run,
};

const METER_TIME: Duration = Duration::from_secs(30);
const WATCH_TIME: Duration = Duration::from_secs(60);
const VICTIM: usize = 0;

const REFERENCE: &str = "chitchat_limit";

struct Case {
    nodes: usize,
    loss_percent: u64,
    /// The limits of chitchat's tests.
    max_detection_time: Option<Duration>,
    max_bytes_per_second: f64,
}

const fn case(nodes: usize, loss_percent: u64, time: Option<Duration>, bytes: f64) -> Case {
    Case {
        nodes,
        loss_percent,
        max_detection_time: time,
        max_bytes_per_second: bytes,
    }
}

const CASES: [Case; 6] = [
    case(10, 0, Some(Duration::from_secs(10)), 15_000.0),
    case(10, 50, None, 15_000.0),
    case(20, 0, Some(Duration::from_secs(10)), 25_000.0),
    case(40, 0, Some(Duration::from_secs(10)), 50_000.0),
    case(100, 0, Some(Duration::from_secs(10)), 120_000.0),
    case(100, 50, Some(Duration::from_secs(15)), 120_000.0),
];

struct Outcome {
    known_everywhere: Option<Duration>,
    /// The gossip that a node sends and receives before the crash.
    bytes_per_second: f64,
    false_positives: usize,
}

fn run(context: &Context) -> Findings {
    let cases: &[Case] = context.choose(&CASES, &CASES[..1]);
    let seeds = context.choose(5, 1);
    let mut runs = Vec::new();
    for case in cases {
        runs.extend((1..=seeds).map(|seed| (case, seed)));
    }
    let outcomes = context.play_all(E8.name, &runs, |(case, seed)| play(case, *seed));

    let mut findings = Findings::default();
    let mut without_loss = Vec::new();
    let mut with_loss = Vec::new();
    for (case, outcomes) in cases.iter().zip(outcomes.chunks(seeds as usize)) {
        add_rows(&mut findings, case, outcomes);

        let point = (case.nodes as f64, slowest_detection(outcomes));
        if case.loss_percent == 0 {
            without_loss.push(point);
        } else {
            with_loss.push(point);
        }
    }

    findings.plots.push(Plot {
        file: "E8",
        title: "E8: from a crash until everybody knows, the worst of five runs".to_owned(),
        x: ("members", Scale::Log),
        y: ("seconds", Scale::Linear),
        series: vec![
            series("nodosum", without_loss),
            series("nodosum, 50 % lost", with_loss),
        ],
    });
    findings
}

fn play(case: &Case, seed: u64) -> Outcome {
    let mut arena = Arena::formed(Setup {
        loss_percent: case.loss_percent,
        ..Setup::full_mesh(case.nodes, seed)
    });
    arena.start_log();
    arena.run_for(WARM_UP);

    arena.start_meter();
    arena.run_for(METER_TIME);
    let traffic = arena.stop_meter();
    let early_deaths = arena.log.deaths().count();

    arena.start_log();
    arena.crash(VICTIM);
    arena.run_for(WATCH_TIME);

    let verdicts = arena.log.times(ChangeKind::Dead, &[VICTIM]);
    Outcome {
        known_everywhere: completed_after(&verdicts, arena.running()),
        bytes_per_second: mean(&traffic.sent) + mean(&traffic.received),
        false_positives: early_deaths + arena.log.false_positives(&[VICTIM]),
    }
}

fn slowest_detection(outcomes: &[Outcome]) -> f64 {
    let times: Vec<f64> = outcomes
        .iter()
        .map(|outcome| seconds_or_infinity(outcome.known_everywhere))
        .collect();
    max(&times)
}

fn add_rows(findings: &mut Findings, case: &Case, outcomes: &[Outcome]) {
    let loss = case.loss_percent;

    let metric = format!("crash_known_everywhere_max_loss_{loss}");
    findings
        .add(metric, case.nodes, slowest_detection(outcomes), "s")
        .compare_with(REFERENCE, case.max_detection_time.map_or(f64::NAN, seconds));

    let metric = format!("gossip_both_ways_loss_{loss}");
    let bytes: Vec<f64> = outcomes.iter().map(|run| run.bytes_per_second).collect();
    findings
        .add(metric, case.nodes, mean(&bytes), "B/s")
        .compare_with(REFERENCE, case.max_bytes_per_second);

    let metric = format!("false_positives_loss_{loss}");
    let mistakes: usize = outcomes.iter().map(|run| run.false_positives).sum();
    findings
        .add(metric, case.nodes, mistakes as f64, "events")
        .compare_with(REFERENCE, 0.0);
}
