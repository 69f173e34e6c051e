//! The limits that docs/internals/GOSSIP-BENCHMARKS.md promises for the figures of the experiments.
//!
//! Each limit holds from a certain cluster size on, until one for larger clusters replaces it.
//! Smaller clusters and the tiny runs of `--quick` are not checked.

use self::Limit::{AtLeast, AtMost, Published};
use super::Row;

#[derive(Clone, Copy)]
enum Limit {
    AtMost(f64),
    AtLeast(f64),
    /// At most the published figure of this name. A row that is not compared with it has no limit.
    Published(&'static str),
}

struct Promise {
    experiment: &'static str,
    /// A name that ends with `_` stands for all metrics that begin with it.
    metric: &'static str,
    min_nodes: usize,
    limit: Limit,
}

const fn promise(
    experiment: &'static str,
    metric: &'static str,
    min_nodes: usize,
    limit: Limit,
) -> Promise {
    Promise {
        experiment,
        metric,
        min_nodes,
        limit,
    }
}

// The steps from a crash until 1,000 members know of it, in seconds; the page derives them. They
// are not read from the settings, so that slower timers cannot raise their own limit.
const PING_INTERVAL: f64 = 3.2;
const MEDIAN_FIRST_PING: f64 = 0.27;
const EXPEDITED_PROBE: f64 = 0.5;
const GOSSIP_TO_ALL: f64 = 8.0 * 0.2;
const SUSPICION_FLOOR: f64 = 1.0;
const AFTER_FIRST_PING: f64 = EXPEDITED_PROBE + GOSSIP_TO_ALL + SUSPICION_FLOOR;

#[rustfmt::skip]
const PROMISES: &[Promise] = &[
    promise("E1", "false_positives", 100, AtMost(0.0)),
    promise("E1", "false_positives_at_healthy_stressed_1", 100, AtMost(0.0)),
    promise("E1", "false_positives_at_healthy_stressed_2", 100, AtMost(0.0)),
    promise("E1", "false_positives_at_healthy_stressed_4", 100, AtMost(0.0)),
    promise("E1", "false_positives_at_healthy_stressed_8", 100, AtMost(0.0)),
    promise("E2", "known_everywhere_p99", 100, AtMost(3.0)),
    promise("E2", "known_everywhere_p50", 1_000, AtMost(MEDIAN_FIRST_PING + AFTER_FIRST_PING)),
    promise("E2", "known_everywhere_p99", 1_000, AtMost(PING_INTERVAL + AFTER_FIRST_PING)),
    promise("E3", "equal_views_after", 2_000, AtMost(45.0)),
    promise("E5", "ingress_flip_flop_healthy_removed", 200, AtMost(0.0)),
    promise("E5", "egress_80_healthy_removed", 200, AtMost(0.0)),
    promise("E5", "ingress_80_healthy_removed", 200, AtMost(0.0)),
    promise("E6", "change_gossip_", 1_000, Published("memberlist_published")),
    promise("E8", "gossip_both_ways_", 10, Published("chitchat_limit")),
    promise("E14", "known_within_1_s", 3_600, AtLeast(100.0)),
    promise("E15", "longest_cycle_", 10_000, AtMost(50.0)),
    promise("E16", "joined_after", 1_000, AtMost(60.0)),
    promise("E16", "crash_mistakes", 1_000, AtMost(0.0)),
    promise("E16", "healed_after", 1_000, AtMost(60.0)),
    promise("E16", "connections_at_most", 1_000, AtMost(32.0)),
    promise("E17", "known_everywhere_p99", 300, AtMost(1.0)),
    promise("E17", "known_everywhere_max", 300, AtMost(5.0)),
    promise("E19", "cut_noticed_after", 1_000, AtMost(15.0)),
    promise("E19", "larger_side_without_contact", 1_000, AtMost(0.0)),
];

impl Promise {
    fn covers(&self, experiment: &str, row: &Row) -> bool {
        if experiment != self.experiment || row.nodes < self.min_nodes {
            return false;
        }
        if self.metric.ends_with('_') {
            return row.metric.starts_with(self.metric);
        }
        row.metric == self.metric
    }
}

impl Limit {
    /// Returns the bound if the row is beyond it. NaN is beyond every bound.
    fn missed_by(self, row: &Row) -> Option<f64> {
        match self {
            AtMost(bound) if row.value <= bound => None,
            AtLeast(bound) if row.value >= bound => None,
            AtMost(bound) | AtLeast(bound) => Some(bound),
            Published(name) => AtMost(row.reference(name)?).missed_by(row),
        }
    }
}

/// Returns a sentence for each promise that the rows break.
pub fn missed(experiment: &str, rows: &[Row]) -> Vec<String> {
    let mut sentences = Vec::new();
    for row in rows {
        let promise = PROMISES
            .iter()
            .filter(|promise| promise.covers(experiment, row))
            .max_by_key(|promise| promise.min_nodes);
        if let Some(promise) = promise
            && let Some(bound) = promise.limit.missed_by(row)
        {
            sentences.push(format!(
                "{} at {} members: nodosum has {:.3}, the limit is {bound:.3} {}",
                row.metric, row.nodes, row.value, row.unit
            ));
        }
    }
    sentences
}
