//! Tests `nodosum bench` with tiny measurements.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    path::Path,
    process::{self, Command, Output, Stdio},
};

use rustix::process::{
    Pid, Signal, geteuid, kill_process, kill_process_group, test_kill_process_group,
};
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

    // Three nodes with a main thread each, six threads for three connections, and two threads that
    // send requests.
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

    // Six nodes have 15 connections. Without workers, each connection has a thread at both ends.
    // With them, each node has two threads. A few others come and go.
    let saved = dedicated["threads"] - shared["threads"];
    assert!(saved >= 2.0 * 15.0 - 6.0 * 2.0 - 6.0, "{saved}");
}

#[test]
fn the_binary_measures_draws_and_compares() {
    let dir = scratch().join(format!("bench-{}", process::id()));
    fs::create_dir_all(&dir).unwrap();

    let results = measure_and_draw_peers(&dir);
    measure_and_draw_workers(&dir);
    measure_and_draw_both(&dir);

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

fn measure_and_draw_both(dir: &Path) {
    let table = stdout_of(
        dir,
        "--shape star --peers 1,2 --workers 0,2 --for 300ms --runs 1 --svg both.svg",
    );
    assert_eq!(rows(&table), [1, 1, 2, 2], "{table}");
    assert_eq!(table.contains("not optimised"), cfg!(debug_assertions));

    let svg = fs::read_to_string(dir.join("both.svg")).unwrap();
    assert!(svg.contains("a thread each<"), "{svg}");
    assert!(svg.contains("2 shared workers<"), "{svg}");
}

/// Returns the number of connections of each row.
fn rows(table: &str) -> Vec<usize> {
    table
        .lines()
        .filter(|line| !line.contains(" runs"))
        .filter_map(|line| line.split_whitespace().next()?.parse().ok())
        .collect()
}

#[test]
fn a_star_counts_only_the_threads_of_the_node_that_answers() {
    for (model, threads) in [
        ("--workers 0", 10.0),
        ("--workers 1", 1.0),
        ("--workers 1 --handler-threads 20", 21.0),
    ] {
        let metrics = measure_point(&format!(
            "--point 10 --shape star {model} --for 500ms --rate 100"
        ));
        // The node also has its reactor and a few more. The peers and their callers have 30
        // threads.
        let others = metrics["threads"] - threads;
        assert!((2.0..10.0).contains(&others), "{model}: {metrics:?}");
    }
}

/// Runs `nodosum bench` through a program that limits it.
fn run_within(wrapper: &mut Command, peers: &str) -> Output {
    wrapper
        .arg(env!("CARGO_BIN_EXE_nodosum"))
        .args(["bench", "--for", "500ms", "--runs", "1", "--peers", peers])
        .output()
        .unwrap()
}

fn assert_only_small_rows(output: &Output, limit: &str, cure: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        rows(&String::from_utf8_lossy(&output.stdout)),
        [1, 2],
        "{stderr}"
    );
    assert!(stderr.contains(limit) && stderr.contains(cure), "{stderr}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn the_limit_on_file_descriptors_is_named_and_costs_only_the_rows_beyond_it() {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"ulimit -n 128 && exec "$@""#, "sh"]);

    let output = run_within(&mut shell, "1,36,2");
    assert_only_small_rows(&output, "limit of 128 file descriptors", "ulimit -Hn");
}

#[test]
fn the_limit_on_threads_is_named_and_costs_only_the_rows_beyond_it() {
    // The limit counts all threads of a user, so this needs one that nobody else has.
    let user = 3_000_000 + process::id();
    let mut trial = Command::new(env!("CARGO_BIN_EXE_nodosum"));
    if !geteuid().is_root() || trial.arg("--version").uid(user).output().is_err() {
        kit::skip("cannot run the program as another user");
        return;
    }
    let Some(prlimit) = kit::tools::find("prlimit") else {
        return;
    };

    // Eight nodes fit, but not the 56 threads of their connections.
    let output = run_within(Command::new(prlimit).arg("--nproc=55").uid(user), "1,28,2");
    assert_only_small_rows(&output, "limit on threads", "`ulimit -u` (now 55)");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("of their 56 threads"), "{stderr}");
}

#[test]
fn the_cores_are_those_that_the_process_may_use() {
    let Some(taskset) = kit::tools::find("taskset") else {
        return;
    };
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let (_, allowed) = status.split_once("Cpus_allowed_list:\t").unwrap();
    let first = allowed.split([',', '-', '\n']).next().unwrap();

    let output = run_within(Command::new(taskset).args(["-c", first]), "1");
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(table.contains("cores 1;"), "{output:?}");
}

#[test]
fn a_signal_keeps_the_finished_rows_and_leaves_no_process() {
    let mut bench = Command::new(env!("CARGO_BIN_EXE_nodosum"))
        .args(["bench", "--peers", "1", "--for", "500ms", "--runs", "100"])
        .process_group(0)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let pid = Pid::from_child(&bench);

    let mut progress = BufReader::new(bench.stderr.as_mut().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().contains("run 2 of")));
    // Not SIGINT, which the background jobs of a script ignore.
    kill_process(pid, Signal::TERM).unwrap();
    let status = bench.wait().unwrap();
    assert!(test_kill_process_group(pid).is_err());

    let table = String::from_utf8(bench.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(rows(&table), [1], "{table}");
    assert!(!table.contains("100 runs"), "{table}");
    assert_eq!(status.signal(), Some(Signal::TERM.as_raw()));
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
    assert_eq!(run(scratch(), "--shape ring").status.code(), Some(2));
}
