//! The limits that docs/MEMBERSHIP.md promises for the figures of the experiments.
//!
//! Each limit holds from a certain cluster size on. Smaller clusters and the tiny runs of `--quick` are not checked.

use super::report::Row;

enum Limit {
    AtMost(f64),
    AtLeast(f64),
    /// A published figure for the same experiment. A result without a published figure has no limit.
    Published(&'static str),
}

struct Promise {
    experiment: &'static str,
    /// The name of the row. A name that ends with `_` stands for all rows that begin with it.
    metric: &'static str,
    nodes: usize,
    limit: Limit,
}

const fn promise(
    experiment: &'static str,
    metric: &'static str,
    nodes: usize,
    limit: Limit,
) -> Promise {
    Promise {
        experiment,
        metric,
        nodes,
        limit,
    }
}

const PROMISES: [Promise; 18] = {
    use Limit::{AtLeast, AtMost, Published};
    [
        promise("E1", "false_positives", 100, AtMost(0.0)),
        promise(
            "E1",
            "false_positives_at_healthy_stressed_1",
            100,
            AtMost(0.0),
        ),
        promise(
            "E1",
            "false_positives_at_healthy_stressed_2",
            100,
            AtMost(0.0),
        ),
        promise(
            "E1",
            "false_positives_at_healthy_stressed_4",
            100,
            AtMost(0.0),
        ),
        promise(
            "E1",
            "false_positives_at_healthy_stressed_8",
            100,
            AtMost(0.0),
        ),
        promise("E2", "known_everywhere_p99", 100, AtMost(3.0)),
        promise("E3", "equal_views_after", 2_000, AtMost(45.0)),
        promise("E5", "ingress_flip_flop_healthy_removed", 200, AtMost(0.0)),
        promise("E5", "egress_80_healthy_removed", 200, AtMost(0.0)),
        promise("E5", "ingress_80_healthy_removed", 200, AtMost(0.0)),
        promise(
            "E6",
            "change_gossip_",
            1_000,
            Published("memberlist_published"),
        ),
        promise("E8", "gossip_both_ways_", 10, Published("chitchat_limit")),
        promise("E14", "known_within_1_s", 3_600, AtLeast(100.0)),
        promise("E15", "longest_turn_", 10_000, AtMost(50.0)),
        promise("E16", "joined_after", 1_000, AtMost(60.0)),
        promise("E16", "crash_mistakes", 1_000, AtMost(0.0)),
        promise("E16", "healed_after", 1_000, AtMost(60.0)),
        promise("E16", "connections_at_most", 1_000, AtMost(32.0)),
    ]
};

impl Promise {
    fn is_about(&self, metric: &str) -> bool {
        metric == self.metric || (self.metric.ends_with('_') && metric.starts_with(self.metric))
    }
}

/// Returns a sentence for each promise that the rows break.
pub fn missed(experiment: &str, rows: &[Row]) -> Vec<String> {
    let mut out = Vec::new();
    for promise in PROMISES.iter().filter(|it| it.experiment == experiment) {
        let concerned = rows
            .iter()
            .filter(|row| promise.is_about(&row.metric) && row.nodes >= promise.nodes);
        for row in concerned {
            let other = |name: &str| {
                let found = row.others.iter().find(|(other, _)| *other == name);
                found.map(|(_, value)| *value)
            };
            let (least, most) = match promise.limit {
                Limit::AtMost(most) => (None, Some(most)),
                Limit::AtLeast(least) => (Some(least), None),
                Limit::Published(name) => (None, other(name)),
            };
            // A row without a figure cannot break a promise.
            let Some(ours) = row.nodosum else { continue };
            let is_kept =
                least.is_none_or(|least| ours >= least) && most.is_none_or(|most| ours <= most);
            if !is_kept {
                let limit = least.or(most).unwrap_or(f64::NAN);
                out.push(format!(
                    "{} at {} members: nodosum has {ours:.3}, the limit is {limit:.3} {}",
                    row.metric, row.nodes, row.unit
                ));
            }
        }
    }
    out
}
