//! Runs tiny versions of the experiments in docs/MEMBERSHIP.md. Checks that their results show the
//! same tendency as the results of the full experiments.

use kit::experiments::{
    experiments::{Context, EXPERIMENTS},
    many, promises,
    report::{Findings, Row},
};

fn play(name: &str) -> Findings {
    play_with(name, None)
}

fn play_with(name: &str, nodes: Option<usize>) -> Findings {
    let context = Context {
        quick: true,
        threads: 2,
        nodes,
        tens: std::sync::OnceLock::new(),
    };
    let (.., run) = EXPERIMENTS
        .iter()
        .chain([&many::E16])
        .find(|(known, ..)| *known == name)
        .expect("an experiment");
    run(&context)
}

fn row<'a>(findings: &'a Findings, metric: &str) -> &'a Row {
    findings
        .rows
        .iter()
        .find(|row| row.metric == metric)
        .unwrap_or_else(|| panic!("no row {metric}"))
}

#[test]
fn stressed_members_cause_no_false_positives() {
    let findings = play("E1");
    assert_eq!(row(&findings, "false_positives").nodosum, Some(0.0));
}

#[test]
fn a_refused_port_makes_a_crash_known_before_a_suspicion_could_end() {
    let findings = play("E2");
    let row = row(&findings, "known_everywhere_p50");
    // Without the evidence of connections, the suspicion alone lasts 4 s.
    assert!(row.nodosum.is_some_and(|seconds| seconds < 4.0), "{row:?}");
}

#[test]
fn a_large_cluster_notices_crashes_in_seconds_and_a_silent_half_in_a_minute() {
    let findings = play_with("E16", Some(400));
    let ours = |metric| row(&findings, metric).nodosum;
    assert!(ours("crash_known_after").is_some_and(|seconds| seconds <= 5.0));
    assert_eq!(ours("crash_mistakes"), Some(0.0));
    // No host refuses a datagram here, and only few members have a connection on which they notice the silence.
    // Among so much news, gossip can miss one of the 200 members, which then waits for the next sync.
    assert!(ours("parted_from_the_first").is_some_and(|members| members >= 199.0));
}

#[test]
fn every_experiment_still_plays() {
    for (name, ..) in EXPERIMENTS {
        let findings = play(name);
        assert!(!findings.rows.is_empty(), "{name}");
        for row in &findings.rows {
            let ours = row
                .nodosum
                .unwrap_or_else(|| panic!("{name} {}", row.metric));
            assert!(
                ours.is_finite() && ours >= 0.0,
                "{name} {}: {ours}",
                row.metric
            );
        }
        for plot in &findings.plots {
            assert!(plot.svg().ends_with("</svg>\n"), "{name}");
        }
    }
}

#[test]
fn a_promise_that_is_not_kept_is_told() {
    let row = |metric, nodes, ours| Row::new("E2", metric, nodes, "s").ours(ours);
    let of = |rows: &[Row]| promises::missed("E2", rows);
    assert!(of(&[row("known_everywhere_p99", 100, 2.9)]).is_empty());
    assert!(
        of(&[row("known_everywhere_p99", 10, 4.0)]).is_empty(),
        "another size"
    );
    let told = of(&[row("known_everywhere_p99", 100, 3.1)]);
    assert_eq!(
        told,
        ["known_everywhere_p99 at 100 members: nodosum has 3.100, the limit is 3.000 s"]
    );
    let traffic = |ours| {
        let row = Row::new("E6", "change_gossip_sent_p99", 1_000, "B/s").ours(ours);
        promises::missed("E6", &[row.other("memberlist_published", 6_400.0)]).len()
    };
    assert_eq!((traffic(6_000.0), traffic(7_000.0)), (0, 1));
    let mistakes = |ours| {
        let row = Row::new("E1", "false_positives", 100, "events").ours(ours);
        promises::missed("E1", &[row]).len()
    };
    assert_eq!((mistakes(0.0), mistakes(1.0)), (0, 1));
    let left = Row::new("E14", "known_within_1_s", 3_600, "%").ours(99.9);
    assert_eq!(promises::missed("E14", &[left]).len(), 1);
}

#[test]
fn an_experiment_prints_lines_of_json_and_a_plot() {
    let findings = play("E2");
    let line = findings.rows[0].json();
    assert!(line.starts_with("{\"schema\":1,\"bench\":\"membership\",\"experiment\":\"E2\""));
    let svg = findings.plots[0].svg();
    assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n"));
}
