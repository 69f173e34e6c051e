//! Tests `nodosum bench` with tiny measurements.

#![expect(
    clippy::unwrap_used,
    reason = "a test that cannot set its scene has failed"
)]

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{self, Command, Output, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

/// Runs `nodosum bench` in `dir`. Spaces separate the arguments.
fn run(dir: &Path, arguments: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_nodosum"))
        .arg("bench")
        .args(arguments.split(' '))
        .current_dir(dir)
        .output()
        .expect("the program starts")
}

/// Like [`run`], for a command that must succeed. Returns its standard output.
fn stdout_of(dir: &Path, arguments: &str) -> String {
    let output = run(dir, arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

fn scratch() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR"))
}

/// Measures one point in a process of its own, as `nodosum bench` does, and returns the metrics.
fn measure_point(arguments: &str) -> BTreeMap<String, f64> {
    let line = stdout_of(scratch(), &format!("{arguments} --payload 64"));
    serde_json::from_str(&line).unwrap()
}

#[test]
fn a_point_is_measured_in_a_cluster_of_its_own() {
    let metrics = measure_point("--point 2 --workers 0 --for 1s --rate 200");

    // A busy machine may answer fewer requests than the rate asks for, but never more.
    let throughput = metrics["throughput"];
    assert!(throughput > 0.0 && throughput < 230.0, "{metrics:?}");
    assert!(metrics["p50"] > 0.0, "{metrics:?}");
    assert!(metrics["p50"] <= metrics["p999"], "{metrics:?}");

    // Three nodes with a main thread each, six threads for three connections, and two threads that send requests.
    assert!(metrics["threads"] >= 11.0, "{metrics:?}");
    assert!(metrics["cpu_per_request"] > 0.0, "{metrics:?}");
    // A thread that waits for a reply sleeps at least once.
    assert!(metrics["context_switches_per_request"] > 0.5, "{metrics:?}");
}

#[test]
fn the_memory_of_a_connection_leaves_out_the_program_and_its_nodes() {
    let metrics = measure_point("--point 1 --workers 0 --for 500ms --rate 100");

    // The code that a node runs takes more than 5 MB. A huge page for the heap can add 2 MiB.
    let bytes = metrics["rss_per_connection"];
    assert!((50e3..4e6).contains(&bytes), "{metrics:?}");
}

#[test]
fn threads_that_are_shared_are_as_many_as_asked_for() {
    let dedicated = measure_point("--point 15 --workers 0 --for 500ms --rate 100");
    let shared = measure_point("--point 15 --workers 2 --for 500ms --rate 100");
    assert!(dedicated["throughput"] > 0.0 && shared["throughput"] > 0.0);

    // Six nodes have 15 connections. Without workers, each connection has a thread at least in the node that answers.
    // With them, each node has two threads.
    let saved = dedicated["threads"] - shared["threads"];
    assert!(saved >= 15.0 - 6.0 * 2.0, "{saved}");
}

#[test]
fn the_binary_measures_draws_and_compares() {
    let dir = scratch().join(format!("bench-{}", process::id()));
    fs::create_dir_all(&dir).unwrap();

    let results = measure_and_draw_peers(&dir);
    measure_and_draw_workers(&dir);

    fs::write(dir.join("a.json"), results).unwrap();
    let table = stdout_of(&dir, "compare a.json a.json");
    assert!(table.contains("requests_64 3 throughput"), "{table}");
    assert!(!table.contains("WORSE\n"), "{table}");

    fs::remove_dir_all(&dir).unwrap();
}

/// Returns the results in JSON.
fn measure_and_draw_peers(dir: &Path) -> String {
    let results = stdout_of(
        dir,
        "--peers 1,3 --for 500ms --runs 1 -o json --svg peers.svg",
    );
    let lines: Vec<Value> = results
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();

    assert!(lines[0]["machine"]["kernel"].is_string(), "{results}");
    for peers in [1, 3] {
        let throughput = lines
            .iter()
            .find(|line| line["peers"] == peers && line["metric"] == "throughput")
            .and_then(|line| line["median"].as_f64());
        assert!(throughput > Some(0.0), "{results}");
    }

    let svg = fs::read_to_string(dir.join("peers.svg")).unwrap();
    assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n"));
    results
}

fn measure_and_draw_workers(dir: &Path) {
    let table = stdout_of(
        dir,
        "--peers 6 --workers 0,1,2 --for 300ms --runs 1 --svg workers.svg",
    );
    let workers: Vec<&str> = table
        .lines()
        .filter_map(|line| line.strip_prefix("          6  "))
        .map(|rest| rest.get(..8).unwrap_or(rest).trim())
        .collect();
    assert_eq!(workers, ["one each", "1", "2"], "{table}");

    let svg = fs::read_to_string(dir.join("workers.svg")).unwrap();
    assert!(svg.contains(">one each<"), "{svg}");
    assert!(svg.contains("over 6 connections"), "{svg}");
}

#[test]
fn a_cluster_of_members_is_reported_in_json() {
    let mut bench = Command::new(env!("CARGO_BIN_EXE_nodosum"))
        .args(["bench", "--members", "20", "-o", "json"])
        .process_group(0)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // The later results take more than a minute.
    let stdout = BufReader::new(bench.stdout.as_mut().unwrap());
    let lines: Vec<String> = stdout.lines().map_while(Result::ok).take(2).collect();
    kill_process_group(Pid::from_child(&bench), Signal::KILL).unwrap();
    bench.wait().unwrap();

    let first: Value = serde_json::from_str(&lines[0]).unwrap();
    assert!(first["machine"]["kernel"].is_string(), "{first}");
    let result: Value = serde_json::from_str(&lines[1]).unwrap();
    assert_eq!(result["metric"], "convergence");
    assert_eq!(result["members"], 20);
    assert!(result["median"].as_f64() > Some(0.0), "{result}");
}

#[test]
fn what_cannot_be_measured_is_refused() {
    assert_eq!(run(scratch(), "--peers 0").status.code(), Some(2));

    let both = run(scratch(), "--peers 1,2 --workers 0,1");
    let stderr = String::from_utf8_lossy(&both.stderr);
    assert!(!both.status.success());
    assert!(
        stderr.contains("several --workers need one --peers"),
        "{stderr}"
    );
}
