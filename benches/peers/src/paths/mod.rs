//! Compares nodosum with TCP and quinn on a switch, and on paths with delay and loss: `./run bench paths`.
//!
//! Each run starts this program twice, as a server and as a client, in two new network namespaces. [`switch`] or [`line`]
//! connects them. The candidates take turns, so a change on the machine affects all of them.

mod byte_streams;
mod host;
mod line;
mod plan;
mod results;
mod switch;
mod with_nodosum;
mod with_quinn;
mod with_tcp;
mod workloads;

use std::{
    fmt::Write as _,
    fs, io,
    path::PathBuf,
    process::{Command, ExitCode},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use host::Host;
use plan::{CLIENT_IP, Candidate, Job, Line, Link, PATHS, Path, SERVER_IP, Workload};
use results::Row;
use switch::Switch;

use crate::{
    Format, Process, Progress, RUN_TIMEOUT, Scratch, ended, exit_code, first_line,
    machine::Machine,
    measure::Outcome,
    note_run, parse, parse_runs, parse_seconds,
    report::{self, Series},
    udp, whole_output,
};

const USAGE: &str = "\
usage: ./run bench paths [OPTIONS]

  --path NAME       one of the paths below; may be repeated (default: all)
  --workload NAME   one of the workloads below; may be repeated (default: all)
  --candidate NAME  one of the candidates below; may be repeated (default: all)
  --runs N          runs of each candidate on each path (default: 3)
  --seconds S       how long a run counts, after a second of warm-up (default: 5)
  -o FORMAT         table, json (one object a line) or markdown (default: table)
  --svg FILE        draw the rates of the workload `stream`

It needs root, /dev/net/tun, `ip` and `tc`. With the defaults, it takes half an hour.

example: ./run bench paths --path lossy --workload stream --runs 1
";

struct Arguments {
    paths: Vec<&'static Path>,
    workloads: Vec<Workload>,
    candidates: Vec<Candidate>,
    runs: usize,
    duration: Duration,
    format: Format,
    svg: Option<PathBuf>,
}

fn usage() -> String {
    let mut out = format!("{USAGE}\npaths:\n");
    for path in &PATHS {
        let _ = writeln!(out, "  {:<17} {}", path.name, path.describe());
    }
    out.push_str("\nworkloads:\n");
    for workload in Workload::ALL {
        let _ = writeln!(out, "  {:<17} {}", workload.name(), workload.about());
    }
    out.push_str("\ncandidates:\n");
    for candidate in Candidate::ALL {
        let _ = writeln!(out, "  {:<17} {}", candidate.name(), candidate.about());
    }
    out
}

fn arguments(words: &[String]) -> Result<Arguments, String> {
    let mut out = Arguments {
        paths: Vec::new(),
        workloads: Vec::new(),
        candidates: Vec::new(),
        runs: 3,
        duration: Duration::from_secs(5),
        format: Format::Table,
        svg: None,
    };
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} wants a value"));
        match word.as_str() {
            "--path" => {
                let name = value()?;
                let path = PATHS.iter().find(|path| path.name == name);
                out.paths
                    .push(path.ok_or_else(|| format!("there is no path {name:?}"))?);
            }
            "--workload" => out.workloads.push(Workload::named(value()?)?),
            "--candidate" => out.candidates.push(Candidate::named(value()?)?),
            "--runs" => out.runs = parse_runs(value()?)?,
            "--seconds" => out.duration = Duration::from_secs_f64(parse_seconds(value()?)?),
            "-o" => out.format = Format::named(value()?)?,
            "--svg" => out.svg = Some(value()?.into()),
            other => return Err(format!("unknown argument {other:?}")),
        }
    }

    if out.paths.is_empty() {
        out.paths.extend(&PATHS);
    }
    if out.workloads.is_empty() {
        out.workloads.extend(Workload::ALL);
    }
    if out.candidates.is_empty() {
        out.candidates.extend(Candidate::ALL);
    }
    if out.svg.is_some() && !out.workloads.contains(&Workload::Stream) {
        return Err("--svg needs the workload `stream`".to_owned());
    }
    Ok(out)
}

pub(crate) fn main(words: &[String]) -> ExitCode {
    if let Some((role, rest)) = words.split_first() {
        let job = Job::parse(rest).map_err(io::Error::other);
        match role.as_str() {
            "--serve" => return ended(job.and_then(|job| workloads::serve(&job))),
            "--client" => return ended(job.and_then(|job| workloads::measure(&job))),
            _ => {}
        }
    }
    if words.iter().any(|word| word == "--help" || word == "-h") {
        print!("{}", usage());
        return ExitCode::SUCCESS;
    }

    match arguments(words) {
        Ok(arguments) => exit_code(compare(&arguments)),
        Err(why) => {
            eprintln!("{why}\n\n{}", usage());
            ExitCode::from(2)
        }
    }
}

