//! Ten of a thousand members crash at once. E4 asks how the others learn of it, and E6 how many
//! bytes that takes.

use std::{collections::BTreeSet, time::Duration};

use nodosum::MemberStatus;

use super::{
    Context, Experiment, Findings, SECOND, WARM_UP,
    findings::series,
    statistics::{completed_after, cumulative, max, mean, median, percentile, seconds_or_infinity},
};
use crate::{
    report::plot::{Plot, Scale},
    worlds::arena::{Arena, ChangeKind, Setup, Traffic},
};

pub(super) const E4: Experiment = Experiment {
    name: "E4",
    title: "ten crash at once",
    run: report_detection,
};

pub(super) const E6: Experiment = Experiment {
    name: "E6",
    title: "bytes while ten crash",
    run: report_traffic,
};

const IDLE_TIME: Duration = Duration::from_secs(20);
const WATCH_TIME: Duration = Duration::from_secs(60);

/// Spreads the victims over the cluster.
const VICTIM_STRIDE: usize = 97;

// The bytes a second that memberlist sends when ten members crash. These and the other published
// figures below are from the paper on Rapid (USENIX ATC 2018).
const MEMBERLIST_SENT_P99: f64 = 6_400.0;
const MEMBERLIST_SENT_MAX: f64 = 8_040.0;

const PLOTTED_PERCENTILES: [f64; 11] = [
    1.0, 5.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9, 100.0,
];

pub(super) struct MassCrash {
    nodes: usize,
    /// When survivors declared victims dead.
    verdicts: Vec<Duration>,
    expected_verdicts: usize,
    false_positives: usize,
    /// For each survivor, the sizes of the cluster that it reported when asked once a second.
    sizes_seen: Vec<BTreeSet<usize>>,
    idle: Traffic,
    after_crash: Traffic,
}

fn shared_run(context: &Context) -> &MassCrash {
    let nodes = context.choose(1_000, 30);
    let victims = context.choose(10, 2);
    context.mass_crash.get_or_init(|| play(nodes, victims))
}

fn play(nodes: usize, victim_count: usize) -> MassCrash {
    let mut arena = Arena::formed(Setup::with_defaults(nodes, 1));
    arena.run_for(WARM_UP);
    arena.start_meter();
    arena.run_for(IDLE_TIME);
    let idle = arena.stop_meter();

    let victims: Vec<usize> = (0..victim_count)
        .map(|number| number * VICTIM_STRIDE % nodes)
        .collect();
    arena.start_meter();
    arena.start_log();
    for &victim in &victims {
        arena.crash(victim);
    }

    let survivors: Vec<usize> = (0..nodes).filter(|node| arena.is_running(*node)).collect();
    let mut sizes_seen = vec![BTreeSet::new(); survivors.len()];
    let end = arena.now() + WATCH_TIME;
    while arena.now() < end {
        arena.run_for(SECOND);
        for (&survivor, sizes) in survivors.iter().zip(&mut sizes_seen) {
            sizes.insert(survivors.len() + still_members(&arena, survivor, &victims));
        }
    }

    MassCrash {
        nodes,
        verdicts: arena.log.times(ChangeKind::Dead, &victims),
        expected_verdicts: victims.len() * survivors.len(),
        false_positives: arena.log.false_positives(&victims),
        sizes_seen,
        idle,
        after_crash: arena.stop_meter(),
    }
}

/// Counts the victims that `observer` has not given up yet.
fn still_members(arena: &Arena, observer: usize, victims: &[usize]) -> usize {
    victims
        .iter()
        .filter_map(|victim| arena.status(observer, *victim))
        .filter(|status| matches!(status, MemberStatus::Alive | MemberStatus::Suspect))
        .count()
}

fn report_detection(context: &Context) -> Findings {
    let run = shared_run(context);
    let nodes = run.nodes;
    let first = seconds_or_infinity(run.verdicts.first().copied());
    let last = seconds_or_infinity(completed_after(&run.verdicts, run.expected_verdicts));
    let steps: Vec<f64> = run
        .sizes_seen
        .iter()
        .map(|sizes| (sizes.len() - 1) as f64)
        .collect();
    let sizes: BTreeSet<&usize> = run.sizes_seen.iter().flatten().collect();

    let mut findings = Findings::default();
    findings.add("first_dead", nodes, first, "s");
    findings.add("all_known_everywhere", nodes, last, "s");
    findings.add("steps_at_a_node_p50", nodes, median(&steps), "sizes");
    findings.add("steps_at_a_node_max", nodes, max(&steps), "sizes");
    findings.add("different_sizes_seen", nodes, sizes.len() as f64, "sizes");
    findings.add(
        "false_positives",
        nodes,
        run.false_positives as f64,
        "events",
    );

    let verdicts = cumulative(&run.verdicts, run.expected_verdicts);
    findings.plots.push(Plot {
        file: "E4",
        title: format!("E4: how the verdicts on the crashed come in, {nodes} members"),
        x: ("seconds since they crashed", Scale::Linear),
        y: ("verdicts at survivors, %", Scale::Linear),
        series: vec![series("nodosum", verdicts)],
    });
    findings
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    AfterCrash,
}

fn report_traffic(context: &Context) -> Findings {
    let run = shared_run(context);
    let mut findings = Findings::default();
    add_traffic(&mut findings, run, Phase::Idle);
    add_traffic(&mut findings, run, Phase::AfterCrash);

    let ours = PLOTTED_PERCENTILES
        .iter()
        .map(|&percent| (percent, percentile(&run.after_crash.sent, percent)))
        .collect();
    let published = vec![(99.0, MEMBERLIST_SENT_P99), (100.0, MEMBERLIST_SENT_MAX)];
    let nodes = run.nodes;
    findings.plots.push(Plot {
        file: "E6",
        title: format!("E6: bytes a node sends in a second, {nodes} members, 10 crash"),
        x: ("percentile of nodes and seconds", Scale::Linear),
        y: ("bytes a second", Scale::Log),
        series: vec![
            series("nodosum", ours),
            series("memberlist, published", published),
        ],
    });
    findings
}

fn add_traffic(findings: &mut Findings, run: &MassCrash, phase: Phase) {
    let (prefix, traffic) = match phase {
        Phase::Idle => ("idle", &run.idle),
        Phase::AfterCrash => ("change", &run.after_crash),
    };
    let Traffic { sent, received, .. } = traffic;

    #[rustfmt::skip]
    let metrics = [
        ("gossip_sent_p50", median(sent), None),
        ("gossip_sent_mean", mean(sent), Some(640.0)),
        ("gossip_sent_p99", percentile(sent, 99.0), Some(MEMBERLIST_SENT_P99)),
        ("gossip_sent_max", max(sent), Some(MEMBERLIST_SENT_MAX)),
        ("gossip_received_mean", mean(received), Some(540.0)),
        ("gossip_received_p99", percentile(received, 99.0), Some(5_610.0)),
        ("gossip_received_max", max(received), Some(7_360.0)),
        ("syncs_sent_mean", traffic.syncs, None),
        ("quic_sent_mean", traffic.quic, None),
    ];

    for (metric, value, published) in metrics {
        let row = findings.add(format!("{prefix}_{metric}"), run.nodes, value, "B/s");
        if phase == Phase::AfterCrash
            && let Some(published) = published
        {
            row.compare_with("memberlist_published", published);
        }
    }
}
