//! Plays tiny versions of the experiments in docs/internals/GOSSIP-BENCHMARKS.md. They must tend
//! the same way as the full ones.

use kit::experiments::{Context, EXPERIMENTS, Findings, Row, promises};
use serde_json::Value;

fn play(name: &str) -> Findings {
    play_with(name, None)
}

fn play_with(name: &str, nodes: Option<usize>) -> Findings {
    let mut context = Context::default();
    context.quick = true;
    context.threads = 2;
    context.nodes = nodes;

    let experiment = EXPERIMENTS
        .iter()
        .find(|experiment| experiment.name == name)
        .expect("an experiment");
    (experiment.run)(&context)
}

fn value(findings: &Findings, metric: &str) -> f64 {
    let row = findings.rows.iter().find(|row| row.metric == metric);
    row.unwrap_or_else(|| panic!("no row {metric}")).value
}

#[test]
fn stressed_members_cause_no_false_positives() {
    assert_eq!(value(&play("E1"), "false_positives"), 0.0);
}

#[test]
fn a_refused_port_makes_a_crash_known_before_a_suspicion_could_end() {
    // Without the evidence of connections, the suspicion alone lasts 4 s.
    let seconds = value(&play("E2"), "known_everywhere_p50");
    assert!(seconds < 4.0, "{seconds} s");
}

#[test]
fn a_large_cluster_notices_crashes_in_seconds_and_a_silent_half_in_a_minute() {
    let findings = play_with("E16", Some(400));
    assert!(value(&findings, "crash_known_after") <= 5.0);
    assert_eq!(value(&findings, "crash_mistakes"), 0.0);

    // No host refuses a datagram here, and only few members have a connection on which they notice
    // the silence. Among so many updates, gossip can miss one of the 200 members, which then waits
    // for the next sync.
    assert!(value(&findings, "parted_from_the_first") >= 199.0);
}

#[test]
fn a_large_cluster_knows_every_joiner_within_a_second() {
    let seconds = value(&play("E17"), "known_everywhere_max");
    assert!(seconds <= 1.0, "{seconds} s");
}

#[test]
fn two_thousand_short_lived_nodes_leave_no_more_behind_than_a_hundred() {
    assert_eq!(play_with("E18", Some(2_000)).missed, [""; 0]);
}

#[test]
fn every_experiment_still_plays() {
    for experiment in EXPERIMENTS {
        let name = experiment.name;
        let findings = play(name);
        assert!(!findings.rows.is_empty(), "{name}");

        for row in &findings.rows {
            assert!(row.value.is_finite() && row.value >= 0.0, "{name}: {row:?}");
        }
        for plot in &findings.plots {
            assert!(plot.svg().ends_with("</svg>\n"), "{name}");
        }
    }
}

fn missed_detection(nodes: usize, seconds: f64) -> Vec<String> {
    let row = Row::new("known_everywhere_p99", nodes, seconds, "s");
    promises::missed("E2", &[row])
}

fn missed_traffic(bytes: f64) -> Vec<String> {
    let mut row = Row::new("change_gossip_sent_p99", 1_000, bytes, "B/s");
    row.compare_with("memberlist_published", 6_400.0);
    promises::missed("E6", &[row])
}

fn missed_accuracy(false_positives: f64) -> Vec<String> {
    let row = Row::new("false_positives", 100, false_positives, "events");
    promises::missed("E1", &[row])
}

#[test]
fn a_crash_in_a_large_cluster_has_limits_of_its_own() {
    assert!(missed_detection(1_000, 6.2).is_empty());
    assert_eq!(missed_detection(1_000, 6.4).len(), 1);
    assert_eq!(missed_detection(256, 3.1).len(), 1, "a full mesh");

    for (seconds, misses) in [(3.3, 0), (3.4, 1)] {
        let median = Row::new("known_everywhere_p50", 1_000, seconds, "s");
        assert_eq!(promises::missed("E2", &[median]).len(), misses);
    }
}

#[test]
fn a_promise_that_is_not_kept_is_told() {
    assert!(missed_detection(100, 2.9).is_empty());
    assert!(missed_detection(10, 4.0).is_empty(), "another size");
    assert_eq!(
        missed_detection(100, 3.1),
        ["known_everywhere_p99 at 100 members: nodosum has 3.100, the limit is 3.000 s"]
    );

    assert!(missed_traffic(6_000.0).is_empty());
    assert_eq!(missed_traffic(7_000.0).len(), 1);

    assert!(missed_accuracy(0.0).is_empty());
    assert_eq!(missed_accuracy(1.0).len(), 1);

    let leave = Row::new("known_within_1_s", 3_600, 99.9, "%");
    assert_eq!(promises::missed("E14", &[leave]).len(), 1);
}

#[test]
fn an_experiment_prints_lines_of_json_and_a_plot() {
    let findings = play("E2");

    let line = findings.rows[0].json("E2").to_string();
    let json: Value = serde_json::from_str(&line).unwrap();
    assert_eq!(json["schema"], 1);
    assert_eq!(json["bench"], "membership");
    assert_eq!(json["experiment"], "E2");

    let svg = findings.plots[0].svg();
    assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n"));
}
