//! Stops a node of the program while its worker runs a command.

use std::{fs, process::Stdio, thread, time::Instant};

use rustix::process::Signal;

use super::{STOP_TIMEOUT, Stop};
use crate::{PROGRAM, state::State, table::Table};
use kit::{
    processes::{Node, Process, Site},
    wait::{TIMEOUT, poll},
};

/// `await FILE` gives up after a minute, so that a failed test leaves nothing behind.
const PRELUDE: &str = r#"
set -e
await() { n=0; until [ -e "$1" ] || [ $((n += 1)) -gt 300 ]; do sleep 0.2; done; }
"#;

struct Row {
    name: &'static str,
    /// The worker, and the command that gives it work.
    worker: &'static str,
    caller: &'static str,
    /// What the worker's command does once the stop has begun.
    script: &'static str,
    /// True if the worker has started a service under `lock` before.
    has_service: bool,
}

const REQUEST: Row = Row {
    name: "",
    worker: "answer",
    caller: "request",
    script: "",
    has_service: false,
};

const ROWS: [Row; 4] = [
    Row {
        name: "stop under nodosum send",
        worker: "receive",
        caller: "send",
        ..REQUEST
    },
    Row {
        name: "stop under a command that checks its contact",
        script: r#""$PROGRAM" wait --in-contact --timeout 1m"#,
        ..REQUEST
    },
    Row {
        name: "stop under a command that takes a lock",
        script: r#""$PROGRAM" lock account -- true"#,
        ..REQUEST
    },
    Row {
        name: "stop under a command that outlasts a job",
        script: "await service-ended",
        has_service: true,
        ..REQUEST
    },
];

/// Asks for its lock when the request that has started it is over.
const SERVICE: &str = r#"
await answered
exec "$PROGRAM" lock service -- sh -c "trap ': >service-ended; exit' TERM; : >service; sleep 60 & wait"
"#;

/// Plays with the program `caller` on the calling node, and `others` on the stopping one.
pub(crate) fn play(caller: &str, others: &str) -> Table {
    thread::scope(|scope| {
        let threads = ROWS
            .each_ref()
            .map(|row| scope.spawn(|| play_row(row, caller, others)));

        let mut table = Table::default();
        for (row, thread) in ROWS.iter().zip(threads) {
            let stop = thread.join().unwrap();
            table.set(row.name, State::InWorker, stop.to_string());
        }
        table
    })
}

fn play_row(row: &Row, caller: &str, others: &str) -> Stop {
    let site = Site::new(PROGRAM, "outcomes");
    let flags = ["--profile", "wan", "--voter", "n1", "--lease-time", "6s"];
    let mut n1 = site.node("n1").flags(&flags);
    n1.set_program(caller);
    n1.start();
    let mut n2 = site.node("n2").flags(&flags);
    n2.add_flags(&[
        "--seed",
        &n1.quic,
        "--leave-timeout",
        &format!("{STOP_TIMEOUT:?}"),
    ]);
    n2.set_program(others);
    n2.start();
    n1.text(&["wait", "--voting", "--connected", "1", "--timeout", "1m"]);

    let script = format!(": >begun; await stopping; {}\n: >handled", row.script);
    let _worker = start_worker(&n2, others, row.worker, "work", &script);
    let _deploy = row.has_service.then(|| start_service(&site, &n2, others));
    poll("the worker is listed", || {
        n1.member("n2")["apps"].to_string().contains("work")
    });

    let mut call = n1.command(&[
        row.caller,
        "--to",
        "n2",
        "--app",
        "work",
        "--timeout",
        "1m",
        "",
    ]);
    let mut call = Process(
        call.stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    poll("the worker is busy", || site.path("begun").exists());

    let began = Instant::now();
    n2.signal(Signal::TERM);
    poll("the caller hears of the stop", || {
        let member = n1.member("n2");
        member["apps"] == serde_json::json!([]) || member["status"] == "left"
    });
    fs::write(site.path("stopping"), "").unwrap();
    n2.ended(TIMEOUT);
    let took = began.elapsed();

    let handled = usize::from(site.path("handled").exists());
    let code = call.wait().unwrap().code().unwrap();
    let confirmed = usize::from(code == 0);
    Stop {
        result: format!("exit {code}"),
        confirmed,
        entrusted: confirmed,
        handled,
        is_report_clean: !n2.log().iter().any(is_report_of_rest),
        took,
    }
}

fn is_report_of_rest(line: &serde_json::Value) -> bool {
    let text = line.to_string();
    text.contains("unfinished work") || text.contains("jobs still run")
}

fn start_worker(node: &Node<'_>, program: &str, worker: &str, app: &str, script: &str) -> Process {
    let script = format!("{PRELUDE}{script}");
    let child = node
        .command(&[
            worker,
            "--app",
            app,
            "--timeout",
            "1m",
            "--",
            "sh",
            "-c",
            &script,
        ])
        .env("PROGRAM", program)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    Process(child.unwrap())
}

/// Returns the worker from which the service descends.
fn start_service(site: &Site, node: &Node<'_>, program: &str) -> Process {
    fs::write(site.path("run"), format!("{PRELUDE}{SERVICE}")).unwrap();
    let script = "setsid sh -c 'sh run </dev/null >/dev/null 2>&1 &'";
    let worker = start_worker(node, program, "answer", "deploy", script);
    poll("the service is started", || {
        node.exit_code(&["request", "--to", "n2", "--app", "deploy", ""]) == 0
    });
    fs::write(site.path("answered"), "").unwrap();
    poll("the service leads", || site.path("service").exists());
    worker
}
