//! Sets nodosum beside bare quiche on 1, 2, 4, … 1,024 connections, each with threads of its own:
//! `./run bench scale`.
//!
//! Each run is one new process with both ends of all connections. For nodosum that is
//! `nodosum bench`, which `./run` builds into the directory of this program. For quiche it is this
//! program. Each round has a run of both for every number of connections, so a change on the
//! machine affects all of them.
//!
//! `nodosum bench` can do more than bare quiche, such as shared threads and large clusters. It gets
//! the whole command line if `arguments` cannot read it, and so it also reports the mistakes.

mod arguments;
mod results;

use std::{
    env, fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use kit::report::{Figures, Machine};

use self::{arguments::Arguments, results::Row};
use crate::{
    Result,
    certificates::Certificates,
    loopback::{SMALL_BYTES, measure_quiche},
    options::exit_code,
    outcome::{Outcome, record, report_to_parent},
    process::{CLIENT, Process, RUN_TIMEOUT},
    progress::Progress,
};

const USAGE: &str = "\
usage: ./run bench scale [OPTIONS]

  --peers N,N,...   numbers of connections (default: 1,2,4,...,1024)
  --for DURATION    how long a run counts, after its warm-up: 500ms, 3s, 1m (default: 3s)
  --runs N          runs of each candidate with each number (default: 3)
  -o FORMAT         table, json (one object a line) or markdown (default: table)
  --svg FILE        draw throughput and latency

It sets nodosum beside bare quiche, with one request of 64 bytes in flight on each connection.
With the defaults, it takes about six minutes.

example: ./run bench scale --peers 1,8,64 --for 5s --svg scale.svg

With any other argument, it runs `nodosum bench`, which measures nodosum alone:
";

pub(crate) fn main(words: &[String]) -> ExitCode {
    if let Some((role, rest)) = words.split_first()
        && role == CLIENT
    {
        return report_to_parent(quiche_main(rest));
    }

    match Arguments::parse(words) {
        Ok(arguments) => exit_code(compare(&arguments)),
        Err(option) => {
            match option {
                "--help" | "-h" => println!("{USAGE}"),
                "compare" => {}
                _ => eprintln!("Bare quiche takes no part, because of {option}."),
            }
            exit_code(become_nodosum_bench(words))
        }
    }
}

/// Returns only if the program cannot be started.
fn become_nodosum_bench(words: &[String]) -> Result<()> {
    let error = Command::new(nodosum_program()?)
        .arg("bench")
        .args(words)
        .exec();
    Err(format!("cannot run `nodosum bench`: {error}").into())
}

fn nodosum_program() -> Result<PathBuf> {
    let program = env::current_exe()?.with_file_name("nodosum");
    if !program.exists() {
        let path = program.display();
        return Err(format!("{path} is missing; `./run bench scale` builds it").into());
    }
    Ok(program)
}

fn compare(arguments: &Arguments) -> Result<()> {
    let program = nodosum_program()?;
    let certificates = Certificates::create()?;
    let machine = Machine::detect();
    print!("{}", machine.render("scale", arguments.format));

    let duration = arguments.duration;
    let mut rows: Vec<Row> = arguments
        .connections
        .iter()
        .copied()
        .map(Row::new)
        .collect();
    let mut progress = Progress::new(2 * rows.len(), arguments.runs);
    for round in 1..=arguments.runs {
        for row in &mut rows {
            let count = row.connections;
            progress.start_run("scale", &format!("nodosum on {count} connections"), round);
            record(&mut row.nodosum, run_nodosum(&program, count, duration));
            progress.start_run("scale", &format!("quiche on {count} connections"), round);
            record(
                &mut row.quiche,
                run_quiche(&certificates.dir, count, duration),
            );
        }
    }
    progress.clear();

    print!("{}", results::render(&rows, arguments.format));
    if let Some(file) = &arguments.svg {
        let mut notes = vec![format!(
            "One request of {SMALL_BYTES} bytes in flight on each connection, both ends in one process. \
             Medians of {} runs of {duration:?}.",
            arguments.runs
        )];
        notes.extend(machine.lines(120));
        fs::write(file, results::svg(&rows, &notes))?;
    }

    let failures: Vec<String> = rows.iter().flat_map(Row::failures).collect();
    if !failures.is_empty() {
        return Err(failures.join("\n").into());
    }
    Ok(())
}

/// `nodosum bench` allows its cluster two minutes to form, which must not use up the time of the
/// run.
fn deadline(duration: Duration) -> Instant {
    Instant::now() + 2 * RUN_TIMEOUT + duration
}

fn run_nodosum(program: &Path, connections: usize, duration: Duration) -> Result<Outcome> {
    let mut command = Command::new(program);
    command
        .args(["bench", "--point", &connections.to_string()])
        .args(["--for", &format!("{}ns", duration.as_nanos())])
        .args(["--payload", &SMALL_BYTES.to_string()])
        .stdin(Stdio::null());
    let line = Process::start(&mut command)?.first_line(deadline(duration))?;
    if line.is_empty() {
        return Err("`nodosum bench` has failed; see above".into());
    }

    let mut outcome = Outcome::default();
    for (key, value) in serde_json::from_str::<Figures>(&line)? {
        outcome = outcome.with(&key, value);
    }
    Ok(outcome)
}

fn run_quiche(dir: &Path, connections: usize, duration: Duration) -> Result<Outcome> {
    let mut command = Command::new(env::current_exe()?);
    command
        .args(["scale", CLIENT, &connections.to_string()])
        .arg(duration.as_secs_f64().to_string())
        .arg(dir)
        .stdin(Stdio::null());
    Process::start(&mut command)?.outcome(deadline(duration))
}

fn quiche_main(words: &[String]) -> Result<()> {
    let [connections, seconds, dir] = words else {
        return Err("a run wants connections, seconds, a directory".into());
    };
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    measure_quiche(connections.parse()?, duration, Path::new(dir))?.print();
    Ok(())
}
