//! A member leaves while all nodes have more updates queued than they can send. How soon do the
//! others know?

use std::time::Duration;

use super::{
    Context, Experiment, Findings, SECOND,
    context::show_progress,
    findings::series,
    statistics::{completed_after, cumulative, median, percentage, seconds_or_infinity},
};
use crate::{
    report::plot::{Plot, Scale},
    worlds::arena::{Arena, ChangeKind, Setup},
};

pub(super) const E14: Experiment = Experiment {
    name: "E14",
    title: "a leave while all queues are full",
    run,
};

/// Before all members change their tags, and again before one leaves.
const PAUSE: Duration = Duration::from_millis(500);
const STEP: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(10);

const TAG_BYTES: usize = 64;
const LEAVER: usize = 0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Announcement {
    GossipOnly,
    AlsoOverConnections,
}

struct Outcome {
    percent_within_a_second: f64,
    seconds_until_all_know: f64,
    /// The median length of the queues at the time of the leave.
    queued_updates: f64,
    /// A curve over seconds: the percentage of the members that know.
    informed: Vec<(f64, f64)>,
}

fn run(context: &Context) -> Findings {
    let nodes = context.size(3_600, 30);

    // One after the other, because each takes gigabytes.
    let gossip = play(nodes, Announcement::GossipOnly);
    show_progress(E14.name, 1, 2);
    let ours = play(nodes, Announcement::AlsoOverConnections);
    show_progress(E14.name, 2, 2);

    let reference = "nodosum_gossip_only";
    let mut findings = Findings::default();
    findings
        .add("known_within_1_s", nodes, ours.percent_within_a_second, "%")
        .compare_with(reference, gossip.percent_within_a_second);
    findings
        .add("known_everywhere", nodes, ours.seconds_until_all_know, "s")
        .compare_with(reference, gossip.seconds_until_all_know);
    findings
        .add("queued_news_p50", nodes, ours.queued_updates, "pieces")
        .compare_with(reference, gossip.queued_updates);

    findings.plots.push(Plot {
        file: "E14",
        title: format!("E14: who knows of a leave while all queues are full, {nodes} members"),
        // Connections take milliseconds, and gossip takes many seconds.
        x: ("seconds since the leave", Scale::Log),
        y: ("members that know, %", Scale::Linear),
        series: vec![
            series("nodosum", ours.informed),
            series("nodosum, gossip alone", gossip.informed),
        ],
    });
    findings
}

fn play(nodes: usize, announcement: Announcement) -> Outcome {
    let mut arena = Arena::formed(Setup::bare(nodes, 1));
    arena.run_for(PAUSE);
    for node in 0..nodes {
        arena.set_tag(node, "v".repeat(TAG_BYTES));
    }
    arena.run_for(PAUSE);
    let queues: Vec<f64> = arena
        .swims()
        .map(|swim| swim.pending_news() as f64)
        .collect();

    let others = nodes - 1;
    arena.start_log();
    arena.leave(LEAVER);
    if announcement == Announcement::AlsoOverConnections {
        arena.push_record(LEAVER);
    }
    arena.wait_for(STEP, TIMEOUT, |arena| {
        arena.log.times(ChangeKind::Left, &[LEAVER]).len() >= others
    });

    let times = arena.log.times(ChangeKind::Left, &[LEAVER]);
    let within_a_second = times.iter().filter(|time| **time <= SECOND).count();
    Outcome {
        percent_within_a_second: percentage(within_a_second, others),
        seconds_until_all_know: seconds_or_infinity(completed_after(&times, others)),
        queued_updates: median(&queues),
        informed: cumulative(&times, others),
    }
}
