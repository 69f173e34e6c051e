//! Runs clusters of real processes and causes faults in them: `./run bench chaos`.
//!
//! `--matrix` runs one test for each kind of fault, and prints a table of what was required and what happened. Each
//! test is called a *row*, because its result is one row of this table. The exit code is 1 if a requirement was not
//! met, and 5 if this system does not allow such runs.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]

use std::{
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use kit::chaos::{
    cluster::INTERRUPTED,
    matrix::{ROWS, Row, Terms, missing},
    member, nemesis, network,
    report::{Entry, Report, play},
};
use parking_lot::Mutex;

const USAGE: &str = "\
usage: ./run bench chaos [OPTIONS]

Without --matrix and --row: faults drawn from the seed, one after the other, under a steady load, for a
minute or as long as --for says; then all is well again and everything has to be as before.

  --matrix        play every row of the fault matrix and print a table
  --row NAME      play this row (may be given several times)
  --leases        the same as --row leases
  --rows          list the rows
  --seed S        what chance decides (default: another one each time)
  --for DURATION  how long a fault lasts that has a length, such as 90s, 10m or 2h
  --nodes N       nodes of a cluster, 5 to 100 (default: as the row needs)
  --jobs N        rows played at the same time (default: 1)
  -o json         print one JSON object a line

It needs root, to make network namespaces. Exit code 1 when something did not hold, 5 when the
system lacks something.

example: ./run bench chaos --row loss-5 --for 10m
";

/// Causes many random faults in one long run. This test is not part of the matrix. But it is also a `Row`, so that the
/// program can print its result in the same way.
static NEMESIS: Row = Row {
    name: "nemesis",
    fault: "one fault after the other",
    required: "everything as before, less than 1 MiB of memory more an hour",
    play: |terms| nemesis::play(terms, 0, |line| eprintln!("{line}")),
};

#[derive(Default)]
struct Arguments {
    rows: Vec<&'static Row>,
    list: bool,
    jobs: usize,
    terms: Terms,
    json: bool,
}

fn duration(text: &str) -> Result<Duration, String> {
    text.parse::<jiff::SignedDuration>()
        .ok()
        .and_then(|duration| Duration::try_from(duration).ok())
        .ok_or_else(|| format!("{text:?} is no duration such as 90s, 10m or 2h"))
}

fn arguments() -> Result<Arguments, String> {
    let mut out = Arguments::default();
    out.terms.seed = member::time_of_day() % 1_000_000;
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} wants a value"));
        let number = |text: String| {
            let wrong = |_| format!("{text:?} is no number");
            text.parse::<u64>().map_err(wrong)
        };
        match word.as_str() {
            "--matrix" => out.rows.extend(ROWS),
            "--leases" => out
                .rows
                .extend(ROWS.iter().filter(|row| row.name == "leases")),
            "--row" => {
                let name = value()?;
                let row = ROWS.iter().find(|row| row.name == name);
                out.rows
                    .push(row.ok_or_else(|| format!("there is no row {name:?}"))?);
            }
            "--rows" => out.list = true,
            "--seed" => out.terms.seed = number(value()?)?,
            "--for" => out.terms.length = Some(duration(&value()?)?),
            "--nodes" => out.terms.hosts = Some(number(value()?)?.clamp(5, 100) as usize),
            "--jobs" => out.jobs = number(value()?)? as usize,
            "-o" => out.json = value()? == "json",
            // `cargo bench` adds this argument.
            "--bench" => {}
            "--help" | "-h" => return Err(String::new()),
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    Ok(out)
}

fn main() -> ExitCode {
    kit::chaos::PROGRAM.get_or_init(|| PROGRAM);
    if std::env::args().nth(1).as_deref() == Some(member::FLAG) {
        return member::main(std::env::args().skip(2));
    }
    let arguments = match arguments() {
        Ok(arguments) => arguments,
        Err(why) if why.is_empty() => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(why) => {
            eprintln!("{why}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if arguments.list {
        for row in ROWS {
            println!("{:<15} {}; {}", row.name, row.fault, row.required);
        }
        return ExitCode::SUCCESS;
    }
    let mut lacking = missing(&arguments.rows);
    lacking.extend(network::available().err());
    if !lacking.is_empty() {
        eprintln!("CANNOT RUN HERE: {}", lacking.join("\n  "));
        return ExitCode::from(5);
    }
    let interrupted = Arc::clone(&INTERRUPTED);
    if let Err(error) = signal_hook::flag::register(signal_hook::consts::SIGINT, interrupted) {
        eprintln!("Ctrl-C will leave network namespaces behind: {error}");
    }
    let rows = if arguments.rows.is_empty() {
        vec![&NEMESIS]
    } else {
        arguments.rows.clone()
    };
    let report = play_all(&rows, &arguments);
    if !arguments.json {
        print!("{}", report.table());
    }
    finish(&report, &arguments.terms)
}

/// Plays the rows in their order, `jobs` of them at the same time, and reports each row when it ends.
fn play_all(rows: &[&'static Row], arguments: &Arguments) -> Report {
    let next = AtomicUsize::new(0);
    let report = Mutex::new(Report::default());
    thread::scope(|scope| {
        for _ in 0..arguments.jobs.clamp(1, rows.len()) {
            scope.spawn(|| {
                while !INTERRUPTED.load(Relaxed)
                    && let Some(row) = rows.get(next.fetch_add(1, Relaxed))
                {
                    eprintln!("== {}: {}", row.name, row.fault);
                    let entry = play(row, &arguments.terms);
                    eprintln!("{}", entry.line());
                    if arguments.json {
                        println!("{}", entry.json(arguments.terms.seed));
                    }
                    report.lock().add(entry);
                }
            });
        }
    });
    report.into_inner()
}

fn finish(report: &Report, terms: &Terms) -> ExitCode {
    let failed: Vec<&Entry> = report.failed().collect();
    for entry in &failed {
        eprintln!("again: {}", entry.command(terms));
    }
    if failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

const PROGRAM: kit::processes::Program = kit::processes::Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};
