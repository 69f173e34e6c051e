//! Plays many seeds of a world, and sums up the results.
//!
//! A campaign fails if a run breaks an invariant, or if something that it should test has never
//! happened.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{Outcome, Recovery, Tally, World, play};

#[derive(Debug, Clone)]
pub struct Plan {
    pub seeds: Range<u64>,
    /// Each run has one thread, so this changes only the speed.
    pub threads: usize,
    /// Whether the campaign ends at the first violation.
    pub stop_at_first: bool,
}

impl Plan {
    /// Plays all of `seeds`, on all cores.
    pub fn new(seeds: Range<u64>) -> Self {
        Self {
            seeds,
            threads: cores(),
            stop_at_first: false,
        }
    }
}

#[derive(Debug, Default)]
pub struct Report {
    pub seeds: u64,
    /// By seed.
    pub violations: BTreeMap<u64, String>,
    /// What should have happened, but has not.
    pub missing: Vec<&'static str>,
    pub tally: Tally,
    pub events: u64,
    pub node_time: Duration,
    /// By seed.
    pub recoveries: BTreeMap<u64, Recovery>,
    /// Combines the traces of all runs, whatever their order was.
    pub trace: u64,
    /// In real time.
    pub took: Duration,
}

impl Report {
    pub fn has_passed(&self) -> bool {
        self.violations.is_empty() && self.missing.is_empty()
    }

    fn add(&mut self, seed: u64, outcome: Outcome) {
        self.seeds += 1;
        self.tally.merge(&outcome.tally);
        self.events += outcome.events;
        self.node_time += outcome.node_time;
        self.trace ^= outcome.trace.rotate_left((seed % 64) as u32);

        if let Some(recovery) = outcome.recovery {
            self.recoveries.insert(seed, recovery);
        }
        if let Some(why) = outcome.violation {
            self.violations.insert(seed, why);
        }
    }
}

/// `progress` gets the number of finished runs.
pub fn run<W: World>(world: &W, plan: &Plan, progress: &(dyn Fn(u64) + Sync)) -> Report {
    let started = Instant::now();
    let report = Mutex::new(Report::default());
    in_parallel(plan.seeds.clone(), plan.threads, &|seed| {
        let outcome = play(world, &world.generate(seed), false);
        let is_last = plan.stop_at_first && outcome.violation.is_some();

        let mut report = report.lock();
        report.add(seed, outcome);
        progress(report.seeds);
        if is_last {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });

    let mut report = report.into_inner();
    report.took = started.elapsed();
    if report.seeds >= W::COVERAGE.min_seeds {
        for (group, names) in W::COVERAGE.required {
            let missing = names
                .iter()
                .filter(|name| report.tally.get(*group, name) == 0);
            report.missing.extend(missing);
        }
    }
    report
}

/// Calls `work` once with each number, lower ones first. After a `Break`, no further call begins.
pub(crate) fn in_parallel(
    numbers: Range<u64>,
    threads: usize,
    work: &(dyn Fn(u64) -> ControlFlow<()> + Sync),
) {
    let next = AtomicU64::new(numbers.start);
    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                loop {
                    let advance = |number| (number < numbers.end).then(|| number + 1);
                    let Ok(number) = next.try_update(Relaxed, Relaxed, advance) else {
                        return;
                    };
                    if work(number).is_break() {
                        next.store(numbers.end, Relaxed);
                    }
                }
            });
        }
    });
}

pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}
