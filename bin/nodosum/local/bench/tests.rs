//! Tests the calculations of `nodosum bench`. A measurement counts the threads and the CPU time of its whole process,
//! which the unit tests share. So `tests/program/bench.rs` checks the measured values.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::json;

use super::{
    histogram::Histogram,
    load::{nodes_for, pairs},
    machine::Machine,
    report::{Point, Spread, compare, table},
};

#[test]
fn quantiles_are_right_to_within_two_percent() {
    let mut histogram = Histogram::new();
    for microseconds in 1..=10_000 {
        histogram.record(Duration::from_micros(microseconds));
    }

    for (part, expected) in [(0.5, 5e-3), (0.99, 9.9e-3), (0.999, 9.99e-3), (1.0, 1e-2)] {
        let found = histogram.quantile(part).unwrap();
        assert!((found / expected - 1.0).abs() < 0.02, "{part}: {found}");
    }
    assert_eq!(histogram.count(), 10_000);
}

#[test]
fn every_time_is_told_nearly_as_it_was() {
    for value in (0..64).flat_map(|bits| [(1_u64 << bits) - 1, 1 << bits, (1 << bits) + 1]) {
        let mut histogram = Histogram::new();
        histogram.record(Duration::from_nanos(value));
        let found = histogram.quantile(0.5).unwrap() * 1e9;
        // The histogram has a maximum. It counts each longer time as this maximum.
        let expected = value.min((1 << 44) - 1) as f64;
        assert!(
            (found - expected).abs() <= expected * 0.01 + 0.5,
            "{value}: {found}"
        );
    }
}

#[test]
fn nothing_recorded_has_no_quantile_and_sums_add_up() {
    let mut one = Histogram::new();
    assert_eq!(one.quantile(0.5), None);

    let mut other = Histogram::new();
    one.record(Duration::from_nanos(100));
    other.record(Duration::from_secs(100_000));
    one.add(&other);
    assert_eq!(one.count(), 2);
    assert_eq!(one.quantile(0.5), Some(1e-7));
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
        workload: "requests_64".to_owned(),
        peers,
        workers: 0,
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

    let shared = Point {
        workers: 1,
        ..point(8, &[])
    };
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
fn a_change_is_marked_only_beyond_the_ranges() {
    let before = [point(1, &[10.0, 12.0]), point(8, &[10.0, 12.0])];
    let after = [point(1, &[5.0, 9.0]), point(8, &[11.0, 20.0])];
    let table = compare(&lines(&before), &lines(&after)).unwrap();

    let slower = row(&table, "requests_64 1 throughput");
    assert!(slower.contains("0.64"), "{table}");
    assert!(slower.ends_with("WORSE"), "{table}");
    let overlapping = row(&table, "requests_64 8 throughput");
    assert!(overlapping.ends_with("1.41"), "{table}");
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

    use super::load::{Load, measure};

    let load = Load {
        peers: 2,
        workers: 0,
        measured: Duration::from_secs(1),
        rate: Some(200.0),
        payload_bytes: 64,
    };
    let phases = RefCell::new(Vec::new());
    measure(load, |phase| phases.borrow_mut().push(phase.to_owned())).unwrap();

    assert_eq!(
        phases.into_inner(),
        [
            "forming a cluster of 3 nodes",
            "warming up",
            "measuring",
            "shutting down"
        ]
    );
}
