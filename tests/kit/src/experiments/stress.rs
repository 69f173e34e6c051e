//! Some members are deaf most of the time, and a healthy one crashes. Who is declared dead, and how
//! soon?

use std::time::Duration;

use nodosum::unversioned::Rng;

use super::{Context, Experiment, Findings, WARM_UP, statistics::seconds_or_infinity};
use crate::worlds::arena::{Arena, Setup};

pub(super) const E1: Experiment = Experiment {
    name: "E1",
    title: "false positives under stress",
    run,
};

const SEED: u64 = 1;
/// Sets the choice of the stressed members apart from the random numbers of the arena.
const CHOICE_SALT: u64 = 0x5717_e55e_d000_0000;

const STRESS_TIME: Duration = Duration::from_secs(120);
const RECOVERY_TIME: Duration = Duration::from_secs(60);
const CRASH_AT: Duration = WARM_UP.saturating_add(Duration::from_secs(20));

/// A stressed member is deaf and free in turns.
#[derive(Clone, Copy)]
struct Cycle {
    deaf: Duration,
    free: Duration,
}

const fn cycle(deaf_ms: u64, free_ms: u64) -> Cycle {
    Cycle {
        deaf: Duration::from_millis(deaf_ms),
        free: Duration::from_millis(free_ms),
    }
}

const CYCLES: [Cycle; 5] = [
    cycle(512, 64),
    cycle(2_048, 256),
    cycle(8_192, 1_024),
    cycle(16_384, 4_096),
    cycle(32_768, 16_384),
];

struct Run {
    nodes: usize,
    stressed: usize,
    cycle: Cycle,
}

#[derive(Default)]
struct Outcome {
    stressed: usize,
    /// How often any member declared a healthy member dead.
    false_positives: usize,
    /// How often a healthy member did so.
    false_positives_at_healthy: usize,
    verdicts_on_stressed: usize,
    /// From the crash until the first healthy member knew of it.
    first_knew: Option<Duration>,
    all_knew: Option<Duration>,
}

fn run(context: &Context) -> Findings {
    let nodes = context.choose(100, 16);
    let counts: &[usize] = context.choose(&[1, 4, 8, 16, 32], &[2]);
    let cycles: &[Cycle] = context.choose(&CYCLES, &CYCLES[2..3]);

    let mut runs = Vec::new();
    for &stressed in counts {
        for &cycle in cycles {
            runs.push(Run {
                nodes,
                stressed,
                cycle,
            });
        }
    }

    let mut report = Report {
        nodes,
        outcomes: context.play_all(E1.name, &runs, play),
        findings: Findings::default(),
    };
    report.add_sums("false_positives", |outcome| outcome.false_positives);
    report.add_sums("false_positives_at_healthy", |outcome| {
        outcome.false_positives_at_healthy
    });
    report.add_sums("verdicts_on_stressed", |outcome| {
        outcome.verdicts_on_stressed
    });
    report.add_percentiles("crash_first_dead", |outcome| outcome.first_knew);
    report.add_percentiles("crash_known_to_healthy", |outcome| outcome.all_knew);

    let millis: Vec<_> = cycles
        .iter()
        .map(|cycle| (cycle.deaf.as_millis(), cycle.free.as_millis()))
        .collect();
    report.findings.notes.push(format!(
        "{} runs of {} s of stress and {} s after; blocked/gap in ms: {millis:?}",
        runs.len(),
        STRESS_TIME.as_secs(),
        RECOVERY_TIME.as_secs()
    ));
    report.findings
}

fn play(run: &Run) -> Outcome {
    let mut arena = Arena::formed(Setup::full_mesh(run.nodes, SEED));
    arena.start_log();
    arena.run_for(WARM_UP);

    let mut order: Vec<usize> = (0..run.nodes).collect();
    Rng::new(SEED ^ CHOICE_SALT).shuffle(&mut order);
    let (stressed, healthy) = order.split_at(run.stressed);
    let victim = healthy[0];

    let end = arena.now() + STRESS_TIME;
    while arena.now() < end {
        for &node in stressed {
            arena.deafen(node);
        }
        advance(&mut arena, run.cycle.deaf, end, victim);

        for &node in stressed {
            arena.release(node);
        }
        advance(&mut arena, run.cycle.free, end, victim);
    }

    arena.run_for(RECOVERY_TIME);
    evaluate(&arena, stressed, victim)
}

/// Runs for `time`, but not beyond `end`. Crashes the victim on the way when that is due.
fn advance(arena: &mut Arena, time: Duration, end: Duration, victim: usize) {
    let until = end.min(arena.now() + time);
    if until >= CRASH_AT && arena.is_running(victim) {
        arena.run_until(CRASH_AT);
        arena.crash(victim);
    }
    arena.run_until(until);
}

fn evaluate(arena: &Arena, stressed: &[usize], victim: usize) -> Outcome {
    let mut outcome = Outcome {
        stressed: stressed.len(),
        ..Outcome::default()
    };

    let mut detections = Vec::new();
    for death in arena.log.deaths() {
        let is_at_healthy = !stressed.contains(&death.observer);
        if death.member == victim {
            if is_at_healthy && death.after >= CRASH_AT {
                detections.push(death.after - CRASH_AT);
            }
        } else if stressed.contains(&death.member) {
            outcome.verdicts_on_stressed += 1;
        } else {
            outcome.false_positives += 1;
            if is_at_healthy {
                outcome.false_positives_at_healthy += 1;
            }
        }
    }

    let healthy_survivors = arena.running() - stressed.len();
    outcome.first_knew = detections.first().copied();
    outcome.all_knew = detections.get(healthy_survivors - 1).copied();
    outcome
}

struct Report {
    nodes: usize,
    outcomes: Vec<Outcome>,
    findings: Findings,
}

impl Report {
    /// Adds a row for each number of stressed members, and one for all runs.
    fn add_sums(&mut self, metric: &str, count: fn(&Outcome) -> usize) {
        let mut total = 0;
        for group in self.outcomes.chunk_by(|a, b| a.stressed == b.stressed) {
            let sum: usize = group.iter().map(count).sum();
            let name = format!("{metric}_stressed_{}", group[0].stressed);
            self.findings.add(name, self.nodes, sum as f64, "events");
            total += sum;
        }
        self.findings
            .add(metric, self.nodes, total as f64, "events");
    }

    fn add_percentiles(&mut self, metric: &str, time: fn(&Outcome) -> Option<Duration>) {
        let times: Vec<f64> = self
            .outcomes
            .iter()
            .map(|outcome| seconds_or_infinity(time(outcome)))
            .collect();
        self.findings.add_percentiles(metric, self.nodes, &times);
    }
}
