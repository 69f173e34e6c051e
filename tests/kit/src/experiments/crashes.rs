//! Members crash one after the other. How soon do the others notice?

use std::time::Duration;

use super::{
    Context, Experiment, Findings, SECOND,
    findings::series,
    statistics::{median, seconds_or_infinity},
};
use crate::{
    report::plot::{Plot, Scale},
    sim::network::below,
    worlds::arena::{Arena, ChangeKind, Setup},
};

pub(super) const E2: Experiment = Experiment {
    name: "E2",
    title: "a crash: first doubt, first verdict, known everywhere",
    run,
};

const WARM_UP: Duration = Duration::from_secs(3);
/// The pause before a crash is random, so that crashes fall on all phases of the timers.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Even among 1,000 members, a suspicion lasts at most 72 s.
const TIMEOUT: Duration = Duration::from_secs(300);

struct Case {
    nodes: usize,
    crashes_per_run: usize,
    runs: u64,
}

const fn case(nodes: usize, crashes_per_run: usize, runs: u64) -> Case {
    Case {
        nodes,
        crashes_per_run,
        runs,
    }
}

const CASES: &[Case] = &[case(10, 4, 50), case(100, 20, 10), case(1_000, 10, 1)];
const QUICK_CASES: &[Case] = &[case(8, 2, 1)];

/// What followed one crash. The times count from it.
struct Detection {
    first_suspect: Option<Duration>,
    first_dead: Option<Duration>,
    known_everywhere: Option<Duration>,
    false_positives: usize,
}

fn run(context: &Context) -> Findings {
    let mut findings = Findings::default();
    let mut medians = Vec::new();
    for case in context.choose(CASES, QUICK_CASES) {
        let seeds: Vec<u64> = (1..=case.runs).collect();
        let detections: Vec<Detection> = context
            .play_all(E2.name, &seeds, |seed| play(case, *seed))
            .into_iter()
            .flatten()
            .collect();

        let suspected = times(&detections, |detection| detection.first_suspect);
        let dead = times(&detections, |detection| detection.first_dead);
        let known = times(&detections, |detection| detection.known_everywhere);
        let mistakes: usize = detections.iter().map(|it| it.false_positives).sum();

        findings.add_percentiles("first_suspect", case.nodes, &suspected);
        findings.add_percentiles("first_dead", case.nodes, &dead);
        findings.add_percentiles("known_everywhere", case.nodes, &known);
        findings.add("false_positives", case.nodes, mistakes as f64, "events");
        medians.push((case.nodes as f64, median(&known)));
    }

    findings.plots.push(Plot {
        file: "E2",
        title: "E2: from a crash until every survivor knows (median)".to_owned(),
        x: ("members", Scale::Log),
        y: ("seconds", Scale::Linear),
        series: vec![series("nodosum", medians)],
    });
    findings
}

fn times(detections: &[Detection], time: fn(&Detection) -> Option<Duration>) -> Vec<f64> {
    detections
        .iter()
        .map(|detection| seconds_or_infinity(time(detection)))
        .collect()
}

fn play(case: &Case, seed: u64) -> Vec<Detection> {
    let mut arena = Arena::formed(Setup::with_defaults(case.nodes, seed));
    arena.run_for(WARM_UP);

    let mut detections = Vec::new();
    for _ in 0..case.crashes_per_run {
        let pause = below(&mut arena.rng, MAX_PAUSE);
        arena.run_for(pause);

        let victim = pick_running(&mut arena, case.nodes);
        detections.push(crash(&mut arena, victim));
    }
    detections
}

fn pick_running(arena: &mut Arena, nodes: usize) -> usize {
    loop {
        let node = arena.rng.index(nodes);
        if arena.is_running(node) {
            return node;
        }
    }
}

fn crash(arena: &mut Arena, victim: usize) -> Detection {
    arena.start_log();
    arena.crash(victim);
    let survivors = arena.running();
    arena.wait_for(SECOND, TIMEOUT, |arena| {
        arena.log.times(ChangeKind::Dead, &[victim]).len() >= survivors
    });

    let suspicions = arena.log.times(ChangeKind::Suspect, &[victim]);
    let deaths = arena.log.times(ChangeKind::Dead, &[victim]);
    Detection {
        first_suspect: suspicions.first().copied(),
        first_dead: deaths.first().copied(),
        known_everywhere: deaths.get(survivors - 1).copied(),
        false_positives: arena.log.false_positives(&[victim]),
    }
}
