//! Plays many random scripts on several threads and collects the results.
//!
//! Each script runs on one thread, so the number of threads only changes the speed. A campaign
//! fails if a script breaks a rule, or if its nodes do not agree at the end. It also fails if a
//! situation that it should test never happened ([`Report::missing`]).

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    generate::generate,
    run::{Outcome, run},
    tally::Tally,
    world::Options,
};

/// A campaign with at least [`ENOUGH_SEEDS`] scripts must see each of these events. Otherwise it
/// did not test them.
const TRANSITIONS: &[&str] = &[
    "up",
    "suspect",
    "refuted",
    "dead",
    "left",
    "forced_out",
    "updated",
    "user_event",
    "forgotten",
    "connected",
    "replaced",
    "disconnected",
    "seed_failed",
];
const FAULTS: &[&str] = &[
    "block",
    "block_around",
    "block_frame",
    "block_handshake",
    "block_one_way",
    "clock_rate",
    "clog",
    "corrupt",
    "delay",
    "duplicate",
    "full_queue",
    "insider",
    "key_holder",
    "loss",
    "no_names",
    "old_memory",
    "outsider",
    "reorder",
    "sever",
    "skew",
    "stuck_worker",
    "unsigned",
];
const ACTS: &[&str] = &[
    "crash",
    "crash_host",
    "crash_moved",
    "leave",
    "stop",
    "overlap",
    "pause",
    "stall",
    "stress",
    "busy",
    "double_join",
    "tags",
    "emit",
    "force_leave",
];
const COUNTS: &[&str] = &[
    "conflicting_records",
    "disbelieved",
    "fast_deaths",
    "implausible",
    "late_timeouts",
    "probes_abandoned",
    "probes_by_evidence",
    "probes_connection",
    "probes_indirect",
    "rosters_restored",
    "suspects_judged",
    "vetoes",
    "crashes",
    "deaths_in_isolation",
    "outnumbering_forced_out",
    "replacements_judged",
    "state_writes",
    "twins_promoted",
    "drains",
    "emissions",
    "emissions_at_rest",
    "emissions_refused",
    "event_copies",
    "events_mended_by_sync",
    "events_over_connections",
    "events_pushed_without_gossip",
    "events_relayed_without_gossip",
    "events_of_strangers",
    "events_refused",
    "events_stale",
    "forced_leaves_asked",
    "idle_timeouts",
    "large_losses",
    "leaves_over",
    "leaves_unconfirmed",
    "pings_missed",
    "refusals",
    "replays_refused",
    "resets",
    "self_dials",
    "restarts",
    "statements_refused",
    "records_refused",
    "stops",
    "sync_answers",
    "syncs_lost",
];

/// A campaign looks for missing situations only if it plays at least this many scripts. With fewer
/// scripts, rare situations may be missing by chance.
const ENOUGH_SEEDS: u64 = 500;

/// The settings of a campaign.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) from: u64,
    pub(crate) seeds: u64,
    pub(crate) nodes: Option<(usize, usize)>,
    pub(crate) threads: usize,
    /// Whether the campaign ends after the first script that breaks a rule.
    pub(crate) stop_at_first: bool,
}

/// The results of a campaign.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) seeds: u64,
    /// The seeds of the scripts that failed, each with the reason.
    pub(crate) violations: BTreeMap<u64, String>,
    /// How many of these scripts failed because their nodes did not agree in time.
    pub(crate) unconverged: u64,
    pub(crate) tally: Tally,
    pub(crate) events: u64,
    /// How long the nodes of each successful script needed to agree.
    pub(crate) agreed: Vec<Duration>,
    /// The script whose nodes used the largest part of their time limit for agreement. The first
    /// number is the used part in thousandths, and the second one is the script's seed.
    pub(crate) closest: (u64, u64),
    /// The script with the most simulated events. The first number is the number of events, and the
    /// second one is the script's seed.
    pub(crate) heaviest: (u64, u64),
    pub(crate) took: Duration,
    /// A combination of all scripts' hashes. It does not depend on their order.
    pub(crate) hash: u64,
}

impl Report {
    fn add(&mut self, seed: u64, outcome: Outcome) {
        self.seeds += 1;
        self.events += outcome.events;
        self.heaviest = self.heaviest.max((outcome.events, seed));
        self.hash ^= outcome.hash.rotate_left((seed % 64) as u32);
        self.tally.merge(&outcome.tally);
        if let Some(agreed) = outcome.agreed_after {
            self.agreed.push(agreed);
            let share = agreed.as_millis() * 1_000 / outcome.bound.as_millis().max(1);
            self.closest = self.closest.max((share as u64, seed));
        }
        if let Some(why) = outcome.violation {
            self.unconverged += u64::from(why.starts_with("no agreement"));
            self.violations.insert(seed, why);
        }
    }

    /// Returns the situations that should have happened, but did not.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        if self.seeds < ENOUGH_SEEDS {
            return Vec::new();
        }
        let tables = [
            (TRANSITIONS, &self.tally.transitions),
            (FAULTS, &self.tally.faults),
            (ACTS, &self.tally.acts),
            (COUNTS, &self.tally.counts),
        ];
        let mut missing = Vec::new();
        for (names, table) in tables {
            missing.extend(names.iter().filter(|name| !table.contains_key(**name)));
        }
        missing
    }

    pub(crate) fn quantile(&mut self, percent: usize) -> Duration {
        self.agreed.sort_unstable();
        let last = self.agreed.len().saturating_sub(1);
        self.agreed
            .get(last * percent / 100)
            .copied()
            .unwrap_or_default()
    }
}

/// Runs a campaign. `progress` gets the number of finished scripts.
#[expect(
    clippy::disallowed_methods,
    reason = "a campaign reports how long it took, and runs seeds on threads of its own"
)]
pub(crate) fn campaign(plan: &Plan, progress: &(dyn Fn(u64) + Sync)) -> Report {
    let started = Instant::now();
    let next = AtomicU64::new(plan.from);
    let end = plan.from.saturating_add(plan.seeds);
    let over = AtomicBool::new(false);
    let report = Mutex::new(Report::default());
    std::thread::scope(|scope| {
        for _ in 0..plan.threads.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Relaxed);
                    if seed >= end || over.load(Relaxed) {
                        return;
                    }
                    let script = generate(seed, plan.nodes);
                    let options = Options::of(&script);
                    let outcome = run(script, options);
                    if plan.stop_at_first && outcome.violation.is_some() {
                        over.store(true, Relaxed);
                    }
                    let mut report = report.lock().unwrap_or_else(|poison| poison.into_inner());
                    report.add(seed, outcome);
                    progress(report.seeds);
                }
            });
        }
    });
    let mut report = report
        .into_inner()
        .unwrap_or_else(|poison| poison.into_inner());
    report.took = started.elapsed();
    report
}
