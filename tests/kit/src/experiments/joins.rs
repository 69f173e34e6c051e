//! Nodes join a cluster that is larger than `max_connections`, alone and in groups, each through a
//! random member. How long after its start is a joiner known to all, including those that have
//! joined with it?

use std::time::Duration;

use super::{
    Context, Experiment, Findings, SECOND,
    statistics::{completed_after, max, median, percentile, seconds_or_infinity},
};
use crate::worlds::arena::{Arena, ChangeKind, Setup};

pub(super) const E17: Experiment = Experiment {
    name: "E17",
    title: "joins into a large cluster",
    run,
};

/// How many nodes join together, in turn.
const GROUPS: [usize; 6] = [1, 1, 1, 1, 4, 12];

/// Makes the cluster of a tiny run large.
const QUICK_MAX_CONNECTIONS: usize = 24;

const TIMEOUT: Duration = Duration::from_secs(300);

fn run(context: &Context) -> Findings {
    let sizes = match context.nodes {
        Some(nodes) => vec![nodes],
        None => context.choose(vec![300, 1_000], vec![40]),
    };
    let outcomes = context.play_all(E17.name, &sizes, |members| play(context, *members));

    let mut findings = Findings::default();
    for (members, times) in sizes.into_iter().zip(outcomes) {
        findings.add("known_everywhere_p50", members, median(&times), "s");
        findings.add(
            "known_everywhere_p99",
            members,
            percentile(&times, 99.0),
            "s",
        );
        findings.add("known_everywhere_max", members, max(&times), "s");
    }
    findings
}

/// Returns the seconds that each join has taken.
fn play(context: &Context, members: usize) -> Vec<f64> {
    let groups = GROUPS.repeat(context.choose(10, 1));
    let nodes = members + groups.iter().sum::<usize>();
    let setup = context.choose(
        Setup::with_defaults(nodes, 1),
        Setup::limited(nodes, 1, QUICK_MAX_CONNECTIONS),
    );
    let mut arena = Arena::formed_of(members, setup);

    let mut times = Vec::new();
    for size in groups {
        let joiners = arena.running()..arena.running() + size;
        arena.start_log();
        for joiner in joiners.clone() {
            let seed = arena.rng.index(joiners.start);
            arena.start(joiner, Some(seed));
        }
        arena.wait_for(SECOND, TIMEOUT, Arena::has_converged);

        for joiner in joiners {
            let arrivals = arena.log.times(ChangeKind::Up, &[joiner]);
            times.push(seconds_or_infinity(completed_after(
                &arrivals,
                arena.running() - 1,
            )));
        }
    }
    times
}
