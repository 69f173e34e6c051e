//! Tests the calculations of `nodosum bench`. A measurement counts the threads and the CPU time of
//! its whole process, which the unit tests share. So `tests/program/bench.rs` checks the measured
//! values.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use serde_json::json;

use super::{
    caller::{Tally, warm_replies},
    cluster::{nodes_for, pairs},
    compare::compare,
    figures::{IN_FLIGHT, RATE_SHARE, SERVED_CALLERS},
    load::Load,
    machine::Machine,
    report::{Point, Spread, table},
    window::{Replies, WARM_REPLIES, Window},
};
use crate::args::BenchShape as Shape;

const LOAD: Load = Load {
    shape: Shape::Mesh,
    peers: 2,
    workers: 0,
    handler_threads: 0,
    measured: Duration::from_secs(1),
    rate: None,
    payload_bytes: 64,
};

#[test]
fn quantiles_are_right_to_within_half_a_percent_from_microseconds_to_a_day() {
    let mut tally = Tally::new();
    for microseconds in 1..10_000 {
        tally.record(Duration::from_micros(microseconds));
    }
    tally.record(Duration::from_secs(86_400));

    for (part, expected) in [(0.001, 1e-5), (0.5, 5e-3), (0.99, 9.9e-3), (1.0, 86_400.0)] {
        let found = tally.latency(part);
        assert!((found / expected - 1.0).abs() < 0.005, "{part}: {found}");
    }
}

#[test]
fn the_smallest_mesh_with_enough_connections_is_taken() {
    for (connections, nodes) in [(1, 2), (2, 3), (3, 3), (4, 4), (64, 12), (1_024, 46)] {
        assert_eq!(nodes_for(connections), nodes, "{connections}");
    }
}

#[test]
fn pairs_are_distinct_connections_spread_over_the_nodes() {
    for connections in [1, 2, 3, 6, 7, 64, 66, 1_024] {
        let nodes = nodes_for(connections);
        let pairs = pairs(nodes, connections);

        let mut distinct = BTreeSet::new();
        let mut sent = vec![0; nodes];
        for &(from, to) in &pairs {
            assert!(from != to && to < nodes, "{pairs:?}");
            distinct.insert((from.min(to), from.max(to)));
            sent[from] += 1;
        }

        assert_eq!(distinct.len(), connections, "{pairs:?}");
        let least = sent.iter().min().unwrap();
        let most = sent.iter().max().unwrap();
        assert!(most - least <= 1, "{sent:?}");
    }
}

fn point(peers: usize, throughputs: &[f64]) -> Point {
    Point {
        load: Load { peers, ..LOAD },
        runs: throughputs
            .iter()
            .map(|value| BTreeMap::from([("throughput".to_owned(), *value)]))
            .collect(),
    }
}

fn lines(points: &[Point]) -> String {
    points
        .iter()
        .flat_map(Point::json)
        .map(|line| format!("{line}\n"))
        .collect()
}

fn row<'a>(table: &'a str, name: &str) -> &'a str {
    table
        .lines()
        .find(|row| row.contains(name))
        .unwrap_or_else(|| panic!("no {name} in\n{table}"))
}

#[test]
fn the_table_has_whole_threads_and_keeps_the_fractions_of_other_figures() {
    let mut point = point(1, &[2.5]);
    point.runs[0].insert("threads".to_owned(), 7.0);

    let text = table(&[point]);
    let cells: Vec<_> = row(&text, "one each").split_whitespace().collect();
    assert_eq!(cells, ["1", "one", "each", "2.50", "7"]);
}

#[test]
fn one_connection_or_thread_is_named_in_the_singular() {
    assert_eq!(point(1, &[]).name(), "1 connection");

    let mut shared = point(8, &[]);
    shared.load.workers = 1;
    assert_eq!(shared.name(), "8 connections, 1 shared thread a node");
}

#[test]
fn the_description_of_a_machine_leaves_out_what_is_unknown() {
    let machine = Machine {
        fields: vec![
            ("cores", "2".to_owned()),
            ("kernel", String::new()),
            ("rustc", "unknown".to_owned()),
            ("commit", "39e45dff".to_owned()),
        ],
    };
    assert_eq!(machine.line(), "cores 2; commit 39e45dff");
}

#[test]
fn medians_and_ranges_are_those_of_the_runs() {
    let odd = Spread::of(vec![3.0, 1.0, 2.0]).unwrap();
    assert_eq!((odd.median, odd.min, odd.max), (2.0, 1.0, 3.0));
    assert_eq!(Spread::of(vec![4.0, 1.0]).unwrap().median, 2.5);
    assert_eq!(Spread::of(Vec::new()), None);
}

#[test]
fn a_change_gets_a_verdict_only_if_the_runs_carry_it() {
    let three = [10.0, 11.0, 12.0];
    let five = [10.0, 11.0, 11.0, 11.0, 12.0];
    let cases: [(&[f64], &[f64], &str); 7] = [
        (&[10.0], &[5.0], "?"),
        (&five, &[5.0, 6.0], "?"),
        (&three, &[8.0, 9.0, 9.5], "0.82"),
        (&three, &[5.0, 6.0, 7.0], "WORSE"),
        (&three, &[15.0, 16.0, 17.0], "better"),
        (&five, &[8.0, 9.0, 9.0, 9.0, 9.5], "WORSE"),
        (&five, &[8.0, 9.0, 9.0, 9.0, 10.5], "0.82"),
    ];
    for (before, after, ending) in cases {
        let table = compare(&lines(&[point(1, before)]), &lines(&[point(1, after)])).unwrap();
        assert!(
            row(&table, "requests_64 1 throughput").ends_with(ending),
            "{table}"
        );
    }
}

