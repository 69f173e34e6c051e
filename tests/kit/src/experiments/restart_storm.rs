//! Three in ten members crash together and start again. When do the views converge, and how much
//! memory does a node need meanwhile?

use std::{fs, time::Duration};

use nodosum::unversioned::{membership::Swim, wire::record::VerifiedRecord};

use super::{
    Context, Experiment, Findings, SECOND,
    findings::series,
    statistics::{mean, seconds, seconds_or_infinity},
};
use crate::{
    report::plot::{Plot, Scale},
    worlds::arena::{Arena, Setup},
};

pub(super) const E13: Experiment = Experiment {
    name: "E13",
    title: "a restart storm and the state of a node",
    run,
};

const WARM_UP: Duration = Duration::from_secs(2);
const DOWNTIME: Duration = SECOND;
const STEP: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(180);

/// The first nodes are the seeds.
const SEEDS: usize = 3;
/// To save time, the curve of new records is the mean of about this many nodes.
const OBSERVERS: usize = 100;

/// The memory that a node may use for each member, without the member's record.
const MAX_BYTES_PER_MEMBER: f64 = 256.0;
/// The memory that a node may use besides, whatever the number of members.
const MAX_FIXED_BYTES: f64 = 65_536.0;

/// On all machines that run these experiments.
const PAGE_BYTES: f64 = 4_096.0;

#[derive(Default)]
struct Outcome {
    converged_after: Option<Duration>,
    /// The memory of a node before the crashes.
    formed_bytes: f64,
    peak_bytes: f64,
    /// The memory of one record. It is not part of the other figures, because all nodes here share
    /// one copy.
    record_bytes: f64,
    most_queued_updates: usize,
    most_members: usize,
    most_pending_events: u64,
    /// A curve over seconds: the percentage of the restarted members whose new record an average
    /// node has.
    new_records: Vec<(f64, f64)>,
    /// A curve over seconds: the kilobytes of a node.
    memory: Vec<(f64, f64)>,
}

fn run(context: &Context) -> Findings {
    let nodes = context.size(1_500, 30);
    let outcome = play(nodes);
    let cap = MAX_FIXED_BYTES + MAX_BYTES_PER_MEMBER * nodes as f64;

    let mut findings = Findings::default();
    add_rows(&mut findings, &outcome, nodes, cap);

    // In a tiny cluster, much of the measured memory is the unused rest of pages.
    if !context.quick && (outcome.peak_bytes.is_nan() || outcome.peak_bytes > cap) {
        findings.missed.push(format!(
            "a node had {:.0} kB at most, more than the cap of {:.0} kB",
            outcome.peak_bytes / 1_000.0,
            cap / 1_000.0
        ));
    }
    if outcome.converged_after.is_none() {
        let sentence = "views were not equal after three minutes";
        findings.missed.push(sentence.to_owned());
    }

    findings.plots.push(Plot {
        file: "E13",
        title: format!("E13: three of ten start again at once, {nodes} members"),
        x: ("seconds since they crashed", Scale::Linear),
        y: ("new records that a node has, %", Scale::Linear),
        series: vec![series("nodosum", outcome.new_records)],
    });
    findings.plots.push(Plot {
        file: "E13-state",
        title: format!("E13: what a node keeps in memory, {nodes} members"),
        x: ("seconds since they crashed", Scale::Linear),
        y: ("kB a node, records not counted", Scale::Linear),
        series: vec![series("nodosum", outcome.memory)],
    });
    findings
}

fn add_rows(findings: &mut Findings, outcome: &Outcome, nodes: usize, cap: f64) {
    let converged = seconds_or_infinity(outcome.converged_after);
    let updates = outcome.most_queued_updates as f64;
    let members = outcome.most_members as f64;
    let events = outcome.most_pending_events as f64;
    findings.add("equal_views_after", nodes, converged, "s");
    findings.add("news_at_most", nodes, updates, "pieces");
    findings.add("members_at_most", nodes, members, "members");
    findings.add("agenda_at_most", nodes, events, "entries");

    for (metric, bytes) in [
        ("state_cap", cap),
        ("state_formed", outcome.formed_bytes),
        ("state_peak", outcome.peak_bytes),
        ("records_of_all", outcome.record_bytes * nodes as f64),
    ] {
        let per_member = bytes / nodes as f64;
        findings.add(metric, nodes, bytes, "B per node");
        findings.add(format!("{metric}_per_member"), nodes, per_member, "B");
    }
}