/// Runs all chosen workloads. Returns `false` if a run failed.
fn compare(arguments: &Arguments) -> io::Result<bool> {
    let scratch = Scratch::new()?;
    let congestion_control = with_tcp::congestion_control();
    let subtitle = format!(
        "{} runs of {:?} each. TCP uses {congestion_control}.",
        arguments.runs, arguments.duration
    );
    let mut machine = Machine::look(udp::offloads()?);
    machine
        .fields
        .push(("tcp_congestion_control", congestion_control));
    match arguments.format {
        Format::Table => println!("{}\n", machine.line()),
        Format::Json => println!("{}", report::machine_json("paths", &machine.fields)),
        Format::Markdown => println!("Measured on: {}.\n", machine.line()),
    }

    let runs_per_workload = arguments.paths.len() * arguments.candidates.len() * arguments.runs;
    let mut progress = Progress::new(arguments.workloads.len() * runs_per_workload);
    let mut all_succeeded = true;
    for &workload in &arguments.workloads {
        let mut rows = Vec::new();
        for path in &arguments.paths {
            rows.push(run_path(
                arguments,
                workload,
                path,
                &scratch,
                &mut progress,
            )?);
        }
        progress.clear();

        for metric in workload.metrics() {
            print!("{}", results::render(&rows, metric, arguments.format));
        }
        for row in &rows {
            for series in &row.series {
                for why in &series.failures {
                    eprintln!("{} on {}: {why}", series.candidate, row.path.name);
                    all_succeeded = false;
                }
            }
        }
        if let (Workload::Stream, Some(file)) = (workload, &arguments.svg) {
            fs::write(file, results::svg(&rows, &subtitle))?;
        }
    }
    Ok(all_succeeded)
}

fn run_path(
    arguments: &Arguments,
    workload: Workload,
    path: &'static Path,
    scratch: &Scratch,
    progress: &mut Progress,
) -> io::Result<Row> {
    let mut series: Vec<Series> = arguments
        .candidates
        .iter()
        .map(|candidate| Series {
            candidate: candidate.name().to_owned(),
            ..Series::default()
        })
        .collect();

    for round in 1..=arguments.runs {
        for (&candidate, series) in arguments.candidates.iter().zip(&mut series) {
            let what = format!("{} on {}", candidate.name(), path.name);
            progress.show(workload.name(), &what, round, arguments.runs);
            let job = Job {
                candidate,
                workload,
                duration: arguments.duration,
                dir: scratch.0.clone(),
            };
            note_run(series, run_once(path, &job)?);
            progress.done += 1;
        }
    }
    Ok(Row { path, series })
}

fn command(role: &str, job: &Job) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["paths", role]).args(job.arguments());
    Ok(command)
}

/// Returns the result of one run, or why the candidate failed. The outer error means that this machine cannot emulate
/// the path, so that further runs are useless.
fn run_once(path: &Path, job: &Job) -> io::Result<Result<Outcome, String>> {
    let deadline = Instant::now() + RUN_TIMEOUT + job.duration;
    match &path.link {
        Link::Switch(port) => run_on_switch(&Switch::new(*port)?, job, deadline),
        Link::Line(line) => run_on_line(line, job, deadline),
    }
}

fn run_on_switch(
    switch: &Switch,
    job: &Job,
    deadline: Instant,
) -> io::Result<Result<Outcome, String>> {
    let mut server = Host::start(command("--serve", job)?, || switch.plug_in(SERVER_IP))?;
    if let Err(why) = await_server(&mut server.process, deadline) {
        return Ok(Err(why));
    }

    let mut client = Host::start(command("--client", job)?, || switch.plug_in(CLIENT_IP))?;
    Ok(whole_output(&mut client.process, deadline).and_then(|output| parse(&output)))
}

fn run_on_line(path: &Line, job: &Job, deadline: Instant) -> io::Result<Result<Outcome, String>> {
    let mut server = Host::start(command("--serve", job)?, || line::create_device(SERVER_IP))?;
    if let Err(why) = await_server(&mut server.process, deadline) {
        return Ok(Err(why));
    }

    let mut client = Host::start(command("--client", job)?, || line::create_device(CLIENT_IP))?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let line = scope.spawn(|| line::carry(path, &server.device, &client.device, &stop));
        let output = whole_output(&mut client.process, deadline);
        stop.store(true, Relaxed);
        line.join()
            .map_err(|_| io::Error::other("the line panicked"))??;
        Ok(output.and_then(|output| parse(&output)))
    })
}

fn await_server(server: &mut Process, deadline: Instant) -> Result<(), String> {
    match first_line(server, deadline) {
        Ok(line) if line == "ready" => Ok(()),
        Ok(why) | Err(why) => Err(format!("the server did not start: {why}")),
    }
}
