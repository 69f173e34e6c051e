//! Plays a script in a child process, which reports on its standard output. The first panic of any
//! thread is the violation.

use std::{
    env,
    io::{self, BufRead as _, BufReader, Write as _},
    panic,
    process::{self, Command, Stdio},
    sync::{LazyLock, Mutex},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::kernel::{self, network, threads};
use crate::sim::{Group, Outcome, Seeded, Tally};

const SCRIPT_VARIABLE: &str = "NODOSUM_SIM_SCRIPT";
const VERBOSE_VARIABLE: &str = "NODOSUM_SIM_VERBOSE";
const REPORT_PREFIX: &str = "outcome ";

/// A run takes seconds at most, unless a thread spins, or waits in a way that the kernel does not
/// know.
const REAL_TIMEOUT: Duration = Duration::from_secs(900);

static TALLY: LazyLock<Mutex<Tally>> = LazyLock::new(Mutex::default);

pub(super) fn count(group: Group, name: &'static str) {
    add(group, name, 1);
}

pub(super) fn add(group: Group, name: &'static str, number: u64) {
    TALLY.lock().unwrap().add(group, name, number);
}

pub(super) fn play_in_child(arguments: &[String], script: &Seeded, verbose: bool) -> Outcome {
    let mut child = Command::new(env::current_exe().unwrap())
        .args(arguments)
        .env(SCRIPT_VARIABLE, script.to_string())
        .env(VERBOSE_VARIABLE, verbose.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let mut report = None;
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if let Some(text) = line.strip_prefix(REPORT_PREFIX) {
            report = serde_json::from_str(text).ok();
        } else if verbose {
            let _ = writeln!(io::stdout(), "{line}");
        }
    }

    let status = child.wait().unwrap();
    outcome_of(&report.unwrap_or_else(|| panic!("the run has left no report: {status}")))
}

pub(super) fn serve_if_child(play: fn(&Seeded)) {
    let Ok(script) = env::var(SCRIPT_VARIABLE) else {
        return;
    };
    let script: Seeded = script.parse().unwrap();

    if env::var(VERBOSE_VARIABLE).as_deref() == Ok("true") {
        start_log();
    }
    panic::set_hook(Box::new(|panic| {
        let text = panic.to_string();
        let (place, why) = text.split_once(":\n").unwrap_or(("", &text));
        exit_with(&json!({"violation": format!("{why} (at {:.3?}, {place})", kernel::now())}));
    }));
    thread::spawn(|| {
        thread::sleep(REAL_TIMEOUT);
        panic!("the run hangs in real time");
    });

    kernel::run(script.seed, || {
        play(&script);
        let tally = TALLY.lock().unwrap();
        exit_with(&json!({
            "tally": Group::ALL.map(|group| tally.group(group)),
            "events": threads::switches(),
            "node_seconds": kernel::now().as_secs() * tally.get(Group::Counts, "nodes"),
            "trace": network::trace(),
        }));
    });
}

fn start_log() {
    env_logger::Builder::from_env(env_logger::Env::new().default_filter_or("kit=info"))
        .target(env_logger::Target::Stdout)
        .format(|out, line| writeln!(out, "{:>12.6} {}", kernel::now().as_secs_f64(), line.args()))
        .init();
}

fn exit_with(report: &Value) {
    let _ = writeln!(io::stdout(), "\n{REPORT_PREFIX}{report}");
    process::exit(0);
}

fn outcome_of(report: &Value) -> Outcome {
    let mut outcome = Outcome::default();
    if let Some(why) = report["violation"].as_str() {
        outcome.violate(why.to_owned());
        return outcome;
    }

    outcome.events = report["events"].as_u64().unwrap();
    outcome.node_time = Duration::from_secs(report["node_seconds"].as_u64().unwrap());
    outcome.trace = report["trace"].as_u64().unwrap();
    for (index, group) in Group::ALL.into_iter().enumerate() {
        for (name, number) in report["tally"][index].as_object().unwrap() {
            // A tally wants static names. They cost less than a kilobyte for each run.
            outcome
                .tally
                .add(group, name.clone().leak(), number.as_u64().unwrap());
        }
    }
    outcome
}
