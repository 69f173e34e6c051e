//! Runs clusters of real processes and causes faults in them: `./run bench chaos`.
//!
//! `--matrix` runs one test for each kind of fault, and prints a table of what was required and
//! what happened. Each test is called a *row*, because its result is one row of this table. The
//! exit code is 1 if a requirement was not met, and 5 if this system does not allow such runs.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]

use std::{
    env,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use kit::{
    chaos::{self, INTERRUPTED, ROWS, Report, Row, Settings, member, nemesis},
    processes::Program,
};
use parking_lot::Mutex;
use signal_hook::consts::SIGINT;

const PROGRAM: Program = Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};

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

/// Causes many random faults in one long run. This test is not part of the matrix. But it is also a
/// `Row`, so that the program can print its result in the same way.
static NEMESIS: Row = Row {
    name: "nemesis",
    fault: "one fault after the other",
    required: "everything as before, less than 1 MiB of memory more an hour",
    plan: nemesis::PLAN,
    act: |trial| nemesis::act(trial, 0, |line| eprintln!("{line}")),
};

enum Action {
    Play,
    List,
    Help,
}

struct Arguments {
    action: Action,
    rows: Vec<&'static Row>,
    jobs: usize,
    settings: Settings,
    is_json: bool,
}

impl Arguments {
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut parsed = Self {
            action: Action::Play,
            rows: Vec::new(),
            jobs: 1,
            settings: Settings {
                program: PROGRAM,
                seed: chaos::time_of_day() % 1_000_000,
                length: None,
                hosts: None,
            },
            is_json: false,
        };

        while let Some(flag) = args.next() {
            let mut value = || args.next().ok_or_else(|| format!("{flag} wants a value"));
            match flag.as_str() {
                "--matrix" => parsed.rows.extend(ROWS),
                "--leases" => parsed.rows.push(find_row("leases")?),
                "--row" => parsed.rows.push(find_row(&value()?)?),
                "--rows" => parsed.action = Action::List,
                "--seed" => parsed.settings.seed = parse_number(&value()?)?,
                "--for" => parsed.settings.length = Some(parse_duration(&value()?)?),
                "--nodes" => {
                    parsed.settings.hosts = Some(parse_number(&value()?)?.clamp(5, 100) as usize)
                }
                "--jobs" => parsed.jobs = parse_number(&value()?)? as usize,
                "-o" => parsed.is_json = value()? == "json",
                // `cargo bench` adds this argument.
                "--bench" => {}
                "--help" | "-h" => {
                    parsed.action = Action::Help;
                    break;
                }
                other => return Err(format!("unknown argument {other:?}")),
            }
        }

        if parsed.rows.is_empty() {
            parsed.rows.push(&NEMESIS);
        }
        Ok(parsed)
    }
}

fn find_row(name: &str) -> Result<&'static Row, String> {
    ROWS.iter()
        .find(|row| row.name == name)
        .ok_or_else(|| format!("there is no row {name:?}"))
}

fn parse_number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("{text:?} is no number"))
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    text.parse::<jiff::SignedDuration>()
        .ok()
        .and_then(|duration| Duration::try_from(duration).ok())
        .ok_or_else(|| format!("{text:?} is no duration such as 90s, 10m or 2h"))
}

fn main() -> ExitCode {
    if env::args().nth(1).as_deref() == Some(member::FLAG) {
        return member::main(env::args().skip(2));
    }
    let arguments = match Arguments::parse(env::args().skip(1)) {
        Ok(arguments) => arguments,
        Err(why) => {
            eprintln!("{why}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    match arguments.action {
        Action::Play => return play(&arguments),
        Action::List => {
            for row in ROWS {
                println!("{:<15} {}; {}", row.name, row.fault, row.required);
            }
        }
        Action::Help => print!("{USAGE}"),
    }
    ExitCode::SUCCESS
}

fn play(arguments: &Arguments) -> ExitCode {
    let mut lacking: Vec<String> = arguments
        .rows
        .iter()
        .filter_map(|row| row.check_supported().err())
        .collect();
    lacking.extend(chaos::check_namespaces().err());
    if !lacking.is_empty() {
        eprintln!("CANNOT RUN HERE: {}", lacking.join("\n  "));
        return ExitCode::from(5);
    }

    if let Err(why) = chaos::check_priority() {
        eprintln!("{why}");
    }
    if let Err(error) = signal_hook::flag::register(SIGINT, Arc::clone(&INTERRUPTED)) {
        eprintln!("Ctrl-C will leave network namespaces behind: {error}");
    }

    let report = play_rows(arguments);
    if !arguments.is_json {
        print!("{}", report.table());
    }

    let mut code = ExitCode::SUCCESS;
    for entry in report.failed() {
        eprintln!("again: {}", entry.command(arguments.settings));
        code = ExitCode::FAILURE;
    }
    code
}

/// Plays the rows in their order, `jobs` of them at the same time, and reports each row when it
/// ends.
fn play_rows(arguments: &Arguments) -> Report {
    let next = AtomicUsize::new(0);
    let report = Mutex::new(Report::default());

    thread::scope(|scope| {
        for _ in 0..arguments.jobs.clamp(1, arguments.rows.len()) {
            scope.spawn(|| {
                while !INTERRUPTED.load(Relaxed)
                    && let Some(row) = arguments.rows.get(next.fetch_add(1, Relaxed))
                {
                    eprintln!("== {}: {}", row.name, row.fault);
                    let entry = row.play(arguments.settings);

                    eprintln!("{}", entry.line());
                    if arguments.is_json {
                        println!("{}", entry.json(arguments.settings.seed));
                    }
                    report.lock().add(entry);
                }
            });
        }
    });
    report.into_inner()
}