#[test]
fn rows_of_other_shapes_or_handlers_are_not_compared() {
    for load in [
        Load {
            shape: Shape::Star,
            ..LOAD
        },
        Load {
            handler_threads: 4,
            ..LOAD
        },
    ] {
        let other = Point {
            load,
            ..point(2, &[1.0])
        };
        assert!(compare(&lines(&[point(2, &[1.0])]), &lines(&[other])).is_err());
    }
}

#[test]
fn the_table_has_the_ranges_below_the_medians() {
    let text = table(&[point(1, &[300.0, 100.0, 200.0])]);
    assert!(row(&text, "one each").ends_with(" 200"), "{text}");
    assert!(row(&text, "3 runs").ends_with(" 100..300"), "{text}");
}

#[test]
fn one_run_without_a_steady_load_marks_its_row_and_prevents_a_verdict() {
    let before = lines(&[point(512, &[20.0; 3])]);
    for (key, value, is_marked) in [
        (IN_FLIGHT, 341.0, true),
        (IN_FLIGHT, 480.0, false),
        (SERVED_CALLERS, 511.0, true),
        (SERVED_CALLERS, 512.0, false),
        (RATE_SHARE, 0.5, true),
        (RATE_SHARE, 0.98, false),
    ] {
        let mut points = [point(512, &[10.0; 3])];
        points[0].runs[0].insert(key.to_owned(), 512.0);
        points[0].runs[1].insert(key.to_owned(), value);

        let text = table(&points);
        assert_eq!(row(&text, "one each").ends_with('!'), is_marked, "{text}");
        assert_eq!(text.contains("! 512 connections: "), is_marked, "{text}");
        let text = compare(&before, &lines(&points)).unwrap();
        assert_eq!(row(&text, "throughput").ends_with('?'), is_marked, "{text}");
    }
}

#[expect(clippy::disallowed_methods, reason = "only differences to it matter")]
fn origin() -> Instant {
    Instant::now()
}

#[test]
fn the_warm_up_lasts_until_the_last_caller_is_served() {
    let now = origin();
    let window = Window::new(2, 2);
    let mut fast = Replies::default();
    let mut slow = Replies::default();

    for _ in 0..100 {
        assert!(!fast.add(&window, now, now));
    }
    slow.add(&window, now, now);
    assert!(!window.is_warm());

    slow.add(&window, now, now);
    assert!(window.is_warm());
}

#[test]
fn a_low_rate_does_not_prolong_the_warm_up() {
    for (rate, replies) in [
        (None, WARM_REPLIES),
        (Some(1e6), WARM_REPLIES),
        (Some(55.0), 5),
        (Some(1.0), 0),
    ] {
        assert_eq!(warm_replies(Load { rate, ..LOAD }), replies);
    }
    assert!(Window::new(2, 0).is_warm());
}

#[test]
fn a_request_that_ends_late_counts_for_the_latency_but_not_for_the_rate() {
    let origin = origin();
    let second = Duration::from_secs(1);
    let window = Window::new(1, 1);
    window.open(origin + 10 * second);
    window.close(origin + 20 * second);

    for (sent, replied, has_latency, in_window, in_flight) in [
        (1, 9, false, 0, 0.0),
        (9, 11, true, 1, 0.0),
        (11, 16, true, 1, 0.5),
        (16, 30, true, 0, 0.0),
        (9, 30, true, 0, 0.0),
        (21, 22, false, 0, 0.0),
    ] {
        let mut replies = Replies::default();
        let counts = replies.add(&window, origin + sent * second, origin + replied * second);

        assert_eq!(counts, has_latency, "{sent}..{replied}");
        assert_eq!(replies.in_window, in_window, "{sent}..{replied}");
        assert_eq!(
            replies.served_callers as u64, in_window,
            "{sent}..{replied}"
        );
        assert_eq!(
            replies.in_flight(10 * second),
            in_flight,
            "{sent}..{replied}"
        );
    }
}

fn latency_line(median: f64) -> String {
    let line = json!({
        "bench": "peers",
        "workload": "pingpong_64",
        "candidate": "nodosum",
        "unit": "s",
        "lower_is_better": true,
        "median": median,
        "min": median,
        "max": median,
        "runs": 3,
    });
    line.to_string()
}

#[test]
fn less_is_better_where_the_line_says_so() {
    for (before, after, verdict) in [(6e-5, 5e-5, "better"), (5e-5, 6e-5, "WORSE")] {
        let table = compare(&latency_line(before), &latency_line(after)).unwrap();
        assert!(
            row(&table, "pingpong_64 nodosum").ends_with(verdict),
            "{table}"
        );
    }
}

#[test]
fn what_cannot_be_compared_is_said() {
    assert!(compare("{}", "{}").unwrap_err().contains("no figure"));
    assert!(compare("nonsense", "{}").unwrap_err().contains("line 1"));
}

#[test]
#[cfg(target_os = "linux")]
fn the_phases_of_a_measurement_are_announced() {
    use std::cell::RefCell;

    use super::{cluster::Cluster, load::measure};

    let load = Load {
        rate: Some(200.0),
        ..LOAD
    };
    let phases = RefCell::new(Vec::new());
    measure(&mut Cluster::default(), load, |phase| {
        phases.borrow_mut().push(phase.to_owned())
    })
    .unwrap();

    assert_eq!(
        phases.into_inner(),
        ["forming a cluster of 3 nodes", "warming up", "measuring",]
    );
}