fn play(nodes: usize) -> Outcome {
    let mut storm = Storm::new(nodes);
    storm.arena.run_for(WARM_UP);
    let mut outcome = Outcome {
        formed_bytes: storm.bytes_per_node(),
        ..Outcome::default()
    };

    storm.restart();
    let end = storm.arena.now() + TIMEOUT;
    while storm.arena.now() < end {
        storm.arena.run_for(STEP);
        let elapsed = storm.arena.now() - WARM_UP;
        outcome.observe(&storm, elapsed);
        if storm.is_over() {
            outcome.finish(&storm.arena, elapsed);
            break;
        }
    }
    outcome
}

struct Storm {
    arena: Arena,
    nodes: usize,
    restarted: Vec<usize>,
    /// The memory of this process without the arena.
    baseline_bytes: f64,
}

impl Storm {
    fn new(nodes: usize) -> Self {
        let baseline_bytes = resident_bytes();
        Self {
            arena: Arena::formed(Setup::bare(nodes, 1)),
            nodes,
            restarted: (0..nodes).filter(|node| node % 10 >= 7).collect(),
            baseline_bytes,
        }
    }

    fn restart(&mut self) {
        for &node in &self.restarted {
            self.arena.crash(node);
        }
        self.arena.run_for(DOWNTIME);

        for &node in &self.restarted {
            let seed = self.arena.rng.index(SEEDS);
            self.arena.start(node, Some(seed));
        }
    }

    fn bytes_per_node(&self) -> f64 {
        // A small run can free more memory than it takes. Unlike `max`, `clamp` keeps a NaN.
        let bytes = (resident_bytes() - self.baseline_bytes).clamp(0.0, f64::INFINITY);
        bytes / self.nodes as f64
    }

    /// Counts the restarted members whose new record `observer` has.
    fn new_records_at(&self, observer: &Swim) -> usize {
        self.restarted
            .iter()
            .filter_map(|node| self.arena.swim(*node))
            .filter(|restarted| knows_process(observer, restarted.me()))
            .count()
    }

    fn percent_of_new_records(&self) -> f64 {
        let counts: Vec<f64> = self
            .arena
            .swims()
            .step_by(self.nodes.div_ceil(OBSERVERS))
            .map(|swim| self.new_records_at(swim) as f64)
            .collect();
        mean(&counts) / self.restarted.len() as f64 * 100.0
    }

    fn is_over(&self) -> bool {
        self.arena.has_converged()
            && self
                .arena
                .swims()
                .all(|swim| self.new_records_at(swim) == self.restarted.len())
    }
}

impl Outcome {
    fn observe(&mut self, storm: &Storm, elapsed: Duration) {
        let time = seconds(elapsed);
        let bytes = storm.bytes_per_node();
        self.peak_bytes = self.peak_bytes.max(bytes);
        self.memory.push((time, bytes / 1_000.0));
        self.new_records
            .push((time, storm.percent_of_new_records()));

        self.most_pending_events = self.most_pending_events.max(storm.arena.pending_events());
        for swim in storm.arena.swims() {
            self.most_queued_updates = self.most_queued_updates.max(swim.pending_news());
        }
    }

    fn finish(&mut self, arena: &Arena, elapsed: Duration) {
        let mut record_sizes = Vec::new();
        for swim in arena.swims() {
            self.most_members = self.most_members.max(swim.members().count());
            record_sizes.push(record_bytes(swim.me()) as f64);
        }
        self.record_bytes = mean(&record_sizes);
        self.converged_after = Some(elapsed);
    }
}

fn knows_process(observer: &Swim, current: &VerifiedRecord) -> bool {
    observer
        .member(&current.record.node)
        .is_some_and(|member| member.record.record.boot == current.record.boot)
}

/// Returns the memory of this process as the kernel counts it, or NaN where it does not tell.
fn resident_bytes() -> f64 {
    fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split(' ').nth(1)?.parse::<f64>().ok())
        .map_or(f64::NAN, |pages| pages * PAGE_BYTES)
}

/// Includes the reference counts of the record and of its two names, but not what the allocator
/// adds.
fn record_bytes(verified: &VerifiedRecord) -> usize {
    let VerifiedRecord { record, signed, .. } = verified;
    let reference_counts = 3 * 2 * size_of::<usize>();
    let texts = record.cluster.as_str().len() + record.node.as_str().len() + record.version.len();
    let encoded = signed.payload.len() + signed.signature.len();
    size_of::<VerifiedRecord>() + reference_counts + texts + encoded
}
